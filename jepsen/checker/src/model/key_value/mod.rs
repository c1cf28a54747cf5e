//! The model of one key in a store with deletes, conditional updates and optional versions.
//!
//! A refusal is a read that shows that a condition did not hold. A conditional update with an
//! unknown outcome is modelled as a successful one, because the checker may also leave it out.
//!
//! Without refusals and versions, a key is a register in which a delete writes the initial value.
//! Otherwise it needs the general searches, which [`ValueAccess`] speeds up.

mod parse;

use super::{AccessKind, Distinctions, Effect, Model, Register, ValueAccess, Words};
use crate::datum::Datum;

/// One key of a key-value store, for history files. Wrap it in [`Keyed`](super::Keyed) for a whole
/// store.
///
/// In addition to the operations of a [`Register`], it supports `delete`, which restores the
/// initial value. A `cas` that completes with `false` was *refused*, which is valid only if the key
/// had a value other than the expected one.
#[derive(Clone, Debug)]
pub struct KeyValue {
    register: Register,
    is_versioned: bool,
    has_refusals: bool,
    has_deletes: bool,
    /// Whether an update stores the initial value itself, as opposed to nil.
    stores_initial: bool,
}

/// A parsed operation on a [`KeyValue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyValueInput(Request);

/// The value and version that an operation on a [`KeyValue`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyValueOutput(Pattern);

