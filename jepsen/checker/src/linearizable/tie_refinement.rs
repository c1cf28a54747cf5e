//! Runs a model-specific algorithm on a history with tied timestamps.
//!
//! Those algorithms order calls by their timestamps alone. If several processes have [ties](super)
//! in one tick, timestamps cannot express each process's order without also ordering calls of
//! different processes. In any real execution, however, the ties occurred in some sequence. The
//! history is therefore linearizable if and only if it is linearizable for some sequence of the
//! ties in each tick, and a given sequence can be encoded in finer timestamps.
//!
//! We look for such sequences by iterative refinement, starting with none. If the algorithm returns
//! a linearization that violates process order, the affected ticks get a sequence. If it returns a
//! contradiction, either the contradiction is real or it shows which ties to reorder. Each round
//! runs the algorithm once or twice. If a contradiction keeps returning, the repairs are undoing each
//! other, so its ticks are shuffled. After a bounded number of rounds we give up, and the caller
//! falls back to the general searches.
//!
//! Both results are sound. A returned linearization respects process order. A returned
//! contradiction never depends on a guess: it was found with no sequences at all, or with the ties
//! of only one process per tick, whose order is known.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::erased::{CallSpan, ErasedHistory};
use super::machine::{collect_map, to_u32};
use super::object::{Contradiction, Decision, NEVER, Piece};
use crate::budget::Budget;
use crate::collection::{Map, sort_by_u64_key};

/// The base limit on refinement rounds.
const BASE_ROUNDS: usize = 64;
/// One extra round is allowed per this many ticks with ties.
const TICKS_PER_EXTRA_ROUND: usize = 16;
/// Up to [`CHEAP_ROUNDS_FACTOR`] times as many rounds are allowed, as long as they visit no more
/// than this many calls in total. The order within drains can take that many to satisfy.
const CHEAP_CALLS_MAX: usize = 10_000_000;
const CHEAP_ROUNDS_FACTOR: usize = 4;

/// The number of repairs of one contradiction after which its ticks are shuffled.
const REPAIRS_MAX: usize = 2;

/// The invocation and return times of a call.
type TimeSpan = (u64, u64);

/// A call, and the next call of its process, which was invoked in the tick in which the first
/// returned.
type Tie = (u32, u32);

/// Runs the model's algorithm while enforcing `tie_predecessors`, which maps each tied call to its
/// predecessor in the same process. Returns `None` if the algorithm does not apply, or if the
/// rounds or the budget run out.
pub(super) fn decide(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Option<Decision> {
    let run = |spans: &[TimeSpan]| {
        let sorted = by_invocation(spans);
        let retimed = sorted.iter().map(|index| {
            let (invoked, returned) = spans[*index as usize];
            CallSpan { invoked, returned, ..calls[*index as usize] }
        });
        Some(restore_indexes(history.decide(&retimed.collect::<Vec<_>>())?, &sorted))
    };

    let spans = calls.iter().map(|call| (call.invoked, call.returned)).collect();
    let mut ticks = TiedTicks::new(spans, tie_predecessors);
    let mut repairs: Map<Vec<u32>, usize> = Map::default();
    // A fixed seed keeps the verdict reproducible.
    let mut rng = SmallRng::seed_from_u64(0);
    let rounds = BASE_ROUNDS + ticks.ties.len() / TICKS_PER_EXTRA_ROUND;
    for _ in 0..(CHEAP_CALLS_MAX / calls.len()).clamp(rounds, CHEAP_ROUNDS_FACTOR * rounds) {
        budget.check_deadline().ok()?;
        let spans = ticks.refined_spans(&ticks.sequences);
        match run(&spans)? {
            Decision::Order(order) if ticks.sequence_violated_ticks(&order) => {}
            Decision::Contradiction(_) if ticks.sequences.is_empty() => return run(&spans),
            Decision::Contradiction(Contradiction { calls, .. }) => {
                let count = repairs.entry(calls.clone()).or_default();
                *count += 1;
                if *count > REPAIRS_MAX {
                    *count = 0;
                    ticks.shuffle(&calls, &mut rng);
                    continue;
                }
                if ticks.reorder_conflicting_ties(&calls, &spans) {
                    continue;
                }
                // The contradiction may depend on an unlisted call that a guessed sequence delayed,
                // so confirm it without guesses.
                let confirmed = run(&ticks.refined_spans(&ticks.certain_sequences(&calls)))?;
                if matches!(confirmed, Decision::Contradiction(_)) {
                    return Some(confirmed);
                }
                ticks.widen_intervals(&calls);
            }
            order @ Decision::Order(_) => return Some(order),
        }
    }
    None
}

/// Returns the call indexes, sorted by invocation time.
fn by_invocation(spans: &[TimeSpan]) -> Vec<u32> {
    let mut sorted: Vec<(u64, u32)> = spans.iter().map(|span| span.0).zip(0..).collect();
    sorted.sort_unstable();
    sorted.into_iter().map(|(_, index)| index).collect()
}

/// Translates the call indexes in `decision` back to the indexes before sorting.
fn restore_indexes(decision: Decision, original: &[u32]) -> Decision {
    let restore = |call: &mut u32| *call = original[*call as usize];
    match decision {
        Decision::Order(mut order) => {
            order.iter_mut().for_each(restore);
            Decision::Order(order)
        }
        Decision::Contradiction(Contradiction { mut calls, mut argument }) => {
            calls.iter_mut().for_each(restore);
            for fragment in &mut argument {
                match fragment {
                    Piece::Text(_) => {}
                    Piece::Subject(call) | Piece::Noun(call) => restore(call),
                    Piece::Gap(from, to) => [from, to].into_iter().for_each(restore),
                }
            }
            Decision::Contradiction(Contradiction { calls, argument })
        }
    }
}

/// The ties in each clock tick, and the sequences guessed for them so far.
struct TiedTicks<'a> {
    spans: Vec<TimeSpan>,
    tie_predecessors: &'a BTreeMap<u32, u32>,
    /// Maps the first call of each tie to the second.
    tie_successors: BTreeMap<u32, u32>,
    /// The ties in each tick, keyed by the rank of the tick's invocations.
    ties: Map<u64, Vec<Tie>>,
    sequences: Map<u64, Vec<Tie>>,
    /// The factor by which ranks are scaled, so that all ties of a tick fit between two ranks.
    scale: u64,
}

