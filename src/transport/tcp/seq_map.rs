//! A map for sequence numbers that are inserted in order, and mostly removed in order.
//!
//! [`SeqMap`] is a sorted deque. Every remote request passes through two such maps, where a
//! `BTreeMap` would allocate nodes and shift its large values. Removal leaves a tombstone.
//! Tombstones are compacted, so memory use stays proportional to the number of live values even if
//! an old one lingers.

use std::collections::VecDeque;

/// Compaction starts when tombstones outnumber live values by more than this.
const TOMBSTONE_SLACK: usize = 64;

/// A map whose keys are inserted in ascending order.
#[derive(Debug)]
pub(super) struct SeqMap<T> {
    /// Sorted by key. `None` is a tombstone; the first slot is always live.
    slots: VecDeque<(u64, Option<T>)>,
    len: usize,
}

impl<T> Default for SeqMap<T> {
    fn default() -> Self {
        Self { slots: VecDeque::new(), len: 0 }
    }
}

impl<T> SeqMap<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts a value. `key` must be greater than all earlier keys.
    pub(super) fn push(&mut self, key: u64, value: T) {
        debug_assert!(self.slots.back().is_none_or(|(last, _)| *last < key), "keys ascend");
        self.slots.push_back((key, Some(value)));
        self.len += 1;
    }

    /// Returns the smallest key.
    fn first_key(&self) -> Option<u64> {
        self.slots.front().map(|(key, _)| *key)
    }

    pub(super) fn pop_first(&mut self) -> Option<(u64, T)> {
        let (key, value) = self.slots.pop_front()?;
        self.on_removed();
        Some((key, value?))
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<T> {
        if self.first_key()? == key {
            return self.pop_first().map(|(_, value)| value);
        }
        let index = self.slots.binary_search_by_key(&key, |(key, _)| *key).ok()?;
        let removed = self.slots[index].1.take()?;
        self.on_removed();
        Some(removed)
    }

    /// Updates the length, and discards tombstones.
    fn on_removed(&mut self) {
        self.len -= 1;
        while self.slots.pop_front_if(|(_, value)| value.is_none()).is_some() {}
        if self.slots.len() > 2 * self.len + TOMBSTONE_SLACK {
            self.slots.retain(|(_, value)| value.is_some());
        }
        debug_assert_eq!(self.slots.is_empty(), self.len == 0, "the first slot is live");
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.slots.shrink_to_fit();
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.slots.iter().filter_map(|(key, value)| Some((*key, value.as_ref()?)))
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = T> {
        self.slots.into_iter().filter_map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn matches_btree_map_with_bounded_tombstones() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut map, mut seq_map) = (BTreeMap::new(), SeqMap::default());
        for key in 0..20_000_u64 {
            map.insert(key, key);
            seq_map.push(key, key);
            let other = rng.random_range(0..=key);
            assert_eq!(seq_map.remove(other), map.remove(&other));
            // Let the oldest value linger, but not forever.
            if key % 5_000 == 0 {
                assert_eq!(seq_map.pop_first(), map.pop_first());
            }
            for _ in 0..rng.random_range(0..3) {
                let newest = map.last_key_value().map_or(0, |(key, _)| *key);
                assert_eq!(seq_map.remove(newest), map.remove(&newest));
            }
            assert_eq!((seq_map.len(), seq_map.is_empty()), (map.len(), map.is_empty()));
            assert!(seq_map.slots.len() <= 2 * seq_map.len() + TOMBSTONE_SLACK);
        }
        assert!(seq_map.iter().eq(map.iter().map(|(key, value)| (*key, value))));
        assert!(seq_map.into_values().eq(map.into_values()));
    }
}
