//! The state machine that the searches run, with integer IDs for states and calls.
//!
//! Calls with the same input and output form a *class*. For a register, [`Machine`] computes each
//! transition from the values that the class observes and writes. For any other model, it calls
//! [`StateSpace`] once per state and class, caches the result, and charges the cache to the memory
//! budget. The type is not generic, so the searches are compiled once rather than per model.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;

use super::footprint::table_bytes;
use super::object::NEVER;
use super::register_op::{NO_VALUE, RegisterOp};
use crate::budget::{Budget, Exhausted};
use crate::collection::Map;

/// The absence of an ID. As the result of a step, it means that the call is impossible.
pub(super) const NO_ID: u32 = u32::MAX;

/// A model whose states are interned. The initial state has ID 0.
pub(super) trait StateSpace {
    /// Returns the state after a call of `class`, or [`NO_ID`] if the call is impossible.
    fn step(&mut self, state: u32, class: u32) -> u32;

    /// Whether the number of states is known to stay finite even if calls repeat without limit.
    fn is_finite(&self) -> bool;

    /// Formats a state for explanations.
    fn format_state(&self, state: u32) -> String;

    /// Returns the model's reason why a call of `class` is impossible in `state`.
    fn rejection_reason(&self, state: u32, class: u32) -> Option<String>;

    /// Returns the memory used by the states, in bytes.
    fn bytes(&self) -> usize;

    /// Frees the states. No more steps may be taken afterwards.
    fn release_memory(&mut self);
}

/// The IDs of the values that a class of register calls observes and writes, each [`NO_ID`] if
/// there is none. For other models, only absence matters: a read writes nothing, and a blind write
/// observes nothing.
pub(super) type ClassEffect = (u32, u32);

/// An object's calls, and the effect of each class.
#[derive(Clone, Debug, Default)]
pub(super) struct ClassifiedCalls {
    pub(super) effects: Vec<ClassEffect>,
    pub(super) calls: Vec<TimedCall>,
}

/// The time after which the crashed calls of a class need not be tried as such.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Expiry {
    pub(super) time: u64,
    /// The class that the calls are equivalent to from then on. Without one, they are useless.
    pub(super) joins: Option<u32>,
}

/// The expiry of each class of crashed calls.
#[derive(Default)]
pub(super) struct Expiries {
    pub(super) exact: Map<u32, Expiry>,
    /// Earlier expiries, which make the search faster but may hide a linearization.
    pub(super) early: Option<Map<u32, Expiry>>,
}

/// A state machine over state IDs and class IDs.
pub(super) struct Machine<'a> {
    effects: Vec<ClassEffect>,
    /// The model, unless the state is a single value.
    model: Option<CachedModel<'a>>,
    /// Empty unless the model is a key.
    expiries: Expiries,
}

/// A model with a cache of its transitions.
struct CachedModel<'a> {
    states: &'a mut dyn StateSpace,
    transitions: HashMap<(u32, u32), u32, FxBuildHasher>,
    charged_bytes: usize,
}

impl<'a> Machine<'a> {
    /// Creates a machine for a register.
    pub(super) fn for_register(effects: Vec<ClassEffect>) -> Self {
        Self { effects, model: None, expiries: Expiries::default() }
    }

    /// Creates a machine for an arbitrary model.
    pub(super) fn for_model(effects: Vec<ClassEffect>, states: &'a mut dyn StateSpace) -> Self {
        let model = Some(CachedModel { states, transitions: HashMap::default(), charged_bytes: 0 });
        Self { effects, model, expiries: Expiries::default() }
    }

    pub(super) fn with_expiries(self, expiries: Expiries) -> Self {
        Self { expiries, ..self }
    }

    pub(super) fn expiry(&self, class: u32) -> Option<Expiry> {
        self.expiries.early.as_ref().unwrap_or(&self.expiries.exact).get(&class).copied()
    }

    /// Switches to the exact expiries. Returns whether that changed any.
    pub(super) fn drop_early_expiries(&mut self) -> bool {
        self.expiries.early.take().is_some()
    }

    /// Whether the state space is known to stay finite even if calls repeat without limit.
    pub(super) fn is_finite(&self) -> bool {
        self.model.as_ref().is_none_or(|model| model.states.is_finite())
    }

