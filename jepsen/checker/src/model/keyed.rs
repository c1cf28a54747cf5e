//! Lifts a model of one object to a map of independent objects, like `jepsen.independent`.
//!
//! Operation values are `[key value]`, and [`Model::key`] lets each key be checked separately.

use super::{Action, Distinctions, Effect, HistoryModel, Model, Read, ValueAccess, Words};
use crate::datum::{Datum, Dictionary};
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};
use crate::model::Register;

/// Independent objects of model `M`, one per key. Operation values are `[key value]`, and each key
/// is checked separately.
#[doc(alias = "independent", alias = "key-value")]
#[derive(Clone, Debug)]
pub struct Keyed<M> {
    name: String,
    inner: M,
    /// Whether values have no key. They then belong to a single object whose key is nil.
    is_unkeyed: bool,
    keys: Dictionary,
}

/// An operation on one object of a [`Keyed`] model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyedInput<I> {
    /// The object's key.
    pub key: Datum,
    /// The operation.
    pub input: I,
}

impl Keyed<Register> {
    /// A map of registers with compare-and-set.
    pub fn kv() -> Self {
        Self::of("kv", Register::with_cas())
    }
}

impl<M: Model> Keyed<M> {
    /// Creates a model with one `inner` object per key. `name` appears in reports.
    pub fn of(name: &str, inner: M) -> Self {
        Self { name: name.to_owned(), inner, is_unkeyed: false, keys: Dictionary::default() }
    }

    /// Wraps a single object whose values have no key. This lets a program check keyed and unkeyed
    /// histories without compiling the checker twice.
    pub fn alone(inner: M) -> Self {
        let name = inner.name().to_owned();
        Self { is_unkeyed: true, ..Self::of(&name, inner) }
    }

    fn split_key<'a>(&self, value: &'a Value) -> Result<(&'a Value, &'a Value), String> {
        if self.is_unkeyed {
            return Ok((&Value::Nil, value));
        }
        value
            .as_pair()
            .ok_or_else(|| format!("the model `{}` needs [key value], not {value}", self.name))
    }
}

impl<M: Model> Model for Keyed<M> {
    type Input = KeyedInput<M::Input>;
    type Output = M::Output;
    type State = M::State;
    /// Includes the inner model's key, so that its partitioning still applies.
    type Key = (Datum, M::Key);

    fn name(&self) -> &str {
        &self.name
    }

    fn initial(&self) -> M::State {
        self.inner.initial()
    }

    fn step(
        &self,
        state: &M::State,
        input: &Self::Input,
        output: Option<&M::Output>,
    ) -> Option<M::State> {
        self.inner.step(state, &input.input, output)
    }

    fn step_owned(
        &self,
        state: M::State,
        input: &Self::Input,
        output: Option<&M::Output>,
    ) -> Option<M::State> {
        self.inner.step_owned(state, &input.input, output)
    }

    fn key(&self, input: &Self::Input) -> Self::Key {
        (input.key, self.inner.key(&input.input))
    }

    fn key_words(&self, (key, inner): &Self::Key) -> Option<String> {
        let inner = self.inner.key_words(inner);
        if self.is_unkeyed {
            return inner;
        }
        let inner = inner.map_or(String::new(), |inner| format!(" {inner}"));
        Some(format!("{}{inner}", self.keys.value(*key)))
    }

    fn read_only(&self, input: &Self::Input) -> bool {
        self.inner.read_only(&input.input)
    }

    fn effect(&self, input: &Self::Input, output: Option<&M::Output>) -> Option<Effect> {
        self.inner.effect(&input.input, output)
    }

    fn value_access(&self, input: &Self::Input, output: Option<&M::Output>) -> Option<ValueAccess> {
        self.inner.value_access(&input.input, output)
    }

    fn canonicalize(&self, state: &mut M::State, distinctions: &Distinctions) {
        self.inner.canonicalize(state, distinctions);
    }

    fn initial_value(&self) -> Datum {
        self.inner.initial_value()
    }

    fn value_words(&self, value: Datum) -> String {
        self.inner.value_words(value)
    }

    fn unwritten_words(&self, value: Datum) -> String {
        self.inner.unwritten_words(value)
    }

    fn decide(&self, object: &Object<'_, Self::Input, M::Output>) -> Option<Decision> {
        self.inner.decide(&object.map(|keyed| &keyed.input))
    }

    fn state_bytes(&self, state: &M::State) -> usize {
        self.inner.state_bytes(state)
    }

    fn state_words(&self, state: &M::State) -> String {
        self.inner.state_words(state)
    }

    fn rejection_reason(
        &self,
        state: &M::State,
        input: &Self::Input,
        output: Option<&M::Output>,
    ) -> Option<String> {
        self.inner.rejection_reason(state, &input.input, output)
    }

    fn words(&self, input: &Self::Input, output: Option<&M::Output>) -> Words {
        self.inner.words(&input.input, output)
    }
}

impl<M: HistoryModel> HistoryModel for Keyed<M> {
    fn reports_failure(&self, action: &Action<'_>) -> bool {
        let without_key = |value| match Value::as_pair(value) {
            Some((_, value)) if !self.is_unkeyed => value,
            _ => value,
        };
        let input = without_key(action.input);
        let value = without_key(action.value);
        self.inner.reports_failure(&Action { input, value, ..*action })
    }

    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let (key, input) = self.split_key(action.input)?;
        let (completed, value) = match action.value {
            Value::Nil => (key, &Value::Nil),
            Value::Bool(_) if action.f == "cas" => (key, action.value),
            ack if action.is_ack() => (key, ack),
            value => self.split_key(value)?,
        };
        if key != completed {
            return Err(format!(
                "the invocation has key {key}, but its completion has key {completed}"
            ));
        }
        let (input, output) = self.inner.read(&Action { input, value, ..*action })?;
        // A write may complete with nil, but a successful read must return `[key value]`.
        if action.outcome == Outcome::Ok && self.inner.read_only(&input) && action.f != "cas" {
            self.split_key(action.value)?;
        }
        let key = self.keys.datum(key);
        Ok((KeyedInput { key, input }, output))
    }
}
