//! The call at which every order of an impossible history ends, and the states that the object can have by then.
//!
//! Owns [`find`]. In: the calls of one object that has no order. Out: an [`Impasse`], for an explanation in one sentence.
//!
//! The calls are gone through by their ends. At each end, all orders are kept in which that call has taken effect, as the state
//! and the calls in flight that took effect before it. The impasse is the first end at which no order is left.
//!
//! Invariants:
//! - the states are all that the other calls can lead to by that end, and the call is possible in none of them;
//! - the work has a limit in steps. Beyond it nothing is found, and the verdict stands.
//!
//! Does not: decide. The searches do that faster, but they do not keep the states.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::machine::{Classes, Machine, NOWHERE, Timed, number};
use super::record::{Placed, Record};
use crate::budget::Budget;
use crate::collection::Map;

/// How many steps may be taken: so many, and some more for each call.
const STEPS: u64 = 1_000_000;
const STEPS_EACH: u64 = 100;

/// How many states are put in words.
const TOLD_MAX: usize = 4;

/// A call that has no place.
#[derive(Debug)]
pub(super) struct Impasse {
    /// Its position in the object.
    pub(super) call: u32,
    /// How many states the other calls can lead to by its end.
    pub(super) count: usize,
    /// The first of them, in words.
    pub(super) states: Vec<String>,
    /// Whether it had a place earlier, which the result of another call then ruled out.
    pub(super) had_place: bool,
}

/// An order, as far as the future depends on it.
#[derive(Clone, Debug, Default)]
struct Config {
    state: u32,
    /// The calls in flight that have taken effect.
    early: BTreeSet<u32>,
    /// The crashed calls that have.
    spent: BTreeSet<u32>,
}

/// The orders up to some end.
struct Sweep<'a> {
    machine: Machine<'a>,
    calls: &'a [Timed],
    before: &'a BTreeMap<u32, u32>,
    /// The calls that have begun, and not ended.
    open: Vec<u32>,
    /// By call: whether it took effect in some order.
    had_place: Vec<bool>,
    budget: Budget,
}

/// Looks for the impasse. `before` orders calls of a process whose times do not.
pub(super) fn find(
    record: &dyn Record,
    calls: &[Placed],
    before: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Option<Impasse> {
    let (mut states, Classes { deeds, calls }) = record.states(calls);
    let mut sweep = Sweep {
        machine: Machine::of_states(deeds, &mut *states),
        calls: &calls,
        before,
        open: Vec::new(),
        had_place: vec![false; calls.len()],
        budget: budget.steps(STEPS + STEPS_EACH * calls.len() as u64),
    };
    let (call, reached) = sweep.run()?;
    let had_place = sweep.had_place[call as usize];
    let told = reached.iter().take(TOLD_MAX).map(|state| states.words(*state)).collect();
    Some(Impasse { call, count: reached.len(), states: told, had_place })
}

impl Sweep<'_> {
    /// The first call that no order has, and the states without it.
    fn run(&mut self) -> Option<(u32, BTreeSet<u32>)> {
        let mut events = Vec::with_capacity(2 * self.calls.len());
        for (at, call) in self.calls.iter().enumerate() {
            events.push((call.invoked, false, number(at)));
            events.extend(call.happened().then_some((call.returned, true, number(at))));
        }
        events.sort_unstable();
        let mut configs = vec![Config::default()];
        for (_, ends, call) in events {
            if !ends {
                self.open.push(call);
                continue;
            }
            let reached;
            (configs, reached) = self.place(call, configs)?;
            if configs.is_empty() {
                return Some((call, reached));
            }
            self.open.retain(|open| *open != call);
        }
        None
    }

    /// Lets calls take effect until this one has. Returns those orders, and the states on the way to them.
    fn place(&mut self, call: u32, configs: Vec<Config>) -> Option<(Vec<Config>, BTreeSet<u32>)> {
        let (mut placed, mut reached) = (Vec::new(), BTreeSet::new());
        let mut seen: Map<(u32, BTreeSet<u32>), Vec<BTreeSet<u32>>> = Map::default();
        let mut queue = VecDeque::from(configs);
        while let Some(mut config) = queue.pop_front() {
            // An order that has spent more crashed calls can do nothing more.
            let alike = seen.entry((config.state, config.early.clone())).or_default();
            (0..=alike.len()).try_for_each(|_| self.budget.poll()).ok()?;
            if alike.iter().any(|spent| spent.is_subset(&config.spent)) {
                continue;
            }
            alike.push(config.spent.clone());
            if config.early.remove(&call) {
                placed.push(config);
            } else {
                reached.insert(config.state);
                queue.extend(self.longer(&config)?);
            }
        }
        Some((placed, reached))
    }

    /// The orders that have one call more.
    fn longer(&mut self, config: &Config) -> Option<Vec<Config>> {
        let (mut longer, mut crashed) = (Vec::new(), BTreeSet::new());
        let waits = |call: &u32| self.open.contains(call) && !config.early.contains(call);
        for call in &self.open {
            self.budget.poll().ok()?;
            let timed = self.calls[*call as usize];
            let is_done = config.early.contains(call) || config.spent.contains(call);
            // Of crashed calls that are alike, one stands for all.
            if is_done
                || self.before.get(call).is_some_and(waits)
                || !timed.happened() && !crashed.insert(timed.class)
            {
                continue;
            }
            let state = self.machine.step(config.state, timed.class, &mut self.budget).ok()?;
            if state == NOWHERE {
                continue;
            }
            self.had_place[*call as usize] = true;
            // A copy costs as much as it is long.
            (0..config.early.len() + config.spent.len())
                .try_for_each(|_| self.budget.poll())
                .ok()?;
            let mut next = Config { state, ..config.clone() };
            if timed.happened() { &mut next.early } else { &mut next.spent }.insert(*call);
            // A read that is possible now loses nothing by coming first.
            if timed.happened() && self.machine.reads(timed.class) {
                return Some(vec![next]);
            }
            longer.push(next);
        }
        Some(longer)
    }
}
