//! The model of a FIFO queue.
//!
//! The operations are `enqueue` (`enq`, `offer`, `push`, `send`) with an element, and `dequeue`
//! (`deq`, `poll`, `pop`, `take`, `receive`), which returns one. An `ok` dequeue of nil or `:empty`
//! asserts that the queue was empty, so those values cannot be elements. A failed dequeue asserts
//! nothing, and a crashed one may or may not have removed an element. Jepsen's `drain` is not a
//! single atomic call, so [`Queue::expand_drains`] first rewrites it as dequeues.
//!
//! If elements are unique, [`violations`] checks a history in `O(n log n)`, regardless of
//! concurrency and crashes.

mod drain;
mod drain_order;
mod persistent;
mod violations;
mod witness;

use self::drain::DrainStep;
use super::{Action, HistoryModel, Model, Read, Words};
use crate::collection::Map;
use crate::datum::{Datum, Dictionary};
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object, ObjectCall};

pub use persistent::Line;

/// The accepted names of the enqueue operation.
const ENQUEUES: [&str; 5] = ["enqueue", "enq", "offer", "push", "send"];

/// Longer queues are shown as their length and their first elements.
const SHOWN_MAX: usize = 8;

/// A FIFO queue, initially empty.
#[derive(Clone, Debug, Default)]
pub struct Queue {
    dictionary: Dictionary,
    /// The step and result of each dequeue of an overlapped drain. [`QueueOutput`] has no room for
    /// the step, so such a dequeue returns a placeholder element, which is its key in this map.
    drain_steps: Map<Datum, (DrainStep, QueueOutput)>,
}

/// An operation on a [`Queue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QueueInput {
    /// Adds an element at the back.
    Enqueue(Datum),
    /// Removes the element at the front.
    Dequeue,
}

/// The result of a dequeue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QueueOutput {
    /// The removed element.
    Element(Datum),
    /// The queue was empty.
    Empty,
}

impl Queue {
    /// Creates the model.
    pub fn new() -> Self {
        Self::default()
    }

    fn format_element(&self, element: Datum) -> String {
        self.dictionary.value(element).to_string()
    }

    /// Returns the drain step that `output` stands for, if any, and the real result.
    fn resolve<'a>(
        &'a self,
        output: Option<&'a QueueOutput>,
    ) -> (Option<DrainStep>, Option<&'a QueueOutput>) {
        if let Some(QueueOutput::Element(element)) = output
            && let Some((step, result)) = self.drain_steps.get(element)
        {
            return (Some(*step), Some(result));
        }
        (None, output)
    }

    fn parse_dequeue_result(&mut self, action: &Action<'_>) -> QueueOutput {
        let value = action.value.untagged();
        let result = if is_empty_marker(value) {
            QueueOutput::Empty
        } else {
            QueueOutput::Element(self.dictionary.datum(value))
        };

        let Some(step) = DrainStep::from_argument(action.input) else { return result };
        let placeholder = self.dictionary.datum(&step.with_result(value));
        self.drain_steps.insert(placeholder, (step, result));
        QueueOutput::Element(placeholder)
    }
}

/// Whether a dequeue result denotes an empty queue.
pub(crate) fn is_empty_marker(value: &Value) -> bool {
    match value {
        Value::Nil => true,
        Value::Keyword(name) => matches!(name.as_str(), "empty" | "exhausted" | "none"),
        _ => false,
    }
}

impl Model for Queue {
    type Input = QueueInput;
    type Output = QueueOutput;
    type State = Line;
    type Key = ();

    fn name(&self) -> &'static str {
        "queue"
    }

    fn initial(&self) -> Line {
        Line::default()
    }

    fn step(&self, state: &Line, input: &QueueInput, output: Option<&QueueOutput>) -> Option<Line> {
        let (step, output) = self.resolve(output);
        let mut next = match (input, output) {
            (QueueInput::Enqueue(element), _) => state.with(*element),
            (QueueInput::Dequeue, None) => {
                let mut next = state.without_first();
                next.drains.may_skip = !self.drain_steps.is_empty();
                next
            }
            (QueueInput::Dequeue, Some(QueueOutput::Empty)) => {
                (state.len() == 0).then(|| state.clone())?
            }
            (QueueInput::Dequeue, Some(QueueOutput::Element(element))) => {
                (state.first() == Some(*element)).then(|| state.without_first())?
            }
        };
        if let Some(step) = step {
            next.drains = state.drains.after(step)?;
        }
        Some(next)
    }

    fn key(&self, _input: &QueueInput) {}

    fn decide(&self, object: &Object<'_, QueueInput, QueueOutput>) -> Option<Decision> {
        let mut calls = Vec::with_capacity(object.calls.len());
        let mut steps = Vec::new();
        for (index, call) in (0..).zip(&object.calls) {
            let (step, output) = self.resolve(call.output);
            calls.push(ObjectCall { output, ..*call });
            steps.extend(step.map(|step| (step, index)));
        }
        violations::decide(&Object { calls }, steps)
    }

    fn state_bytes(&self, state: &Line) -> usize {
        state.bytes()
    }

    fn state_words(&self, state: &Line) -> String {
        let shown: Vec<String> =
            state.iter().take(SHOWN_MAX).map(|element| self.format_element(element)).collect();
        if state.len() > SHOWN_MAX {
            format!("a queue of {} elements starting with [{}]", state.len(), shown.join(" "))
        } else {
            format!("[{}]", shown.join(" "))
        }
    }

    fn words(&self, input: &QueueInput, output: Option<&QueueOutput>) -> Words {
        let (verb, noun) = match (input, self.resolve(output).1) {
            (QueueInput::Enqueue(element), _) => {
                let element = self.format_element(*element);
                (format!("enqueued {element}"), format!("enqueue of {element}"))
            }
            (QueueInput::Dequeue, Some(QueueOutput::Element(element))) => {
                let element = self.format_element(*element);
                (format!("dequeued {element}"), format!("dequeue of {element}"))
            }
            (QueueInput::Dequeue, Some(QueueOutput::Empty)) => {
                ("found the queue empty".to_owned(), "dequeue of nothing".to_owned())
            }
            (QueueInput::Dequeue, None) => {
                ("may have dequeued something".to_owned(), "dequeue".to_owned())
            }
        };
        Words { verb, noun }
    }
}

impl HistoryModel for Queue {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        match action.f {
            f if ENQUEUES.contains(&f) => {
                let element = action.argument()?.untagged();
                if is_empty_marker(element) {
                    return Err(format!(
                        "cannot enqueue {element}, which is reserved for the result of dequeuing \
                         from an empty queue"
                    ));
                }
                Ok((QueueInput::Enqueue(self.dictionary.datum(element)), None))
            }
            "dequeue" | "deq" | "poll" | "pop" | "take" | "receive" => {
                let output =
                    (action.outcome == Outcome::Ok).then(|| self.parse_dequeue_result(action));
                Ok((QueueInput::Dequeue, output))
            }
            "drain" => {
                let reason = "each `drain` must first be expanded into dequeues: check the \
                              complete file without --follow, or call `Queue::expand_drains`";
                Err(reason.to_owned())
            }
            other => Err(format!("the model `queue` has no operation `{other}`")),
        }
    }
}
