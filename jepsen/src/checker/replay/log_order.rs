//! Verifies that the log order of the writes is a witness of linearizability.
//!
//! The check returns the first [`LogOrderError`] in that order. If there is none, the history is
//! linearizable. A flaw does not rule out another order. Writes with an unknown outcome that are
//! absent from the log are taken not to have happened.
//!
//! The method follows the variant with a given write order in Gibbons and Korach, "Testing Shared
//! Memories" (SIAM J. Comput. 26(4), 1997), generalized from register reads to arbitrary queries.
//!
//! # Correctness
//!
//! `m` writes define `m + 1` gaps, where gap `g` has the state after `g` writes. A linearization
//! with this write order assigns a gap `g(r)` to each read `r` such that:
//!
//! 1. `low(r) <= g(r) <= high(r)`, which places `r` after every write that precedes it in real time
//!    and before every write that it precedes.
//! 2. The state in gap `g(r)` returns the result that `r` received.
//! 3. `g(r) <= g(s)` if `r` precedes `s`. Within a gap, reads are ordered by real time.
//!
//! Each read is greedily assigned the first matching gap that is no lower than `low(r)` and the
//! gaps of all preceding reads. By induction over the real-time order, no solution puts a read in a
//! lower gap, and the only upper bound is the fixed `high(r)`. If the greedy assignment fails,
//! every assignment does, so the check is sound and complete for the given order.
//!
//! # Complexity
//!
//! The gaps are visited in order with a single state machine, which is never cloned. A read waits
//! until a gap matches it. Reads invoked after a waiting read returned are not considered yet, so
//! all waiting reads are concurrent. `n` operations by at most `c` clients therefore take
//! `O(n log n)` steps, `n` commands and at most `n * c` queries.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::vec::IntoIter;

use sixbells::StateMachine;

use super::{Act, ApplyTimeline, Typed, is_same_result, precedes};
use crate::checker::budget::{Budget, Exhausted};

/// Why the log order is not a linearization. Operations are identified by their history index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LogOrderError {
    /// The log contains a write that no client submitted, or that definitely failed.
    UnknownWrite { number: u64 },
    /// The log contains a write twice.
    DuplicateWrite { write: usize },
    /// An acknowledged write is missing from the log.
    MissingWrite { write: usize },
    /// The log has `write` before `finished`, which completed before `write` was invoked.
    Reversed { write: usize, finished: usize },
    /// The write's response differs from the one that the replay produces.
    WrongResponse { write: usize, expected: String },
    /// No gap matches a read.
    Unplaced(UnplacedRead),
    /// The budget ran out before the check finished.
    Exhausted(Exhausted),
}

/// A read whose result matches no state within its real-time bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UnplacedRead {
    /// The index of the read.
    pub(super) read: usize,
    /// The result in the earliest state within the read's bounds.
    pub(super) expected: String,
    /// Set if the result matches an earlier state. Holds the write that changed the result, and an
    /// operation that completed before the read and proves that the change had taken effect.
    pub(super) stale: Option<(usize, usize)>,
    /// Set if the result matches a later state. Holds the first write to produce the result, and a
    /// write, no later in the log, that was invoked after the read completed.
    pub(super) early: Option<(usize, usize)>,
}

impl LogOrderError {
    /// Returns the indexes of the operations involved.
    pub(super) fn involved_operations(&self) -> Vec<usize> {
        let mut involved = match self {
            LogOrderError::UnknownWrite { .. } | LogOrderError::Exhausted(_) => Vec::new(),
            LogOrderError::DuplicateWrite { write }
            | LogOrderError::MissingWrite { write }
            | LogOrderError::WrongResponse { write, .. } => {
                vec![*write]
            }
            LogOrderError::Reversed { write, finished } => vec![*write, *finished],
            LogOrderError::Unplaced(UnplacedRead { read, stale, early, .. }) => {
                let bounds = stale.or(*early).map(|(one, other)| [one, other]);
                bounds.into_iter().flatten().chain([*read]).collect()
            }
        };
        involved.sort_unstable();
        involved.dedup();
        involved
    }
}

