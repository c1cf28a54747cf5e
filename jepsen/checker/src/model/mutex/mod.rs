//! The model of a lock.
//!
//! The operations are `acquire` (`lock`) and `release` (`unlock`). One that is `ok` took effect,
//! unless it returned `false`. As in Jepsen, the model does not track the owner: it only requires
//! acquires and releases to alternate. [`FencedMutex`] also checks fencing tokens.
//!
//! [`alternation`] checks a history in `O(n log n)`, regardless of concurrency and crashes.

mod alternation;
mod fenced;
mod token_order;

use super::{Action, Effect, HistoryModel, Model, Read, Words};
use crate::datum::Datum;
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};

pub use fenced::{FencedInput, FencedMutex, FencedState, Holder};

/// The lock's states, encoded as register values.
const FREE: i32 = 0;
const HELD: i32 = 1;

/// A lock, initially free.
#[doc(alias = "lock")]
#[derive(Clone, Copy, Debug, Default)]
pub struct Mutex;

/// An operation on a [`Mutex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MutexInput {
    /// Acquires the lock, which must be free.
    Acquire,
    /// Releases the lock, which must be held.
    Release,
}

impl Mutex {
    /// Creates the model.
    pub fn new() -> Self {
        Self
    }
}

impl Model for Mutex {
    type Input = MutexInput;
    type Output = ();
    /// Whether the lock is held.
    type State = bool;
    type Key = ();

    fn name(&self) -> &'static str {
        "mutex"
    }

    fn initial(&self) -> bool {
        false
    }

    fn step(&self, held: &bool, input: &MutexInput, _output: Option<&()>) -> Option<bool> {
        match input {
            MutexInput::Acquire => (!held).then_some(true),
            MutexInput::Release => held.then_some(false),
        }
    }

    fn key(&self, _input: &MutexInput) {}

    fn effect(&self, input: &MutexInput, _output: Option<&()>) -> Option<Effect> {
        let (observes, writes) = match input {
            MutexInput::Acquire => (FREE, HELD),
            MutexInput::Release => (HELD, FREE),
        };
        Some(Effect { observes: Some(observes.into()), writes: Some(writes.into()) })
    }

    fn initial_value(&self) -> Datum {
        Datum::from(FREE)
    }

    fn decide(&self, object: &Object<'_, MutexInput, ()>) -> Option<Decision> {
        Some(alternation::decide(object))
    }

    fn words(&self, input: &MutexInput, _output: Option<&()>) -> Words {
        let (verb, noun) = match input {
            MutexInput::Acquire => ("acquired the lock", "acquire"),
            MutexInput::Release => ("released the lock", "release"),
        };
        Words { verb: verb.to_owned(), noun: noun.to_owned() }
    }
}

impl HistoryModel for Mutex {
    fn reports_failure(&self, action: &Action<'_>) -> bool {
        returned_false(action)
    }

    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        match action.f {
            "acquire" | "lock" => Ok((MutexInput::Acquire, None)),
            "release" | "unlock" => Ok((MutexInput::Release, None)),
            other => Err(format!("the model `mutex` has no operation `{other}`")),
        }
    }
}

/// Whether a lock operation reported that it had no effect.
fn returned_false(action: &Action<'_>) -> bool {
    match action.f {
        "acquire" | "lock" => action.outcome == Outcome::Ok && *action.value == Value::Bool(false),
        // A client that writes all fields may use `false` for the missing result of a release.
        "release" | "unlock" => action.condition_held() == Some(false),
        _ => false,
    }
}
