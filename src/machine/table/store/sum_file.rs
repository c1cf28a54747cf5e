//! The file that stores a table file's [checksums](super::block_sums), with a write-back cache.
//!
//! Without the cache, each block that is read or written would take a second system call.
//!
//! ```text
//! page 0:  the stamp, padded with zeros
//! page N:  the sums of 1,024 blocks, starting with block 1,024 * (N - 1)
//! ```

use std::{io, sync::Arc};

use crate::{
    runtime::sync::{Mutex, MutexGuard},
    storage::RandomAccessFile,
};

pub(super) type Sum = [u8; 4];

const SUMS_PER_PAGE: usize = 1_024;
const PAGE_BYTES: u64 = (SUMS_PER_PAGE * size_of::<Sum>()) as u64;

/// Limits the cache to 4 MiB, which holds all the sums of a 4 GiB table file.
const CACHE_SLOTS: usize = 1_024;

#[derive(Debug)]
pub(super) struct SumFile {
    file: Arc<dyn RandomAccessFile>,
    /// Each page maps to one slot. Separate locks keep a slow read from delaying the others.
    slots: Vec<Mutex<Slot>>,
}

#[derive(Debug, Default)]
struct Slot {
    /// The number of the cached page, or 0 if the slot is empty.
    page: u64,
    sums: Vec<Sum>,
    is_dirty: bool,
}

/// Returns the number of pages in the file for `blocks` blocks.
fn page_count(blocks: u64) -> u64 {
    1 + blocks.div_ceil(SUMS_PER_PAGE as u64)
}

#[expect(clippy::cast_possible_truncation, reason = "the result is less than a `usize`")]
fn remainder(number: u64, divisor: usize) -> usize {
    (number % divisor as u64) as usize
}

impl SumFile {
    pub(super) fn new(file: Arc<dyn RandomAccessFile>) -> Self {
        Self { file, slots: (0..CACHE_SLOTS).map(|_| Mutex::default()).collect() }
    }

    /// Whether the file has this stamp, and the right length for `blocks` blocks.
    pub(super) fn matches(&self, stamp: &[u8], blocks: u64) -> io::Result<bool> {
        if self.file.length()? != page_count(blocks) * PAGE_BYTES {
            return Ok(false);
        }
        let mut found = vec![0; stamp.len()];
        self.file.read_exact_at(&mut found, 0)?;
        Ok(found == stamp)
    }

    pub(super) fn write_stamp(&self, stamp: &[u8]) -> io::Result<()> {
        self.file.write_all_at(stamp, 0)
    }

    pub(super) fn get(&self, block: u64) -> io::Result<Sum> {
        Ok(self.load(block)?.sums[remainder(block, SUMS_PER_PAGE)])
    }

    pub(super) fn set(&self, block: u64, sum: Sum) -> io::Result<()> {
        let mut slot = self.load(block)?;
        slot.sums[remainder(block, SUMS_PER_PAGE)] = sum;
        slot.is_dirty = true;
        Ok(())
    }

    pub(super) fn resize(&self, blocks: u64) -> io::Result<()> {
        let pages = page_count(blocks);
        for mut slot in self.slots.iter().map(Mutex::lock) {
            if slot.page >= pages {
                *slot = Slot::default();
            }
        }
        self.file.set_length(pages * PAGE_BYTES)
    }

    /// Makes the stamp and all sums durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        for slot in &self.slots {
            self.write_back(&mut slot.lock())?;
        }
        self.file.sync()
    }

    /// Returns the slot with the sum of `block`, evicting another page if necessary.
    fn load(&self, block: u64) -> io::Result<MutexGuard<'_, Slot>> {
        let page = 1 + block / SUMS_PER_PAGE as u64;
        let mut slot = self.slots[remainder(page, CACHE_SLOTS)].lock();
        if slot.page != page {
            self.write_back(&mut slot)?;
            let mut sums = vec![Sum::default(); SUMS_PER_PAGE];
            self.file.read_exact_at(sums.as_flattened_mut(), page * PAGE_BYTES)?;
            *slot = Slot { page, sums, is_dirty: false };
        }
        Ok(slot)
    }

    fn write_back(&self, slot: &mut Slot) -> io::Result<()> {
        if slot.is_dirty {
            debug_assert_ne!(slot.page, 0, "sums never overwrite the stamp");
            self.file.write_all_at(slot.sums.as_flattened(), slot.page * PAGE_BYTES)?;
            slot.is_dirty = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{Disk, OsDisk};

    #[test]
    fn sums_survive_eviction_and_shrinking() {
        const CACHED: u64 = (CACHE_SLOTS * SUMS_PER_PAGE) as u64;
        let dir = tempfile::tempdir().unwrap();
        let file = OsDisk::open(dir.path()).unwrap().open_in_place("sums").unwrap().unwrap();
        let kept = [1, 1_023, 1_024, CACHED + 1, 2, 2 * CACHED - 1].into_iter().zip(1..);

        let sums = SumFile::new(file.clone());
        sums.resize(3 * CACHED).unwrap();
        sums.write_stamp(b"stamp").unwrap();
        for (block, byte) in kept.clone().chain([(2 * CACHED, 9)]) {
            sums.set(block, [byte; 4]).unwrap();
        }
        sums.resize(2 * CACHED).unwrap();
        sums.sync().unwrap();

        let reopened = SumFile::new(file);
        assert!(reopened.matches(b"stamp", 2 * CACHED).unwrap());
        for (block, byte) in kept {
            assert_eq!(reopened.get(block).unwrap(), [byte; 4], "{block}");
        }
    }
}
