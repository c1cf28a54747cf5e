//! Finds a time under a name that says nothing, such as `t`.
//!
//! A history without times is judged by the order of its lines. If the lines are not in the order of time, that hides a stale
//! read. In go the numbers in the unknown fields of each event. Out comes a fault if one of these fields behaves like a time:
//!
//! - every event of a client has it;
//! - it grows for each process, and goes back from one line to another;
//! - it does not count: neither the events or operations of a process by one, nor all operations as they are called.
//!
//! A time that agrees with the order of the lines changes no verdict for the better, and is left alone.
//!
//! Invariant: memory holds one number for each process and field that is still in question.

use smol_str::SmolStr;

use super::batch::Fault;
use super::value::{Float, Value};
use crate::collection::Map;

/// The fields that may hold a time; `None` before the first event.
#[derive(Clone, Debug, Default)]
pub(super) struct Rising(Option<Vec<Field>>);

/// One event of a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample<'a> {
    pub(super) process: u64,
    pub(super) is_call: bool,
    pub(super) line: usize,
    pub(super) fields: &'a [(SmolStr, Value)],
}

#[derive(Clone, Debug, Default)]
struct Field {
    name: SmolStr,
    /// Its last number in each process.
    of_process: Map<u64, f64>,
    last: Option<f64>,
    last_call: Option<f64>,
    /// The first line on which it is less than in the event before.
    back_at: Option<usize>,
    /// Whether it is ever less in a call than in the call before.
    calls_go_back: bool,
    /// The steps within a process that lead to a call, and to an answer.
    to_calls: Steps,
    to_answers: Steps,
}

/// Whether all steps were of one size.
#[derive(Clone, Copy, Debug, Default)]
struct Steps {
    not_zero: bool,
    not_one: bool,
}

impl Rising {
    /// Whether further events can change nothing.
    pub(super) fn is_settled(&self) -> bool {
        self.0.as_ref().is_some_and(Vec::is_empty)
    }

    /// Ends the search: the history has times, or the user has said where they are.
    pub(super) fn settle(&mut self) {
        self.0 = Some(Vec::new());
    }

    /// Takes in the next event.
    pub(super) fn push(&mut self, sample: Sample<'_>) {
        let field = |(name, _): &(SmolStr, Value)| Field { name: name.clone(), ..Field::default() };
        let fields = self.0.get_or_insert_with(|| sample.fields.iter().map(field).collect());
        fields.retain_mut(|field| field.push(sample).is_some());
    }

    /// At the end of the history: refuses it if a field may be its time.
    pub(super) fn end(&self) -> Result<(), Fault> {
        let times = self.0.iter().flatten().filter(|field| field.is_time());
        let first = times.filter_map(|field| Some((field.back_at?, &field.name))).min();
        let Some((line, name)) = first else { return Ok(()) };
        let reason = format!(
            "no event has a time, but {name} may be one, and it goes back on this line: say `--time-field {name}`, or \
             `--time-field none` if it is something else and the order of the lines counts"
        );
        Err(Fault { line, reason })
    }
}

impl Field {
    /// `None` if this event shows that the field is no time.
    fn push(&mut self, Sample { process, is_call, line, fields }: Sample<'_>) -> Option<()> {
        let number = match fields.iter().find(|(name, _)| *name == self.name)?.1 {
            Value::Int(number) => number as f64,
            Value::Float(Float(number)) => number,
            _ => return None,
        };
        if let Some(before) = self.of_process.insert(process, number) {
            (before <= number).then_some(())?;
            let steps = if is_call { &mut self.to_calls } else { &mut self.to_answers };
            steps.not_zero |= number != before;
            steps.not_one |= number != before + 1.0;
        }
        if self.last.replace(number).is_some_and(|last| number < last) {
            self.back_at.get_or_insert(line);
        }
        if is_call {
            self.calls_go_back |= self.last_call.replace(number).is_some_and(|last| number < last);
        }
        Some(())
    }

    fn is_time(&self) -> bool {
        let Self { to_calls, to_answers, calls_go_back, .. } = self;
        let counts_events = !to_calls.not_one && !to_answers.not_one;
        // An answer repeats the number of its call.
        let names_operations = !to_answers.not_zero && (!to_calls.not_one || !calls_go_back);
        let grows = to_calls.not_zero || to_answers.not_zero;
        grows && !counts_events && !names_operations
    }
}
