//! Sequential specifications that histories are checked against.
//!
//! Given a state and an operation's input and output, a [`Model`] returns the next state, or `None`
//! if that output is impossible. Use a built-in model such as [`Register`] or [`Queue`], create one
//! from a closure with [`Spec`], or implement the trait.
//!
//! [`Model::step`] defines the behaviour. Other methods speed up the check:
//! - [`Model::key`] (or [`Spec::keyed`]) partitions the history into independent objects.
//! - [`Model::read_only`] identifies operations that never change the state.
//! - [`Model::effect`] enables the register algorithms if the state is a single value.
//! - [`Model::decide`] supplies a model-specific algorithm.
//!
//! Every model must follow these rules:
//! - `step` is a pure function, and leaves the state unchanged for read-only operations.
//! - [`Model::effect`] is complete: an operation depends only on the value that it observes, and
//!   changes the state only to the value that it writes.
//!
//! The built-in models share no code with the systems under test, because a shared bug would go
//! undetected.
//!
//! Failed operations never reach a model. If an unsuccessful compare-and-set is recorded as `fail`,
//! as in Jepsen, its comparison is not checked. [`KeyValue`] checks one that returns `false`.

mod append;
mod counter;
mod key_value;
mod keyed;
mod mutex;
mod queue;
mod rank;
mod register;
mod set;
mod spec;
mod value_access;

use std::fmt::Debug;
use std::hash::Hash;

pub use append::{AppendAction, AppendInput, AppendList, Prefix, Text, TextInput};
pub use counter::{AddAndGetCounter, Counter, CounterInput};
pub use key_value::{KeyValue, KeyValueInput, KeyValueOutput, KeyValueState};
pub use keyed::{Keyed, KeyedInput};
pub use mutex::{FencedInput, FencedMutex, FencedState, Holder, Mutex, MutexInput};
#[cfg(feature = "cli")]
pub(crate) use queue::is_empty_marker;
pub use queue::{Line, Queue, QueueInput, QueueOutput};
pub use register::{Register, RegisterInput};
pub use set::{Elements, Set, SetInput, SetOutput};
pub use spec::Spec;
pub(crate) use value_access::{AccessKind, Distinctions, ValueAccess};

use crate::OpError;
use crate::call::Call;
use crate::datum::Datum;
use crate::history::{Operation, Outcome, Value};
use crate::linearizable::object::{Decision, Object};

/// A sequential specification.
#[doc(alias = "specification")]
pub trait Model {
    /// The request of a call.
    type Input: Clone + Eq + Hash + Debug;
    /// The response to a call.
    type Output: Clone + Eq + Hash + Debug;
    /// The state of one object.
    type State: Clone + Eq + Hash + Debug;
    /// Identifies an independent object. Use `()` if there is only one.
    type Key: Clone + Eq + Hash + Ord + Debug;

    /// Returns the model's name, for reports.
    fn name(&self) -> &str;

    /// The state before the first call.
    fn initial(&self) -> Self::State;

