//! Groups crashed calls (those with an unknown outcome) by class.
//!
//! Crashed calls of one class are interchangeable, so the search only needs to know how many of
//! them took effect. A group is either *counted*, with one bit per call in each configuration, or
//! treated as an unlimited supply. An unlimited supply over-approximates the possible
//! linearizations: a refutation remains valid, but a linearization must be checked for overuse.
//!
//! A group expires once its calls no longer matter. Its unused calls may then join another group
//! that has become equivalent, as [`expiry`](super::super::expiry) describes. Groups that are never
//! in use at the same time share their bits, so a long history needs no more than a short one.
//!
//! The calls of a group are sorted by the event at which they become available to it, so those
//! available at any event form a prefix.

use std::collections::BinaryHeap;
use std::ops::Range;

use super::super::machine::{Machine, NO_ID, TimedCall, to_u32};
use super::bit_set::BitSet;
use super::pass::CallEvent;
use crate::collection::{Map, sort_by_u64_key};

/// A group of up to this many calls is either counted to its end or not at all. The limit is low in
/// unit tests, so that their small histories exceed it.
const COUNTED_CALLS_MIN: usize = if cfg!(test) { 1 } else { 64 };

/// The crashed calls of one class.
#[derive(Clone, Debug)]
pub(super) struct CrashedGroup {
    pub(super) class: u32,
    /// The calls, including those that join from other groups.
    pub(super) calls: Vec<CrashedCall>,
    /// The group's bits. Once it has more calls available than bits, its supply is unlimited.
    pub(super) bits: Range<usize>,
    /// The last event at which the group may be needed.
    pub(super) useful_until: u32,
    /// The group that the unused calls join after that event.
    pub(super) joins: Option<usize>,
}

/// A call of a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashedCall {
    pub(super) call: u32,
    /// The first event at which the group can use the call. It is 0 in an incomplete history.
    pub(super) available_from: u32,
}

/// A group that must be counted for as long as it has at most `calls` calls available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CountRequest {
    pub(super) group: usize,
    pub(super) calls: usize,
}

/// The crashed calls of an object.
#[derive(Clone, Debug, Default)]
pub(super) struct CrashedCalls {
    pub(super) groups: Vec<CrashedGroup>,
    /// Maps each class to its group, or to `NONE`.
    by_class: Vec<u32>,
    /// The number of bits that the counted groups need.
    pub(super) bit_count: usize,
}

const NONE: u32 = u32::MAX;

impl CrashedCalls {
    /// Groups the crashed calls of a complete history. `spans` holds each call's invocation and
    /// return events.
    pub(super) fn new(
        calls: &[TimedCall],
        events: &[CallEvent],
        spans: &[(u32, u32)],
        machine: &Machine<'_>,
    ) -> Self {
        let mut crashed = Self::without_expiry(calls);
        for member in crashed.groups.iter_mut().flat_map(|group| &mut group.calls) {
            member.available_from = spans[member.call as usize].0;
        }
        if machine.is_register() {
            crashed.compute_register_expiry(calls, spans, machine);
        } else {
            crashed.apply_model_expiry(calls, events, machine);
        }
        crashed
    }

    /// Groups the crashed calls of an incomplete history. No group expires, because a future call
    /// may observe it.
    pub(super) fn without_expiry(calls: &[TimedCall]) -> Self {
        let classes = calls.iter().map(|call| call.class as usize + 1).max().unwrap_or(0);
        let mut crashed = Self { groups: Vec::new(), by_class: vec![NONE; classes], bit_count: 0 };
        for (index, call) in (0_u32..).zip(calls) {
            if call.is_completed() {
                continue;
            }
            let group = &mut crashed.by_class[call.class as usize];
            if *group == NONE {
                *group = to_u32(crashed.groups.len());
                crashed.groups.push(CrashedGroup {
                    class: call.class,
                    calls: Vec::new(),
                    bits: 0..0,
                    useful_until: u32::MAX,
                    joins: None,
                });
            }
            let member = CrashedCall { call: index, available_from: 0 };
            crashed.groups[*group as usize].calls.push(member);
        }
        crashed
    }

    /// Converts the machine's expiry times to events, and lists each call in the group that it joins.
    fn apply_model_expiry(
        &mut self,
        calls: &[TimedCall],
        events: &[CallEvent],
        machine: &Machine<'_>,
    ) {
        let time_of = |event: &CallEvent| {
            let call = &calls[event.call as usize];
            if event.is_return { call.returned } else { call.invoked }
        };
        for index in 0..self.groups.len() {
            let Some(expiry) = machine.expiry(self.groups[index].class) else { continue };
            let expired_from =
                to_u32(events.partition_point(|event| time_of(event) <= expiry.time)).max(1);
            let joins = expiry.joins.and_then(|class| self.group_of(class));
            self.groups[index].useful_until = expired_from - 1;
            self.groups[index].joins = joins;

            let Some(joined) = joins else { continue };
            for mut member in self.groups[index].calls.clone() {
                member.available_from = member.available_from.max(expired_from);
                self.groups[joined].calls.push(member);
            }
        }
        for group in &mut self.groups {
            sort_by_u64_key(&mut group.calls, |member| member.available_from.into());
        }
    }

    /// Computes when each group expires. A group is useful until the last completed call that
    /// observes its value has returned, and for as long as any other group that observes its value
    /// is useful.
    fn compute_register_expiry(
        &mut self,
        calls: &[TimedCall],
        spans: &[(u32, u32)],
        machine: &Machine<'_>,
    ) {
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

    /// Counts a group to its end, with bits that no other group shares.
    pub(super) fn count_all(&mut self, group: usize) {
        let group = &mut self.groups[group];
        group.bits = self.bit_count..self.bit_count + group.calls.len();
        self.bit_count = group.bits.end;
    }

    /// Counts the requested groups in addition to those counted so far, and reassigns all bits.
    pub(super) fn start_counting(&mut self, requests: &[CountRequest]) {
        for request in requests {
            let group = &mut self.groups[request.group];
            // Doubling limits the number of passes that end with another request for this group.
            let wanted = COUNTED_CALLS_MIN.max(2 * request.calls).max(group.bits.len());
            group.bits = 0..wanted.min(group.calls.len());
        }

        let mut counted: Vec<usize> = (0..self.groups.len()).collect();
        counted.retain(|group| !self.groups[*group].bits.is_empty());
        sort_by_u64_key(&mut counted, |group| self.groups[*group].calls[0].available_from.into());

        // For each bit, the last event at which a group needs it.
        let mut needed_until: Vec<u32> = Vec::new();
        for group in counted {
            let group = &mut self.groups[group];
            let start = group.calls[0].available_from;
            let size = group.bits.len();
            let is_free = |bits: &[u32]| bits.iter().all(|until| *until < start);
            let first = needed_until.windows(size).position(is_free).unwrap_or(needed_until.len());
            group.bits = first..first + size;
            needed_until.resize(needed_until.len().max(group.bits.end), 0);
            needed_until[group.bits.clone()].fill(group.useful_until);
        }
        self.bit_count = needed_until.len();
    }

    /// Returns the bits of a group, which are empty unless it is counted.
    pub(super) fn mask<const N: usize>(&self, group: usize) -> BitSet<N> {
        let mut mask = BitSet::EMPTY;
        self.groups[group].bits.clone().for_each(|bit| mask.insert(bit));
        mask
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
