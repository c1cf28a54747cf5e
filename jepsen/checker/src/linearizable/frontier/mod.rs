//! Just-in-time linearization: a breadth-first linearizability search for any model.
//!
//! This follows Lowe, "Testing for linearizability" (Concurrency and Computation 29(4), 2017). The
//! search processes invocations and returns in time order. It maintains the *frontier*, the set of
//! configurations consistent with the history so far, and linearizes a call only when a return
//! forces it to. If the frontier becomes empty, the history is not linearizable.
//!
//! One pass costs `O(n)` times the size of the frontier, which in the worst case is exponential in
//! the number of concurrent calls. These reductions keep the frontier small:
//!
//! 1. *Eager reads.* A read that matches the state is linearized immediately.
//! 2. *Write absorption.* A blind write makes the other blind writes in flight optional, because it
//!    may have overwritten them unobserved.
//! 3. *No dead writes.* Two consecutive blind writes are tried only if a call observed the first.
//! 4. *Symmetry.* Among identical calls in flight, the one that returns first is linearized first,
//!    and crashed calls come last.
//! 5. *Dominance.* A configuration is dropped if another allows all of its continuations.
//! 6. *Beam search.* Only the most promising configurations are kept, and the beam grows fourfold
//!    after each failed pass. A narrow beam usually suffices for a valid history. A failed pass
//!    proves a violation only if the beam never discarded anything.
//! 7. *Lazy counting*, for registers and keys. Each class of crashed calls starts as an unlimited
//!    supply. If there is no linearization even then, there is none at all. If the linearization
//!    with the fewest crashed calls overuses a class, later passes count that class. This is
//!    counterexample-guided abstraction refinement.
//! 8. *Expiry*, for registers and keys. A crashed call is tried only for as long as it matters.
//!
//! The caller is responsible for verifying the resulting linearization.

mod batch;
mod bit_set;
mod config;
mod crashed;
mod in_flight;
mod pass;
mod path;
mod visited;

use std::collections::BTreeMap;

pub(super) use self::batch::{BatchOutcome, Checkpoint, SavedConfig};
use self::crashed::{CountRequest, CrashedCalls};
pub(super) use self::pass::CallEvent;
use self::pass::{FrontierPass, PassInput, PassResult};
use self::path::{LinearizationBuilder, Overused};
use super::machine::{Machine, TimedCall};
use crate::budget::{Budget, Exhausted};

/// The result of one search attempt. Calls are identified by their index in the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SearchResult {
    /// A linearization of all completed calls and some of the crashed ones.
    Order(Vec<u32>),
    /// No linearization exists. The calls invoked at or before time `until` suffice to prove it.
    Refuted { until: u64 },
    /// There is no result yet, but another attempt may find one.
    Unfinished,
    /// The search cannot handle this many concurrent or crashed calls.
    OverCapacity,
}

/// The initial beam width.
const INITIAL_WIDTH: usize = 4;
/// The factor by which the beam grows after a failed pass.
const WIDTH_GROWTH: usize = 4;
/// If a beam of this width fails, early expiries are more likely to be at fault than the beam.
const EARLY_EXPIRY_WIDTH_MAX: usize = 256;
/// The maximum number of crashed calls that can be counted.
const COUNTED_CRASHES_MAX: usize = 512;

/// The frontier search for one object, run as a series of increasingly thorough passes.
pub(super) struct Frontier<'a, 'm> {
    machine: Machine<'m>,
    calls: &'a [TimedCall],
    events: Vec<CallEvent>,
    spans: Vec<(u32, u32)>,
    tie_predecessors: &'a BTreeMap<u32, u32>,
    max_in_flight: usize,
    crashed: CrashedCalls,
    /// The beam width of the next pass.
    width: usize,
    steps_used: u64,
}

