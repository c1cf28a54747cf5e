//! Finds the first call that cannot be linearized, and the states reachable when it returns.
//!
//! This is used only to explain a known violation. It is a plain version of the just-in-time
//! linearization in [`super::frontier`]: at each return, it keeps every configuration in which the
//! returning call has taken effect, and it stops at the first return that leaves none. The main
//! searches are faster, but do not keep the states.
//!
//! The result covers every state that the other calls can produce by that return, and the failing
//! call is impossible in all of them. The cost is exponential in the concurrency at worst, so the
//! number of steps is limited. Reaching the limit affects the explanation but not the verdict.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::erased::{CallSpan, ErasedHistory};
use super::machine::{ClassifiedCalls, Machine, NO_ID, TimedCall, to_u32};
use crate::budget::Budget;
use crate::collection::Map;

/// The step limit is this base plus an allowance per call.
const BASE_STEPS: u64 = 1_000_000;
const STEPS_PER_CALL: u64 = 100;

/// The maximum number of states to format.
const SHOWN_STATES_MAX: usize = 4;

/// The first call that cannot be linearized.
#[derive(Debug)]
pub(super) struct FailurePoint {
    /// The call's index in the object.
    pub(super) call: u32,
    /// The number of states that the other calls can produce by the time it returns.
    pub(super) state_count: usize,
    /// The first few of those states, formatted.
    pub(super) states: Vec<String>,
    /// Whether the call fitted an earlier position that another call's result then ruled out.
    pub(super) fitted_earlier: bool,
}

/// A partial linearization, reduced to what determines how it can be extended.
#[derive(Clone, Debug, Default)]
struct SweepConfig {
    state: u32,
    /// The calls in flight that have taken effect.
    linearized: BTreeSet<u32>,
    /// The crashed calls that have taken effect.
    crashed_used: BTreeSet<u32>,
}

/// The state of the scan over the events.
struct Sweep<'a> {
    machine: Machine<'a>,
    calls: &'a [TimedCall],
    tie_predecessors: &'a BTreeMap<u32, u32>,
    /// The calls that have been invoked and have not returned.
    in_flight: Vec<u32>,
    /// For each call, whether any configuration has linearized it.
    ever_linearized: Vec<bool>,
    budget: Budget,
}

/// Returns the first call that cannot be linearized, or `None` if the budget runs out.
/// `tie_predecessors` maps each tied call to its predecessor in the same process.
pub(super) fn find(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Option<FailurePoint> {
    let (mut states, ClassifiedCalls { effects, calls }) = history.state_space(calls, None);
    let mut sweep = Sweep {
        machine: Machine::for_model(effects, &mut *states),
        calls: &calls,
        tie_predecessors,
        in_flight: Vec::new(),
        ever_linearized: vec![false; calls.len()],
        budget: budget.steps(BASE_STEPS + STEPS_PER_CALL * calls.len() as u64),
    };
    let (call, reached) = sweep.run()?;
    let fitted_earlier = sweep.ever_linearized[call as usize];
    let formatted =
        reached.iter().take(SHOWN_STATES_MAX).map(|state| states.format_state(*state)).collect();
    Some(FailurePoint { call, state_count: reached.len(), states: formatted, fitted_earlier })
}

impl Sweep<'_> {
    /// Returns the first call that no configuration can linearize, and the states reachable without
    /// it.
    fn run(&mut self) -> Option<(u32, BTreeSet<u32>)> {
        let mut events = Vec::with_capacity(2 * self.calls.len());
        for (index, call) in self.calls.iter().enumerate() {
            events.push((call.invoked, false, to_u32(index)));
            events.extend(call.is_completed().then_some((call.returned, true, to_u32(index))));
        }
        events.sort_unstable();
        let mut configs = vec![SweepConfig::default()];
        for (_, is_return, call) in events {
            if !is_return {
                self.in_flight.push(call);
                continue;
            }
            let reached;
            (configs, reached) = self.linearize(call, configs)?;
            if configs.is_empty() {
                return Some((call, reached));
            }
            self.in_flight.retain(|other| *other != call);
        }
        None
    }

    /// Extends `configs` until `call` is linearized. Returns the resulting configurations and the
    /// intermediate states.
    fn linearize(
        &mut self,
        call: u32,
        configs: Vec<SweepConfig>,
    ) -> Option<(Vec<SweepConfig>, BTreeSet<u32>)> {
        let mut survivors = Vec::new();
        let mut reached = BTreeSet::new();
        let mut seen: Map<(u32, BTreeSet<u32>), Vec<BTreeSet<u32>>> = Map::default();
        let mut queue = VecDeque::from(configs);
        while let Some(mut config) = queue.pop_front() {
            // A configuration is dominated by an otherwise equal one that used a subset of its
            // crashed calls.
            let crashed_sets = seen.entry((config.state, config.linearized.clone())).or_default();
            (0..=crashed_sets.len()).try_for_each(|_| self.budget.poll()).ok()?;
            if crashed_sets.iter().any(|used| used.is_subset(&config.crashed_used)) {
                continue;
            }
            crashed_sets.push(config.crashed_used.clone());
            if config.linearized.remove(&call) {
                survivors.push(config);
            } else {
                reached.insert(config.state);
                queue.extend(self.successors(&config)?);
            }
        }
        Some((survivors, reached))
    }

    /// Returns the configurations that extend `config` by one call.
    fn successors(&mut self, config: &SweepConfig) -> Option<Vec<SweepConfig>> {
        let mut successors = Vec::new();
        let mut tried_classes = BTreeSet::new();
        let is_unlinearized =
            |call: &u32| self.in_flight.contains(call) && !config.linearized.contains(call);
        for call in &self.in_flight {
            self.budget.poll().ok()?;
            let timed = self.calls[*call as usize];
            let is_done = config.linearized.contains(call) || config.crashed_used.contains(call);
            // Crashed calls of one class are interchangeable, so try only one of them.
            if is_done
                || self.tie_predecessors.get(call).is_some_and(is_unlinearized)
                || !timed.is_completed() && !tried_classes.insert(timed.class)
            {
                continue;
            }

            let state = self.machine.step(config.state, timed.class, &mut self.budget).ok()?;
            if state == NO_ID {
                continue;
            }
            self.ever_linearized[*call as usize] = true;

            // Charge for the clone below in proportion to its size.
            (0..config.linearized.len() + config.crashed_used.len())
                .try_for_each(|_| self.budget.poll())
                .ok()?;
            let mut next = SweepConfig { state, ..config.clone() };
            if timed.is_completed() { &mut next.linearized } else { &mut next.crashed_used }
                .insert(*call);
            // Linearizing a matching read first rules nothing out, so skip the alternatives.
            if timed.is_completed() && self.machine.is_read(timed.class) {
                return Some(vec![next]);
            }
            successors.push(next);
        }
        Some(successors)
    }
}
