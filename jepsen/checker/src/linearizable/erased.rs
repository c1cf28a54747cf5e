//! A type-erased view of a history and its model.
//!
//! The algorithms and explanations access calls only through the [`ErasedHistory`] trait, so they
//! are compiled once. Only [`TypedHistory`], which forwards to the model, is compiled per model.
//!
//! A call's output is checked only if the call has a return time. When shrinking treats a completed
//! call as crashed, its output is therefore ignored too.

use super::interned::{InternedStates, Interner};
use super::machine::{ClassifiedCalls, StateSpace};
use super::object::{Decision, NEVER, Object, ObjectCall};
use super::partition::Partitions;
use crate::abbreviate::{PHRASE_CHARS_MAX, abbreviate};
use crate::budget::{Budget, Exhausted, STEPS_PER_LOOK};
use crate::call::Call;
use crate::datum::Datum;
use crate::model::{Distinctions, Effect, Model, ValueAccess, Words};

/// The model-independent fields of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallMeta {
    pub(super) process: u64,
    pub(super) invoked: u64,
    pub(super) returned: Option<u64>,
    pub(super) log_index: Option<u64>,
}

impl<I, O> From<&Call<I, O>> for CallMeta {
    fn from(call: &Call<I, O>) -> Self {
        let Call { process, invoked, returned, log_index, .. } = *call;
        Self { process, invoked, returned, log_index }
    }
}

/// A call with the timestamps that an algorithm should use, which may differ from the history's.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSpan {
    /// The call's index in the history.
    pub(super) call: u32,
    pub(super) invoked: u64,
    /// [`NEVER`] if the outcome is treated as unknown, in which case the output is ignored.
    pub(super) returned: u64,
}

impl CallSpan {
    pub(super) fn is_completed(&self) -> bool {
        self.returned != NEVER
    }
}

/// A history and its model. Calls are identified by history index, and objects by ID.
pub(super) trait ErasedHistory {
    /// Returns the call's process, timestamps and log index.
    fn meta(&self, call: u32) -> CallMeta;

    /// Whether the call is read-only.
    fn is_read(&self, call: u32) -> bool;

    /// Returns the call's effect, if the model's state is a single value.
    fn effect(&self, call: u32) -> Option<Effect>;

    /// Returns what the call does to the value of a key, if the model is a key-value store.
    fn value_access(&self, call: u32) -> Option<ValueAccess>;

    /// Runs the model's own algorithm on an object's calls.
    fn decide(&self, calls: &[CallSpan]) -> Option<Decision>;

    /// Whether the model accepts every output when the calls are replayed in `order`. Fails at
    /// the deadline of `budget`.
    fn accepts(
        &self,
        calls: &[CallSpan],
        order: &[u32],
        budget: &Budget,
    ) -> Result<bool, Exhausted>;

    /// Returns a new state space for an object, and the classes of its calls. With
    /// `distinctions`, it merges the states that the calls cannot tell apart.
    fn state_space<'s>(
        &'s self,
        calls: &[CallSpan],
        distinctions: Option<&'s Distinctions>,
    ) -> (Box<dyn StateSpace + 's>, ClassifiedCalls);

    /// The value before the first write.
    fn initial_value(&self) -> Datum;

    /// The name of the model.
    fn name(&self) -> &str;

    /// Formats an object's key. Returns `None` if the model has only one object.
    fn format_key(&self, object: usize) -> Option<String>;

    /// Formats a value for explanations.
    fn format_value(&self, value: Datum) -> String;

    /// Returns a clause that explains that no call wrote `value`.
    fn format_unwritten(&self, value: Datum) -> String;

    /// Formats a call for explanations.
    fn describe(&self, call: u32) -> Words;
}

/// Implements [`ErasedHistory`] for a concrete model.
pub(super) struct TypedHistory<'a, M: Model> {
    calls: &'a [Call<M::Input, M::Output>],
    model: &'a M,
    keys: Interner<M::Key>,
}

