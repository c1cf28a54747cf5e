//! Merges a table's memtables and on-disk rows into one sorted, type-erased iterator.
//!
//! A table has three *levels*: the active memtable (0), the frozen memtable that is being flushed
//! (1), and the rows on disk (2). Values and range tombstones in a newer level hide rows in older
//! ones.
//!
//! [`MergeIter`] sees the table as of its creation. It seeks past a range tombstone, so the cost
//! does not depend on how many rows the tombstone covers.

use std::{iter, sync::Arc};

use super::{
    memtable::{EncodedKey, ErasedValue, KeyRange, Memtable, ScanDirection},
    store::{DiskTable, StoredRow},
};

/// A row's value, either in a memtable or on disk.
pub(super) enum RowValue {
    InMemory(Arc<dyn ErasedValue>),
    OnDisk(StoredRow),
}

type RawRow = (EncodedKey, RowValue);
type LevelIter = Box<dyn Iterator<Item = RawRow> + Send + Sync>;

/// A double-ended iterator over the rows in a key range.
pub(super) struct MergeIter {
    levels: Levels,
    range: KeyRange,
    /// The forward and reverse cursors, each created on first use.
    cursors: [Option<MergeCursor>; 2],
}

/// The memtables, newest first, and the on-disk rows.
pub(super) struct Levels {
    pub(super) memtables: [Memtable; 2],
    pub(super) disk_rows: Option<Arc<DiskTable>>,
}

/// A cursor in one direction: an iterator and a peeked entry per level, and the last key returned.
struct MergeCursor {
    sources: [Option<LevelIter>; 3],
    peeked: [Option<RawRow>; 3],
    last_key: Option<EncodedKey>,
}

impl Levels {
    /// Iterates over one level within a key range, ignoring tombstones. Returns `None` if there is
    /// nothing to iterate over.
    fn iter_level(
        &self,
        level: usize,
        range: KeyRange,
        direction: ScanDirection,
    ) -> Option<LevelIter> {
        match self.memtables.get(level) {
            _ if range.is_empty() => None,
            Some(memtable) if memtable.values.is_empty() => None,
            Some(memtable) => Some(Box::new(
                memtable
                    .scan(range, direction)
                    .map(|(key, entry)| (key, RowValue::InMemory(entry.value))),
            )),
            // The level after the memtables is the disk.
            None => {
                let mut rows = self.disk_rows.as_ref()?.range(&range, direction);
                let rows = iter::from_fn(move || rows.next_row());
                Some(Box::new(rows.map(|row| (row.key(), RowValue::OnDisk(row)))))
            }
        }
    }

    /// Returns the next entry of `level` that no tombstone in a newer level covers.
    fn next_visible(
        &self,
        level: usize,
        source: &mut Option<LevelIter>,
        range: &KeyRange,
        direction: ScanDirection,
    ) -> Option<RawRow> {
        let mut previous_tombstone = None;
        while let Some(entry) = source.as_mut().and_then(Iterator::next) {
            match self.memtables[..level]
                .iter()
                .find_map(|memtable| memtable.covering_tombstone(&entry.0))
            {
                None => return Some(entry),
                // This tombstone has hidden two consecutive rows, so seek past it. Seeking at the
                // first row would be wasteful, because many tombstones cover a single row.
                Some(tombstone) if previous_tombstone.as_ref() == Some(&tombstone) => {
                    *source = range
                        .remaining_after(&tombstone, direction)
                        .and_then(|remaining| self.iter_level(level, remaining, direction));
                }
                tombstone => previous_tombstone = tombstone,
            }
        }
        *source = None;
        None
    }
}

impl MergeIter {
    pub(super) fn new(levels: Levels, range: KeyRange) -> Self {
        Self { levels, range, cursors: [None, None] }
    }

    /// Returns the next key in the given direction, with the value from the newest level.
    fn step(&mut self, direction: ScanDirection) -> Option<RawRow> {
        let Self { levels, range, cursors: [forward, reverse] } = self;
        let (cursor, other) = if direction == ScanDirection::Forward {
            (forward, reverse)
        } else {
            (reverse, forward)
        };
        let MergeCursor { sources, peeked, last_key } = cursor.get_or_insert_with(|| MergeCursor {
            sources: [0, 1, 2].map(|level| levels.iter_level(level, range.clone(), direction)),
            peeked: [None, None, None],
            last_key: None,
        });

        for (level, peeked) in peeked.iter_mut().enumerate().filter(|(_, peeked)| peeked.is_none())
        {
            *peeked = levels.next_visible(level, &mut sources[level], range, direction);
        }
        let keys = peeked.iter().flatten().map(|(key, _)| key);
        let key = keys
            .reduce(|one, other| if direction.is_before(other, one) { other } else { one })?
            .clone();

        // Stop where the two cursors meet.
        let opposite_key = other.as_ref().and_then(|other| other.last_key.as_ref());
        if opposite_key.is_some_and(|opposite_key| !direction.is_before(&key, opposite_key)) {
            return None;
        }

        // Consume the key from every level that has it, and keep only the newest value.
        let mut found = peeked
            .iter_mut()
            .filter_map(|peeked| peeked.take_if(|(candidate, _)| *candidate == key));
        let newest = found.next();
        found.for_each(drop);
        *last_key = Some(key);
        newest
    }
}

impl Iterator for MergeIter {
    type Item = RawRow;

    fn next(&mut self) -> Option<RawRow> {
        self.step(ScanDirection::Forward)
    }
}

impl DoubleEndedIterator for MergeIter {
    fn next_back(&mut self) -> Option<RawRow> {
        self.step(ScanDirection::Reverse)
    }
}
