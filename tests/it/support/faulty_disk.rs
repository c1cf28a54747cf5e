//! A disk wrapper that lets a test stall fsyncs, fail reads or simulate a full disk.

use std::{
    collections::BTreeMap,
    io::{self, Read, Seek, Write},
    path::PathBuf,
    sync::{Arc, Condvar, Mutex, MutexGuard},
};

use sixbells::storage::{Disk, DiskFile, DiskReader, MemoryDisk};

use crate::support::{Hosts, eventually};

/// Controls the faults of a [`FaultyDisk`] disk. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskFaults(Arc<(Mutex<FaultState>, Condvar)>);

#[derive(Debug, Default)]
struct FaultState {
    stalled: bool,
    /// The number of fsyncs that are currently blocked.
    blocked_syncs: u64,
    full: bool,
    /// The free space that the disk reports, in bytes.
    free: Option<u64>,
    /// The file name of each write that failed because the disk was full.
    rejected_writes: Vec<String>,
    /// The operating system's error for every read of a file, until the file is replaced.
    read_errors: BTreeMap<String, i32>,
}

impl DiskFaults {
    fn state(&self) -> MutexGuard<'_, FaultState> {
        self.0.0.lock().unwrap()
    }

    pub(crate) fn stall_syncs(&self) {
        self.state().stalled = true;
    }

    pub(crate) fn resume_syncs(&self) {
        self.state().stalled = false;
        self.0.1.notify_all();
    }

    /// Sets whether writes fail with `StorageFull`.
    pub(crate) fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    pub(crate) fn fail_reads(&self, name: &str, os_error: i32) {
        self.state().read_errors.insert(name.into(), os_error);
    }

    pub(crate) fn report_free(&self, bytes: u64) {
        self.state().free = Some(bytes);
    }

    pub(crate) fn rejected_writes(&self) -> Vec<String> {
        self.state().rejected_writes.clone()
    }

    /// Waits until an fsync is blocked. That blocks a real thread, so the test must run on the real
    /// clock.
    pub(crate) async fn wait_for_blocked_sync(&self) {
        eventually("an fsync is blocked", || self.state().blocked_syncs > 0).await;
    }

    fn block_while_stalled(&self) {
        let mut state = self.state();
        state.blocked_syncs += 1;
        state = self.0.1.wait_while(state, |state| state.stalled).unwrap();
        state.blocked_syncs -= 1;
    }

    fn check_space(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        if state.full {
            state.rejected_writes.push(name.into());
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl Hosts {
    /// Returns the controls for the disks of the nodes that start from now on.
    pub(crate) fn use_faulty_disks(&mut self) -> DiskFaults {
        let faults = DiskFaults::default();
        let shared = faults.clone();
        self.wrap_disk = Box::new(move |_, disk| Arc::new(FaultyDisk(disk, shared.clone())));
        faults
    }
}

#[derive(Debug)]
pub(crate) struct FaultyDisk(pub(crate) MemoryDisk, pub(crate) DiskFaults);

struct FaultyFile {
    name: String,
    file: Box<dyn DiskFile>,
    faults: DiskFaults,
}

impl Write for FaultyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.faults.check_space(&self.name)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl DiskFile for FaultyFile {
    fn sync(&mut self) -> io::Result<()> {
        self.faults.block_while_stalled();
        self.file.sync()
    }
}

/// A file whose reads fail with an error of the operating system.
struct UnreadableFile(Box<dyn DiskReader>, i32);

impl Read for UnreadableFile {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::from_raw_os_error(self.1))
    }
}

impl Seek for UnreadableFile {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

impl DiskReader for UnreadableFile {}

impl Disk for FaultyDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.0.create(name)?;
        Ok(Box::new(FaultyFile { name: name.into(), file, faults: self.1.clone() }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskReader>> {
        let file = self.0.open(name)?;
        Ok(match self.1.state().read_errors.get(name) {
            Some(os_error) => Box::new(UnreadableFile(file, *os_error)),
            None => file,
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.1.state().read_errors.remove(to);
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.0.names()
    }

    fn sync_names(&self) -> io::Result<()> {
        self.0.sync_names()
    }

    fn free(&self) -> Option<u64> {
        self.1.state().free
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path(name)
    }
}
