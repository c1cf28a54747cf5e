//! Remembers the intermediate configurations of one return, so that none is expanded in vain.
//!
//! Each configuration comes with a flag that is set if its last step was an unobserved blind write.
//! The flag restricts the next step, so a configuration without it covers the one with it.

use hashbrown::HashSet;
use rustc_hash::FxBuildHasher;

use super::super::footprint::{table_bytes, vec_bytes};
use super::super::machine::{NO_ID, to_u32};
use super::bit_set::BitSet;
use super::config::FrontierConfig;
use crate::collection::Map;

/// The maximum length of a list of [`Usage`]s, which bounds the cost of a lookup.
const USAGES_MAX: usize = 64;

/// A configuration without its crashed calls: the state, and the unlinearized and optional calls.
type Position<const L: usize> = (u32, BitSet<L>, BitSet<L>);

/// The counted crashed calls with which a position was reached.
struct Usage<const N: usize> {
    crashed_used: BitSet<N>,
    unobserved_write: bool,
    /// The position's previous usage, or [`NO_ID`].
    previous: u32,
}

#[derive(Default)]
pub(super) struct Visited<const L: usize, const N: usize> {
    configs: HashSet<(bool, FrontierConfig<L, N>), FxBuildHasher>,
    /// The index of each position's last usage.
    last_usages: Map<Position<L>, u32>,
    usages: Vec<Usage<N>>,
}

impl<const L: usize, const N: usize> Visited<L, N> {
    /// Records a configuration. Returns `false` if an earlier one allows all of its continuations.
    pub(super) fn insert(&mut self, unobserved_write: bool, config: FrontierConfig<L, N>) -> bool {
        if unobserved_write && self.configs.contains(&(false, config)) {
            return false;
        }
        (N == 0 || self.insert_usage(unobserved_write, &config))
            && self.configs.insert((unobserved_write, config))
    }

    /// Returns `false` if the position was already reached with a subset of the crashed calls.
    fn insert_usage(&mut self, unobserved_write: bool, config: &FrontierConfig<L, N>) -> bool {
        let position = (config.state, config.unlinearized, config.optional);
        let last = self.last_usages.entry(position).or_insert(NO_ID);
        let mut index = *last;
        let mut length = 0;
        while let Some(usage) = self.usages.get(index as usize) {
            if usage.crashed_used.is_subset(&config.crashed_used)
                && (unobserved_write || !usage.unobserved_write)
            {
                return false;
            }
            index = usage.previous;
            length += 1;
        }

        if length < USAGES_MAX {
            let previous = std::mem::replace(last, to_u32(self.usages.len()));
            self.usages.push(Usage {
                crashed_used: config.crashed_used,
                unobserved_write,
                previous,
            });
        }
        true
    }

    /// Forgets everything. That takes time proportional to capacity, so oversized tables are freed.
    pub(super) fn clear(&mut self) {
        if self.configs.capacity() > 64 + 32 * self.configs.len() {
            *self = Self::default();
            return;
        }
        self.configs.clear();
        self.last_usages.clear();
        self.usages.clear();
    }

    pub(super) fn bytes(&self) -> usize {
        let Self { configs, last_usages, usages } = self;
        table_bytes::<(bool, FrontierConfig<L, N>)>(configs.len(), configs.capacity())
            + table_bytes::<(Position<L>, u32)>(last_usages.len(), last_usages.capacity())
            + vec_bytes(usages)
    }
}