    /// Returns the state after the call, or `None` if `output` is impossible in `state`. An
    /// `output` of `None` means that the response is unknown, so any response must be allowed.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Like [`step`](Self::step), but may update `state` in place. Not part of the public API.
    #[doc(hidden)]
    fn step_owned(
        &self,
        state: Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State> {
        self.step(&state, input, output)
    }

    /// Returns the object that a call accesses. Each object is checked separately, which is sound
    /// because linearizability is a local property (Herlihy and Wing, "Linearizability: A
    /// Correctness Condition for Concurrent Objects", TOPLAS 12, 1990).
    fn key(&self, input: &Self::Input) -> Self::Key;

    /// Formats a key for explanations. Returns `None` if there is only one object.
    #[doc(alias = "format_key")]
    fn key_words(&self, _key: &Self::Key) -> Option<String> {
        None
    }

    /// Whether the call never changes the state.
    fn read_only(&self, _input: &Self::Input) -> bool {
        false
    }

    /// Returns the values that the call observes and writes, for models whose state is one value.
    /// Must return `Some` for either all of an object's calls or none of them.
    fn effect(&self, _input: &Self::Input, _output: Option<&Self::Output>) -> Option<Effect> {
        None
    }

    /// Describes a call of [`KeyValue`]. Not part of the public API.
    #[doc(hidden)]
    fn value_access(
        &self,
        _input: &Self::Input,
        _output: Option<&Self::Output>,
    ) -> Option<ValueAccess> {
        None
    }

    /// Replaces a state of [`KeyValue`] with the one that stands for all states that the calls
    /// cannot tell from it. Not part of the public API.
    #[doc(hidden)]
    fn canonicalize(&self, _state: &mut Self::State, _distinctions: &Distinctions) {}

    /// The value that can be observed before the first write.
    fn initial_value(&self) -> Datum {
        Datum::NIL
    }

    /// Formats a value for explanations.
    #[doc(alias = "format_value")]
    fn value_words(&self, value: Datum) -> String {
        format!("{value:?}")
    }

    /// Returns a clause that explains that no call wrote `value`.
    fn unwritten_words(&self, value: Datum) -> String {
        let value = self.value_words(value);
        if value == self.value_words(self.initial_value()) {
            format!("{value} is the initial value, which no process wrote")
        } else {
            format!("no process wrote {value}")
        }
    }

    /// Runs a model-specific algorithm, or returns `None` to fall back to a search. The checker
    /// verifies any returned order by replaying it.
    fn decide(&self, _object: &Object<'_, Self::Input, Self::Output>) -> Option<Decision> {
        None
    }

    /// Estimates the size of a state in bytes, for the memory budget.
    fn state_bytes(&self, _state: &Self::State) -> usize {
        size_of::<Self::State>()
    }

    /// Formats a state for explanations.
    #[doc(alias = "format_state", alias = "describe_state")]
    fn state_words(&self, state: &Self::State) -> String {
        format!("{state:?}")
    }

    /// Says why [`step`](Self::step) rejects a call in `state`. If a search finds no order that gets
    /// past the call, the explanation quotes this.
    fn rejection_reason(
        &self,
        _state: &Self::State,
        _input: &Self::Input,
        _output: Option<&Self::Output>,
    ) -> Option<String> {
        None
    }

    /// Formats a call for explanations.
    #[doc(alias = "format_call", alias = "describe_operation")]
    fn words(&self, input: &Self::Input, output: Option<&Self::Output>) -> Words {
        let answer = output.map_or(String::new(), |output| format!(" -> {output:?}"));
        Words { verb: format!("did {input:?}{answer}"), noun: format!("{input:?}{answer}") }
    }
}

/// A model that can parse the operations of a history file.
pub trait HistoryModel: Model {
    /// Parses an `ok` or `info` operation into the model's input and output.
    ///
    /// # Errors
    /// Fails if the operation is unsupported or its value is malformed.
    #[doc(alias = "parse")]
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String>;

    /// Whether the result of an `ok` operation means that it had no effect, as when a try-lock
    /// returns `false`. Such an operation is omitted like a failed one.
    fn reports_failure(&self, _action: &Action<'_>) -> bool {
        false
    }

