//! Rows on disk, as they are read.
//!
//! Owns [`Rows`], a table as of a save, and the layout of a row.
//!
//! Invariants
//! - What is read is what was written: each row has a checksum, over its key, too.
//! - Neither a command nor a query goes on without a row that cannot be read. So that is a panic, and
//!   [`fault`](super::Store::fault) has the reason.
//!
//! Does not: change anything.

use std::{io, ops::Bound, sync::Arc};

use redb::{OwnedAccessGuard, OwnedRange, ReadOnlyTable, ReadableTableMetadata};

use super::{Bytes, Store, unless_it_panics};
use crate::base::fact::Explained;

/// A value with its checksum.
pub(in crate::machine::table) fn row(key: &[u8], value: &[u8]) -> Vec<u8> {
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

/// The rows of a table, as of a save.
pub(crate) struct Rows {
    pub(super) table: ReadOnlyTable<Bytes, Bytes>,
    pub(in crate::machine::table) store: Arc<Store>,
    pub(super) number: u64,
    pub(in crate::machine::table) save: u64,
}

/// Says why nothing can be read any more.
fn broken(store: &Store, error: &io::Error) -> ! {
    let reason = Explained::of_io(error).after("its tables cannot be read: ");
    // The first reason stands.
    let _ = store.fault.set(reason.clone());
    panic!("{reason}")
}

fn read<T, E: Into<redb::Error>>(store: &Store, read: impl FnOnce() -> Result<T, E>) -> T {
    unless_it_panics(read).unwrap_or_else(|error| broken(store, &store.failed(error)))
}

impl Rows {
    pub(in crate::machine::table) fn len(&self) -> u64 {
        read(&self.store, || self.table.len())
    }

    /// The value under a key, whose checksum was verified.
    pub(in crate::machine::table) fn get(&self, key: &[u8]) -> Option<StoredRow> {
        let found =
            read(&self.store, || self.table.get_owned(key).map(|row| row.inspect(within_its_page)));
        found.map(|row| StoredRow::of(key.into(), row, &self.store))
    }

    pub(in crate::machine::table) fn range(
        &self,
        from: &Bound<Vec<u8>>,
        to: &Bound<Vec<u8>>,
    ) -> StoredRows {
        let bounds = (from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]));
        let range = read(&self.store, || self.table.range_owned(bounds));
        StoredRows { range, store: self.store.clone() }
    }
}

/// Panics if the page says that these bytes lie outside it.
fn within_its_page(bytes: &OwnedAccessGuard<Bytes>) {
    let _ = bytes.value();
}

/// A row on disk.
pub(in crate::machine::table) struct StoredRow {
    key: Arc<[u8]>,
    row: OwnedAccessGuard<Bytes>,
}

impl StoredRow {
    fn of(key: Arc<[u8]>, row: OwnedAccessGuard<Bytes>, store: &Store) -> Self {
        let is_whole = row
            .value()
            .split_first_chunk()
            .is_some_and(|(crc, value)| u32::from_le_bytes(*crc) == checksum(&key, value));
        if !is_whole {
            let reason = "the checksum of a row does not match; replace this member";
            broken(store, &store.file.damage(reason.into()).into());
        }
        Self { key, row }
    }

    pub(in crate::machine::table) fn key(&self) -> Arc<[u8]> {
        self.key.clone()
    }

    /// With its checksum.
    pub(super) fn bytes(&self) -> &[u8] {
        self.row.value()
    }

    pub(in crate::machine::table) fn value(&self) -> &[u8] {
        self.row.value().get(4..).unwrap_or_default()
    }
}

/// Rows on disk, from either end.
pub(in crate::machine::table) struct StoredRows {
    range: OwnedRange<Bytes, Bytes>,
    store: Arc<Store>,
}

type Next = Option<Result<(OwnedAccessGuard<Bytes>, OwnedAccessGuard<Bytes>), redb::StorageError>>;

impl StoredRows {
    fn step(
        &mut self,
        step: impl FnOnce(&mut OwnedRange<Bytes, Bytes>) -> Next,
    ) -> Option<StoredRow> {
        let (key, row) = read(&self.store, || {
            let next = step(&mut self.range).transpose()?;
            next.iter().flat_map(|(key, row)| [key, row]).for_each(within_its_page);
            Ok::<_, redb::StorageError>(next)
        })?;
        Some(StoredRow::of(key.value().into(), row, &self.store))
    }
}

impl Iterator for StoredRows {
    type Item = StoredRow;

    fn next(&mut self) -> Option<StoredRow> {
        self.step(Iterator::next)
    }
}

impl DoubleEndedIterator for StoredRows {
    fn next_back(&mut self) -> Option<StoredRow> {
        self.step(DoubleEndedIterator::next_back)
    }
}
