//! Verifies every block that is read from a table file, because redb does not.
//!
//! A [second file](super::sum_file) holds a CRC-32 of each 4 KiB block, so a lost or misdirected
//! write is detected like a flipped bit. Block 0 has a *stamp* instead. Numbers are little-endian:
//!
//! ```text
//! "6BS1" | CRC-32 of block 0 | length of the table file u64
//! ```
//!
//! Block 0 is redb's header, which identifies the current commit. It is overwritten in place, so a
//! crash can leave it and the stamp out of step. So can an earlier build, which ignores the sums.
//! The sums are therefore only a cache: without a matching stamp, they are rebuilt.
//!
//! # Invariants
//!
//! - If the stamp matches, every block of the current commit has a durable sum. redb writes only to
//!   free blocks, and a two-phase commit fsyncs both files before the header switches to it.
//! - A block is verified only when redb reads it. Free blocks may be torn.
//! - Rebuilt sums are stamped only after the file has passed redb's integrity check.
//! - A mismatch erases the stamp, so that the next open finds out which of the files is corrupt.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use super::sum_file::{Sum, SumFile};
use crate::{runtime::sync::Mutex, storage::RandomAccessFile};

const BLOCK_BYTES: usize = 4_096;

const MAGIC: [u8; 4] = *b"6BS1";

/// The bytes read per step of a rebuild.
const REBUILD_STEP_BYTES: usize = 1 << 20;

/// A table file together with its checksums.
#[derive(Debug)]
pub(super) struct VerifiedFile {
    data: Arc<dyn RandomAccessFile>,
    sums: SumFile,
    header: Mutex<Header>,
    /// The offset of the first block that did not match its sum.
    mismatch: OnceLock<u64>,
}

/// Block 0 as it was written. A stamp for what the disk returns would hide a lost write.
#[derive(Debug)]
struct Header {
    bytes: Vec<u8>,
    file_length: u64,
    /// Whether the sums are trusted, so that each change to this renews the stamp.
    is_stamped: bool,
}

impl Header {
    fn stamp(&self) -> Vec<u8> {
        [&MAGIC[..], &checksum(&self.bytes), &self.file_length.to_le_bytes()].concat()
    }
}

fn checksum(block: &[u8]) -> Sum {
    crc32fast::hash(block).to_le_bytes()
}

/// Converts an offset to a block number, or a length to a number of blocks.
fn in_blocks(bytes: u64) -> u64 {
    bytes / BLOCK_BYTES as u64
}

/// Returns how many of the `bytes_max` bytes at `offset` a file of `length` bytes has.
fn available(length: u64, offset: u64, bytes_max: usize) -> usize {
    usize::try_from(length - offset).unwrap_or(usize::MAX).min(bytes_max)
}

/// What a read or write covers.
enum Extent {
    Header { start: usize },
    Blocks,
}

impl Extent {
    /// Fails for part of a block, whose sum could not be kept valid across a crash.
    fn of(offset: u64, bytes: usize) -> io::Result<Self> {
        if let Ok(start) = usize::try_from(offset)
            && start.saturating_add(bytes) <= BLOCK_BYTES
        {
            return Ok(Self::Header { start });
        }
        if offset > 0
            && offset.is_multiple_of(BLOCK_BYTES as u64)
            && bytes.is_multiple_of(BLOCK_BYTES)
        {
            return Ok(Self::Blocks);
        }
        let reason = format!("the {bytes} bytes at offset {offset} are not whole pages");
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }
}

impl VerifiedFile {
    /// Opens the files with the stored sums. Returns `None` if those have no matching stamp.
    pub(super) fn from_stamped(
        data: &Arc<dyn RandomAccessFile>,
        sums: &Arc<dyn RandomAccessFile>,
    ) -> io::Result<Option<Self>> {
        let file = Self::new(data, sums)?;
        if !file.sums.matches(&file.header.lock().stamp(), in_blocks(data.length()?))? {
            return Ok(None);
        }
        file.header.lock().is_stamped = true;
        Ok(Some(file))
    }