impl<'a, 'm> Frontier<'a, 'm> {
    /// Creates a search. `tie_predecessors` maps each tied call to its predecessor in the same
    /// process.
    ///
    /// That constraint is ignored if the later call crashed. A refutation remains valid, but a
    /// linearization may then fail verification.
    pub(super) fn new(
        machine: Machine<'m>,
        calls: &'a [TimedCall],
        tie_predecessors: &'a BTreeMap<u32, u32>,
    ) -> Self {
        let (events, spans) = sorted_events(calls);
        let mut crashed = CrashedCalls::new(calls, &events, &spans, &machine);
        // An unlimited supply of calls could lead to ever new states.
        if !machine.is_finite() {
            (0..crashed.groups.len()).for_each(|group| crashed.count_all(group));
        }
        let max_in_flight = peak_in_flight(calls, &events, 0);
        Self {
            machine,
            calls,
            events,
            spans,
            tie_predecessors,
            max_in_flight,
            crashed,
            width: INITIAL_WIDTH,
            steps_used: 0,
        }
    }

    /// Returns the steps used by all passes so far.
    pub(super) fn steps_used(&self) -> u64 {
        self.steps_used
    }

    /// Returns the state machine's memory to the budget.
    pub(super) fn release_memory(&mut self, budget: &mut Budget) {
        self.machine.release_memory(budget);
    }

    /// Makes one pass over the history, limited to roughly `steps` steps.
    pub(super) fn attempt(
        &mut self,
        steps: u64,
        budget: &mut Budget,
    ) -> Result<SearchResult, Exhausted> {
        let (pass, steps_left) = self.run_pass(steps, budget)?;
        self.steps_used += steps - steps_left;

        // Early expiries may be the reason why the pass got stuck.
        if let PassResult::Stuck { truncated, .. } = pass
            && (!truncated || self.width >= EARLY_EXPIRY_WIDTH_MAX)
            && self.machine.drop_early_expiries()
        {
            self.crashed = CrashedCalls::new(self.calls, &self.events, &self.spans, &self.machine);
            return Ok(SearchResult::Unfinished);
        }

        let paths = match pass {
            PassResult::OverCapacity => return Ok(SearchResult::OverCapacity),
            PassResult::OutOfSteps => return Ok(SearchResult::Unfinished),
            PassResult::Stuck { event, truncated: false } => {
                let call = self.events[event as usize].call;
                return Ok(SearchResult::Refuted { until: self.calls[call as usize].returned });
            }
            PassResult::Stuck { truncated: true, .. } => {
                self.width = self.width.saturating_mul(WIDTH_GROWTH);
                return Ok(SearchResult::Unfinished);
            }
            PassResult::Finished(paths) => paths,
        };

        let calls = self.calls;
        let spans = &self.spans;
        let tie_predecessors = self.tie_predecessors;
        let builder =
            LinearizationBuilder { calls, spans, tie_predecessors, crashed: &self.crashed };
        // If every path overuses crashed calls, start counting as few groups as possible.
        let mut fewest: Option<Vec<CountRequest>> = None;
        for path in paths {
            match builder.resolve_steps(&path) {
                Ok(steps) => {
                    let order = builder.build(&steps, &mut self.machine, budget)?;
                    return Ok(SearchResult::Order(order));
                }
                Err(Overused(groups)) => {
                    if fewest.as_ref().is_none_or(|fewest| groups.len() < fewest.len()) {
                        fewest = Some(groups);
                    }
                }
            }
        }
        self.crashed.start_counting(&fewest.unwrap_or_default());
        Ok(SearchResult::Unfinished)
    }

    /// Runs a pass with the smallest bit sets that fit. Also returns the number of unused steps.
    fn run_pass(
        &mut self,
        steps: u64,
        budget: &mut Budget,
    ) -> Result<(PassResult, u64), Exhausted> {
        match (self.max_in_flight, self.crashed.bit_count) {
            (0..=64, 0) => self.run_pass_sized::<1, 0>(steps, budget),
            (0..=64, 1..=128) => self.run_pass_sized::<1, 2>(steps, budget),
            (0..=64, 129..=512) => self.run_pass_sized::<1, 8>(steps, budget),
            (65..=256, 0..=512) => self.run_pass_sized::<4, 8>(steps, budget),
            _ => Ok((PassResult::OverCapacity, steps)),
        }
    }

