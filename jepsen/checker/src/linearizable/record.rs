//! A history and its model, without their types.
//!
//! Owns [`Record`], which is all that judging and explaining ask about calls, and [`Typed`], which passes the questions on
//! to a model. Judging is so compiled once, and only this for each model. It decides nothing.
//!
//! Invariant: an answer counts exactly if the call is known to have returned, also where an algorithm only supposes that
//! it did not.

use super::grouping::Grouping;
use super::interned::{Interned, Numbers};
use super::machine::{Classes, NOWHERE, States};
use super::object::{Decision, NEVER, Object, ObjectCall};
use super::touch::Touch;
use crate::call::Call;
use crate::datum::Datum;
use crate::model::{Effect, Model, Words};

/// The process that made a call, and the call's times.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) process: u64,
    pub(super) invoked: u64,
    pub(super) returned: Option<u64>,
    pub(super) log_index: Option<u64>,
}

impl<I, O> From<&Call<I, O>> for Facts {
    fn from(call: &Call<I, O>) -> Self {
        let Call { process, invoked, returned, log_index, .. } = *call;
        Self { process, invoked, returned, log_index }
    }
}

/// A call of an object as an algorithm sees it: its times may be others than in the history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed {
    /// Its position in the history.
    pub(super) call: u32,
    pub(super) invoked: u64,
    /// [`NEVER`] if it is not known to have happened. Then its answer does not count either.
    pub(super) returned: u64,
}

impl Placed {
    pub(super) fn happened(&self) -> bool {
        self.returned != NEVER
    }
}

/// A history and its model. Calls by their position in the history, objects by their number.
pub(super) trait Record {
    /// The process that made the call, and the call's times.
    fn facts(&self, call: u32) -> Facts;

    /// Whether the call changes nothing.
    fn reads(&self, call: u32) -> bool;

    /// What the call does to a state that is one value.
    fn effect(&self, call: u32) -> Option<Effect>;

    /// Puts the touches of all calls at their places, by the times of the history. One that has [`NOWHERE`] is left out.
    /// `None` if states are more than a value.
    fn touches(&self, places: &[u32], touches: &mut [Touch]) -> Option<()>;

    /// What the model's own procedure says of an object's calls.
    fn decide(&self, calls: &[Placed]) -> Option<Decision>;

    /// Whether the model gives these answers if calls happen in this order.
    fn answers(&self, calls: &[Placed], order: &[u32]) -> bool;

    /// The states of an object, and the classes of its calls.
    fn states(&self, calls: &[Placed]) -> (Box<dyn States + '_>, Classes);

    /// The value before the first write.
    fn initial_value(&self) -> Datum;

    /// The name of the model.
    fn name(&self) -> &str;

    /// An object in words, unless there is only one.
    fn key_words(&self, object: usize) -> Option<String>;

    /// A value in words.
    fn value_words(&self, value: Datum) -> String;

    /// The words that say that no call produced this value.
    fn unwritten_words(&self, value: Datum) -> String;

    /// A call in words.
    fn words(&self, call: u32) -> Words;
}

/// A history and its model, with their types.
pub(super) struct Typed<'a, M: Model> {
    calls: &'a [Call<M::Input, M::Output>],
    model: &'a M,
    keys: Numbers<M::Key>,
}

impl<'a, M: Model> Typed<'a, M> {
    /// A history, and its calls by object. The error says why it is none.
    pub(super) fn new(
        calls: &'a [Call<M::Input, M::Output>],
        model: &'a M,
    ) -> Result<(Self, Grouping), String> {
        let mut typed = Self { calls, model, keys: Numbers::default() };
        let mut grouping = Grouping::of(calls.len());
        for call in calls {
            let silent = call.returned.is_none() && model.read_only(&call.input);
            let object = (!silent).then(|| typed.keys.number(model.key(&call.input)).0);
            grouping.add(&Facts::from(call), object)?;
        }
        grouping.place(&typed);
        Ok((typed, grouping))
    }

    fn call(&self, call: u32) -> &'a Call<M::Input, M::Output> {
        &self.calls[call as usize]
    }

    fn object(&self, calls: &[Placed]) -> Object<'a, M::Input, M::Output> {
        let mut object = Object { calls: Vec::with_capacity(calls.len()) };
        for placed in calls {
            let Call { input, output, .. } = self.call(placed.call);
            let output = output.as_ref().filter(|_| placed.happened());
            let Placed { invoked, returned, .. } = *placed;
            object.calls.push(ObjectCall { input, output, invoked, returned });
        }
        object
    }
}

impl<M: Model> Record for Typed<'_, M> {
    fn facts(&self, call: u32) -> Facts {
        self.call(call).into()
    }

    fn reads(&self, call: u32) -> bool {
        self.model.read_only(&self.call(call).input)
    }

    fn effect(&self, call: u32) -> Option<Effect> {
        let call = self.call(call);
        self.model.effect(&call.input, call.answer())
    }

    fn touches(&self, places: &[u32], touches: &mut [Touch]) -> Option<()> {
        for (call, place) in self.calls.iter().zip(places).filter(|(_, place)| **place != NOWHERE) {
            let effect = self.model.effect(&call.input, call.answer())?;
            if let Some(touch) = Touch::new(effect, call.invoked, call.returned) {
                touches[*place as usize] = touch;
            }
        }
        Some(())
    }

    fn decide(&self, calls: &[Placed]) -> Option<Decision> {
        self.model.decide(&self.object(calls))
    }

    fn answers(&self, calls: &[Placed], order: &[u32]) -> bool {
        let mut state = self.model.initial();
        for at in order {
            let placed = &calls[*at as usize];
            let Call { input, output, .. } = self.call(placed.call);
            let output = output.as_ref().filter(|_| placed.happened());
            match self.model.step(&state, input, output) {
                Some(next) => state = next,
                None => return false,
            }
        }
        true
    }

    fn states(&self, calls: &[Placed]) -> (Box<dyn States + '_>, Classes) {
        let (states, classes) = Interned::new(self.model, &self.object(calls));
        (Box::new(states), classes)
    }

    fn initial_value(&self) -> Datum {
        self.model.initial_value()
    }

    fn name(&self) -> &str {
        self.model.name()
    }

    fn key_words(&self, object: usize) -> Option<String> {
        self.model.key_words(&self.keys.things[object])
    }

    fn value_words(&self, value: Datum) -> String {
        self.model.value_words(value)
    }

    fn unwritten_words(&self, value: Datum) -> String {
        self.model.unwritten_words(value)
    }

    fn words(&self, call: u32) -> Words {
        let call = self.call(call);
        self.model.words(&call.input, call.answer())
    }
}
