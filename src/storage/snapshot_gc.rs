//! Deletes obsolete snapshot files without stalling the log.
//!
//! On a file system mounted with the discard option, freed blocks are trimmed during the next
//! journal commit, and every fsync waits for that. [`delete_retired`] therefore shrinks large files
//! gradually. It stops when the node does, and the next startup deletes any leftovers.
//!
//! To *retire* a file is to delete it, or to rename it for such gradual deletion.
//!
//! # Invariants
//!
//! - An open snapshot can be read to its end. [`OpenFiles`] tracks open files, which are unlinked
//!   instead of truncated. The kernel frees them once they are closed.
//! - A file is durably renamed before it is truncated, so a partial file is never mistaken for a
//!   snapshot.

use std::{
    collections::BTreeMap,
    io::{self, Seek, SeekFrom},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use super::{Disk, DiskReader};
use crate::runtime::{
    sync::{Mutex, MutexGuard},
    throttled_io,
};

pub(super) const TEMP_PREFIX: &str = "temporary-";

/// The name prefix of files that await gradual deletion.
const RETIRED_PREFIX: &str = "temporary-replaced-";

/// How many bytes a disk can trim without a noticeable stall. Files up to this size are deleted
/// immediately.
const TRUNCATE_STEP_BYTES: u64 = 8 << 20;

/// Tracks which snapshot files are open. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenFiles {
    /// The number of readers of each open file.
    reader_counts: Arc<Mutex<BTreeMap<String, usize>>>,
    /// Whether files are waiting for [`delete_retired`].
    gc_pending: Arc<AtomicBool>,
}

/// Protects a file from truncation until dropped.
pub(super) struct OpenFileGuard {
    open_files: OpenFiles,
    name: String,
}

impl OpenFiles {
    fn counts(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.reader_counts.lock()
    }

    /// Opens a file, and counts its reader until the [`OpenFileGuard`] is dropped.
    pub(super) fn open(
        &self,
        disk: &dyn Disk,
        name: &str,
    ) -> io::Result<(Box<dyn DiskReader>, OpenFileGuard)> {
        let mut counts = self.counts();
        let opened = disk.open(name)?;
        *counts.entry(name.to_owned()).or_default() += 1;
        Ok((opened, OpenFileGuard { open_files: self.clone(), name: name.to_owned() }))
    }

    /// Unlinks a file if it is small or open. Otherwise, renames it for [`delete_retired`] to
    /// delete.
    pub(super) fn retire(&self, disk: &dyn Disk, name: &str) -> io::Result<()> {
        let counts = self.counts();
        // A corrupt file may not even open, and must still make way for its replacement.
        let bytes = disk.open(name).and_then(|mut file| file.seek(SeekFrom::End(0))).unwrap_or(0);
        if bytes <= TRUNCATE_STEP_BYTES || counts.contains_key(name) {
            return disk.remove(name);
        }
        disk.rename(name, &format!("{RETIRED_PREFIX}{name}"))?;
        self.gc_pending.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether any file was renamed for deletion since the last call. If so, the caller
    /// must run [`delete_retired`].
    pub(super) fn take_gc_pending(&self) -> bool {
        self.gc_pending.swap(false, Ordering::Relaxed)
    }
}

impl Drop for OpenFileGuard {
    fn drop(&mut self) {
        let mut counts = self.open_files.counts();
        if let Some(count) = counts.get_mut(&self.name) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.name);
            }
        }
    }
}

/// Gradually deletes all files that were renamed for deletion. Blocks until they are gone or the
/// node drops its disk.
pub(super) fn delete_retired(disk: &Weak<dyn Disk>) -> io::Result<()> {
    if let Some(disk) = disk.upgrade() {
        // Fsync the directory, so that the renames are durable before any file is truncated.
        disk.sync_names()?;
    }
    loop {
        // Truncates one file by one step, and removes it once it is empty. Returns `false` if no
        // file is left or the node has stopped.
        let step = || -> io::Result<bool> {
            let Some(disk) = disk.upgrade() else { return Ok(false) };
            let names = disk.names()?;
            let Some(name) = names.iter().find(|name| name.starts_with(RETIRED_PREFIX)) else {
                return Ok(false);
            };
            let remaining = disk.shorten(name, TRUNCATE_STEP_BYTES);
            let removed = remaining
                .and_then(|remaining| if remaining == 0 { disk.remove(name) } else { Ok(()) });
            match removed {
                // `NotFound` is harmless: a concurrent call deleted the file first.
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(true),
            }
        };
        if !throttled_io(step)? {
            return Ok(());
        }
    }
}