impl<'a> TiedTicks<'a> {
    fn new(spans: Vec<TimeSpan>, tie_predecessors: &'a BTreeMap<u32, u32>) -> Self {
        let mut ties: Map<u64, Vec<Tie>> = Map::default();
        for (second, first) in tie_predecessors {
            ties.entry(spans[*second as usize].0).or_default().push((*first, *second));
        }
        let max_ties = ties.values().map(Vec::len).max().unwrap_or(0);
        let scale = 2 * max_ties as u64 + 2;
        let tie_successors =
            collect_map(tie_predecessors.iter().map(|(second, first)| (*first, *second)));
        Self { spans, tie_predecessors, tie_successors, ties, sequences: Map::default(), scale }
    }

    /// Returns finer timestamps that encode `sequences`.
    fn refined_spans(&self, sequences: &Map<u64, Vec<Tie>>) -> Vec<TimeSpan> {
        let scaled =
            |rank: u64| if rank == NEVER { NEVER } else { rank.saturating_mul(self.scale) };
        let mut spans: Vec<TimeSpan> =
            self.spans.iter().map(|(from, to)| (scaled(*from), scaled(*to))).collect();
        for (tick, sequence) in sequences {
            let moments = (scaled(*tick) + 1..).step_by(2);
            for ((first, second), moment) in sequence.iter().zip(moments) {
                // A call is tied to several if its process went on after a crashed one.
                let returned = &mut spans[*first as usize].1;
                *returned = moment.min(*returned);
                spans[*second as usize].0 = moment + 1;
            }
        }
        spans
    }

    /// Returns sequences that contain no guesses. Each has the ties of a single process that has a
    /// tie between two of `calls`.
    fn certain_sequences(&self, calls: &[u32]) -> Map<u64, Vec<Tie>> {
        let mut sequences = Map::default();
        for second in calls {
            let Some(first) =
                self.tie_predecessors.get(second).filter(|first| calls.contains(first))
            else {
                continue;
            };
            let tick = self.spans[*second as usize].0;
            sequences.entry(tick).or_insert_with(|| {
                let same_process = |tie: &&Tie| self.chain_start(tie.0) == self.chain_start(*first);
                self.ties[&tick].iter().filter(same_process).copied().collect()
            });
        }
        sequences
    }

    /// Reorders ties so that `calls` are invoked as early, and return as late, as their ticks
    /// allow.
    fn widen_intervals(&mut self, calls: &[u32]) {
        for tick in self.ticks_of(calls) {
            let Some(sequence) = self.sequences.remove(&tick) else { continue };
            let mut early = Vec::new();
            let mut late = Vec::new();
            let mut others = Vec::new();
            for (first, second) in sequence {
                let bucket = match (calls.contains(&second), calls.contains(&first)) {
                    (true, false) => &mut early,
                    (false, true) => &mut late,
                    _ => &mut others,
                };
                bucket.push((first, second));
            }

            // The ties of one process must keep their relative order.
            let mut sequence = [early, others, late].concat();
            let mut keyed: Vec<(usize, Tie)> = Vec::with_capacity(sequence.len());
            let mut latest: Map<u32, usize> = Map::default();
            for tie in &self.ties[&tick] {
                let index = sequence.iter().position(|other| other == tie).unwrap_or(0);
                let index = index.max(latest.get(&self.chain_start(tie.0)).copied().unwrap_or(0));
                latest.insert(self.chain_start(tie.0), index);
                keyed.push((index, *tie));
            }
            sort_by_u64_key(&mut keyed, |(index, _)| *index as u64);
            sequence = keyed.into_iter().map(|(_, tie)| tie).collect();
            self.sequences.insert(tick, sequence);
        }
    }