    fn run_pass_sized<const L: usize, const N: usize>(
        &mut self,
        steps: u64,
        budget: &mut Budget,
    ) -> Result<(PassResult, u64), Exhausted> {
        let crashed = &self.crashed;
        let input =
            PassInput { calls: self.calls, tie_predecessors: self.tie_predecessors, crashed };
        FrontierPass::<L, N>::new(&mut self.machine, input, self.width, steps)
            .execute(&self.events, budget)
    }
}

/// Checks one batch of a growing history, resuming from `start` and keeping at most `width`
/// configurations. Counts as many crashed calls as fit. Fails if too many calls are in flight.
pub(super) fn check_batch(
    machine: &mut Machine<'_>,
    calls: &[TimedCall],
    events: &[CallEvent],
    start: &Checkpoint,
    width: usize,
    budget: &mut Budget,
) -> Result<BatchOutcome<Checkpoint>, Exhausted> {
    let mut crashed = CrashedCalls::without_expiry(calls);
    for group in 0..crashed.groups.len() {
        if crashed.bit_count + crashed.groups[group].calls.len() <= COUNTED_CRASHES_MAX {
            crashed.count_all(group);
        }
    }
    let tie_predecessors = BTreeMap::new();
    let input = PassInput { calls, tie_predecessors: &tie_predecessors, crashed: &crashed };
    match (peak_in_flight(calls, events, start.pending.len()), crashed.bit_count) {
        (0..=64, 0) => check_batch_sized::<1, 0>(machine, input, events, start, width, budget),
        (0..=64, _) => check_batch_sized::<1, 8>(machine, input, events, start, width, budget),
        (65..=256, _) => check_batch_sized::<4, 8>(machine, input, events, start, width, budget),
        _ => Err(Exhausted::Room),
    }
}

fn check_batch_sized<const L: usize, const N: usize>(
    machine: &mut Machine<'_>,
    input: PassInput<'_>,
    events: &[CallEvent],
    start: &Checkpoint,
    width: usize,
    budget: &mut Budget,
) -> Result<BatchOutcome<Checkpoint>, Exhausted> {
    let search = FrontierPass::<L, N>::new(machine, input, width, u64::MAX).resume(start);
    search.ok_or(Exhausted::Room)?.run_batch(events, budget)
}

/// Returns the events in time order, and the indexes of each call's invocation and return events.
/// At equal times, invocations sort before returns, which makes the calls concurrent.
fn sorted_events(calls: &[TimedCall]) -> (Vec<CallEvent>, Vec<(u32, u32)>) {
    let mut events = Vec::with_capacity(2 * calls.len());
    for (index, call) in (0_u32..).zip(calls) {
        events.push((call.invoked, false, index));
        if call.is_completed() {
            events.push((call.returned, true, index));
        }
    }
    events.sort_unstable();
    let mut spans = vec![(0, u32::MAX); calls.len()];
    for (event, &(_, is_return, call)) in (0_u32..).zip(&events) {
        if is_return {
            spans[call as usize].1 = event;
        } else {
            spans[call as usize].0 = event;
        }
    }
    (events.into_iter().map(|(_, is_return, call)| CallEvent { call, is_return }).collect(), spans)
}

/// Returns the peak number of calls in flight, excluding crashed ones. `initial` calls are already
/// in flight before the first event.
fn peak_in_flight(calls: &[TimedCall], events: &[CallEvent], initial: usize) -> usize {
    let mut current = initial;
    let mut peak = initial;
    for event in events.iter().filter(|event| calls[event.call as usize].is_completed()) {
        if event.is_return {
            current -= 1;
        } else {
            current += 1;
        }
        peak = peak.max(current);
    }
    peak
}