/// Returns the size of the snapshot that is being built. It will be abandoned, or replace another.
pub(super) fn unfinished_bytes(disk: &dyn Disk) -> u64 {
    let file = disk.open(&format!("{TEMP_PREFIX}built"));
    file.and_then(|mut file| file.seek(io::SeekFrom::End(0))).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        path::PathBuf,
    };

    use super::*;
    use crate::{
        runtime::Stopwatch,
        storage::{DiskFile, MemoryDisk, OsDisk},
    };

    const LARGE: u64 = 3 * TRUNCATE_STEP_BYTES + 1;

    fn content(bytes: u64) -> Vec<u8> {
        vec![7; usize::try_from(bytes).unwrap()]
    }

    fn with_file(disk: impl Disk, bytes: u64) -> (Arc<dyn Disk>, OpenFiles) {
        disk.create("old").unwrap().write_all(&content(bytes)).unwrap();
        (Arc::new(disk), OpenFiles::default())
    }

    /// Deleting 1.3 GiB at once can stall the log's fsyncs for 170 ms while the disk trims it.
    #[test]
    fn large_file_is_deleted_gradually() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, open_files) = with_file(OsDisk::open(dir.path()).unwrap(), LARGE);
        open_files.retire(&*disk, "old").unwrap();
        let name = format!("{RETIRED_PREFIX}old");
        assert!(open_files.take_gc_pending() && !open_files.take_gc_pending());
        assert_eq!(disk.names().unwrap(), [name.as_str()]);
        assert_eq!(disk.shorten(&name, TRUNCATE_STEP_BYTES).unwrap(), 2 * TRUNCATE_STEP_BYTES + 1);
        assert_eq!(disk.path(&name).metadata().unwrap().len(), 2 * TRUNCATE_STEP_BYTES + 1);
        delete_retired(&Arc::downgrade(&disk)).unwrap();
        assert!(disk.names().unwrap().is_empty());
    }

    #[test]
    fn hard_link_to_a_retired_file_keeps_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, open_files) = with_file(OsDisk::open(dir.path()).unwrap(), LARGE);
        std::fs::hard_link(disk.path("old"), disk.path("kept")).unwrap();

        open_files.retire(&*disk, "old").unwrap();
        delete_retired(&Arc::downgrade(&disk)).unwrap();

        assert_eq!(disk.names().unwrap(), ["kept"]);
        assert_eq!(disk.path("kept").metadata().unwrap().len(), LARGE);
    }

    #[test]
    fn small_file_is_deleted_immediately() {
        let (disk, open_files) = with_file(MemoryDisk::default(), TRUNCATE_STEP_BYTES);
        open_files.retire(&*disk, "old").unwrap();
        assert!(disk.names().unwrap().is_empty() && !open_files.take_gc_pending());
    }

    /// A transfer may still be running when the next snapshot replaces its file.
    #[test]
    fn open_file_stays_readable() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, open_files) = with_file(OsDisk::open(dir.path()).unwrap(), LARGE);
        let (mut opened, guard) = open_files.open(&*disk, "old").unwrap();
        let second = open_files.open(&*disk, "old").unwrap();
        drop(second);
        open_files.retire(&*disk, "old").unwrap();
        delete_retired(&Arc::downgrade(&disk)).unwrap();
        assert!(disk.names().unwrap().is_empty());
        let mut read = Vec::new();
        opened.read_to_end(&mut read).unwrap();
        assert!(read == content(LARGE), "{} bytes", read.len());
        drop(guard);
        assert!(open_files.counts().is_empty());
    }

    /// Background deletion must not keep the directory locked, or the node could not restart.
    #[test]
    fn deletion_stops_when_disk_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, open_files) = with_file(OsDisk::open(dir.path()).unwrap(), LARGE);
        open_files.retire(&*disk, "old").unwrap();
        let weak = Arc::downgrade(&disk);
        drop(disk);
        let watch = Stopwatch::start();
        delete_retired(&weak).unwrap();
        assert!(OsDisk::open(dir.path()).is_ok(), "after {watch:?}");
    }

    /// A disk on which another task removes every file just before the caller does.
    #[derive(Debug, Default)]
    struct RacingDisk(MemoryDisk);

    impl Disk for RacingDisk {
        fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
            self.0.create(name)
        }

        fn open(&self, name: &str) -> io::Result<Box<dyn DiskReader>> {
            self.0.open(name)
        }

        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            self.0.rename(from, to)
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            self.0.remove(name)
        }

        fn shorten(&self, name: &str, _bytes: u64) -> io::Result<u64> {
            self.0.remove(name)?;
            Err(io::ErrorKind::NotFound.into())
        }

        fn names(&self) -> io::Result<Vec<String>> {
            self.0.names()
        }

        fn sync_names(&self) -> io::Result<()> {
            self.0.sync_names()
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path(name)
        }
    }

    /// Replacing two snapshots in quick succession starts two concurrent deletion tasks.
    #[test]
    fn concurrent_deletion_is_harmless() {
        let (disk, open_files) = with_file(RacingDisk::default(), LARGE);
        disk.create("other").unwrap().write_all(&content(LARGE)).unwrap();
        open_files.retire(&*disk, "old").unwrap();
        open_files.retire(&*disk, "other").unwrap();
        delete_retired(&Arc::downgrade(&disk)).unwrap();
        assert!(disk.names().unwrap().is_empty());
    }
}
