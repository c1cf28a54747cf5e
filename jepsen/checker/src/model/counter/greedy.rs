//! Decides linearizability of a counter whose adds all have the same amount.
//!
//! Each read then reveals how many adds precede it, so a linearization can be built greedily in
//! `O(n log n)`. Among the calls whose predecessors are all linearized, take the reads of the
//! current count. If there are none, take the completed add that returns first, or failing that a
//! crashed add. If no call fits, the history is not linearizable. Crashed adds that remain after
//! the last completed call are omitted.
//!
//! An exchange argument shows that this finds a linearization if one exists. The count only grows,
//! so a read of the current count must come before the next add. Now suppose that a linearization
//! continues with add `y` where we chose `x`. If it contains `x` later, swap the two: `x` has no
//! remaining predecessor, and `y` returns no earlier than `x`, so it fits in the later position. If
//! it omits `x`, then `x` crashed, and so did `y`, so `x` can replace it.
//!
//! The algorithm requires a nonzero amount, and a result for every completed read. A counterexample
//! is either a read with the adds that precede it, or two reads. More complex violations are left
//! to the general searches, which can shrink them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::CounterInput;
use crate::linearizable::{Anomaly, Contradiction, Decision, Object, Piece};
use crate::model::rank::call_index;
use crate::plural::counted;

type CounterObject<'a, 'b> = &'b Object<'a, CounterInput, i64>;

/// Checks a counter. Returns `None` if the algorithm does not apply, or if a violation has no
/// simple counterexample.
pub(super) fn decide(object: CounterObject<'_, '_>) -> Option<Decision> {
    let calls = CounterCalls::new(object)?;
    match calls.linearize() {
        Ok(order) => Some(Decision::Order(order)),
        Err(contradiction) => contradiction.map(Decision::Contradiction),
    }
}

/// The calls of a counter.
struct CounterCalls<'a, 'b> {
    object: CounterObject<'a, 'b>,
    /// For each call that is a read, the number of adds that it observed.
    observed_adds: Vec<Option<u64>>,
    /// The completed calls, sorted by return time.
    by_return: Vec<(u64, u32)>,
    /// A read whose result no number of adds can produce.
    impossible_read: Option<u32>,
}

impl<'a, 'b> CounterCalls<'a, 'b> {
    fn new(object: CounterObject<'a, 'b>) -> Option<Self> {
        let mut adds = object.calls.iter().filter_map(|call| match call.input {
            CounterInput::Add(number) => Some(*number),
            CounterInput::Read => None,
        });
        let amount = adds.next().unwrap_or(1);
        if amount == 0 || adds.any(|number| number != amount) {
            return None;
        }

        let mut calls = Self {
            object,
            observed_adds: Vec::new(),
            by_return: Vec::new(),
            impossible_read: None,
        };
        for (index, call) in (0_u32..).zip(&object.calls) {
            let count = match (call.input, call.output) {
                (CounterInput::Add(_), _) => None,
                (CounterInput::Read, Some(sum)) => {
                    let exact = sum.checked_rem(amount) == Some(0);
                    let count = exact.then(|| sum.checked_div(amount)).flatten();
                    let count = count.and_then(|count| u64::try_from(count).ok());
                    if count.is_none() {
                        calls.impossible_read.get_or_insert(index);
                    }
                    count
                }
                (CounterInput::Read, None) if call.happened() => return None,
                (CounterInput::Read, None) => None,
            };
            calls.observed_adds.push(count);
            if call.happened() {
                calls.by_return.push((call.returned, index));
            }
        }

        calls.by_return.sort_unstable();
        Some(calls)
    }

