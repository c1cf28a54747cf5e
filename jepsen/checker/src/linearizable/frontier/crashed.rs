//! Groups crashed calls (those with an unknown outcome) by class.
//!
//! Crashed calls of one class are interchangeable, so the search only needs to know how many of
//! them took effect. A group is either *counted*, with one bit per call in each configuration, or
//! treated as an unlimited supply. An unlimited supply over-approximates the possible
//! linearizations: a refutation remains valid, but a linearization must be checked for overuse.
//!
//! The calls of a group are sorted by invocation, so those available at any event form a prefix.

use std::collections::BinaryHeap;

use super::super::machine::{Machine, NO_ID, TimedCall, to_u32};
use super::bit_set::BitSet;
use crate::collection::Map;

/// The crashed calls of one class.
#[derive(Clone, Debug)]
pub(super) struct CrashedGroup {
    pub(super) class: u32,
    /// The calls, sorted by invocation.
    pub(super) calls: Vec<u32>,
    /// The index of the group's first bit, if the group is counted.
    pub(super) first_bit: Option<usize>,
    /// The last event at which any call can observe the value that this group writes.
    pub(super) useful_until: u32,
}

/// The crashed calls of an object.
#[derive(Clone, Debug, Default)]
pub(super) struct CrashedCalls {
    pub(super) groups: Vec<CrashedGroup>,
    /// Maps each class to its group, or to `NONE`.
    by_class: Vec<u32>,
}

const NONE: u32 = u32::MAX;

impl CrashedCalls {
    /// Groups the crashed calls of a complete history. `spans` holds each call's invocation and
    /// return events.
    pub(super) fn new(calls: &[TimedCall], spans: &[(u32, u32)], machine: &Machine<'_>) -> Self {
        let mut crashed = Self::without_expiry(calls);
        crashed.compute_expiry(calls, spans, machine);
        crashed
    }

    /// Groups the crashed calls of an incomplete history. No group expires, because a future call
    /// may observe it.
    pub(super) fn without_expiry(calls: &[TimedCall]) -> Self {
        let classes = calls.iter().map(|call| call.class as usize + 1).max().unwrap_or(0);
        let mut crashed = Self { groups: Vec::new(), by_class: vec![NONE; classes] };
        for (index, call) in (0_u32..).zip(calls) {
            if call.is_completed() {
                continue;
            }
            let group = &mut crashed.by_class[call.class as usize];
            if *group == NONE {
                *group = to_u32(crashed.groups.len());
                let class = call.class;
                let calls = Vec::new();
                crashed.groups.push(CrashedGroup {
                    class,
                    calls,
                    first_bit: None,
                    useful_until: u32::MAX,
                });
            }
            crashed.groups[*group as usize].calls.push(index);
        }
        crashed
    }

    /// Computes when each group expires. A group is useful until the last completed call that
    /// observes its value has returned, and for as long as any other group that observes its value
    /// is useful.
    fn compute_expiry(&mut self, calls: &[TimedCall], spans: &[(u32, u32)], machine: &Machine<'_>) {
        if !machine.is_register() {
            return;
        }
        let mut last_seen = LastObserved::default();
        for (call, span) in calls.iter().zip(spans).filter(|(call, _)| call.is_completed()) {
            last_seen.record(machine.effect(call.class).0, span.1);
        }
        let mut writers: Map<u32, Vec<usize>> = Map::default();
        for (index, group) in self.groups.iter_mut().enumerate() {
            group.useful_until = 0;
            writers.entry(machine.effect(group.class).1).or_default().push(index);
        }
        // Visit values from the latest expiry down, so that each expiry is final when assigned. A
        // compare-and-set passes its expiry on to the value that it consumes.
        let mut queue: BinaryHeap<(u32, u32)> = last_seen.iter().collect();
        while let Some((expiry, value)) = queue.pop() {
            for group in writers.remove(&value).unwrap_or_default() {
                self.groups[group].useful_until = expiry;
                queue.push((expiry, machine.effect(self.groups[group].class).0));
            }
        }
    }

    /// Returns the group of `class`, if it has crashed calls.
    pub(super) fn group_of(&self, class: u32) -> Option<usize> {
        let group = self.by_class.get(class as usize).copied().filter(|group| *group != NONE)?;
        Some(group as usize)
    }

    /// Returns the number of bits that the counted groups need.
    pub(super) fn bit_count(&self) -> usize {
        let counted = self.groups.iter().filter(|group| group.first_bit.is_some());
        counted.map(|group| group.calls.len()).sum()
    }

    /// Starts counting the given groups by allocating bits for them.
    pub(super) fn start_counting(&mut self, groups: &[u32]) {
        let mut base = self.bit_count();
        for group in groups {
            let group = &mut self.groups[*group as usize];
            if group.first_bit.is_none() {
                group.first_bit = Some(base);
                base += group.calls.len();
            }
        }
    }

    /// Returns the bits of a group, which are empty unless it is counted.
    pub(super) fn mask<const N: usize>(&self, group: usize) -> BitSet<N> {
        let mut bits = BitSet::EMPTY;
        if let Some(base) = self.groups[group].first_bit {
            (base..base + self.groups[group].calls.len()).for_each(|bit| bits.insert(bit));
        }
        bits
    }
}

/// For each value, the last event at which it is observed.
#[derive(Debug, Default)]
struct LastObserved(Vec<u32>);

impl LastObserved {
    /// Iterates over `(last event, value)` for every observed value.
    fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        self.0.iter().copied().zip(0..).filter(|(event, _)| *event > 0)
    }

    fn record(&mut self, value: u32, event: u32) {
        if value != NO_ID {
            let index = value as usize;
            self.0.resize(self.0.len().max(index + 1), 0);
            self.0[index] = self.0[index].max(event);
        }
    }
}
