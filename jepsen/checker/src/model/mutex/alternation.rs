//! Decides linearizability of a lock without owners, whose acquires and releases must alternate.
//!
//! The state determines which kind of call comes next, and calls of one kind differ only in their
//! timestamps. A linearization can thus be built greedily, in `O(n log n)` for any history. Among
//! the calls of the expected kind whose predecessors are all linearized, take the completed call
//! that returns first, or failing that a crashed one. If there is none, the history is not
//! linearizable. Crashed calls that remain after the last completed call are omitted.
//!
//! An exchange argument shows that this finds a linearization if one exists. Suppose that a
//! linearization continues with `y` where we chose `x`. If it contains `x` later, swap the two. The
//! kinds still alternate, `x` has no remaining predecessor, and `y` returns no earlier than `x`, so
//! it fits in the later position. If it omits `x`, then `x` crashed. We prefer completed calls, so
//! `y` crashed too, and `x` can replace it.
//!
//! Counterexamples are found by counting. If `k` calls of one kind lie entirely within an interval,
//! at least `k - 1` calls of the other kind must overlap it. An interval that violates this yields
//! two calls, plus two for each overlapping call. If there is no such interval, the counterexample
//! is all calls since the lock was last free and quiescent.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::MutexInput;
use crate::linearizable::{Contradiction, Decision, Object, Piece};
use crate::model::rank::call_index;
use crate::plural::counted;

type MutexObject<'a, 'b> = &'b Object<'a, MutexInput, ()>;

/// Checks a lock.
pub(super) fn decide(object: MutexObject<'_, '_>) -> Decision {
    let mut builder = AlternationBuilder::new(object);
    while let Some((last, end)) = builder.seek_earliest_return() {
        let expected = match builder.order.len() % 2 {
            0 => MutexInput::Acquire,
            _ => MutexInput::Release,
        };
        builder.admit(end);
        let Some(call) = builder.candidates(expected).pop() else {
            let counted = find_unbalanced_interval(object, expected, end)
                .or_else(|| find_excess_release(object, expected, end));
            let contradiction = counted.unwrap_or_else(|| builder.explain_since_idle(last));
            return Decision::Contradiction(contradiction);
        };
        builder.placed[call as usize] = true;
        builder.order.push(call);
    }
    Decision::Order(builder.order)
}

/// The calls of one kind that may be linearized next.
#[derive(Default)]
struct Candidates {
    /// The completed calls, earliest return first.
    completed: BinaryHeap<Reverse<(u64, u32)>>,
    crashed: Vec<u32>,
}

impl Candidates {
    fn pop(&mut self) -> Option<u32> {
        let completed = self.completed.pop().map(|Reverse((_, call))| call);
        completed.or_else(|| self.crashed.pop())
    }
}

/// A linearization under construction.
struct AlternationBuilder<'a, 'b> {
    object: MutexObject<'a, 'b>,
    order: Vec<u32>,
    placed: Vec<bool>,
    /// The completed calls, sorted by return time.
    by_return: Vec<(u64, u32)>,
    /// A cursor into those calls. All calls before it are linearized.
    return_cursor: usize,
    /// The number of calls, in invocation order, that have become candidates.
    admitted: usize,
    acquires: Candidates,
    releases: Candidates,
}

impl<'a, 'b> AlternationBuilder<'a, 'b> {
    fn new(object: MutexObject<'a, 'b>) -> Self {
        let calls = (0..).zip(&object.calls).filter(|(_, call)| call.happened());
        let mut by_return: Vec<(u64, u32)> =
            calls.map(|(index, call)| (call.returned, index)).collect();
        by_return.sort_unstable();
        Self {
            object,
            order: Vec::with_capacity(object.calls.len()),
            placed: vec![false; object.calls.len()],
            by_return,
            return_cursor: 0,
            admitted: 0,
            acquires: Candidates::default(),
            releases: Candidates::default(),
        }
    }

    /// Returns the unlinearized completed call that returns first, and its return time.
    fn seek_earliest_return(&mut self) -> Option<(u32, u64)> {
        while self
            .by_return
            .get(self.return_cursor)
            .is_some_and(|(_, call)| self.placed[*call as usize])
        {
            self.return_cursor += 1;
        }
        self.by_return.get(self.return_cursor).map(|(end, call)| (*call, *end))
    }

    /// Makes candidates of the calls invoked by `end`, the earliest outstanding return.
    fn admit(&mut self, end: u64) {
        // Resume at the cursor, because rescanning earlier calls would take quadratic time.
        while let Some(op) = self.object.calls.get(self.admitted)
            && op.invoked <= end
        {
            let call = call_index(self.admitted);
            self.admitted += 1;
            let candidates = self.candidates(*op.input);
            if op.happened() {
                candidates.completed.push(Reverse((op.returned, call)));
            } else {
                candidates.crashed.push(call);
            }
        }
    }