/// The inclusive range of gaps that the real-time order allows for an operation.
#[derive(Clone, Copy, Debug)]
struct GapBounds {
    low: usize,
    /// The operation that imposes the lower bound.
    after: Option<usize>,
    high: usize,
    /// The operation that imposes the upper bound.
    before: Option<usize>,
}

/// The state of checking one history against its log order.
pub(super) struct LogOrderChecker<'a, S: StateMachine> {
    operations: &'a [Typed<S>],
    /// The history indexes of the applied writes, in log order.
    order: Vec<usize>,
    /// The cluster time and timer ticks to replay.
    timeline: Cow<'a, ApplyTimeline>,
    /// For each operation, its position in `order`.
    positions: Vec<Option<usize>>,
    /// For each operation, the gaps that it may occupy.
    bounds: Vec<GapBounds>,
    /// For each operation, the previous completed operation of the same process.
    previous_in_process: Vec<Option<usize>>,
    /// For each operation, its assigned gap if it is a read that has been placed.
    gaps: Vec<Option<usize>>,
}

impl<'a, S: StateMachine> LogOrderChecker<'a, S> {
    /// Resolves the operation numbers in the log. Fails if a write is unknown, duplicated or
    /// missing.
    pub(super) fn new(operations: &'a [Typed<S>], numbers: &[u64]) -> Result<Self, LogOrderError> {
        let index_by_number: BTreeMap<u64, usize> =
            operations.iter().enumerate().map(|(index, o)| (o.number, index)).collect();
        let mut positions = vec![None; operations.len()];
        let mut order = Vec::with_capacity(numbers.len());
        for &number in numbers {
            let write =
                index_by_number.get(&number).copied().filter(|index| operations[*index].is_write());
            let write = write.ok_or(LogOrderError::UnknownWrite { number })?;
            if positions[write].replace(order.len()).is_some() {
                return Err(LogOrderError::DuplicateWrite { write });
            }
            order.push(write);
        }

        let missing = operations.iter().zip(&positions).position(|(operation, position)| {
            operation.is_write() && operation.returned.is_some() && position.is_none()
        });
        if let Some(write) = missing {
            return Err(LogOrderError::MissingWrite { write });
        }

        let unbounded = GapBounds { low: 0, after: None, high: order.len(), before: None };
        let size = operations.len();
        let mut checker = Self {
            operations,
            order,
            timeline: Cow::Owned(ApplyTimeline::default()),
            positions,
            bounds: vec![unbounded; size],
            previous_in_process: vec![None; size],
            gaps: vec![None; size],
        };
        checker.compute_bounds();
        Ok(checker)
    }

    /// Sets the cluster time and timer ticks to replay.
    pub(super) fn with_timeline(self, timeline: &'a ApplyTimeline) -> Self {
        Self { timeline: Cow::Borrowed(timeline), ..self }
    }

    /// Verifies that the order is a linearization.
    pub(super) fn verify(mut self, budget: &mut Budget) -> Result<(), LogOrderError> {
        for (position, &write) in self.order.iter().enumerate() {
            let GapBounds { low, after, .. } = self.bounds[write];
            if let Some(finished) = after.filter(|_| low > position) {
                return Err(LogOrderError::Reversed { write, finished });
            }
        }
        let mut reads = self.sorted_reads().into_iter().peekable();
        let mut waiting = Vec::new();
        let mut machine = S::default();
        for gap in 0..=self.order.len() {
            self.place_reads(gap, &machine, &mut reads, &mut waiting, budget)?;
            for tick in self.timeline.ticks_before(gap).to_vec() {
                machine.tick(&tick);
                self.place_reads(gap, &machine, &mut reads, &mut waiting, budget)?;
            }
            if let Some(&read) = waiting.iter().find(|&&read| self.bounds[read].high <= gap) {
                return Err(LogOrderError::Unplaced(self.diagnose_unplaced(read)));
            }
            if let Some(&write) = self.order.get(gap) {
                self.apply(write, gap, &mut machine)?;
            }
        }
        assert!(reads.next().is_none(), "invariant: every read has been placed in the log order");
        Ok(())
    }

