//! Checks that there is enough disk space before a checkpoint starts.
//!
//! A checkpoint writes the changed rows of the state's tables to a redb file. redb is a
//! copy-on-write B-tree, so every modified page takes new space until the old page is freed.
//!
//! Once a write hits a full disk, redb fails all reads too. A checkpoint therefore first compares
//! its [`SpaceEstimate`] with the free space on the disk and within the file ([`FreePages`]). The
//! space is not reserved, so other writers can still fill the disk.
//!
//! # Invariants
//!
//! - While space is plentiful, the check reads nothing from the file.
//! - The estimate covers only the current unsaved changes. Each changed key counts once, however
//!   often it is written or its checkpoint is retried.

use std::io;

use super::{TableStore, catch_redb_panic};
use crate::{
    machine::table::{
        memtable::{EncodedKey, Memtable},
        store::DiskTable,
    },
    storage::space::LOG_FLOOR_BYTES,
};

/// The disk space that must remain free after a checkpoint. Admission control keeps more than this
/// free, so that the checkpoint after a delete fits.
const RESERVE_BYTES: u64 = LOG_FLOOR_BYTES;

/// The space that rewriting a leaf page takes: the page plus its share of the branch pages.
const BYTES_PER_DIRTY_PAGE: u64 = 6 << 10;

/// The overhead of a row, excluding its key and value.
const ROW_OVERHEAD_BYTES: u64 = 16;

/// How accurate a [`SpaceEstimate`] must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precision {
    /// Assumes that every changed row is on a different page.
    Rough,
    /// Reads the file to find out which changed rows are adjacent.
    Precise,
}

/// An estimate of how much a checkpoint will write.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SpaceEstimate {
    /// The number of existing leaf pages that will be rewritten.
    pub(super) dirty_pages: u64,
    /// The size of the new rows and of the state outside the tables.
    pub(super) new_bytes: u64,
    /// The size of the stored rows that are copied because their table must be rewritten in full.
    pub(super) copied_bytes: u64,
}

impl SpaceEstimate {
    /// Adds a table's changes. If `stored_rows` is given, changes with no stored row between them
    /// count as one rewritten page.
    pub(super) fn add(&mut self, changes: &Memtable, stored_rows: Option<&DiskTable>) {
        // A range tombstone rewrites its first and last pages, and frees those in between.
        self.dirty_pages += 2 * changes.tombstones().count() as u64;
        let mut previous_key: Option<&EncodedKey> = None;
        for (key, entry) in &changes.values {
            // Whether no stored row lies between the previous changed key and this one.
            let is_adjacent = |rows: &DiskTable| {
                previous_key.is_some() && rows.neighbours(key).prev.as_ref() <= previous_key
            };
            self.dirty_pages += u64::from(!stored_rows.is_some_and(is_adjacent));
            self.new_bytes += ROW_OVERHEAD_BYTES + key.len() as u64 + entry.bytes;
            previous_key = Some(key);
        }
    }

    /// Returns the total size of the pages to write. Rewritten pages cannot exceed `used_bytes`,
    /// the size of the pages in use. New data counts twice, because pages may be only half full.
    fn page_bytes(self, used_bytes: u64) -> u64 {
        used_bytes.min(self.dirty_pages * BYTES_PER_DIRTY_PAGE)
            + 2 * self.new_bytes
            + self.copied_bytes
    }

    /// Returns the free disk space required, given `reusable_bytes` bytes of free pages within the
    /// file.
    fn required_disk_space(
        self,
        FileUsage { allocated_bytes, hole_bytes }: FileUsage,
        reusable_bytes: u64,
    ) -> u64 {
        let write_bytes = self.page_bytes(allocated_bytes.saturating_sub(reusable_bytes));
        // Writes that fit into free pages normally need no new space. However, redb may fill holes
        // in the sparse file first, and those do take new space.
        (RESERVE_BYTES + write_bytes.saturating_sub(reusable_bytes))
            .max(write_bytes.min(hole_bytes))
    }
}

/// The allocated and unallocated bytes of a sparse file.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileUsage {
    pub(super) allocated_bytes: u64,
    pub(super) hole_bytes: u64,
}

/// An estimate of the free pages within the redb file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FreePages {
    bytes: u64,
    /// The part of `bytes` that the last checkpoint freed. redb can reuse it only after the next
    /// checkpoint.
    pending_bytes: u64,
    /// How many more space checks must fail before the free pages are counted again, which reads
    /// the whole file.
    checks_until_recount: u32,
}

/// The number of failed space checks between two counts of the free pages. Counting once is not
/// enough, because pages that a reader pinned during the count become free later.
const RECOUNT_INTERVAL: u32 = 8;