    fn candidates(&mut self, kind: MutexInput) -> &mut Candidates {
        match kind {
            MutexInput::Acquire => &mut self.acquires,
            MutexInput::Release => &mut self.releases,
        }
    }

    /// Builds a counterexample from the calls since the lock was last free and quiescent, plus
    /// `last`, which could not be linearized.
    fn explain_since_idle(&self, last: u32) -> Contradiction {
        let call_at = |call: u32| &self.object.calls[call as usize];
        let mut from = self.order.len();
        let mut min_invoke = call_at(last).invoked;
        let mut max_return = vec![0];
        for call in &self.order {
            max_return.push(call_at(*call).returned.max(max_return[max_return.len() - 1]));
        }

        // Find a cut after an even number of calls, all of which returned before any later call was
        // invoked.
        while from > 0
            && (from % 2 == 1 || from == self.order.len() || max_return[from] >= min_invoke)
        {
            from -= 1;
            min_invoke = min_invoke.min(call_at(self.order[from]).invoked);
        }

        let mut calls = self.order[from..].to_vec();
        calls.push(last);
        let acquires =
            calls.iter().filter(|call| *call_at(**call).input == MutexInput::Acquire).count();
        let argument = vec![
            Piece::Subject(last),
            format!(
                ", but the {} and {} up to that point cannot be ordered so that they alternate",
                counted(acquires, "acquire"),
                counted(calls.len() - acquires, "release")
            )
            .into(),
        ];
        Contradiction { calls, argument }
    }
}

/// Finds the shortest interval ending at `end` in which calls of the other kind outnumber the
/// overlapping calls of kind `expected` by two.
fn find_unbalanced_interval(
    object: MutexObject<'_, '_>,
    expected: MutexInput,
    end: u64,
) -> Option<Contradiction> {
    let invoked_count = object.calls.partition_point(|call| call.invoked <= end);
    let calls = (0..).zip(&object.calls[..invoked_count]);
    let mut overlapping: Vec<(u64, u32)> = Vec::new();
    let mut within: Vec<u32> = Vec::new();
    for (index, call) in calls {
        if *call.input == expected {
            overlapping.push((!call.returned, index));
        } else if call.returned <= end {
            within.push(index);
        }
    }
    // Return times are bitwise inverted, so the latest sorts first.
    overlapping.sort_unstable();
    within.reverse();

    let mut overlap_count = 0;
    for (offset, first) in within.iter().enumerate() {
        let start = object.calls[*first as usize].invoked;
        while overlapping.get(overlap_count).is_some_and(|(last, _)| !*last >= start) {
            overlap_count += 1;
        }
        if offset + 1 >= overlap_count + 2 {
            let overlapping =
                overlapping[..overlap_count].iter().map(|(_, index)| *index).collect();
            // Report the latest calls, which are closest to where the algorithm got stuck.
            let within = within[..=offset].iter().rev().copied().collect();
            return Some(explain_imbalance(within, overlapping, expected));
        }
    }
    None
}

/// Detects more releases than acquires up to `end`. The lock starts free, so even the first release
/// needs an acquire.
fn find_excess_release(
    object: MutexObject<'_, '_>,
    expected: MutexInput,
    end: u64,
) -> Option<Contradiction> {
    let invoked_count = object.calls.partition_point(|call| call.invoked <= end);
    let mut acquires = Vec::new();
    let mut releases = Vec::new();
    for (index, call) in (0..).zip(&object.calls[..invoked_count]) {
        match call.input {
            MutexInput::Acquire => acquires.push(index),
            MutexInput::Release if call.returned <= end => releases.push(index),
            MutexInput::Release => {}
        }
    }
    let unpaired = expected == MutexInput::Acquire && releases.len() > acquires.len();
    unpaired.then(|| explain_imbalance(releases, acquires, expected))
}

/// Explains that `overlapping` has too few calls to separate the calls in `within`.
fn explain_imbalance(
    within: Vec<u32>,
    overlapping: Vec<u32>,
    expected: MutexInput,
) -> Contradiction {
    let (many, few) = match expected {
        MutexInput::Release => ("acquires", "release"),
        MutexInput::Acquire => ("releases", "acquire"),
    };
    let between = match (within.as_slice(), overlapping.as_slice()) {
        ([_, .., _], []) => format!(", with no {few} possible between the two"),
        (_, []) => format!(", with no {few} possible before it"),
        (_, [_]) => format!(": {} {many} with only one {few} possible between them", within.len()),
        (_, more) => {
            format!(
                ": {} {many} with only {} {few}s possible between them",
                within.len(),
                more.len()
            )
        }
    };
    let ends = match within.as_slice() {
        [first, .., last] => vec![Piece::Subject(*first), ", and ".into(), Piece::Subject(*last)],
        one => one.iter().map(|call| Piece::Subject(*call)).collect(),
    };
    let argument = ends.into_iter().chain([between.into()]).collect();
    Contradiction { calls: within.into_iter().chain(overlapping).collect(), argument }
}