    /// Assigns `gap` to every eligible read that matches `machine`. A timer tick changes the state
    /// within a gap, so this runs again after each tick.
    fn place_reads(
        &mut self,
        gap: usize,
        machine: &S,
        reads: &mut Peekable<IntoIter<usize>>,
        waiting: &mut Vec<usize>,
        budget: &mut Budget,
    ) -> Result<(), LogOrderError> {
        budget.poll().map_err(LogOrderError::Exhausted)?;
        let mut first_return = u64::MAX;
        waiting.retain(|&read| {
            let placed = self.try_place(read, gap, machine);
            if !placed {
                first_return = first_return.min(self.returned(read));
            }
            !placed
        });
        while let Some(read) = reads.next_if(|&read| {
            self.bounds[read].low <= gap && self.operations[read].invoked <= first_return
        }) {
            budget.poll().map_err(LogOrderError::Exhausted)?;
            if !self.try_place(read, gap, machine) {
                first_return = first_return.min(self.returned(read));
                waiting.push(read);
            }
        }
        Ok(())
    }

    /// Returns the reads in invocation order, so that each follows all reads that precede it.
    ///
    /// Reads invoked at the same instant can differ in `low` because of process order, and are
    /// sorted by it. A read that is invoked later never has a smaller `low`.
    fn sorted_reads(&self) -> Vec<usize> {
        let operations = self.operations;
        let mut reads: Vec<usize> =
            (0..operations.len()).filter(|&index| operations[index].is_completed_read()).collect();
        reads.sort_by_key(|&index| (operations[index].invoked, self.bounds[index].low, index));
        reads
    }

    /// Assigns `gap` to `read` if the result matches and the process's previous read has been
    /// placed.
    fn try_place(&mut self, read: usize, gap: usize, machine: &S) -> bool {
        let is_unplaced_read = |before: usize| {
            self.operations[before].is_completed_read() && self.gaps[before].is_none()
        };
        if self.previous_in_process[read].is_some_and(is_unplaced_read) {
            return false;
        }
        let placed = result_matches(machine, &self.operations[read].act);
        if placed {
            self.gaps[read] = Some(gap);
        }
        placed
    }

    fn apply(&self, write: usize, gap: usize, machine: &mut S) -> Result<(), LogOrderError> {
        let operation = &self.operations[write];
        let Act::Write { command, response } = &operation.act else { return Ok(()) };
        let expected = machine.apply_at(command.clone(), &self.timeline.at(gap));
        match response {
            Some(actual) if operation.returned.is_some() && !is_same_result(actual, &expected) => {
                Err(LogOrderError::WrongResponse { write, expected: format!("{expected:?}") })
            }
            _ => Ok(()),
        }
    }

    fn returned(&self, read: usize) -> u64 {
        self.operations[read].returned.unwrap_or(u64::MAX)
    }

    /// Computes each operation's [`GapBounds`]. A binary search over the writes gives the real-time
    /// bounds. They are then propagated along each process, which orders operations with equal
    /// timestamps.
    fn compute_bounds(&mut self) {
        let relevant: Vec<usize> = (0..self.operations.len())
            .filter(|index| {
                self.positions[*index].is_some() || self.operations[*index].is_completed_read()
            })
            .collect();
        self.compute_lower_bounds(&relevant);
        self.compute_upper_bounds(&relevant);
    }

    fn compute_lower_bounds(&mut self, relevant: &[usize]) {
        let operations = self.operations;
        let returns =
            self.order.iter().filter_map(|&write| Some((operations[write].returned?, write)));
        let returns = PrefixExtremes::new(returns, &self.positions, Ord::max);
        let mut last: BTreeMap<u64, usize> = BTreeMap::new();
        for &index in relevant {
            let Typed { process, invoked, returned, .. } = operations[index];
            let latest = returns.before(invoked);
            let mut low = latest.map_or(0, |(position, _)| position + 1);
            let mut after = latest.map(|(_, write)| write);

            let previous = last
                .get(&process)
                .copied()
                .filter(|&previous| precedes(operations, previous, index));
            self.previous_in_process[index] = previous;
            if let Some(previous) = previous {
                let (bound, by) = match self.positions[previous] {
                    Some(position) => (position + 1, Some(previous)),
                    None => (self.bounds[previous].low, self.bounds[previous].after),
                };
                if bound > low {
                    low = bound;
                    after = by;
                }
            }

            self.bounds[index] = GapBounds { low, after, ..self.bounds[index] };
            if returned.is_some() {
                last.insert(process, index);
            }
        }
    }

