//! Defines a model from a closure, without implementing the trait.

use std::fmt::Debug;
use std::hash::Hash;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;

use super::{Action, HistoryModel, Model, Read};
use crate::history::{Outcome, Value};

/// A [`Model`] defined by a closure.
///
/// The closure receives the state, the input, and the output (`None` if unknown). It returns the
/// next state, or `None` if that output is impossible.
///
/// ```
/// use sixbells_checker::model::Spec;
///
/// // A counter whose increment returns the new count.
/// let counter = Spec::new(0_u64, |count: &u64, _input: &(), answer: Option<&u64>| {
///     let next = count + 1;
///     answer.is_none_or(|answer| *answer == next).then_some(next)
/// });
/// # let _ = counter;
/// ```
///
/// To check history files, derive `Deserialize` for the input and output. The input must be an
/// enum: an operation's `f` selects the variant, and its argument holds the variant's data.
#[derive(Clone, Debug)]
pub struct Spec<S, I, O, F, K = ()> {
    name: &'static str,
    initial: S,
    step: F,
    read_only: fn(&I) -> bool,
    state_bytes: fn(&S) -> usize,
    reason: fn(&S, &I, &O) -> Option<String>,
    key: fn(&I) -> K,
    is_keyed: bool,
    calls: PhantomData<fn(&I, &O)>,
}

impl<S, I, O, F: Fn(&S, &I, Option<&O>) -> Option<S>> Spec<S, I, O, F> {
    /// Creates a model from an initial state and a step function.
    pub fn new(initial: S, step: F) -> Self {
        Self {
            name: "object",
            initial,
            step,
            read_only: |_| false,
            state_bytes: |_| size_of::<S>(),
            reason: |_, _, _| None,
            key: |_| (),
            is_keyed: false,
            calls: PhantomData,
        }
    }

    /// Partitions the history by key, which makes checking much faster. Each key starts in the
    /// initial state, and a call must not depend on calls with other keys.
    ///
    /// ```
    /// use sixbells_checker::model::Spec;
    ///
    /// // One counter per name. The state describes a single counter.
    /// let counters = Spec::new(0_u64, |count: &u64, _name: &String, answer: Option<&u64>| {
    ///     answer.is_none_or(|answer| answer == count).then_some(count + 1)
    /// })
    /// .keyed(|name| name.clone());
    /// # let _ = counters;
    /// ```
    #[doc(alias = "partition")]
    pub fn keyed<K>(self, key: fn(&I) -> K) -> Spec<S, I, O, F, K> {
        let Self { name, initial, step, read_only, state_bytes, reason, calls, .. } = self;
        Spec { name, initial, step, read_only, state_bytes, reason, key, is_keyed: true, calls }
    }
}

impl<S, I, O, F: Fn(&S, &I, Option<&O>) -> Option<S>, K> Spec<S, I, O, F, K> {
    /// Identifies read-only calls, which speeds up the search.
    #[doc(alias = "read_only")]
    pub fn reading(self, read_only: fn(&I) -> bool) -> Self {
        Self { read_only, ..self }
    }

    /// Sets the function that estimates a state's size in bytes, for the memory budget. Use it for
    /// states that own heap memory, such as maps.
    pub fn sized(self, state_bytes: fn(&S) -> usize) -> Self {
        Self { state_bytes, ..self }
    }

    /// Sets the function that says why an output is impossible in a state, for explanations.
    pub fn with_reason(self, reason: fn(&S, &I, &O) -> Option<String>) -> Self {
        Self { reason, ..self }
    }

    /// Sets the name that explanations use for the object.
    pub fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }
}

impl<S, I, O, F, K> Model for Spec<S, I, O, F, K>
where
    K: Clone + Eq + Hash + Ord + Debug,
    S: Clone + Eq + Hash + Debug,
    I: Clone + Eq + Hash + Debug,
    O: Clone + Eq + Hash + Debug,
    F: Fn(&S, &I, Option<&O>) -> Option<S>,
{
    type Input = I;
    type Output = O;
    type State = S;
    type Key = K;

    fn name(&self) -> &str {
        self.name
    }

    fn initial(&self) -> S {
        self.initial.clone()
    }

    fn step(&self, state: &S, input: &I, output: Option<&O>) -> Option<S> {
        (self.step)(state, input, output)
    }

    fn key(&self, input: &I) -> K {
        (self.key)(input)
    }

    fn key_words(&self, key: &K) -> Option<String> {
        self.is_keyed.then(|| format!("{key:?}"))
    }

    fn read_only(&self, input: &I) -> bool {
        (self.read_only)(input)
    }

    fn rejection_reason(&self, state: &S, input: &I, output: Option<&O>) -> Option<String> {
        (self.reason)(state, input, output?)
    }

    fn state_bytes(&self, state: &S) -> usize {
        (self.state_bytes)(state)
    }
}

impl<S, I, O, F, K> HistoryModel for Spec<S, I, O, F, K>
where
    Self: Model<Input = I, Output = O>,
    I: DeserializeOwned,
    O: DeserializeOwned,
{
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let Action { f, input, value, outcome } = *action;
        let variant = Value::Map([(Value::from(f), input.clone())].into());
        let input = variant.decode().map_err(|why| format!("cannot read this `{f}`: {why}"))?;
        if outcome != Outcome::Ok {
            return Ok((input, None));
        }
        let output =
            value.decode().map_err(|why| format!("cannot read the result of `{f}`: {why}"))?;
        Ok((input, Some(output)))
    }
}
