//! Remembers when a growing log index reached each value, to measure lag in time.
//!
//! A lag in entries says little, because an entry can take microseconds or minutes to apply. The
//! index is only sampled, so every age is a lower bound.

use std::{collections::VecDeque, time::Duration};

use crate::types::ids::LogIndex;

/// The capacity. When it is reached, every other sample is dropped.
const SAMPLES_MAX: usize = 256;

/// Increasing log indexes, each with the uptime in microseconds at which it was first seen.
#[derive(Debug, Default)]
pub(super) struct IndexAges(VecDeque<(LogIndex, u64)>);

impl IndexAges {
    /// Records that the index has reached `index`.
    pub(super) fn record(&mut self, index: u64, now_us: u64) {
        if self.0.back().is_some_and(|(last, _)| *last >= index) {
            return;
        }
        if self.0.len() == SAMPLES_MAX {
            self.0 = self.0.iter().copied().step_by(2).collect();
        }
        self.0.push_back((index, now_us));
    }

    /// Forgets the entries up to `done_index`. Returns the age of the oldest remaining entry, or
    /// zero if there is none.
    pub(super) fn prune_and_oldest_age(&mut self, done_index: u64, now_us: u64) -> Duration {
        while self.0.front().is_some_and(|(index, _)| *index <= done_index) {
            self.0.pop_front();
        }
        Duration::from_micros(self.0.front().map_or(0, |(_, at_us)| now_us.saturating_sub(*at_us)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_buffer_keeps_the_oldest_sample() {
        let mut ages = IndexAges::default();
        (1..=10_000).for_each(|index| ages.record(index, index));
        assert!(ages.0.len() <= SAMPLES_MAX);
        assert_eq!(ages.prune_and_oldest_age(0, 10_001), Duration::from_millis(10));
        assert_eq!(ages.prune_and_oldest_age(10_000, 10_001), Duration::ZERO);
    }
}
