//! The contents of one simulated file, in the page cache and on disk.
//!
//! Sector writes are atomic. Until the next fsync, the disk may hold any version that a sector has
//! had since the previous one.
//!
//! An append may survive in part. Setting the file's length is atomic, because a journaling file
//! system records it in one transaction. redb relies on that.
//!
//! A failed fsync persists an arbitrary version of each dirty sector but marks all of them clean.
//! Reads then keep returning the cached data, and the loss becomes visible only when the cache is
//! dropped.

use std::{collections::BTreeMap, mem, ops::Range};

use rand::{RngExt, seq::IndexedRandom};

use super::{extents::Extents, fs_state::random_up_to};
use crate::sim::world::{self, Stream};

/// The unit of atomic writes, in bytes.
pub(super) const SECTOR_BYTES: usize = 512;

type Sector = Vec<u8>;

#[derive(Clone, Debug, Default)]
pub(super) struct FileContent {
    /// The cached contents, which reads return.
    pub(super) bytes: Vec<u8>,
    /// The file length that is guaranteed to survive a power loss.
    durable_length: usize,
    /// The byte ranges that `set_length` has added since the last fsync.
    extensions: Vec<Range<usize>>,
    /// For each dirty sector, the earlier versions that the disk may still hold, oldest first.
    dirty: BTreeMap<usize, Vec<Sector>>,
    /// The on-disk contents of sectors that differ from the cache because an fsync failed.
    lost_writes: BTreeMap<usize, Sector>,
    pub(super) allocated: Extents,
}

/// Which dirty sectors survive a power loss.
#[derive(Clone, Copy, Debug)]
enum SurvivingSectors {
    Nothing,
    All,
    /// The sectors before a random offset.
    Prefix,
    /// A random subset.
    Subset,
}

impl FileContent {
    fn sector_range(&self, index: usize) -> Range<usize> {
        let start = index * SECTOR_BYTES;
        start.min(self.bytes.len())..(start + SECTOR_BYTES).min(self.bytes.len())
    }

    /// Writes to the cache and marks the changed sectors dirty.
    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        for index in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            let overlap = (index * SECTOR_BYTES).max(offset)..((index + 1) * SECTOR_BYTES).min(end);
            let is_new = self.bytes.get(overlap.clone())
                != Some(&bytes[overlap.start - offset..overlap.end - offset]);
            let on_disk = self.lost_writes.remove(&index);
            if is_new || on_disk.is_some() {
                let previous =
                    on_disk.unwrap_or_else(|| self.bytes[self.sector_range(index)].to_vec());
                self.dirty.entry(index).or_default().push(previous);
            }
        }
        self.bytes.resize(self.bytes.len().max(end), 0);
        self.bytes[offset..end].copy_from_slice(bytes);
        self.allocated.insert(offset..end);
    }

    pub(super) fn set_length(&mut self, length: usize) {
        if length < self.bytes.len() {
            // Truncation is durable immediately, so a power loss cannot restore the removed
            // sectors.
            let kept = length.div_ceil(SECTOR_BYTES);
            self.dirty.split_off(&kept);
            self.lost_writes.split_off(&kept);
            self.durable_length = self.durable_length.min(length);
            self.allocated.truncate(length);
            for extension in &mut self.extensions {
                extension.end = extension.end.min(length);
            }
        } else {
            self.extensions.push(self.bytes.len()..length);
        }
        self.bytes.resize(length, 0);
    }

    pub(super) fn sync(&mut self) {
        self.dirty.clear();
        self.extensions.clear();
        self.durable_length = self.bytes.len();
    }

    /// Marks all sectors clean, but persists a random version of each.
    pub(super) fn fail_to_sync(&mut self) {
        for (index, mut versions) in mem::take(&mut self.dirty) {
            versions.push(self.bytes[self.sector_range(index)].to_vec());
            let persisted = world::draw(Stream::Disk, |rng| versions.choose(rng).cloned());
            world::reach(match persisted == versions.last().cloned() {
                true => "a failed fsync persisted a sector",
                false => "a failed fsync lost a sector",
            });
            if let Some(persisted) =
                persisted.filter(|persisted| Some(persisted) != versions.last())
            {
                self.lost_writes.insert(index, persisted);
            }
        }
    }

    /// Drops clean cached sectors, which exposes the data lost by a failed fsync.
    pub(super) fn drop_cache(&mut self) {
        for (index, sector) in mem::take(&mut self.lost_writes) {
            self.restore_sector(index, &sector);
        }
    }

    fn restore_sector(&mut self, index: usize, sector: &[u8]) {
        let range = self.sector_range(index);
        let length = range.len();
        self.bytes[range].fill(0);
        let kept = &sector[..sector.len().min(length)];
        self.bytes[index * SECTOR_BYTES..index * SECTOR_BYTES + kept.len()].copy_from_slice(kept);
    }

    pub(super) fn lose_power(&mut self) {
        self.drop_cache();
        let dirty = mem::take(&mut self.dirty);
        let grown = self.bytes.len() - self.durable_length.min(self.bytes.len());
        let sectors = dirty.len();
        if grown == 0 && sectors == 0 {
            return;
        }

        let surviving = [
            SurvivingSectors::Nothing,
            SurvivingSectors::All,
            SurvivingSectors::Prefix,
            SurvivingSectors::Subset,
        ];
        let surviving = world::draw(Stream::Disk, |rng| surviving.choose(rng).copied());
        let surviving = surviving.unwrap_or(SurvivingSectors::Nothing);
        let prefix_len = random_up_to(sectors);

        let mut written = Vec::new();
        for (number, (index, versions)) in dirty.into_iter().enumerate() {
            let is_written = match surviving {
                SurvivingSectors::Nothing => false,
                SurvivingSectors::All => true,
                SurvivingSectors::Prefix => number < prefix_len,
                SurvivingSectors::Subset => world::draw(Stream::Disk, |rng| rng.random_bool(0.5)),
            };
            written.push(is_written);
            let kept = world::draw(Stream::Disk, |rng| versions.choose(rng).cloned());
            if let Some(kept) = kept.filter(|_| !is_written) {
                self.restore_sector(index, &kept);
            }
        }

        if written.windows(2).any(|pair| pair == [true, false]) {
            world::reach("a write was torn");
        }
        if written.windows(2).any(|pair| pair == [false, true]) {
            world::reach("sectors were written out of order");
        }

        let grown = match surviving {
            SurvivingSectors::Nothing => 0,
            SurvivingSectors::All => grown,
            SurvivingSectors::Prefix | SurvivingSectors::Subset => random_up_to(grown),
        };
        let length = self.durable_length + grown;
        let lost_extension = self.extensions.iter().find(|extension| extension.contains(&length));
        self.bytes.truncate(lost_extension.map_or(length, |extension| extension.start));
        self.sync();
    }

    /// Whether the byte at this offset is durable.
    pub(super) fn is_durable(&self, offset: usize) -> bool {
        let sector = offset / SECTOR_BYTES;
        offset < self.durable_length
            && !self.dirty.contains_key(&sector)
            && !self.lost_writes.contains_key(&sector)
    }

    /// Returns the file length without trailing zeros.
    pub(super) fn used_bytes(&self) -> usize {
        self.bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
    }
}
