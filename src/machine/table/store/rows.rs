//! Reads and verifies a table's on-disk rows.
//!
//! The rows live in a redb B-tree. redb does not verify its page checksums on ordinary reads, so
//! this module adds its own checks. Otherwise corruption could silently make this member diverge.
//!
//! # Invariants
//!
//! - Every row starts with a CRC-32 of its key and value, which is verified on each read.
//! - A key is reported as absent only if its neighbours are intact and in order. A corrupt key
//!   therefore cannot hide its row.
//! - An unreadable row causes a panic, because neither a command nor a query can continue without
//!   it. [`fatal_error`](super::TableStore::fatal_error) records the reason.
//!
//! These checks cannot detect a stale page left by a disk that silently dropped a write.

use std::{io, ops::Bound, sync::Arc};

use redb::{
    AccessGuard, OwnedAccessGuard, OwnedRange, ReadOnlyTable, ReadableTable, ReadableTableMetadata,
};

use super::{RawBytes, TableStore, catch_redb_panic};
use crate::machine::table::memtable::{EncodedKey, KeyRange, ScanDirection};

/// Encodes a row as its checksum followed by its value.
pub(in crate::machine::table) fn encode_row(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(4 + value.len());
    row.extend_from_slice(&checksum(key, value).to_le_bytes());
    row.extend_from_slice(value);
    row
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(key);
    crc.update(value);
    crc.finalize()
}

/// A read-only view of a table as of one checkpoint.
pub(crate) struct DiskTable {
    pub(super) table: ReadOnlyTable<RawBytes, RawBytes>,
    pub(in crate::machine::table) store: Arc<TableStore>,
    pub(super) table_id: u64,
    /// The sequence number of the checkpoint (incremental snapshot) that opened this view, or 0 if
    /// none did, as at startup.
    pub(in crate::machine::table) checkpoint_seq: u64,
}

/// Records a fatal storage error and panics.
fn fail_store(store: &TableStore, error: &io::Error) -> ! {
    panic!("{}", store.record_fatal_error(error))
}

/// Runs a redb read. On an error, marks the store as failed and panics.
fn read_or_panic<T, E: Into<redb::Error>>(
    store: &TableStore,
    read: impl FnOnce() -> Result<T, E>,
) -> T {
    catch_redb_panic(read).unwrap_or_else(|error| fail_store(store, &store.to_io_error(error)))
}

/// Marks the store as corrupt and panics.
fn fail_corrupt(store: &TableStore, reason: &str) -> ! {
    fail_store(store, &store.file.corruption(format!("{reason}; replace this member")).into())
}

const CHECKSUM_MISMATCH: &str = "the checksum of a row does not match";
const OUT_OF_ORDER: &str = "rows are missing or out of order";

fn checksum_matches(key: &[u8], row: &[u8]) -> bool {
    row.split_first_chunk()
        .is_some_and(|(crc, value)| u32::from_le_bytes(*crc) == checksum(key, value))
}

/// Whether a key exists, and the keys before and after it.
#[derive(Debug, Default)]
pub(in crate::machine::table) struct KeyNeighbours {
    pub(in crate::machine::table) prev: Option<EncodedKey>,
    pub(in crate::machine::table) exists: bool,
    pub(in crate::machine::table) next: Option<EncodedKey>,
}

impl DiskTable {
    pub(in crate::machine::table) fn len(&self) -> u64 {
        read_or_panic(&self.store, || self.table.len())
    }

    /// Looks up a row and verifies its checksum.
    pub(in crate::machine::table) fn get(&self, key: &[u8]) -> Option<StoredRow> {
        let found = read_or_panic(&self.store, || {
            self.table.get_owned(key).map(|row| row.inspect(assert_within_page))
        });
        // Confirm a miss with a second, verified search, because corruption could hide the row.
        if found.is_none() && self.neighbours(key).exists {
            fail_corrupt(&self.store, OUT_OF_ORDER);
        }
        found.map(|row| StoredRow::verified(key.into(), row, &self.store))
    }

    /// Finds and verifies the neighbours of `key`. If a corrupt key misleads the search, it ends
    /// either next to the corrupt row, which fails its checksum, or between two rows that do not
    /// enclose `key`.
    pub(in crate::machine::table) fn neighbours(&self, key: &[u8]) -> KeyNeighbours {
        let mut checksums_match = true;
        let mut key_of = |(key, row): (AccessGuard<'_, RawBytes>, AccessGuard<'_, RawBytes>)| {
            checksums_match &= checksum_matches(key.value(), row.value());
            EncodedKey::from(key.value())
        };
        let neighbours = read_or_panic(&self.store, || {
            let mut cursor = self.table.lower_bound(Bound::Included(key))?;
            let prev = cursor.peek_prev()?.map(&mut key_of);
            let first = cursor.next()?.map(&mut key_of);
            let exists = first.as_deref() == Some(key);
            let next = if exists { cursor.next()?.map(&mut key_of) } else { first };
            Ok::<_, redb::StorageError>(KeyNeighbours { prev, exists, next })
        });

        let KeyNeighbours { prev, next, .. } = &neighbours;
        if !checksums_match {
            fail_corrupt(&self.store, CHECKSUM_MISMATCH);
        }
        if prev.as_deref().is_some_and(|it| it >= key)
            || next.as_deref().is_some_and(|it| it <= key)
        {
            fail_corrupt(&self.store, OUT_OF_ORDER);
        }
        if !neighbours.exists && !self.are_adjacent(prev.as_deref(), next.as_deref()) {
            fail_corrupt(&self.store, OUT_OF_ORDER);
        }
        neighbours
    }

