//! Rewrites Jepsen's `drain` operation as dequeues.
//!
//! A drain is not atomic: the client dequeues until the queue is empty, and returns the elements.
//! It becomes one dequeue per element, and a last one that finds the queue empty, which exposes
//! lost elements. The times of these dequeues are unknown, and guessing them could produce a false
//! violation:
//!
//! - If no other process completes an operation on the queue during the drain, everything that took
//!   effect meanwhile could equally have done so at the end of the drain. The dequeues are placed
//!   there, where process order keeps them in sequence.
//! - Otherwise each dequeue spans the whole drain. Its argument makes it a [`DrainStep`], whose
//!   order the model enforces.
//! - A drain with an unknown outcome may have removed any number of elements.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{ENQUEUES, Queue, is_empty_marker};
use crate::OpError;
use crate::collection::{Map, sort_by_u64_key};
use crate::history::{Operation, Outcome, Value};

/// The tag of the argument that holds a [`DrainStep`].
const STEP_TAG: &str = "sixbells/drain-step";

/// The approximate size of a node of a `BTreeMap<i64, i64>`, and the entries that it holds.
const NODE_BYTES: usize = 256;
const NODE_LEN: usize = 6;

/// The place of a dequeue in the overlapped drains of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrainStep {
    pub(super) process: i64,
    /// The number of the process's earlier steps.
    pub(super) position: i64,
}

impl DrainStep {
    pub(super) fn from_argument(argument: &Value) -> Option<Self> {
        let Value::Tagged(tag, step) = argument else { return None };
        match step.as_pair()? {
            (&Value::Int(process), &Value::Int(position)) if tag == STEP_TAG => {
                Some(Self { process, position })
            }
            _ => None,
        }
    }

    fn to_argument(self) -> Value {
        Value::Tagged(STEP_TAG.to_owned(), Box::new(Value::pair(self.process, self.position)))
    }

    /// Returns a value for this step and its `result`. It is tagged, so it equals no element.
    pub(super) fn with_result(self, result: &Value) -> Value {
        Value::Tagged(
            STEP_TAG.to_owned(),
            Box::new(Value::pair(self.to_argument(), result.clone())),
        )
    }
}

/// How far each process has got with its [`DrainStep`]s. This is part of the queue's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DrainProgress {
    /// The position of each process's next step.
    next_positions: Option<Arc<BTreeMap<i64, i64>>>,
    /// Whether a dequeue with an unknown result took effect. It may have been a step, because the
    /// checker discards results to shrink a counterexample.
    pub(super) may_skip: bool,
}

impl DrainProgress {
    /// Returns the progress after `step`, or `None` if the step is out of order.
    pub(super) fn after(&self, step: DrainStep) -> Option<Self> {
        let mut next_positions = self.next_positions.as_deref().cloned().unwrap_or_default();
        let expected =
            next_positions.insert(step.process, step.position.saturating_add(1)).unwrap_or(0);
        let is_in_order = step.position == expected || self.may_skip && step.position > expected;
        is_in_order.then(|| Self { next_positions: Some(Arc::new(next_positions)), ..*self })
    }

    /// Estimates the memory that a step allocates.
    pub(super) fn bytes(&self) -> usize {
        self.next_positions.as_ref().map_or(0, |all| NODE_BYTES * all.len().div_ceil(NODE_LEN))
    }
}

/// A summary of the operations on one queue.
#[derive(Default)]
struct QueueActivity {
    enqueues: usize,
    /// The return time and process of each successful operation, sorted.
    returns: Vec<(u64, u64)>,
    /// The number of [`DrainStep`]s of each process so far.
    steps: Map<u64, i64>,
    /// The invocation time of the first drain with an unknown outcome.
    first_crash: Option<u64>,
}

impl QueueActivity {
    /// Whether another process completed an operation between the start of `drain` and `end`.
    fn interleaves_with(&self, drain: &Operation, end: u64) -> bool {
        let first = self.returns.partition_point(|(time, _)| *time < drain.invoked);
        let mut during = self.returns[first..].iter().take_while(|(time, _)| *time < end);
        during.any(|(_, process)| *process != drain.process)
    }
}

