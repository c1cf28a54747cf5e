//! A configuration: the state of one branch of the frontier search.
//!
//! A configuration holds the model's state and the status of each call in flight: not yet
//! linearized, optional, or linearized. A write becomes *optional* when a concurrent blind write is
//! linearized. It may then count as having been overwritten unobserved, or may still take effect
//! later, so one configuration covers both cases.
//!
//! The number of crashed calls used from each group is stored in unary, from the lowest bit of the
//! group's range. That turns "uses at most as many of every group" into a subset test.

use std::hash::{Hash, Hasher};

use super::super::machine::NO_ID;
use super::bit_set::BitSet;

/// A partial linearization. Equality and hashing cover only the fields that affect how it can be
/// extended. `L` and `N` are the sizes of the bit sets, in words.
#[derive(Clone, Copy, Debug)]
pub(super) struct FrontierConfig<const L: usize, const N: usize> {
    pub(super) state: u32,
    /// The slots of the calls that have yet to be linearized.
    pub(super) unlinearized: BitSet<L>,
    /// The slots of the optional writes.
    pub(super) optional: BitSet<L>,
    /// The counted crashed calls that took effect.
    pub(super) crashed_used: BitSet<N>,
    /// The total number of crashed calls that took effect, whether counted or not.
    pub(super) crashed_total: u32,
    /// The last step of the path that led to this configuration.
    pub(super) last_step: u32,
}

impl<const L: usize, const N: usize> FrontierConfig<L, N> {
    /// Whether every continuation of `other` is also possible from this configuration.
    ///
    /// The states must be equal. Every write that is optional in `other` must be optional here.
    /// Every call that `other` has yet to linearize must still be available here, unless it is a
    /// read. No call that `other` has linearized may be outstanding here. Finally, this
    /// configuration must have used no more crashed calls, of each counted group and in total.
    pub(super) fn dominates(&self, other: &Self, pending: &BitSet<L>, reads: &BitSet<L>) -> bool {
        let done = pending.without(&self.unlinearized).without(&self.optional);
        let other_done = pending.without(&other.unlinearized).without(&other.optional);
        self.state == other.state
            && other.optional.is_subset(&self.optional)
            && other.unlinearized.intersection(&done).is_subset(reads)
            && other_done.intersection(&self.unlinearized).is_empty()
            && self.crashed_used.is_subset(&other.crashed_used)
            && self.crashed_total <= other.crashed_total
    }

    /// A heuristic cost, where lower is more promising: few crashed calls used, few calls left to
    /// linearize, and many optional writes.
    pub(super) fn cost(&self) -> u32 {
        let options = self.optional.count();
        4 * self.crashed_total + 2 * self.unlinearized.count() + 256 - options.min(256)
    }
}

impl<const L: usize, const N: usize> PartialEq for FrontierConfig<L, N> {
    fn eq(&self, other: &Self) -> bool {
        self.state == other.state
            && self.unlinearized == other.unlinearized
            && self.optional == other.optional
            && self.crashed_used == other.crashed_used
    }
}

impl<const L: usize, const N: usize> Eq for FrontierConfig<L, N> {}

impl<const L: usize, const N: usize> Hash for FrontierConfig<L, N> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u32(self.state);
        self.unlinearized.hash(hasher);
        self.optional.hash(hasher);
        self.crashed_used.hash(hasher);
    }
}

/// Two sort keys and the index of a configuration. Sorting these, rather than configurations,
/// avoids compiling a sort for each `L` and `N`.
pub(super) type SortKey = (u32, u32, u32);

/// Keeps `width` configurations. The first `diverse` are the most promising of each state in turn,
/// and the rest are the most promising overall. `configs` must be sorted by state and then by cost.
pub(super) fn truncate_beam<const L: usize, const N: usize>(
    configs: &mut Vec<FrontierConfig<L, N>>,
    width: usize,
    diverse: usize,
) {
    // Sort the best configuration of every state first, then the second best, and so on.
    let mut sort_keys: Vec<SortKey> = Vec::with_capacity(configs.len());
    let mut position = (NO_ID, 0_u32);
    for (index, config) in (0..).zip(configs.iter()) {
        position = if position.0 == config.state {
            (config.state, position.1 + 1)
        } else {
            (config.state, 0)
        };
        sort_keys.push((position.1, config.cost(), index));
    }
    sort_keys.sort_unstable();
    if diverse < width {
        let rest = &mut sort_keys[diverse..];
        rest.iter_mut().for_each(|(rank, ..)| *rank = 0);
        rest.sort_unstable();
    }
    sort_keys.truncate(width);
    let mut kept: Vec<u32> = sort_keys.into_iter().map(|(_, _, index)| index).collect();
    kept.sort_unstable();
    *configs = kept.into_iter().map(|index| configs[index as usize]).collect();
}

/// Splits each configuration in which the write in `slot` is optional: in one copy the write has
/// been overwritten, and in the other it has yet to be linearized.
pub(super) fn split_optional<const L: usize, const N: usize>(
    configs: &mut Vec<FrontierConfig<L, N>>,
    slot: usize,
) {
    for index in 0..configs.len() {
        let config = &mut configs[index];
        if config.optional.contains(slot) {
            config.optional = config.optional.without(&BitSet::singleton(slot));
            let mut deferred = *config;
            deferred.unlinearized.insert(slot);
            configs.push(deferred);
        }
    }
}