    /// Whether fresh searches find `next` right after `prev`, and `prev` right before `next`. This
    /// detects a corrupt page pointer that leads to valid rows from elsewhere in the tree.
    fn are_adjacent(&self, prev: Option<&[u8]>, next: Option<&[u8]>) -> bool {
        fn has_key(
            found: Option<(AccessGuard<'_, RawBytes>, AccessGuard<'_, RawBytes>)>,
            key: Option<&[u8]>,
        ) -> bool {
            found.map_or(key.is_none(), |(found, _)| key == Some(found.value()))
        }
        read_or_panic(&self.store, || {
            if let Some(prev) = prev
                && !has_key(self.table.lower_bound(Bound::Excluded(prev))?.peek_next()?, next)
            {
                return Ok(false);
            }
            let Some(next) = next else { return Ok(true) };
            Ok::<_, redb::StorageError>(has_key(
                self.table.lower_bound(Bound::Included(next))?.peek_prev()?,
                prev,
            ))
        })
    }

    /// Iterates over a non-empty key range.
    pub(in crate::machine::table) fn range(
        &self,
        span: &KeyRange,
        direction: ScanDirection,
    ) -> DiskCursor {
        // Leave the far end unbounded, so that the first row outside the range is verified too.
        // Otherwise a corrupt key that appears to be outside it would silently end the scan early.
        let (from, to) = span.bounds();
        let (bounds, start) = match direction {
            ScanDirection::Forward => {
                ((from, Bound::Unbounded), Some(&*span.from).filter(|from| !from.is_empty()))
            }
            ScanDirection::Reverse => ((Bound::Unbounded, to), span.to.as_deref()),
        };
        if let Some(start) = start {
            // Called only for its checks, which panic if corruption misleads the seek to `start`.
            self.neighbours(start);
        }

        let range = read_or_panic(&self.store, || self.table.range_owned(bounds));
        let remaining_rows = start.is_none().then(|| self.len());
        DiskCursor {
            range,
            store: self.store.clone(),
            key_range: span.clone(),
            direction,
            last_key: None,
            remaining_rows,
        }
    }

    /// Checks about `budget_bytes` of rows for corruption, starting at `start_key`, by scanning
    /// them and looking each one up. Returns the last key, or `None` at the end of the table.
    pub(super) fn scrub(&self, start_key: EncodedKey, budget_bytes: usize) -> Option<EncodedKey> {
        let mut rows = self.range(&KeyRange { from: start_key, to: None }, ScanDirection::Forward);
        let mut scrubbed_bytes = 0;
        loop {
            let row = rows.next_row()?;
            // Only a lookup detects a corrupt key in a branch page, because scans do not use it.
            if self.get(&row.key).is_none() {
                fail_corrupt(&self.store, OUT_OF_ORDER);
            }
            scrubbed_bytes += LOOKUP_COST_BYTES + row.bytes().len();
            if scrubbed_bytes >= budget_bytes {
                return Some(row.key);
            }
        }
    }
}

/// The cost of one lookup, in bytes of the scrub budget.
const LOOKUP_COST_BYTES: usize = 128;

/// Accesses the bytes, which makes redb panic if corruption has placed them outside their page.
/// Call this inside `read_or_panic`, which reports that panic as corruption.
fn assert_within_page(bytes: &OwnedAccessGuard<RawBytes>) {
    let _ = bytes.value();
}

/// A row on disk.
pub(in crate::machine::table) struct StoredRow {
    key: Arc<[u8]>,
    row: OwnedAccessGuard<RawBytes>,
}

impl StoredRow {
    fn verified(key: Arc<[u8]>, row: OwnedAccessGuard<RawBytes>, store: &TableStore) -> Self {
        if !checksum_matches(&key, row.value()) {
            fail_corrupt(store, CHECKSUM_MISMATCH);
        }
        Self { key, row }
    }

    pub(in crate::machine::table) fn key(&self) -> Arc<[u8]> {
        self.key.clone()
    }

    /// Returns the encoded row, including its checksum.
    pub(super) fn bytes(&self) -> &[u8] {
        self.row.value()
    }

    pub(in crate::machine::table) fn value(&self) -> &[u8] {
        self.row.value().get(4..).unwrap_or_default()
    }
}

/// A one-directional cursor over the on-disk rows in a key range.
pub(in crate::machine::table) struct DiskCursor {
    range: OwnedRange<RawBytes, RawBytes>,
    store: Arc<TableStore>,
    key_range: KeyRange,
    direction: ScanDirection,
    /// The previous key, to verify that rows arrive in order.
    last_key: Option<EncodedKey>,
    /// The number of rows still expected, if the scan started at either end of the table.
    remaining_rows: Option<u64>,
}

impl DiskCursor {
    /// Returns the next row in the range. Panics if it is corrupt or out of order, or if the table
    /// ends before all expected rows have been seen.
    pub(in crate::machine::table) fn next_row(&mut self) -> Option<StoredRow> {
        let next = read_or_panic(&self.store, || {
            let next = if self.direction == ScanDirection::Forward {
                self.range.next()
            } else {
                self.range.next_back()
            };
            let next = next.transpose()?;
            next.iter().flat_map(|(key, row)| [key, row]).for_each(assert_within_page);
            Ok::<_, redb::StorageError>(next)
        });
        let Some((key, row)) = next else {
            if self.remaining_rows.is_some_and(|left| left != 0) {
                fail_corrupt(&self.store, OUT_OF_ORDER);
            }
            return None;
        };
        let row = StoredRow::verified(key.value().into(), row, &self.store);
        let last = self.last_key.replace(row.key());
        if last.is_some_and(|last| !self.direction.is_before(&last, &row.key)) {
            fail_corrupt(&self.store, OUT_OF_ORDER);
        }
        self.remaining_rows = self.remaining_rows.map(|left| left.wrapping_sub(1));
        self.key_range.contains(&row.key).then_some(row)
    }
}