    fn compute_upper_bounds(&mut self, relevant: &[usize]) {
        let operations = self.operations;
        // Reverse the time axis, so that `before` finds the writes invoked after a given time.
        let calls = PrefixExtremes::new(
            self.order.iter().map(|&write| (u64::MAX - operations[write].invoked, write)),
            &self.positions,
            Ord::min,
        );

        let mut next: BTreeMap<u64, usize> = BTreeMap::new();
        for &index in relevant.iter().rev() {
            let Typed { process, returned, .. } = operations[index];
            let successor = next
                .insert(process, index)
                .filter(|&successor| precedes(operations, index, successor));
            let Some(returned) = returned else { continue };

            let first = calls.before(u64::MAX - returned);
            let mut high = first.map_or(self.order.len(), |(position, _)| position);
            let mut before = first.map(|(_, write)| write);
            if let Some(successor) = successor {
                let (bound, by) = match self.positions[successor] {
                    Some(position) => (position, Some(successor)),
                    None => (self.bounds[successor].high, self.bounds[successor].before),
                };
                if bound < high {
                    high = bound;
                    before = by;
                }
            }

            self.bounds[index] = GapBounds { high, before, ..self.bounds[index] };
        }
    }

    /// Replays the log again to find which state, if any, has the result of an unplaced read.
    fn diagnose_unplaced(&self, read: usize) -> UnplacedRead {
        let GapBounds { mut low, mut after, high, before } = self.bounds[read];
        for (other, gap) in self.gaps.iter().enumerate() {
            if let Some(gap) = gap.filter(|gap| *gap > low)
                && precedes(self.operations, other, read)
            {
                low = gap;
                after = Some(other);
            }
        }

        let act = &self.operations[read].act;
        let mut last_before = None;
        let mut first_after = None;
        let mut expected = String::new();
        let mut machine = S::default();
        for gap in 0..=self.order.len() {
            if gap == low
                && let Act::Read { query, .. } = act
            {
                expected = format!("{:?}", machine.query(query.clone()));
            }
            if (gap < low || gap > high) && result_matches(&machine, act) {
                if gap < low {
                    last_before = Some(self.order[gap]);
                } else {
                    first_after = Some(self.order[gap - 1]);
                    break;
                }
            }
            if let Some(Act::Write { command, .. }) =
                self.order.get(gap).map(|&write| &self.operations[write].act)
            {
                self.timeline.apply(gap, &mut machine, command.clone());
            }
        }

        UnplacedRead {
            read,
            expected,
            stale: last_before.zip(after),
            early: first_after.zip(before),
        }
    }
}

/// Whether querying `machine` gives the result that the client received.
fn result_matches<S: StateMachine>(machine: &S, act: &Act<S>) -> bool {
    match act {
        Act::Read { query, answer: Some(answer) } => {
            is_same_result(answer, &machine.query(query.clone()))
        }
        Act::Read { answer: None, .. } | Act::Write { .. } => true,
    }
}

/// The running maximum or minimum log position over writes sorted by time. Each entry is
/// `(time, (position, write))`.
struct PrefixExtremes(Vec<(u64, (usize, usize))>);

impl PrefixExtremes {
    fn new(
        timed_writes: impl Iterator<Item = (u64, usize)>,
        positions: &[Option<usize>],
        pick: impl Fn((usize, usize), (usize, usize)) -> (usize, usize),
    ) -> Self {
        let mut sorted: Vec<_> = timed_writes
            .filter_map(|(time, write)| Some((time, (positions[write]?, write))))
            .collect();
        sorted.sort_unstable();
        for index in 1..sorted.len() {
            sorted[index].1 = pick(sorted[index].1, sorted[index - 1].1);
        }
        Self(sorted)
    }

    /// Returns the log position and history index of the extreme write before `time`.
    fn before(&self, time: u64) -> Option<(usize, usize)> {
        let earlier = self.0.partition_point(|(moment, _)| *moment < time);
        Some(self.0[earlier.checked_sub(1)?].1)
    }
}