impl Queue {
    /// Replaces each of Jepsen's `drain` operations with the dequeues that it performed.
    /// `operations` must be sorted by invocation time. Set `keyed` if values are `[key value]`.
    ///
    /// # Errors
    /// Fails if a successful drain did not return a list of elements.
    pub fn expand_drains(
        operations: &[Operation],
        keyed: bool,
    ) -> Result<Cow<'_, [Operation]>, OpError> {
        if !operations.iter().any(is_drain) {
            return Ok(Cow::Borrowed(operations));
        }
        let mut queues: BTreeMap<Option<&Value>, QueueActivity> = BTreeMap::new();
        for operation in operations.iter().filter(|operation| operation.outcome != Outcome::Fail) {
            let queue = queues.entry(split_key(&operation.input, keyed).0).or_default();
            queue.enqueues += usize::from(ENQUEUES.contains(&&*operation.f));
            queue.returns.extend(operation.returned.map(|time| (time, operation.process)));
        }
        queues.values_mut().for_each(|queue| queue.returns.sort_unstable());
        let mut expanded = Vec::with_capacity(operations.len());
        for operation in operations {
            if is_drain(operation) {
                let queue = queues.entry(split_key(&operation.input, keyed).0).or_default();
                expanded.extend(to_dequeues(operation, keyed, queue)?);
            } else {
                expanded.push(operation.clone());
            }
        }
        sort_by_u64_key(&mut expanded, |operation| operation.invoked);
        Ok(Cow::Owned(expanded))
    }
}

fn is_drain(operation: &Operation) -> bool {
    operation.f == "drain" && operation.outcome != Outcome::Fail
}

fn split_key(value: &Value, keyed: bool) -> (Option<&Value>, &Value) {
    match value.as_pair() {
        Some((key, value)) if keyed => (Some(key), value),
        _ => (None, value),
    }
}

fn to_dequeues(
    drain: &Operation,
    keyed: bool,
    queue: &mut QueueActivity,
) -> Result<Vec<Operation>, OpError> {
    let with_key = |source: &Value, value: &Value| match split_key(source, keyed).0 {
        Some(key) => Value::pair(key.clone(), value.clone()),
        None => value.clone(),
    };
    let dequeue = |argument: &Value, element: &Value, invoked| Operation {
        f: "dequeue".into(),
        input: with_key(&drain.input, argument),
        value: with_key(&drain.value, element),
        invoked,
        log_index: None,
        details: drain.details.clone(),
        ..*drain
    };

    let Some(end) = drain.returned else {
        // The first crashed drain can account for every element, so later ones need no dequeues. If
        // several begin in one tick, any of them may have been the first.
        let is_first = *queue.first_crash.get_or_insert(drain.invoked) == drain.invoked;
        let count = if is_first { queue.enqueues } else { 0 };
        return Ok(vec![dequeue(&Value::Nil, &Value::Nil, drain.invoked); count]);
    };
    let elements = match split_key(&drain.value, keyed).1.untagged() {
        Value::Vector(elements) | Value::List(elements) => elements.as_slice(),
        marker @ Value::Keyword(_) if is_empty_marker(marker) => &[],
        other => {
            let reason = format!("a drain must return the list of dequeued elements, not {other}");
            return Err(OpError { index: drain.index, reason });
        }
    };
    if let Some(marker) = elements.iter().find(|element| is_empty_marker(element.untagged())) {
        let reason = format!(
            "a drain cannot return the element {marker}, which means that the queue was empty: \
             list only the dequeued elements"
        );
        return Err(OpError { index: drain.index, reason });
    }

    let results = elements.iter().chain([&Value::Nil]);
    if !queue.interleaves_with(drain, end) {
        return Ok(results.map(|result| dequeue(&Value::Nil, result, end)).collect());
    }
    let next_position = queue.steps.entry(drain.process).or_default();
    let steps = results.map(|result| {
        let step = DrainStep { process: drain.process.cast_signed(), position: *next_position };
        *next_position += 1;
        dequeue(&step.to_argument(), result, drain.invoked)
    });
    Ok(steps.collect())
}