    /// Converts operations into calls, and returns each call's index in `operations`. Failed
    /// operations and reads with an unknown outcome are omitted, because they had no effect.
    ///
    /// # Errors
    /// Fails at the first operation that the model cannot parse.
    fn calls(&mut self, operations: &[Operation]) -> Result<Calls<Self>, OpError> {
        let mut calls = Vec::with_capacity(operations.len());
        let mut sources = Vec::with_capacity(operations.len());
        for (source, operation) in operations.iter().enumerate() {
            let action = Action::of(operation);
            if operation.outcome == Outcome::Fail || self.reports_failure(&action) {
                continue;
            }
            let read = self.read(&action);
            let (input, output) =
                read.map_err(|reason| OpError { index: operation.index, reason })?;
            if operation.outcome == Outcome::Info && self.read_only(&input) {
                continue;
            }
            let Operation { process, invoked, returned, log_index, .. } = *operation;
            calls.push(Call { process, input, output, invoked, returned, log_index });
            sources.push(source);
        }
        Ok((calls, sources))
    }
}

/// The parts of an [`Operation`] that a model parses.
#[derive(Clone, Copy, Debug)]
pub struct Action<'a> {
    /// The operation name.
    pub f: &'a str,
    /// The argument of the call.
    pub input: &'a Value,
    /// The completion's value if the outcome is `ok`, and the argument otherwise.
    pub value: &'a Value,
    /// Whether the operation took effect.
    pub outcome: Outcome,
}

impl<'a> Action<'a> {
    /// Borrows the relevant fields of `operation`.
    pub fn of(operation: &'a Operation) -> Self {
        let Operation { f, input, value, outcome, .. } = operation;
        Self { f, input, value, outcome: *outcome }
    }

    /// Whether the operation removes a key.
    pub(crate) fn is_delete(&self) -> bool {
        matches!(self.f, "delete" | "del" | "remove")
    }

    /// Returns the result of an update that reports whether its condition held. A result that
    /// echoes the argument is data, because a key may store a boolean.
    pub(crate) fn condition_held(&self) -> Option<bool> {
        match self.value {
            Value::Bool(held)
                if self.value != self.input && !matches!(self.f, "read" | "r" | "get") =>
            {
                Some(*held)
            }
            _ => None,
        }
    }

    /// Whether the result only reports success.
    fn is_ack(&self) -> bool {
        match self.value {
            Value::Text(name) | Value::Keyword(name) | Value::Symbol(name) => {
                name.eq_ignore_ascii_case("ok")
            }
            value => *value == Value::Bool(true),
        }
    }

    /// Rejects a delete that may have been conditional on a value, or may have had no effect.
    pub(crate) fn check_delete(&self) -> Result<(), String> {
        // Go writes its zero value for an argument that is not used.
        if ![Value::Nil, Value::Int(0), Value::from("")].contains(self.input.untagged()) {
            return Err(format!(
                "cannot check a delete with the value {}: omit the value, or in `kv`, record a \
                 compare-and-delete as a cas from that value to null",
                self.input
            ));
        }

        if self.argument().is_ok() {
            return Ok(());
        }
        Err(format!(
            "cannot check a delete that returns {}: if the key is now missing, omit the result or \
             record it as true; otherwise, set type to fail or info",
            self.value
        ))
    }

    /// Returns the argument of a mutating operation, which the completion may repeat, omit, or
    /// acknowledge with `true` or `"ok"`.
    ///
    /// # Errors
    /// Fails if the completion has a different value.
    pub fn argument(&self) -> Result<&'a Value, String> {
        let Self { f, input, value, outcome } = self;
        let repeated = value.untagged() == input.untagged();
        if *outcome == Outcome::Ok && **value != Value::Nil && !repeated && !self.is_ack() {
            Err(format!("{f} was invoked with {input} and completed with {value}"))
        } else {
            Ok(input)
        }
    }
}

/// A parsed operation: its input, and its output if known.
pub type Read<M> = (<M as Model>::Input, Option<<M as Model>::Output>);

/// A parsed history: its calls, and the index of each call's source operation.
pub type Calls<M> = (Vec<Call<<M as Model>::Input, <M as Model>::Output>>, Vec<usize>);

/// What one call does to a state that is a single value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Effect {
    /// The value that the state must have before the call.
    pub observes: Option<Datum>,
    /// The value that the state has after the call.
    pub writes: Option<Datum>,
}

/// The description of a call in an explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Words {
    /// A verb phrase, as in "process 4 *wrote 17*".
    pub verb: String,
    /// A noun phrase, as in "process 4's *write of 17*".
    pub noun: String,
}