    /// Returns the ticks in which any of `calls` is tied.
    fn ticks_of(&self, calls: &[u32]) -> BTreeSet<u64> {
        let if_tied = |call: &u32| self.tie_predecessors.contains_key(call).then_some(*call);
        let seconds =
            calls.iter().flat_map(|call| [if_tied(call), self.tie_successors.get(call).copied()]);
        seconds.flatten().map(|second| self.spans[second as usize].0).collect()
    }

    /// Gives the ticks of `calls` random sequences, which keep the order within each process.
    fn shuffle(&mut self, calls: &[u32], rng: &mut SmallRng) {
        for tick in self.ticks_of(calls) {
            let mut latest: Map<u32, u64> = Map::default();
            let mut keyed = Vec::new();
            for tie in &self.ties[&tick] {
                let key = latest.entry(self.chain_start(tie.0)).or_default();
                *key += u64::from(rng.random::<u16>());
                keyed.push((*key, *tie));
            }
            sort_by_u64_key(&mut keyed, |(key, _)| *key);
            self.sequences.insert(tick, keyed.into_iter().map(|(_, tie)| tie).collect());
        }
    }

    /// Follows ties backwards from `call`, and returns the first call of the chain.
    fn chain_start(&self, call: u32) -> u32 {
        let mut current = call;
        while let Some(first) = self.tie_predecessors.get(&current) {
            current = *first;
        }
        current
    }

    /// Assigns a sequence to each tick in which `order` violates process order. Returns whether
    /// there was such a tick.
    fn sequence_violated_ticks(&mut self, order: &[u32]) -> bool {
        let mut positions = vec![u32::MAX; self.spans.len()];
        for (position, call) in order.iter().enumerate() {
            positions[*call as usize] = to_u32(position);
        }
        let position = |call: u32| positions[call as usize];
        let mut violated = false;
        for (tick, ties) in &self.ties {
            if ties.iter().all(|(first, second)| position(*first) < position(*second)) {
                continue;
            }
            violated = true;
            // Sequence the ties as in the linearization, but keep the order within each process.
            let mut latest: BTreeMap<u32, u32> = BTreeMap::new();
            let mut keyed = Vec::with_capacity(ties.len());
            for (index, (first, second)) in (0_u32..).zip(ties) {
                let key = position(*first).min(position(*second));
                let key = key.max(latest.get(first).copied().unwrap_or(0));
                latest.insert(*second, key);
                keyed.push((u64::from(key), index));
            }
            keyed.sort_unstable();
            let sequence = keyed.into_iter().map(|(_, index)| ties[index as usize]).collect();
            self.sequences.insert(*tick, sequence);
        }
        violated
    }

    /// Reorders ties wherever one of `calls` precedes another only because of a guessed sequence.
    /// Returns whether there was such a pair.
    fn reorder_conflicting_ties(&mut self, calls: &[u32], refined: &[TimeSpan]) -> bool {
        let mut conflicts = Vec::new();
        for later in calls.iter().filter(|call| self.tie_predecessors.contains_key(call)) {
            let from = self.spans[*later as usize].0;
            let ordered_by_guess = |earlier: &&u32| {
                let one = **earlier as usize;
                let other = *later as usize;
                refined[one].1 < refined[other].0
                    && self.spans[one].1 >= self.spans[other].0
                    && !self.follows(*later, **earlier)
            };
            conflicts.extend(
                calls.iter().filter(ordered_by_guess).map(|earlier| (from, *earlier, *later)),
            );
        }
        for (tick, earlier, later) in &conflicts {
            if let Some(sequence) = self.sequences.get_mut(tick) {
                move_before(sequence, *earlier, *later);
            }
        }
        !conflicts.is_empty()
    }

    /// Whether a chain of ties leads from `earlier` to `later`.
    fn follows(&self, later: u32, earlier: u32) -> bool {
        let mut current = later;
        while let Some(first) = self.tie_predecessors.get(&current) {
            if *first == earlier {
                return true;
            }
            current = *first;
        }
        false
    }
}

/// Moves the tie that invokes `later`, along with the earlier ties of its process, in front of the
/// tie in which `earlier` returns.
fn move_before(sequence: &mut Vec<Tie>, earlier: u32, later: u32) {
    let Some(position) = sequence.iter().position(|(first, _)| *first == earlier) else { return };
    let mut moved = Vec::new();
    let mut wanted = later;
    for index in (position..sequence.len()).rev() {
        if sequence[index].1 == wanted {
            wanted = sequence[index].0;
            moved.push(sequence.remove(index));
        }
    }
    moved.into_iter().for_each(|passage| sequence.insert(position, passage));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise every round finds the same violation of process order, and the verdict is unknown.
    #[test]
    fn call_returns_before_each_call_that_is_tied_to_it() {
        let tie_predecessors = BTreeMap::from([(1, 0), (2, 0)]);
        let mut ticks = TiedTicks::new(vec![(0, 2), (1, NEVER), (1, 3)], &tie_predecessors);
        assert!(ticks.sequence_violated_ticks(&[2, 0, 1]));

        let spans = ticks.refined_spans(&ticks.sequences);
        assert!(spans[0].1 < spans[1].0 && spans[0].1 < spans[2].0, "{spans:?}");
    }
}
