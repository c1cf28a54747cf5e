//! Assigns a slot to each call in flight, so that sets of calls fit in small bit sets.
//!
//! A slot is reused once its call returns. Crashed calls never return, and get no slot.

use super::super::machine::{Machine, TimedCall};
use super::bit_set::BitSet;

/// The calls in flight.
#[derive(Clone, Debug)]
pub(super) struct InFlightCalls<const L: usize> {
    /// The call in each slot.
    calls: Vec<u32>,
    /// For each slot, the calls of the same class that return earlier.
    earlier_in_class: Vec<BitSet<L>>,
    /// For each slot, its tied predecessor, while that call is in flight.
    predecessor: Vec<BitSet<L>>,
    /// The calls in a tie whose two calls are both in flight.
    constrained: BitSet<L>,
    free_slots: Vec<usize>,
    /// The occupied slots.
    pub(super) pending: BitSet<L>,
    /// The read-only calls.
    pub(super) reads: BitSet<L>,
    /// The blind writes.
    pub(super) blind_writes: BitSet<L>,
    /// The calls that are part of any tie.
    tied: BitSet<L>,
}

impl<const L: usize> InFlightCalls<L> {
    pub(super) fn new() -> Self {
        Self {
            calls: vec![0; 64 * L],
            earlier_in_class: vec![BitSet::EMPTY; 64 * L],
            predecessor: vec![BitSet::EMPTY; 64 * L],
            constrained: BitSet::EMPTY,
            free_slots: (0..64 * L).rev().collect(),
            pending: BitSet::EMPTY,
            reads: BitSet::EMPTY,
            blind_writes: BitSet::EMPTY,
            tied: BitSet::EMPTY,
        }
    }

    /// Assigns a slot to `call`, or returns `None` if none is free. A `tied` call is excluded from
    /// symmetry reduction, because it is not interchangeable with identical calls.
    pub(super) fn insert(
        &mut self,
        call: u32,
        calls: &[TimedCall],
        machine: &Machine<'_>,
        tied: bool,
    ) -> Option<usize> {
        let slot = self.free_slots.pop()?;
        let TimedCall { class, returned, .. } = calls[call as usize];

        let mut earlier = BitSet::EMPTY;
        for other in self.pending.iter() {
            let other_call = &calls[self.calls[other] as usize];
            if other_call.class != class || tied || self.tied.contains(other) {
                continue;
            }
            if other_call.returned < returned {
                earlier.insert(other);
            } else {
                self.earlier_in_class[other].insert(slot);
            }
        }

        if tied {
            self.tied.insert(slot);
        }
        self.calls[slot] = call;
        self.earlier_in_class[slot] = earlier;
        self.pending.insert(slot);
        if machine.is_read(class) {
            self.reads.insert(slot);
        }
        if machine.is_blind_write(class) {
            self.blind_writes.insert(slot);
        }
        Some(slot)
    }

    /// Frees the slot of a call that has returned.
    pub(super) fn remove(&mut self, slot: usize) {
        let mask = BitSet::singleton(slot);
        for set in [&mut self.pending, &mut self.reads, &mut self.blind_writes, &mut self.tied] {
            *set = set.without(&mask);
        }
        for other in self.pending.iter() {
            self.earlier_in_class[other] = self.earlier_in_class[other].without(&mask);
            if self.predecessor[other].contains(slot) {
                self.predecessor[other] = BitSet::EMPTY;
            }
        }
        self.predecessor[slot] = BitSet::EMPTY;
        self.free_slots.push(slot);
        if !self.constrained.is_empty() {
            self.update_constrained();
        }
    }

    /// Requires the call in `slot` to be linearized after the call in `predecessor`.
    pub(super) fn set_predecessor(&mut self, slot: usize, predecessor: usize) {
        self.predecessor[slot] = BitSet::singleton(predecessor);
        self.update_constrained();
    }

    fn update_constrained(&mut self) {
        self.constrained = BitSet::EMPTY;
        for slot in self.pending.iter().filter(|slot| !self.predecessor[*slot].is_empty()) {
            self.constrained.insert(slot);
            self.constrained = self.constrained.union(&self.predecessor[slot]);
        }
    }

    /// Returns the calls with an active process-order constraint. Their position matters even if no
    /// call observes them.
    pub(super) fn constrained(&self) -> &BitSet<L> {
        &self.constrained
    }

    /// Whether the call's tied predecessor, if any, has been linearized.
    pub(super) fn is_unblocked(&self, slot: usize, unlinearized: &BitSet<L>) -> bool {
        self.predecessor[slot].intersection(unlinearized).is_empty()
    }

    pub(super) fn call(&self, slot: usize) -> u32 {
        self.calls[slot]
    }

    /// Whether the call returns first among the calls of its class in `available`. Only that call
    /// needs to be tried, because a linearization that picks another remains valid with the two
    /// swapped.
    pub(super) fn is_first_in_class(&self, slot: usize, available: &BitSet<L>) -> bool {
        self.earlier_in_class[slot].intersection(available).is_empty()
    }
}
