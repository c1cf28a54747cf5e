//! A memtable: a table's in-memory writes and range tombstones.
//!
//! Memtables are the upper [levels](super::merge) of a table. A range tombstone records that a
//! range of keys has been deleted.
//!
//! # Invariants
//!
//! - A tombstone shadows older levels, but not the values in its own memtable.
//! - Tombstones that touch or overlap are merged. Removing consecutive rows thus leaves one
//!   tombstone, which a scan skips in a single seek.

use std::{any::Any, iter, ops::Bound, sync::Arc};

use imbl::OrdMap;

use crate::encoding::payload::{EncodeError, Encoding};

/// An encoded key.
pub(super) type EncodedKey = Arc<[u8]>;

/// A type-erased row value in memory.
pub(super) trait ErasedValue: Any + Send + Sync {
    fn encode_value(&self, encoding: Encoding) -> Result<Vec<u8>, EncodeError>;
}

/// A value and its approximate size in memory.
#[derive(Clone)]
pub(super) struct MemtableEntry {
    pub(super) value: Arc<dyn ErasedValue>,
    pub(super) bytes: u64,
}

/// The direction of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanDirection {
    Forward,
    Reverse,
}

impl ScanDirection {
    /// Whether a scan in this direction reaches `one` before `other`.
    pub(super) fn is_before(self, one: &[u8], other: &[u8]) -> bool {
        match self {
            ScanDirection::Forward => one < other,
            ScanDirection::Reverse => one > other,
        }
    }
}

/// A half-open key range. The empty key sorts first, so it serves as the unbounded start. The range
/// is unbounded above if the end is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyRange {
    pub(super) from: EncodedKey,
    pub(super) to: Option<EncodedKey>,
}

/// Returns the smallest key greater than `key`.
pub(super) fn key_after(key: &[u8]) -> EncodedKey {
    key.iter().copied().chain([0]).collect()
}

impl KeyRange {
    pub(super) fn all() -> Self {
        Self::default()
    }

    pub(super) fn from_bounds(from: Bound<Vec<u8>>, to: Bound<Vec<u8>>) -> Self {
        let from = match from {
            Bound::Included(key) => key.into(),
            Bound::Excluded(key) => key_after(&key),
            Bound::Unbounded => EncodedKey::default(),
        };
        let to = match to {
            Bound::Included(key) => Some(key_after(&key)),
            Bound::Excluded(key) => Some(key.into()),
            Bound::Unbounded => None,
        };
        Self { from, to }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.contains(&self.from)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && self.to.as_deref().is_none_or(|to| key < to)
    }

    pub(super) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(&self.from), self.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Returns the part of this range that a scan reaches after `passed`, if any.
    pub(super) fn remaining_after(
        &self,
        passed: &KeyRange,
        direction: ScanDirection,
    ) -> Option<Self> {
        let remaining = match direction {
            ScanDirection::Forward => Self { from: passed.to.clone()?, to: self.to.clone() },
            ScanDirection::Reverse => {
                Self { from: self.from.clone(), to: Some(passed.from.clone()) }
            }
        };
        (!remaining.is_empty()).then_some(remaining)
    }

    /// Returns the range that contains only `key`.
    pub(super) fn single(key: &EncodedKey) -> Self {
        Self { from: key.clone(), to: Some(key_after(key)) }
    }
}

/// Buffered writes and range tombstones, in persistent maps that are cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Memtable {
    pub(super) values: OrdMap<EncodedKey, MemtableEntry>,
    /// Maps each tombstone's start to its end.
    tombstones: OrdMap<EncodedKey, Option<EncodedKey>>,
}

/// The maximum number of entries that a scan fetches at a time.
const CHUNK_ENTRIES_MAX: usize = 64;