/// The value and version of a [`KeyValue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyValueState {
    value: Datum,
    /// Always 0 in a model without versions.
    version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Request {
    Get,
    Update { condition: Pattern, change: Change },
    Refused { condition: Pattern, change: Change, expects_missing: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Change {
    Put(Datum),
    Delete,
}

/// A state whose parts may be unspecified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Pattern {
    value: Option<Datum>,
    version: Option<u64>,
}

impl Pattern {
    const ANY: Self = Self { value: None, version: None };

    fn matches(self, state: &KeyValueState) -> bool {
        self.value.is_none_or(|value| value == state.value)
            && self.version.is_none_or(|version| version == state.version)
    }
}

impl KeyValue {
    /// Creates a key without versions, which has the initial value and options of `register`.
    pub fn new(register: Register) -> Self {
        Self {
            register,
            is_versioned: false,
            has_refusals: false,
            has_deletes: false,
            stores_initial: false,
        }
    }

    /// Creates a key whose version counts its writes. A missing or deleted key has version 0.
    ///
    /// Arguments and results are `[version value]`, where the version may be nil. In an invocation,
    /// the version makes the update conditional. In a completion, it is the version after the
    /// operation. A refused update has the result `false`.
    pub fn versioned(register: Register) -> Self {
        Self { is_versioned: true, ..Self::new(register) }
    }

    /// Whether a store may refuse `condition` even in a state that matches it. The model cannot
    /// tell a missing key from one that holds an initial value such as 0, but a store can.
    /// `expects_missing` is set if the expected value was recorded as nil.
    fn is_ambiguous(&self, condition: Pattern, expects_missing: bool) -> bool {
        let initial = self.initial_value();
        if initial == Datum::NIL || condition.value != Some(initial) {
            return false;
        }
        if !expects_missing {
            return self.has_deletes;
        }
        // Keys may have been loaded with their initial value, but `""` stands for a missing key.
        self.stores_initial || self.has_deletes && !self.register.starts_with_empty_string()
    }

    fn update_words(&self, condition: Pattern, change: Change) -> Words {
        let guard = condition
            .version
            .map_or(String::new(), |version| format!(" conditional on version {version}"));
        let value = match change {
            Change::Put(value) => value,
            Change::Delete if condition.value.is_some() => self.initial_value(),
            Change::Delete => {
                return Words {
                    verb: format!("deleted the key{guard}"),
                    noun: format!("delete{guard}"),
                };
            }
        };

        let value = self.value_words(value);
        match condition.value {
            None => Words {
                verb: format!("wrote {value}{guard}"),
                noun: format!("write of {value}{guard}"),
            },
            Some(expected) => {
                let noun = format!("cas from {} to {value}{guard}", self.value_words(expected));
                Words { verb: format!("did a {noun}"), noun }
            }
        }
    }
}

impl Model for KeyValue {
    type Input = KeyValueInput;
    type Output = KeyValueOutput;
    type State = KeyValueState;
    type Key = ();

    fn name(&self) -> &str {
        self.register.name()
    }

    fn initial(&self) -> KeyValueState {
        KeyValueState { value: self.initial_value(), version: 0 }
    }

    fn step(
        &self,
        state: &KeyValueState,
        input: &KeyValueInput,
        output: Option<&KeyValueOutput>,
    ) -> Option<KeyValueState> {
        let next = match input.0 {
            Request::Refused { condition, expects_missing, .. }
                if condition.matches(state) && !self.is_ambiguous(condition, expects_missing) =>
            {
                return None;
            }
            Request::Get | Request::Refused { .. } => *state,
            Request::Update { condition, .. } if !condition.matches(state) => return None,
            Request::Update { change: Change::Delete, .. } => self.initial(),
            Request::Update { change: Change::Put(value), .. } => {
                KeyValueState { value, version: state.version + u64::from(self.is_versioned) }
            }
        };
        output.is_none_or(|output| output.0.matches(&next)).then_some(next)
    }

    fn key(&self, _input: &KeyValueInput) {}

    fn read_only(&self, input: &KeyValueInput) -> bool {
        !matches!(input.0, Request::Update { .. })
    }

    fn effect(&self, input: &KeyValueInput, output: Option<&KeyValueOutput>) -> Option<Effect> {
        if self.is_versioned || self.has_refusals {
            return None;
        }
        Some(self.value_access(input, output)?.effect)
    }

    fn value_access(
        &self,
        input: &KeyValueInput,
        output: Option<&KeyValueOutput>,
    ) -> Option<ValueAccess> {
        let returned = output.map_or(Pattern::ANY, |output| output.0);
        let read = ValueAccess {
            effect: Effect { observes: returned.value, writes: None },
            kind: AccessKind::Get,
            expected_version: None,
            is_blind_write: false,
            returned_version: returned.version,
        };

        Some(match input.0 {
            Request::Get => read,
            Request::Refused { condition, .. } => ValueAccess {
                kind: AccessKind::Refusal { expected: condition.value },
                expected_version: condition.version,
                ..read
            },
            Request::Update { condition, change } => {
                let (kind, value) = match change {
                    Change::Put(value) => (AccessKind::Put, value),
                    Change::Delete => (AccessKind::Delete, self.initial_value()),
                };
                ValueAccess {
                    effect: Effect { observes: condition.value, writes: Some(value) },
                    kind,
                    expected_version: condition.version,
                    is_blind_write: condition == Pattern::ANY && !self.is_versioned,
                    ..read
                }
            }
        })
    }

    fn canonicalize(&self, state: &mut KeyValueState, distinctions: &Distinctions) {
        state.version = state.version.min(distinctions.version_max);
        if let Some(unobserved) = distinctions.unobserved
            && !distinctions.observed.contains_key(&state.value)
        {
            state.value = unobserved;
        }
    }

    fn initial_value(&self) -> Datum {
        self.register.initial_value()
    }

    fn value_words(&self, value: Datum) -> String {
        self.register.value_words(value)
    }

    fn state_words(&self, state: &KeyValueState) -> String {
        let value = self.value_words(state.value);
        if self.is_versioned { format!("{value} at version {}", state.version) } else { value }
    }

    fn words(&self, input: &KeyValueInput, output: Option<&KeyValueOutput>) -> Words {
        let returned = output.map_or(Pattern::ANY, |output| output.0);
        let mut words = match input.0 {
            Request::Get => {
                self.register.words(&super::RegisterInput::Read, returned.value.as_ref())
            }
            Request::Update { condition, change } => self.update_words(condition, change),
            Request::Refused { condition, change, .. } => {
                let noun = self.update_words(condition, change).noun;
                Words { verb: format!("was refused a {noun}"), noun: format!("refused {noun}") }
            }
        };

        if let Some(version) = returned.version {
            let link = if input.0 == Request::Get { "at" } else { "and got" };
            words.verb += &format!(" {link} version {version}");
        }
        words
    }
}
