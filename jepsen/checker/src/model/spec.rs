//! A model made of a closure.

use std::fmt::Debug;
use std::hash::Hash;
use std::marker::PhantomData;

use super::Model;

/// The sequential specification that a closure is: a state, what was asked and what was answered
/// (nothing, if the answer is unknown) go in; the next state comes out, or nothing if that cannot be.
///
/// ```
/// use sixbells_checker::model::Spec;
///
/// // A counter that answers with what it counted to.
/// let counter = Spec::new(0_u64, |count: &u64, _input: &(), answer: Option<&u64>| {
///     let next = count + 1;
///     answer.is_none_or(|answer| *answer == next).then_some(next)
/// });
/// # let _ = counter;
/// ```
#[derive(Clone, Debug)]
pub struct Spec<S, I, O, F, K = ()> {
    name: &'static str,
    initial: S,
    step: F,
    read_only: fn(&I) -> bool,
    state_bytes: fn(&S) -> usize,
    key: fn(&I) -> K,
    is_keyed: bool,
    calls: PhantomData<fn(&I, &O)>,
}

impl<S, I, O, F: Fn(&S, &I, Option<&O>) -> Option<S>> Spec<S, I, O, F> {
    /// A model that begins in this state.
    pub fn new(initial: S, step: F) -> Self {
        Self {
            name: "object",
            initial,
            step,
            read_only: |_| false,
            state_bytes: |_| size_of::<S>(),
            key: |_| (),
            is_keyed: false,
            calls: PhantomData,
        }
    }

    /// Says which object a call touches. Each object begins in the initial state, and is checked separately, which is much
    /// faster than one state for all. A call must not depend on calls with other keys.
    ///
    /// ```
    /// use sixbells_checker::model::Spec;
    ///
    /// // A counter for each name. The state is that of one of them.
    /// let counters = Spec::new(0_u64, |count: &u64, _name: &String, answer: Option<&u64>| {
    ///     answer.is_none_or(|answer| answer == count).then_some(count + 1)
    /// })
    /// .keyed(|name| name.clone());
    /// # let _ = counters;
    /// ```
    pub fn keyed<K>(self, key: fn(&I) -> K) -> Spec<S, I, O, F, K> {
        let Self { name, initial, step, read_only, state_bytes, calls, .. } = self;
        Spec { name, initial, step, read_only, state_bytes, key, is_keyed: true, calls }
    }
}

impl<S, I, O, F: Fn(&S, &I, Option<&O>) -> Option<S>, K> Spec<S, I, O, F, K> {
    /// Says which calls leave every state as it is. That makes the search faster.
    pub fn reading(self, read_only: fn(&I) -> bool) -> Self {
        Self { read_only, ..self }
    }

    /// Says about how many bytes a state holds. The memory budget goes by it. Use it for states that own more than
    /// their own size, such as maps.
    pub fn sized(self, state_bytes: fn(&S) -> usize) -> Self {
        Self { state_bytes, ..self }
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

    fn state_bytes(&self, state: &S) -> usize {
        (self.state_bytes)(state)
    }
}
