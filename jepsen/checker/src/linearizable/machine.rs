//! An object's states and calls as numbers, for the algorithms that search.
//!
//! States and *classes* of calls (those alike in all but time) are numbered from 0. A [`Machine`] steps by a table where
//! states are one value: everything is known beforehand. For any other state it asks the model ([`States`]), once for
//! each pair of state and class. It is one type, so the searches are compiled once, and not for each model.
//!
//! Invariants: whatever is remembered is charged to the budget.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;

use super::footprint::table;
use super::object::NEVER;
use super::touch::{NOTHING, Touch};
use crate::budget::{Budget, Exhausted};

/// Where there is no state.
pub(super) const NOWHERE: u32 = u32::MAX;

/// The states of a model, by their numbers. The first state is 0.
pub(super) trait States {
    /// The state after a call of a class, or [`NOWHERE`].
    fn step(&mut self, state: u32, class: u32) -> u32;

    /// A state in words.
    fn words(&self, state: u32) -> String;

    /// How much memory they take.
    fn bytes(&self) -> usize;

    /// Forgets the states. The search asks for no more steps after this.
    fn end(&mut self);
}

/// What calls of a class do to a state that is one value: the number of the value that they observe, and of the one that
/// they write, or [`NOWHERE`]. For other states only this counts: reads write nothing, and overwriting calls observe
/// nothing.
pub(super) type Deed = (u32, u32);

/// The calls of an object, and what those of each class do.
#[derive(Clone, Debug, Default)]
pub(super) struct Classes {
    pub(super) deeds: Vec<Deed>,
    pub(super) calls: Vec<Timed>,
}

/// A state machine over numbers.
pub(super) struct Machine<'a> {
    deeds: Vec<Deed>,
    /// Where states are more than a value.
    model: Option<Asked<'a>>,
}

/// A model, and what it said.
struct Asked<'a> {
    states: &'a mut dyn States,
    steps: HashMap<(u32, u32), u32, FxBuildHasher>,
    charged: usize,
}

impl<'a> Machine<'a> {
    /// For states that are one value.
    pub(super) fn of_values(deeds: Vec<Deed>) -> Self {
        Self { deeds, model: None }
    }

    /// For any states.
    pub(super) fn of_states(deeds: Vec<Deed>, states: &'a mut dyn States) -> Self {
        let model = Some(Asked { states, steps: HashMap::default(), charged: 0 });
        Self { deeds, model }
    }

    /// Whether there are few enough states that a call may be taken to happen any number of times.
    pub(super) fn is_finite(&self) -> bool {
        self.model.is_none()
    }

    /// The state after a call of a class, or [`NOWHERE`].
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
        let (observes, writes) = self.deeds[class as usize];
        Ok(match observes {
            NOWHERE => writes,
            observed if observed != state => NOWHERE,
            _ if writes == NOWHERE => state,
            _ => writes,
        })
    }

    /// Whether calls of the class change nothing.
    pub(super) fn reads(&self, class: u32) -> bool {
        self.deeds[class as usize].1 == NOWHERE
    }

    /// Whether calls of the class lead to one state from everywhere.
    pub(super) fn overwrites(&self, class: u32) -> bool {
        self.deeds[class as usize].0 == NOWHERE
    }

    /// What calls of the class do.
    pub(super) fn deed(&self, class: u32) -> Deed {
        self.deeds[class as usize]
    }

    /// Gives back what the machine took from the budget. The search asks for no more steps after this.
    pub(super) fn end(&mut self, budget: &mut Budget) {
        if let Some(model) = &mut self.model {
            budget.give(std::mem::take(&mut model.charged));
            model.steps = HashMap::default();
            model.states.end();
        }
    }
}

impl Asked<'_> {
    fn step(&mut self, state: u32, class: u32, budget: &mut Budget) -> Result<u32, Exhausted> {
        if let Some(next) = self.steps.get(&(state, class)) {
            return Ok(*next);
        }
        let next = self.states.step(state, class);
        self.steps.insert((state, class), next);
        // What it holds now, in place of what it held before.
        budget.give(self.charged);
        let steps = table::<((u32, u32), u32)>(self.steps.len(), self.steps.capacity());
        self.charged = self.states.bytes() + steps;
        budget.take(self.charged)?;
        Ok(next)
    }
}

/// When a call began and ended, and what it is like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Timed {
    pub(super) class: u32,
    pub(super) invoked: u64,
    pub(super) returned: u64,
}

impl Timed {
    pub(super) fn happened(&self) -> bool {
        self.returned != NEVER
    }
}

/// The calls of a register.
pub(super) fn of_touches(touches: &[Touch], initial: u64) -> Classes {
    let mut states: HashMap<u64, u32, FxBuildHasher> = HashMap::default();
    let mut classes: HashMap<Deed, u32, FxBuildHasher> = HashMap::default();
    states.insert(initial, 0);
    let mut deeds = Vec::new();
    let mut calls = Vec::with_capacity(touches.len());
    for touch in touches {
        let mut state = |value: u64| match value {
            NOTHING => NOWHERE,
            value => {
                let next = number(states.len());
                *states.entry(value).or_insert(next)
            }
        };
        let deed = (state(touch.observes), state(touch.writes));
        let class = *classes.entry(deed).or_insert_with(|| {
            deeds.push(deed);
            number(deeds.len() - 1)
        });
        calls.push(Timed { class, invoked: touch.invoked, returned: touch.returned });
    }
    Classes { deeds, calls }
}

/// A map of these pairs. Collecting them compiles a sort at each place.
pub(super) fn map_of(pairs: impl Iterator<Item = (u32, u32)>) -> BTreeMap<u32, u32> {
    let mut map = BTreeMap::new();
    for (key, value) in pairs {
        map.insert(key, value);
    }
    map
}

pub(super) fn number(count: usize) -> u32 {
    u32::try_from(count).expect("a history has fewer than 2^32 calls")
}
