//! Interns a model's states and call classes as integer IDs.
//!
//! [`InternedStates`] adapts a typed model for [`Machine`](super::machine::Machine). It is compiled
//! once per model, so it is kept minimal.

use std::hash::{BuildHasher, Hash};

use hashbrown::HashTable;
use rustc_hash::FxBuildHasher;

use super::footprint::{table_bytes, vec_bytes};
use super::machine::{ClassifiedCalls, NO_ID, StateSpace, TimedCall, to_u32};
use super::object::Object;
use crate::model::{Distinctions, Model};

/// Assigns consecutive IDs to distinct values, starting at 0.
#[derive(Debug)]
pub(super) struct Interner<T> {
    pub(super) values: Vec<T>,
    /// The IDs, indexed by the hash of their value.
    ids: HashTable<u32>,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self { values: Vec::new(), ids: HashTable::new() }
    }
}

impl<T: Eq + Hash> Interner<T> {
    /// Returns the value's ID, and whether the value is new.
    pub(super) fn intern(&mut self, value: T) -> (u32, bool) {
        let hash = FxBuildHasher.hash_one(&value);
        let values = &self.values;
        if let Some(id) = self.ids.find(hash, |id| values[*id as usize] == value) {
            return (*id, false);
        }
        let new_id = to_u32(values.len());
        self.ids.insert_unique(hash, new_id, |id| FxBuildHasher.hash_one(&values[*id as usize]));
        self.values.push(value);
        (new_id, true)
    }

    fn bytes(&self) -> usize {
        vec_bytes(&self.values) + table_bytes::<u32>(self.ids.len(), self.ids.capacity())
    }
}

/// The input and output shared by a class of calls.
type CallClass<'a, M> = (&'a <M as Model>::Input, Option<&'a <M as Model>::Output>);

/// A model, with the states that it has reached so far.
pub(super) struct InternedStates<'a, M: Model> {
    model: &'a M,
    classes: Vec<CallClass<'a, M>>,
    states: Interner<M::State>,
    /// If set, each step leads to a canonical state.
    pub(super) distinctions: Option<&'a Distinctions>,
    /// The heap memory owned by the states, in bytes.
    heap_bytes: usize,
}

impl<'a, M: Model> InternedStates<'a, M> {
    /// Classifies the object's calls, and interns the initial state as ID 0.
    pub(super) fn new(
        model: &'a M,
        object: &Object<'a, M::Input, M::Output>,
    ) -> (Self, ClassifiedCalls) {
        let mut interner: Interner<CallClass<'a, M>> = Interner::default();
        let mut classes = ClassifiedCalls::default();
        for call in &object.calls {
            let (class, is_new) = interner.intern((call.input, call.output));
            if is_new {
                let effect = model.effect(call.input, call.output);
                let overwrites = effect.is_some_and(|e| e.observes.is_none() && e.writes.is_some())
                    || model
                        .value_access(call.input, call.output)
                        .is_some_and(|access| access.is_blind_write);
                // Only `NO_ID` is significant here: it marks reads and blind writes.
                classes.effects.push(if model.read_only(call.input) {
                    (0, NO_ID)
                } else {
                    (if overwrites { NO_ID } else { 0 }, 0)
                });
            }
            classes.calls.push(TimedCall { class, invoked: call.invoked, returned: call.returned });
        }
        let states = Interner::default();
        let mut interned =
            Self { model, classes: interner.values, states, distinctions: None, heap_bytes: 0 };
        interned.intern(model.initial());
        (interned, classes)
    }

    /// Returns the ID of `state`, interning it if necessary.
    pub(super) fn intern(&mut self, state: M::State) -> u32 {
        let (id, is_new) = self.states.intern(state);
        if is_new {
            let bytes = self.model.state_bytes(self.state(id));
            self.heap_bytes += bytes.saturating_sub(size_of::<M::State>());
        }
        id
    }

    /// Returns the state with the given ID.
    pub(super) fn state(&self, id: u32) -> &M::State {
        &self.states.values[id as usize]
    }
}

impl<M: Model> StateSpace for InternedStates<'_, M> {
    fn step(&mut self, state: u32, class: u32) -> u32 {
        let (input, output) = self.classes[class as usize];
        let Some(mut next) = self.model.step(self.state(state), input, output) else {
            return NO_ID;
        };
        if let Some(distinctions) = self.distinctions {
            self.model.canonicalize(&mut next, distinctions);
        }
        self.intern(next)
    }

    fn is_finite(&self) -> bool {
        self.distinctions.is_some()
    }

    fn rejection_reason(&self, state: u32, class: u32) -> Option<String> {
        let (input, output) = self.classes[class as usize];
        self.model.rejection_reason(self.state(state), input, output)
    }

    fn format_state(&self, state: u32) -> String {
        self.model.state_words(self.state(state))
    }

    fn bytes(&self) -> usize {
        self.states.bytes() + self.heap_bytes
    }

    fn release_memory(&mut self) {
        self.states = Interner::default();
        self.heap_bytes = 0;
    }
}