impl<'a, M: Model> TypedHistory<'a, M> {
    /// Wraps a history and partitions it by object. Fails if a call has invalid timestamps.
    pub(super) fn new(
        calls: &'a [Call<M::Input, M::Output>],
        model: &'a M,
    ) -> Result<(Self, Partitions), String> {
        let mut typed = Self { calls, model, keys: Interner::default() };
        let mut partitions = Partitions::with_capacity(calls.len());
        for call in calls {
            let is_crashed_read = call.returned.is_none() && model.read_only(&call.input);
            let object = (!is_crashed_read).then(|| typed.keys.intern(model.key(&call.input)).0);
            partitions.add(&CallMeta::from(call), object)?;
        }
        partitions.finish(&typed);
        Ok((typed, partitions))
    }

    fn call(&self, call: u32) -> &'a Call<M::Input, M::Output> {
        &self.calls[call as usize]
    }

    fn object(&self, calls: &[CallSpan]) -> Object<'a, M::Input, M::Output> {
        let mut object = Object { calls: Vec::with_capacity(calls.len()) };
        for span in calls {
            let Call { input, output, .. } = self.call(span.call);
            let output = output.as_ref().filter(|_| span.is_completed());
            let CallSpan { invoked, returned, .. } = *span;
            object.calls.push(ObjectCall { input, output, invoked, returned });
        }
        object
    }
}

impl<M: Model> ErasedHistory for TypedHistory<'_, M> {
    fn meta(&self, call: u32) -> CallMeta {
        self.call(call).into()
    }

    fn is_read(&self, call: u32) -> bool {
        self.model.read_only(&self.call(call).input)
    }

    fn effect(&self, call: u32) -> Option<Effect> {
        let call = self.call(call);
        self.model.effect(&call.input, call.answer())
    }

    fn value_access(&self, call: u32) -> Option<ValueAccess> {
        let call = self.call(call);
        self.model.value_access(&call.input, call.answer())
    }

    fn decide(&self, calls: &[CallSpan]) -> Option<Decision> {
        self.model.decide(&self.object(calls))
    }

    fn accepts(
        &self,
        calls: &[CallSpan],
        order: &[u32],
        budget: &Budget,
    ) -> Result<bool, Exhausted> {
        let mut state = self.model.initial();
        for (steps, index) in (1_u64..).zip(order) {
            if steps.is_multiple_of(STEPS_PER_LOOK) {
                budget.check_deadline()?;
            }
            let span = &calls[*index as usize];
            let Call { input, output, .. } = self.call(span.call);
            let output = output.as_ref().filter(|_| span.is_completed());
            match self.model.step_owned(state, input, output) {
                Some(next) => state = next,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    fn state_space<'s>(
        &'s self,
        calls: &[CallSpan],
        distinctions: Option<&'s Distinctions>,
    ) -> (Box<dyn StateSpace + 's>, ClassifiedCalls) {
        let (mut states, classes) = InternedStates::new(self.model, &self.object(calls));
        states.distinctions = distinctions;
        (Box::new(states), classes)
    }

    fn initial_value(&self) -> Datum {
        self.model.initial_value()
    }

    fn name(&self) -> &str {
        self.model.name()
    }

    fn format_key(&self, object: usize) -> Option<String> {
        self.model.key_words(&self.keys.values[object])
    }

    fn format_value(&self, value: Datum) -> String {
        self.model.value_words(value)
    }

    fn format_unwritten(&self, value: Datum) -> String {
        self.model.unwritten_words(value)
    }

    fn describe(&self, call: u32) -> Words {
        let call = self.call(call);
        let Words { verb, noun } = self.model.words(&call.input, call.answer());
        Words { verb: abbreviate(verb, PHRASE_CHARS_MAX), noun: abbreviate(noun, PHRASE_CHARS_MAX) }
    }
}