    /// Whether the state is a single value, which [`effect`](Self::effect) describes completely.
    pub(super) fn is_register(&self) -> bool {
        self.model.is_none()
    }

    /// Returns the state after a call of `class`, or [`NO_ID`] if the call is impossible.
    #[inline]
    pub(super) fn step(
        &mut self,
        state: u32,
        class: u32,
        budget: &mut Budget,
    ) -> Result<u32, Exhausted> {
        if let Some(model) = &mut self.model {
            return model.step(state, class, budget);
        }
        let (observes, writes) = self.effects[class as usize];
        Ok(match observes {
            NO_ID => writes,
            observed if observed != state => NO_ID,
            _ if writes == NO_ID => state,
            _ => writes,
        })
    }

    /// Whether calls of `class` are read-only.
    pub(super) fn is_read(&self, class: u32) -> bool {
        self.effects[class as usize].1 == NO_ID
    }

    /// Whether calls of `class` are blind writes, whose result does not depend on the state.
    pub(super) fn is_blind_write(&self, class: u32) -> bool {
        self.effects[class as usize].0 == NO_ID
    }

    /// Returns the effect of `class`.
    pub(super) fn effect(&self, class: u32) -> ClassEffect {
        self.effects[class as usize]
    }

    /// Returns the machine's memory to the budget. No more steps may be taken afterwards.
    pub(super) fn release_memory(&mut self, budget: &mut Budget) {
        if let Some(model) = &mut self.model {
            budget.release(std::mem::take(&mut model.charged_bytes));
            model.transitions = HashMap::default();
            model.states.release_memory();
        }
    }
}

impl CachedModel<'_> {
    fn step(&mut self, state: u32, class: u32, budget: &mut Budget) -> Result<u32, Exhausted> {
        if let Some(next) = self.transitions.get(&(state, class)) {
            return Ok(*next);
        }
        let next = self.states.step(state, class);
        self.transitions.insert((state, class), next);
        // Replace the previous charge with the current size.
        budget.release(self.charged_bytes);
        let cache_bytes =
            table_bytes::<((u32, u32), u32)>(self.transitions.len(), self.transitions.capacity());
        self.charged_bytes = self.states.bytes() + cache_bytes;
        budget.charge(self.charged_bytes)?;
        Ok(next)
    }
}

/// A call, reduced to its class and its time interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimedCall {
    pub(super) class: u32,
    pub(super) invoked: u64,
    pub(super) returned: u64,
}

impl TimedCall {
    pub(super) fn is_completed(&self) -> bool {
        self.returned != NEVER
    }
}

/// Groups register operations into classes. The `initial` value gets ID 0.
pub(super) fn classify_register_ops(ops: &[RegisterOp], initial: u64) -> ClassifiedCalls {
    let mut states: HashMap<u64, u32, FxBuildHasher> = HashMap::default();
    let mut classes: HashMap<ClassEffect, u32, FxBuildHasher> = HashMap::default();
    states.insert(initial, 0);
    let mut effects = Vec::new();
    let mut calls = Vec::with_capacity(ops.len());
    for op in ops {
        let mut state = |value: u64| match value {
            NO_VALUE => NO_ID,
            value => {
                let next = to_u32(states.len());
                *states.entry(value).or_insert(next)
            }
        };
        let effect = (state(op.observes), state(op.writes));
        let class = *classes.entry(effect).or_insert_with(|| {
            effects.push(effect);
            to_u32(effects.len() - 1)
        });
        calls.push(TimedCall { class, invoked: op.invoked, returned: op.returned });
    }
    ClassifiedCalls { effects, calls }
}

/// Builds a map by insertion, because `collect` would compile a sort for each call site.
pub(super) fn collect_map(pairs: impl Iterator<Item = (u32, u32)>) -> BTreeMap<u32, u32> {
    let mut map = BTreeMap::new();
    for (key, value) in pairs {
        map.insert(key, value);
    }
    map
}

pub(super) fn to_u32(count: usize) -> u32 {
    u32::try_from(count).expect("a history has fewer than 2^32 calls")
}