    /// Builds a linearization greedily. On failure, returns a counterexample if there is a simple
    /// one.
    fn linearize(&self) -> Result<Vec<u32>, Option<Contradiction>> {
        if let Some(impossible_read) = self.impossible_read {
            let argument = vec![
                Anomaly::UnwrittenValue.heading(),
                Piece::Subject(impossible_read),
                ", which no number of adds can produce".into(),
            ];
            return Err(Some(Contradiction { calls: vec![impossible_read], argument }));
        }

        let calls = &self.object.calls;
        let mut order = Vec::with_capacity(calls.len());
        let mut placed = vec![false; calls.len()];
        let mut completed = BinaryHeap::new();
        let mut crashed = Vec::new();
        let mut reads: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        let mut admitted = 0;
        let mut count = 0;

        for (end, first) in &self.by_return {
            while !placed[*first as usize] {
                // A call becomes a candidate if it was invoked by the earliest outstanding return.
                while calls.get(admitted).is_some_and(|call| call.invoked <= *end) {
                    let index = call_index(admitted);
                    let call = &calls[admitted];
                    match (self.observed_adds[admitted], call.happened()) {
                        (Some(count), _) => reads.entry(count).or_default().push(index),
                        (None, true) => completed.push(Reverse((call.returned, index))),
                        (None, false) if *call.input != CounterInput::Read => crashed.push(index),
                        (None, false) => {}
                    }
                    admitted += 1;
                }

                let taken = match reads.remove(&count) {
                    Some(taken) => taken,
                    None => {
                        let add = completed.pop().map(|Reverse((_, add))| add);
                        let add = add.or_else(|| crashed.pop());
                        // The count only grows, so a read of a lower count can never be linearized.
                        let missed = reads.first_key_value().filter(|(seen, _)| **seen < count);
                        let (Some(add), None) = (add, missed) else {
                            let stuck = missed.or(reads.first_key_value());
                            return Err(
                                self.explain_read(stuck.map_or(*first, |(_, reads)| reads[0]))
                            );
                        };
                        count += 1;
                        vec![add]
                    }
                };
                taken.iter().for_each(|call| placed[*call as usize] = true);
                order.extend(taken);
            }
        }
        Ok(order)
    }

    /// Looks for a simple reason why `read` cannot be linearized.
    fn explain_read(&self, read: u32) -> Option<Contradiction> {
        let calls = &self.object.calls;
        let seen = self.observed_adds[read as usize].unwrap_or(0);
        let read_call = &calls[read as usize];
        let all = || (0_u32..).zip(calls);
        let adds = || all().filter(|(_, call)| matches!(call.input, CounterInput::Add(_)));

        let finished = adds().filter(|(_, add)| add.precedes(read_call)).map(|(add, _)| add);
        let finished: Vec<u32> = finished.collect();
        if finished.len() as u64 > seen {
            let argument =
                format!(", but {} had finished before it began", counted(finished.len(), "add"));
            // One more add than the read observed is enough for a counterexample.
            let enough = usize::try_from(seen).unwrap_or(usize::MAX).saturating_add(1);
            let calls = [read].into_iter().chain(finished.into_iter().take(enough)).collect();
            let argument =
                vec![Anomaly::StaleRead.heading(), Piece::Subject(read), argument.into()];
            return Some(Contradiction { calls, argument });
        }

        let begun = adds().filter(|(_, add)| !read_call.precedes(add)).count();
        if (begun as u64) < seen {
            let argument = match begun {
                0 => ", but no add had begun when it ended".to_owned(),
                _ => format!(", but only {} had begun when it ended", counted(begun, "add")),
            };
            let is_reached_later = adds().count() as u64 >= seen;
            let anomaly =
                if is_reached_later { Anomaly::FutureRead } else { Anomaly::UnwrittenValue };
            let argument = vec![anomaly.heading(), Piece::Subject(read), argument.into()];
            return Some(Contradiction { calls: vec![read], argument });
        }

        let observed_more = |other: &u32| {
            self.observed_adds[*other as usize].is_some_and(|observed_more| observed_more > seen)
        };
        let earlier = all().filter(|(_, other)| other.precedes(read_call)).map(|(other, _)| other);
        let other = earlier.into_iter().find(observed_more)?;
        let argument = vec![
            Anomaly::StaleRead.heading(),
            Piece::Subject(read),
            ", but ".into(),
            Piece::Noun(other),
            " had finished ".into(),
            Piece::Gap(other, read),
            " before that read began".into(),
        ];
        Some(Contradiction { calls: vec![other, read], argument })
    }
}
