//! The model of a counter.
//!
//! The operations are `add` (`increment`, `inc`) and `decrement` (`dec`), whose amount defaults to
//! 1, and `read` (`r`, `get`), which returns the total, or nil if the counter does not exist yet.
//!
//! If all amounts are equal, [`greedy`] checks the history in near-linear time, regardless of
//! concurrency and crashes, although many tied timestamps may still force a search. With different
//! amounts, working out which adds a read observed is a subset-sum problem, so the general searches
//! are used.

mod add_and_get;
mod greedy;

pub use add_and_get::AddAndGetCounter;

use super::{Action, HistoryModel, Model, Read, Words};
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};

fn parse_integer(value: &Value) -> Result<i64, String> {
    match value.untagged() {
        Value::Int(number) => Ok(*number),
        Value::Nil => Ok(0),
        other => Err(format!("a counter value must be an integer, not {other}")),
    }
}

/// A counter, initially 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter;

/// An operation on a [`Counter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CounterInput {
    /// Adds an amount, which may be negative.
    Add(i64),
    /// Reads the total.
    Read,
}

impl Counter {
    /// Creates the model.
    pub fn new() -> Self {
        Self
    }
}

impl Model for Counter {
    type Input = CounterInput;
    /// The result of a read.
    type Output = i64;
    /// The total. It is wider than the amounts, so it cannot overflow.
    type State = i128;
    type Key = ();

    fn name(&self) -> &'static str {
        "counter"
    }

    fn initial(&self) -> i128 {
        0
    }

    fn step(&self, sum: &i128, input: &CounterInput, output: Option<&i64>) -> Option<i128> {
        match input {
            CounterInput::Add(number) => Some(sum + i128::from(*number)),
            CounterInput::Read => {
                output.is_none_or(|seen| i128::from(*seen) == *sum).then_some(*sum)
            }
        }
    }

    fn key(&self, _input: &CounterInput) {}

    fn read_only(&self, input: &CounterInput) -> bool {
        matches!(input, CounterInput::Read)
    }

    fn decide(&self, object: &Object<'_, CounterInput, i64>) -> Option<Decision> {
        greedy::decide(object)
    }

    fn words(&self, input: &CounterInput, output: Option<&i64>) -> Words {
        let (verb, noun) = match (input, output) {
            (CounterInput::Add(number), _) => {
                (format!("added {number}"), format!("add of {number}"))
            }
            (CounterInput::Read, Some(seen)) => (format!("read {seen}"), format!("read of {seen}")),
            (CounterInput::Read, None) => ("read something".to_owned(), "read".to_owned()),
        };
        Words { verb, noun }
    }
}

impl HistoryModel for Counter {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let amount = || match action.argument()? {
            Value::Nil => Ok(1),
            value => parse_integer(value),
        };
        match action.f {
            "add" | "increment" | "inc" => Ok((CounterInput::Add(amount()?), None)),
            "decrement" | "dec" => {
                let negated = amount()?.checked_neg().ok_or("the number is too large")?;
                Ok((CounterInput::Add(negated), None))
            }
            "read" | "r" | "get" => {
                let seen = (action.outcome == Outcome::Ok).then(|| parse_integer(action.value));
                Ok((CounterInput::Read, seen.transpose()?))
            }
            other => Err(format!("the model `counter` has no operation `{other}`")),
        }
    }
}
