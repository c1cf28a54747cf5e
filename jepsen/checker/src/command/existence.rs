//! Tells a missing key from one that holds `""`, for models in which the two are the same state.

use crate::datum::Datum;
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};
use crate::model::{Action, Distinctions, HistoryModel, Model, Read, ValueAccess, Words};

/// A key of the model `M`, and whether it exists.
pub(super) struct Existence<M> {
    inner: M,
    /// Whether a read returns nil if and only if the key is missing.
    is_shown_by_reads: bool,
    /// Whether a compare-and-set expects `""`. It has the same [`ValueAccess`] as a put-if-absent, so
    /// the shortcuts that merge equal accesses would confuse the two.
    has_cas_from_empty: bool,
}

/// An operation of the inner model, and what it has to do with the key's existence.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ExistenceInput<I> {
    inner: I,
    /// Whether the key existed before the operation, if the operation shows that.
    before: Option<bool>,
    /// Whether the key exists after an update.
    after: Option<bool>,
    /// The update that a refused compare-and-set from `""` attempted. It must be impossible, unless
    /// the key is missing.
    refused: Option<I>,
}

impl<M> Existence<M> {
    pub(super) fn shown_by_reads(inner: M) -> Self {
        Self { inner, is_shown_by_reads: true, has_cas_from_empty: false }
    }

    pub(super) fn hidden_from_reads(inner: M) -> Self {
        Self { inner, is_shown_by_reads: false, has_cas_from_empty: false }
    }
}

impl<I> ExistenceInput<I> {
    /// Returns whether the key exists afterwards, or `None` if the operation is impossible.
    fn step(&self, exists: bool) -> Option<bool> {
        self.before.is_none_or(|before| before == exists).then_some(self.after.unwrap_or(exists))
    }
}

impl<M: Model> Model for Existence<M> {
    type Input = ExistenceInput<M::Input>;
    type Output = M::Output;
    type State = (M::State, bool);
    type Key = ();

    fn name(&self) -> &str {
        self.inner.name()
    }

    fn initial(&self) -> Self::State {
        (self.inner.initial(), false)
    }

    fn step(
        &self,
        (state, exists): &Self::State,
        input: &Self::Input,
        output: Option<&M::Output>,
    ) -> Option<Self::State> {
        let is_possible = |update| self.inner.step(state, update, None).is_some();
        if *exists && input.refused.as_ref().is_some_and(is_possible) {
            return None;
        }
        let exists = input.step(*exists)?;
        Some((self.inner.step(state, &input.inner, output)?, exists))
    }

    fn key(&self, _input: &Self::Input) {}

    fn read_only(&self, input: &Self::Input) -> bool {
        self.inner.read_only(&input.inner)
    }

    fn value_access(&self, input: &Self::Input, output: Option<&M::Output>) -> Option<ValueAccess> {
        if self.has_cas_from_empty {
            return None;
        }
        self.inner.value_access(&input.inner, output)
    }

    fn canonicalize(&self, (state, _): &mut Self::State, distinctions: &Distinctions) {
        self.inner.canonicalize(state, distinctions);
    }

    fn initial_value(&self) -> Datum {
        self.inner.initial_value()
    }

    fn value_words(&self, value: Datum) -> String {
        self.inner.value_words(value)
    }

    /// A contradiction in the inner model still holds, but its order may not.
    fn decide(&self, object: &Object<'_, Self::Input, M::Output>) -> Option<Decision> {
        let decision = self.inner.decide(&object.map(|input| &input.inner))?;
        if let Decision::Order(order) = &decision {
            let mut inputs = order.iter().map(|call| object.calls[*call as usize].input);
            inputs.try_fold(false, |exists, input| input.step(exists))?;
        }
        Some(decision)
    }

    fn state_words(&self, (state, exists): &Self::State) -> String {
        if *exists { self.inner.state_words(state) } else { "nil".to_owned() }
    }

    fn words(&self, input: &Self::Input, output: Option<&M::Output>) -> Words {
        let Words { verb, noun } = self.inner.words(&input.inner, output);
        let remark = match (input.before, input.after) {
            (Some(false), None) => {
                return Words { verb: "read nil".to_owned(), noun: "read of nil".to_owned() };
            }
            (Some(false), _) => " (finding the key missing)",
            (_, Some(false)) => " (deleting the key)",
            _ => "",
        };
        Words { verb: verb + remark, noun: noun + remark }
    }
}

impl<M: HistoryModel> HistoryModel for Existence<M> {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let (inner, output) = self.inner.read(action)?;
        let exists = |value: &Value| *value.untagged() != Value::Nil;
        let mut refused = None;
        let (before, after) = match (action.f, action.input.as_pair()) {
            ("get" | "read" | "r", _) => {
                let is_shown = self.is_shown_by_reads && action.outcome == Outcome::Ok;
                (is_shown.then(|| exists(action.value)), None)
            }
            ("cas", Some((expected, _))) if action.condition_held() == Some(false) => {
                if *expected.untagged() == Value::from("") {
                    self.has_cas_from_empty = true;
                    let attempt = Action { value: action.input, outcome: Outcome::Info, ..*action };
                    refused = Some(self.inner.read(&attempt)?.0);
                }
                ((!exists(expected)).then_some(true), None)
            }
            ("cas", Some((expected, new))) => {
                self.has_cas_from_empty |= *expected.untagged() == Value::from("");
                ((!exists(expected)).then_some(false), Some(exists(new)))
            }
            _ => (None, Some(!action.is_delete() && exists(action.input))),
        };
        Ok((ExistenceInput { inner, before, after, refused }, output))
    }
}