impl Memtable {
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.tombstones.is_empty()
    }

    pub(super) fn tombstones(&self) -> impl Iterator<Item = KeyRange> {
        self.tombstones.iter().map(to_range)
    }

    /// Returns the last tombstone that starts at or before `key`.
    pub(super) fn prev_tombstone(&self, key: &[u8]) -> Option<KeyRange> {
        self.tombstones.get_prev(key).map(to_range)
    }

    /// Returns the first tombstone that starts at or after `key`.
    pub(super) fn next_tombstone(&self, key: &[u8]) -> Option<KeyRange> {
        self.tombstones.get_next(key).map(to_range)
    }

    /// Returns the tombstone that covers `key`.
    pub(super) fn covering_tombstone(&self, key: &[u8]) -> Option<KeyRange> {
        self.prev_tombstone(key).filter(|span| span.contains(key))
    }

    /// Adds a tombstone, without removing this memtable's own values.
    pub(super) fn add_tombstone(&mut self, span: KeyRange) {
        if span.is_empty() {
            return;
        }
        let KeyRange { mut from, mut to } = span;
        // Whether a range that ends at `to` touches or overlaps one that starts at `key`.
        let reaches =
            |to: &Option<EncodedKey>, key: &EncodedKey| to.as_ref().is_none_or(|to| to >= key);
        if let Some(before) = self.prev_tombstone(&from).filter(|span| reaches(&span.to, &from)) {
            from = before.from;
        }
        while let Some(next) = self.next_tombstone(&from).filter(|span| reaches(&to, &span.from)) {
            self.tombstones.remove(&next.from);
            // Keep the later end. `None` is unbounded, so it wins.
            to = to.zip(next.to).map(|(one, other)| one.max(other));
        }
        debug_assert!(
            self.prev_tombstone(&from).is_none_or(|before| !reaches(&before.to, &from)),
            "tombstones neither touch nor overlap"
        );
        self.tombstones.insert(from, to);
    }

    /// Removes this memtable's values in the range, and adds a tombstone for older levels.
    pub(super) fn remove_range(&mut self, span: KeyRange) {
        for (key, _) in self.scan(span.clone(), ScanDirection::Forward) {
            self.values.remove(&key);
        }
        self.add_tombstone(span);
    }

    /// Applies a newer memtable on top of this one.
    pub(super) fn merge_newer(mut self, newer: Memtable) -> Self {
        if self.is_empty() {
            return newer;
        }
        newer.tombstones().for_each(|span| self.remove_range(span));
        self.values.extend(newer.values);
        self
    }

    /// Iterates over a snapshot of the values in a range. It fetches them in chunks, because the
    /// map's own iterators would borrow the map.
    pub(super) fn scan(
        &self,
        key_range: KeyRange,
        direction: ScanDirection,
    ) -> impl Iterator<Item = (EncodedKey, MemtableEntry)> + use<> {
        // Start with one entry and double the chunk size, because many scans stop early.
        let values = self.values.clone();
        let mut chunk_len = 1;
        let mut remaining =
            Some(key_range).filter(|key_range| !key_range.is_empty() && !values.is_empty());

        let chunks = iter::from_fn(move || {
            let key_range = remaining.take()?;
            let range = values.range::<_, [u8]>(key_range.bounds());
            let range = range.map(|(key, entry)| (key.clone(), entry.clone()));
            let chunk: Vec<_> = match direction {
                ScanDirection::Forward => range.take(chunk_len).collect(),
                ScanDirection::Reverse => range.rev().take(chunk_len).collect(),
            };
            remaining = key_range.remaining_after(&KeyRange::single(&chunk.last()?.0), direction);
            chunk_len = (2 * chunk_len).min(CHUNK_ENTRIES_MAX);
            Some(chunk)
        });
        chunks.flatten()
    }
}

fn to_range((from, to): (&EncodedKey, &Option<EncodedKey>)) -> KeyRange {
    KeyRange { from: from.clone(), to: to.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(from: u8, to: Option<u8>) -> KeyRange {
        KeyRange { from: [from].into(), to: to.map(|to| [to].into()) }
    }

    #[test]
    fn touching_tombstones_merge() {
        let mut memtable = Memtable::default();
        for span in [
            range(1, Some(3)),
            range(7, Some(9)),
            range(3, Some(4)),
            range(5, Some(6)),
            range(20, None),
        ] {
            memtable.add_tombstone(span);
        }
        let spans = |memtable: &Memtable| memtable.tombstones().collect::<Vec<_>>();
        assert_eq!(
            spans(&memtable),
            [range(1, Some(4)), range(5, Some(6)), range(7, Some(9)), range(20, None)]
        );
        memtable.add_tombstone(range(2, Some(8)));
        memtable.add_tombstone(range(30, Some(31)));
        assert_eq!(spans(&memtable), [range(1, Some(9)), range(20, None)]);
        assert_eq!(
            [8, 9, 255].map(|key| memtable.covering_tombstone(&[key]).is_some()),
            [true, false, true]
        );
    }
}
