//! Tracks the sizes of the idempotency keys, so that a leader can turn a byte limit into a count.
//!
//! A key's size includes its response, which differs between application versions. Sizes are
//! therefore local to a node, and are neither saved nor replicated. Strong mode only, where keys are
//! added and evicted in the order of their positions.

use std::{collections::VecDeque, ops::Bound};

use super::session::SessionTable;

/// The sizes of a session table's keys, as offsets in the sequence of all keys seen so far.
#[derive(Debug, Default)]
pub(crate) struct KeySizes {
    /// Where each stored key starts, oldest first.
    starts: VecDeque<u64>,
    /// Where the newest key ends.
    end: u64,
    newest_position: Option<u64>,
}

impl KeySizes {
    /// Catches up with `table`. This visits only the new keys, unless the table was replaced.
    pub(crate) fn update(&mut self, table: &SessionTable) {
        self.add_new_keys(table);
        let evicted = self.starts.len().saturating_sub(table.key_count());
        self.starts.drain(..evicted);

        if self.starts.len() != table.key_count() || self.total() != table.keys_bytes() {
            *self = Self::default();
            self.add_new_keys(table);
        }
    }

    fn add_new_keys(&mut self, table: &SessionTable) {
        let from = self.newest_position.map_or(Bound::Unbounded, Bound::Excluded);
        for (position, bytes) in table.key_sizes(from) {
            self.starts.push_back(self.end);
            self.end += bytes;
            self.newest_position = Some(position);
        }
    }

    /// Returns the estimated memory use of all keys.
    pub(crate) fn total(&self) -> u64 {
        self.starts.front().map_or(0, |oldest| self.end - oldest)
    }

    /// Returns how many keys fit in `bytes_max` after one of average size has been added, or `None`
    /// if they all do. The count includes that key, and favours the newest.
    pub(crate) fn count_within(&self, bytes_max: u64) -> Option<u64> {
        let count = self.starts.len() as u64;
        let room = bytes_max.saturating_sub(self.total().checked_div(count)?);
        if self.total() <= room {
            return None;
        }
        let excess = self.starts.partition_point(|start| self.end - start > room);
        Some(count - excess as u64 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::proposal::ProposalKind;

    /// Adds a key that counts as `bytes`, to a table that keeps four.
    fn add(table: &mut SessionTable, position: u64, bytes: usize) {
        let key = position.to_le_bytes();
        let kind = ProposalKind::Keyed { key: &key, keys_max: 4 };
        table.record(position, kind, b"", vec![0; bytes - 128 - key.len()].into(), None);
    }

    #[test]
    fn count_follows_the_sizes_of_the_newest_keys() {
        let mut table = SessionTable::default();
        let mut sizes = KeySizes::default();
        assert_eq!(sizes.count_within(1), None);
        for (position, bytes) in (1..).zip([5_000, 200, 200, 200, 3_400]) {
            add(&mut table, position, bytes);
            sizes.update(&table);
        }

        assert_eq!(sizes.total(), 4_000, "the first key has been evicted");
        let counts = [5_000, 4_999, 4_400, 4_399, 1].map(|limit| sizes.count_within(limit));
        assert_eq!(counts, [None, Some(4), Some(2), Some(1), Some(1)]);
    }

    /// A snapshot from another application version has the same keys, but other responses.
    #[test]
    fn sizes_follow_a_replaced_table() {
        let mut sizes = KeySizes::default();
        for bytes in [200, 300] {
            let mut table = SessionTable::default();
            add(&mut table, 1, bytes);
            sizes.update(&table);
            assert_eq!(sizes.total(), bytes as u64);
        }
        sizes.update(&SessionTable::default());
        assert_eq!(sizes.total(), 0);
    }
}
