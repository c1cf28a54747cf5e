//! Models: what a correct object would have answered.
//!
//! A [`Model`] is a sequential specification. It takes a state, and one call with its answer. It returns the next
//! state, or nothing if the object could not have given that answer. A checker looks for an order of the concurrent
//! history that the model accepts. [`Spec`] makes a model from a closure.
//!
//! The core of a model is [`Model::step`]. These methods make the check faster:
//! - [`Model::key`] says which object a call touches. For a closure, [`Spec::keyed`] does.
//! - [`Model::read_only`] says that a call does not change the state.
//! - [`Model::effect`] says what a call does to a state that is a single value.
//! - [`Model::decide`] is the model's own procedure.
//!
//! Invariants of every model:
//! - `step` is a pure function. A read-only call does not change the state.
//! - [`Model::effect`] is complete. A call depends only on the value that it observes, and changes the state only to
//!   the value that it writes.
//! - The models here do not share code with the state machines under test. A checker that replays the state machine
//!   itself cannot see a bug in it.
//!
//! Failed operations never reach a model. A compare-and-set that failed is `fail`, as in Jepsen. It is not checked
//! which value it saw.

mod append;
mod counter;
mod keyed;
mod mutex;
mod queue;
mod rank;
mod register;
mod set;
mod spec;

use std::fmt::Debug;
use std::hash::Hash;

pub use append::{AppendAction, AppendInput, AppendList, Prefix, Text, TextInput};
pub use counter::{AnsweringCounter, Counter, CounterInput};
pub use keyed::{Keyed, KeyedInput};
pub use mutex::{FencedInput, FencedMutex, FencedState, Holder, Mutex, MutexInput};
pub use queue::{Line, Queue, QueueInput, QueueOutput};
pub use register::{Register, RegisterInput};
pub use set::{Elements, Set, SetInput, SetOutput};
pub use spec::Spec;

use crate::OpError;
use crate::call::Call;
use crate::datum::Datum;
use crate::history::{Operation, Outcome, Value};
use crate::linearizable::object::{Decision, Object};

/// A sequential specification.
pub trait Model {
    /// The request of a call.
    type Input: Clone + Eq + Hash + Debug;
    /// The answer to a call.
    type Output: Clone + Eq + Hash + Debug;
    /// Everything that later answers depend on.
    type State: Clone + Eq + Hash + Debug;
    /// The name of one of many objects. It is `()` if there is only one.
    type Key: Clone + Eq + Hash + Ord + Debug;

    /// The name of the kind of object, for reports.
    fn name(&self) -> &str;

    /// The state before the first call.
    fn initial(&self) -> Self::State;

    /// The state after the call, or `None` if the object could not give this output in this state. If `output` is
    /// `None`, the answer is not known. Then any answer is possible.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// The object that a call touches. Each object is checked separately. That is sound, because linearizability is
    /// local (Herlihy and Wing, "Linearizability", TOPLAS 12(3), 1990, section 3.2).
    fn key(&self, input: &Self::Input) -> Self::Key;

    /// The object in words, or `None` if there is only one.
    fn key_words(&self, _key: &Self::Key) -> Option<String> {
        None
    }

    /// Whether the call never changes the state.
    fn read_only(&self, _input: &Self::Input) -> bool {
        false
    }

    /// What the call observes and writes, for models whose state is one value. Either all calls of an object have an
    /// effect, or none has.
    fn effect(&self, _input: &Self::Input, _output: Option<&Self::Output>) -> Option<Effect> {
        None
    }

    /// The value that can be observed before the first write.
    fn initial_value(&self) -> Datum {
        Datum::NIL
    }

    /// A value in words.
    fn value_words(&self, value: Datum) -> String {
        format!("{value:?}")
    }

    /// How to say that no call has brought this value about.
    fn unwritten_words(&self, value: Datum) -> String {
        let value = self.value_words(value);
        match value == self.value_words(self.initial_value()) {
            true => format!("{value} is the initial value, which no process wrote"),
            false => format!("no process wrote {value}"),
        }
    }

    /// The model's own procedure. It runs before any search, and returns `None` if it does not apply. If it finds an
    /// order, the checker replays that order.
    fn decide(&self, _object: &Object<'_, Self::Input, Self::Output>) -> Option<Decision> {
        None
    }

    /// About how many bytes a state holds, for the memory budget.
    fn state_bytes(&self, _state: &Self::State) -> usize {
        size_of::<Self::State>()
    }

    /// A state in words.
    fn state_words(&self, state: &Self::State) -> String {
        format!("{state:?}")
    }

    /// The call in words.
    fn words(&self, input: &Self::Input, output: Option<&Self::Output>) -> Words {
        let answer = output.map_or(String::new(), |output| format!(" -> {output:?}"));
        Words { verb: format!("did {input:?}{answer}"), noun: format!("{input:?}{answer}") }
    }
}

/// A model that can read the operations of a history file.
pub trait HistoryModel: Model {
    /// Reads an operation that is `ok` or `info`.
    ///
    /// # Errors
    /// If the model has no such operation, or if its value is wrong. The error gives the reason.
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String>;

    /// Reads a history. Returns its calls, and the position of each call's operation. Operations that failed and reads
    /// that crashed are left out, because they had no effect.
    ///
    /// # Errors
    /// At the first operation that the model cannot read.
    fn calls(&mut self, operations: &[Operation]) -> Result<Calls<Self>, OpError> {
        let mut calls = Vec::with_capacity(operations.len());
        let mut sources = Vec::with_capacity(operations.len());
        for (source, operation) in operations.iter().enumerate() {
            if operation.outcome == Outcome::Fail {
                continue;
            }
            let read = self.read(&Action::of(operation));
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

/// What an operation was asked to do, and how it ended.
#[derive(Clone, Copy, Debug)]
pub struct Action<'a> {
    /// The function called.
    pub f: &'a str,
    /// The argument of the call.
    pub input: &'a Value,
    /// The value in the completion of an `ok` operation. For others, the argument.
    pub value: &'a Value,
    /// How it ended.
    pub outcome: Outcome,
}

impl<'a> Action<'a> {
    /// What an operation of a history says.
    pub fn of(operation: &'a Operation) -> Self {
        let Operation { f, input, value, outcome, .. } = operation;
        Self { f, input, value, outcome: *outcome }
    }

    /// The argument of an operation that is not a read. The completion may repeat it or leave it out.
    ///
    /// # Errors
    /// If the completion has another value.
    pub fn argument(&self) -> Result<&'a Value, String> {
        let Self { f, input, value, outcome } = self;
        let repeated = value.untagged() == input.untagged();
        match *outcome == Outcome::Ok && **value != Value::Nil && !repeated {
            true => Err(format!("{f} was invoked with {input} and completed with {value}")),
            false => Ok(input),
        }
    }
}

/// An operation as its model reads it: the request and the answer.
pub type Read<M> = (<M as Model>::Input, Option<<M as Model>::Output>);

/// A history as its model reads it, and the position of each call's operation.
pub type Calls<M> = (Vec<Call<<M as Model>::Input, <M as Model>::Output>>, Vec<usize>);

/// What one call does to a state that is a single value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Effect {
    /// The value that the state must have before the call.
    pub observes: Option<Datum>,
    /// The value that the state has after the call.
    pub writes: Option<Datum>,
}

/// A call in words: "process 4 *wrote 17*", "process 4's *write of 17*".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Words {
    /// For a sentence whose subject is the process.
    pub verb: String,
    /// For a sentence that says when the call began or finished.
    pub noun: String,
}