impl FreePages {
    fn reusable_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.pending_bytes)
    }

    /// Updates the estimate after a checkpoint.
    pub(super) fn on_checkpoint(&mut self, estimate: SpaceEstimate) {
        self.bytes = self.bytes.saturating_sub(2 * estimate.new_bytes + estimate.copied_bytes);
        self.pending_bytes = estimate.dirty_pages * BYTES_PER_DIRTY_PAGE;
        // `bytes` does not include the pages that removed rows have freed, so it may now be too
        // low. Bring the next recount forward.
        self.checks_until_recount = self.checks_until_recount.saturating_sub(RECOUNT_INTERVAL / 2);
    }
}

impl TableStore {
    /// Rejects a checkpoint that may not fit on the disk. Otherwise returns the estimate that fit.
    pub(super) fn check_disk_space(
        &self,
        estimate: impl Fn(Precision) -> SpaceEstimate,
    ) -> io::Result<SpaceEstimate> {
        let usage = self.file.usage();
        let mut free_pages = self.free_pages();
        let rough = estimate(Precision::Rough);
        let free = self.file.free_disk_space().unwrap_or(u64::MAX);
        if rough.required_disk_space(usage, free_pages.reusable_bytes()) <= free {
            return Ok(rough);
        }

        let estimate = estimate(Precision::Precise);
        // Counting the free pages is expensive. Skip it if the checkpoint would not fit even with
        // every page free.
        let recount_may_help = estimate.required_disk_space(usage, usage.allocated_bytes) <= free;
        if estimate.required_disk_space(usage, free_pages.reusable_bytes()) > free
            && recount_may_help
        {
            free_pages.checks_until_recount = free_pages.checks_until_recount.saturating_sub(1);
            if free_pages.checks_until_recount == 0 {
                *free_pages = self.count_free_pages()?;
            }
        }

        let needed = estimate.required_disk_space(self.file.usage(), free_pages.reusable_bytes());
        match self.file.free_disk_space().unwrap_or(u64::MAX) {
            free if needed <= free => Ok(estimate),
            free => {
                let text = format!(
                    "not enough disk space: {free} bytes are free, but saving the tables may \
                     need {needed} bytes"
                );
                Err(io::Error::new(io::ErrorKind::StorageFull, text))
            }
        }
    }

    /// The free pages within the file, including those that the last checkpoint has freed.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.free_pages().bytes
    }

    pub(crate) fn recount_free_pages(&self) {
        if let Ok(free_pages) = self.count_free_pages() {
            *self.free_pages() = free_pages;
        }
    }

    fn count_free_pages(&self) -> io::Result<FreePages> {
        let used = catch_redb_panic(|| self.count_used_bytes())
            .map_err(|error| self.mark_failed(error))?;
        let bytes = self.file.usage().allocated_bytes.saturating_sub(used);
        Ok(FreePages { bytes, pending_bytes: 0, checks_until_recount: RECOUNT_INTERVAL })
    }

    /// Counts the bytes of the pages that are in use. It reads the whole file.
    fn count_used_bytes(&self) -> Result<u64, redb::Error> {
        // Release the pages that the last checkpoint freed.
        self.commit_empty()?;
        let stats = self.database().begin_write()?.stats()?;
        Ok(stats.allocated_pages() * stats.page_size() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn required_mb(dirty_pages: u64, bytes: u64, file: u64, reusable: u64) -> u64 {
        let file = FileUsage { allocated_bytes: file, hole_bytes: 0 };
        (SpaceEstimate { dirty_pages, new_bytes: bytes, copied_bytes: 0 }
            .required_disk_space(file, reusable)
            - RESERVE_BYTES)
            / MB
    }

    #[test]
    fn estimate_scales_with_changes() {
        assert_eq!(required_mb(10_000, MB, 5_000 * MB, 0), 63, "a few changes of a large table");
        assert_eq!(
            required_mb(5_000_000, 500 * MB, 1_000 * MB, 0),
            2_000,
            "rows were changed everywhere"
        );
        assert_eq!(
            required_mb(5_000_000, 10_000 * MB, 0, 0),
            20_000,
            "a large map moves to the disk"
        );
        assert_eq!(required_mb(2, 0, 5_000 * MB, 0), 0, "the oldest rows were removed");
    }

    #[test]
    fn free_pages_reduce_required_space() {
        assert_eq!(required_mb(20_000, 20 * MB, 140 * MB, 0), 162);
        assert_eq!(required_mb(20_000, 20 * MB, 140 * MB, 110 * MB), 0);
        let (estimate, file) = (
            SpaceEstimate { dirty_pages: 1, new_bytes: 20 * MB, copied_bytes: 0 },
            FileUsage { allocated_bytes: 140 * MB, hole_bytes: 30 * MB },
        );
        assert_eq!(
            estimate.required_disk_space(file, 110 * MB),
            30 * MB,
            "the save may fill the holes first"
        );
    }
}
