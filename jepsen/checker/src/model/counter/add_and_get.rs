//! The model of a counter whose updates return the new total, like `INCR` or `incrementAndGet`.
//!
//! The operations are those of [`Counter`], but an update may complete with the new total.
//!
//! If every completion just echoes its argument, the history has no totals and belongs to a plain
//! [`Counter`]. A single different result selects this model (see [`AddAndGetCounter::is_answer`]).

use super::{Action, Counter, CounterInput, HistoryModel, Model, Read, Words, parse_integer};
use crate::history::{Operation, Outcome, Value};

/// A counter whose adds return the new total, initially 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct AddAndGetCounter;

impl AddAndGetCounter {
    /// Creates the model.
    pub fn new() -> Self {
        Self
    }

    /// Whether `operation` is an add whose result is neither its argument nor an acknowledgement.
    /// Values may be `[key value]`.
    pub fn is_answer(operation: &Operation) -> bool {
        let Operation { f, input, value, outcome, .. } = operation;
        let is_update = !matches!(&**f, "read" | "r" | "get");
        let (input, value) = match (input.as_pair(), value.as_pair()) {
            (Some((_, input)), Some((_, value))) => (input, value),
            _ => (input, value),
        };
        is_update && Action { f, input, value, outcome: *outcome }.argument().is_err()
    }
}

impl Model for AddAndGetCounter {
    type Input = CounterInput;
    /// The total returned by a read or an update.
    type Output = i64;
    type State = i128;
    type Key = ();

    fn name(&self) -> &'static str {
        "counter"
    }

    fn initial(&self) -> i128 {
        0
    }

    fn step(&self, sum: &i128, input: &CounterInput, output: Option<&i64>) -> Option<i128> {
        let next = match input {
            CounterInput::Add(number) => sum + i128::from(*number),
            CounterInput::Read => *sum,
        };
        output.is_none_or(|seen| i128::from(*seen) == next).then_some(next)
    }

    fn key(&self, _input: &CounterInput) {}

    fn read_only(&self, input: &CounterInput) -> bool {
        Counter.read_only(input)
    }

    fn words(&self, input: &CounterInput, output: Option<&i64>) -> Words {
        let Words { verb, noun } = Counter.words(input, output);
        match (input, output) {
            (CounterInput::Add(_), Some(sum)) => {
                Words { verb: format!("{verb} and got {sum}"), noun }
            }
            _ => Words { verb, noun },
        }
    }
}

impl HistoryModel for AddAndGetCounter {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        // Parse the amount from the invocation alone, because the completion holds the total.
        let (input, seen) =
            Counter.read(&Action { value: &Value::Nil, outcome: Outcome::Info, ..*action })?;
        let has_result = action.outcome == Outcome::Ok
            && (input == CounterInput::Read || *action.value != Value::Nil && !action.is_ack());
        let sum = has_result.then(|| parse_integer(action.value)).transpose()?;
        Ok((input, seen.or(sum)))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::history::{Clock, Format, Operations};
    use crate::linearizable::{Verdict, check_operations};

    fn check_adds(totals: [i64; 3]) -> Verdict {
        let line = |(index, total): (usize, &i64)| {
            let event = |kind: &str, value: i64, time: usize| {
                format!(
                    "{{:process {index}, :type :{kind}, :f :add, :value {value}, :time {time}}}\n"
                )
            };
            event("invoke", 1, 20 * index) + &event("ok", *total, 20 * index + 10)
        };
        let text: String = totals.iter().enumerate().map(line).collect();
        let Operations { operations, .. } = Operations::parse("h", &text, Format::Auto).unwrap();
        assert!(operations.iter().any(AddAndGetCounter::is_answer));
        let budget = &mut crate::budget::Budget::new(std::time::Duration::from_secs(9), 1 << 20);
        check_operations(&mut AddAndGetCounter, &operations, Clock::Nanoseconds, &[], budget)
            .unwrap()
    }

    /// The result of an add is checked as the new total: correct totals pass, and a lost update
    /// fails.
    #[test]
    fn add_results_are_checked_as_totals() {
        assert_matches!(check_adds([1, 2, 3]), Verdict::Linearizable { .. });
        assert_matches!(check_adds([1, 2, 2]), Verdict::Violation { .. });
    }
}