    /// Computes the sums of whatever `data` holds. The caller must check the contents, and then
    /// call [`stamp`](Self::stamp).
    pub(super) fn rebuild(
        data: &Arc<dyn RandomAccessFile>,
        sums: &Arc<dyn RandomAccessFile>,
    ) -> io::Result<Self> {
        let file = Self::new(data, sums)?;
        let length = data.length()?;

        // After a crash, the old stamp must not vouch for sums that nobody has checked.
        sums.set_length(0)?;
        sums.sync()?;
        file.sums.resize(in_blocks(length))?;

        for offset in (BLOCK_BYTES as u64..length).step_by(REBUILD_STEP_BYTES) {
            let mut blocks = vec![0; available(length, offset, REBUILD_STEP_BYTES)];
            data.will_read(offset + REBUILD_STEP_BYTES as u64, REBUILD_STEP_BYTES as u64);
            data.read_exact_at(&mut blocks, offset)?;
            file.write_sums(&blocks, offset)?;
        }
        Ok(file)
    }

    fn new(data: &Arc<dyn RandomAccessFile>, sums: &Arc<dyn RandomAccessFile>) -> io::Result<Self> {
        let file_length = data.length()?;
        let mut bytes = vec![0; BLOCK_BYTES];
        data.read_exact_at(&mut bytes[..available(file_length, 0, BLOCK_BYTES)], 0)?;
        Ok(Self {
            data: data.clone(),
            sums: SumFile::new(sums.clone()),
            header: Mutex::new(Header { bytes, file_length, is_stamped: false }),
            mismatch: OnceLock::new(),
        })
    }

    /// Durably marks rebuilt sums as trusted.
    pub(super) fn stamp(&self) -> io::Result<()> {
        self.sync()?;
        self.update_header(|header| header.is_stamped = true)?;
        self.sums.sync()
    }

    /// Returns the offset of the first block that did not match its sum, if any.
    pub(super) fn mismatch(&self) -> Option<u64> {
        self.mismatch.get().copied()
    }

    /// Renews the stamp now instead of at the fsync, so that a killed process rarely leaves a
    /// stale one.
    fn update_header(&self, change: impl FnOnce(&mut Header)) -> io::Result<()> {
        let mut header = self.header.lock();
        change(&mut header);
        if header.is_stamped {
            self.sums.write_stamp(&header.stamp())?;
        }
        Ok(())
    }

    fn write_sums(&self, blocks: &[u8], offset: u64) -> io::Result<()> {
        debug_assert!(offset.is_multiple_of(BLOCK_BYTES as u64), "a sum covers one whole block");
        for (number, block) in (in_blocks(offset)..).zip(blocks.as_chunks::<BLOCK_BYTES>().0) {
            self.sums.set(number, checksum(block))?;
        }
        Ok(())
    }

    fn verify(&self, blocks: &[u8], offset: u64) -> io::Result<()> {
        for (number, block) in (in_blocks(offset)..).zip(blocks.as_chunks::<BLOCK_BYTES>().0) {
            if checksum(block) != self.sums.get(number)? {
                self.on_mismatch(number);
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        Ok(())
    }

    fn on_mismatch(&self, block: u64) {
        self.mismatch.get_or_init(|| block * BLOCK_BYTES as u64);
        self.header.lock().is_stamped = false;

        // If this write is lost, the next run only finds the same mismatch again.
        let _ = self.sums.write_stamp(&[0; MAGIC.len()]);
    }
}

impl RandomAccessFile for VerifiedFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.data.read_exact_at(buffer, offset)?;
        match Extent::of(offset, buffer.len())? {
            Extent::Header { .. } => Ok(()),
            Extent::Blocks => self.verify(buffer, offset),
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let extent = Extent::of(offset, bytes.len())?;
        self.data.write_all_at(bytes, offset)?;
        match extent {
            Extent::Header { start } => self.update_header(|header| {
                header.bytes[start..start + bytes.len()].copy_from_slice(bytes);
            }),
            Extent::Blocks => self.write_sums(bytes, offset),
        }
    }

    fn length(&self) -> io::Result<u64> {
        self.data.length()
    }

    fn will_read(&self, offset: u64, bytes: u64) {
        self.data.will_read(offset, bytes);
    }

    fn allocated(&self) -> io::Result<u64> {
        self.data.allocated()
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        self.data.set_length(bytes)?;
        self.sums.resize(in_blocks(bytes))?;
        self.update_header(|header| header.file_length = bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.data.sync()?;
        self.sums.sync()
    }
}
