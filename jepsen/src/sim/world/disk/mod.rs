//! A simulated disk that models crashes, failed fsyncs, exhausted space, read errors and bit rot.
//!
//! [`SimDisk`] implements the library's [`Disk`] for one host, and outlives that host's processes.
//! Its root directory holds snapshots and metadata, and a subdirectory holds the write-ahead log. A
//! snapshot is reported to the oracles when it is renamed to its final name.
//!
//! # Fault model
//!
//! - A process exit does not lose completed writes.
//! - A power loss keeps all fsynced data. Each dirty sector keeps an arbitrary version, and an
//!   arbitrary subset of unsynced directory updates survives.
//! - A failed fsync persists an arbitrary subset of the dirty sectors, although reads still return
//!   all of them ("fsyncgate"). A later fsync succeeds without rewriting the lost sectors.
//! - Truncation is durable immediately.
//! - After a power loss, or a kill during an operation, every operation fails until
//!   [`boot`](SimDisk::boot) is called.
//! - A read error is `EIO`. It affects one read, or every read of one file.
//! - Bit rot affects only fsynced data, so a node can tell it from a torn write.
//!
//! Operations take no simulated time. The simulated log and blocking tasks add the latency.

mod content;
mod extents;
pub(crate) mod file_system;
mod fs_state;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    io::{self, Cursor, Read, Seek, Write},
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::storage::{
    Disk, DiskFile, DiskReader, FileSystem as _, LogId, OpenMode, RandomAccessFile,
};

use self::{
    content::SECTOR_BYTES,
    fs_state::{FsState, random_up_to},
};
use super::Stream;
use crate::{
    machine::digest::digest,
    sim::{Host, Observation, world},
};

/// One host's disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct SimDisk {
    node: Host,
    fsync_latency: Range<Duration>,
    state: Arc<Mutex<DiskState>>,
}

struct DiskState {
    fs: FsState,
    latency_factor: u32,
    /// What interrupts an operation, and how many others complete first.
    interruption: Option<(Interruption, u32)>,
    /// How many reads succeed before one fails.
    read_fails_after: Option<u32>,
    /// The inode number of a file whose reads all fail.
    unreadable_file: Option<u64>,
    /// The number of reads that have failed.
    failed_reads: u64,
    /// The injected bug, which suppresses one kind of error.
    bug: Option<InjectedDiskBug>,
    /// Whether an error was suppressed, so that data reported as durable may not be.
    error_suppressed: bool,
    /// The number of processes that have opened the log.
    generation: u64,
    on_rename: Option<RenameCallback>,
}

#[derive(Clone, Copy)]
enum Interruption {
    PowerLoss,
    Kill,
}

type RenameCallback = Arc<dyn Fn(&SimDisk) + Send + Sync>;

/// An injected bug that hides disk errors from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedDiskBug {
    /// A failed fsync is reported as successful.
    IgnoreFsyncError,
    /// A write to a full disk is reported as successful.
    IgnoreDiskFull,
}

fn power_failure() -> io::Error {
    io::Error::other("the power failed")
}

/// What the operating system reports for a bad sector: `EIO`, or `ERROR_CRC` on Windows.
const READ_ERROR: i32 = if cfg!(windows) { 23 } else { 5 };

impl SimDisk {
    /// Creates an empty disk whose fsync latency is drawn from `sync`.
    pub fn new(node: Host, sync: Range<Duration>) -> Self {
        Self {
            node,
            fsync_latency: sync,
            state: Arc::new(Mutex::new(DiskState::new(FsState::default()))),
        }
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the disk, or fails if it has no power.
    fn lock_powered(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.lock();
        if state.fs.powered_off { Err(power_failure()) } else { Ok(state) }
    }

    /// Runs one mutating operation. If an interruption is due, runs only the partial form of the
    /// operation and then kills the host.
    fn run_op<T>(
        &self,
        partial: impl FnOnce(&mut FsState),
        complete: impl FnOnce(&mut FsState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.lock_powered()?;
        let interruption = match &mut state.interruption {
            None => return complete(&mut state.fs),
            Some((interruption, 0)) => *interruption,
            Some((_, remaining)) => {
                *remaining -= 1;
                return complete(&mut state.fs);
            }
        };

        partial(&mut state.fs);
        drop(state);
        match interruption {
            Interruption::PowerLoss => {
                self.crash();
                world::trace("power", self.node, || format!("fails on node {}", self.node));
                world::reach("power failed during a disk operation");
            }
            Interruption::Kill => {
                self.exit();
                // The process runs on until its task yields, and must not reach the disk meanwhile.
                self.lock().fs.powered_off = true;
                world::trace("kill", self.node, || format!("hits node {}", self.node));
                world::reach("a process was killed during a disk operation");
            }
        }
        world::kill(self.node);
        Err(power_failure())
    }

    fn write(&self, file: u64, bytes: &[u8], offset: Option<usize>) -> io::Result<()> {
        let partial = |fs: &mut FsState| {
            let start = offset.or_else(|| Some(fs.file_by_inode(file).ok()?.bytes.len()));
            // Round down, because sector writes are atomic.
            let end = start.unwrap_or(0) + random_up_to(bytes.len());
            let written = (end / SECTOR_BYTES * SECTOR_BYTES).saturating_sub(start.unwrap_or(0));
            // The power failure supersedes an out-of-space error.
            drop(fs.write(file, &bytes[..written.min(bytes.len())], offset));
        };
        self.run_op(partial, |fs| fs.write(file, bytes, offset))
    }

    fn sync(&self, file: u64) -> io::Result<()> {
        self.run_op(|_| {}, |fs| fs.sync(file))
    }

    /// Returns an independent copy of the disk's current contents.
    pub fn copy(&self) -> Self {
        let state = DiskState::new(self.lock().fs.clone());
        Self { state: Arc::new(Mutex::new(state)), ..self.clone() }
    }

    /// Returns the size of the log's files.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.lock().fs.bytes_under(file_system::WAL_DIR)
    }

    /// Returns the size of the snapshots.
    pub fn snapshot_bytes(&self) -> u64 {
        self.lock().fs.bytes_under("snapshot-")
    }

    /// Restores power.
    pub fn boot(&self) {
        self.lock().fs.powered_off = false;
    }

    /// Cuts power, which keeps all fsynced data and a random part of the rest.
    pub fn crash(&self) {
        self.lock().lose_power();
    }

    /// Simulates a process exit, which loses only the data that a failed fsync dropped.
    ///
    /// This drops the cache of the root directory's files, as the library's real disk does when it
    /// is opened. The log must drop the cache of its own files.
    pub fn exit(&self) {
        let mut state = self.lock();
        state.interruption = None;
        state.fs.drop_cache("");
    }

    /// Schedules a power failure that interrupts the operation after the next `operations`.
    pub fn crash_after(&self, operations: u32) {
        self.lock().interruption = Some((Interruption::PowerLoss, operations));
    }

    /// Like [`crash_after`](Self::crash_after), but only kills the process.
    pub fn kill_after(&self, operations: u32) {
        self.lock().interruption = Some((Interruption::Kill, operations));
    }

    /// Makes the read after the next `reads` fail.
    pub fn fail_read_after(&self, reads: u32) {
        self.lock().read_fails_after = Some(reads);
    }

    /// Makes every read of the newest snapshot fail, if there is one.
    pub fn make_snapshot_unreadable(&self) {
        let mut state = self.lock();
        let newest =
            state.fs.names().filter(|name| parse_snapshot_name(name).is_some()).max().cloned();
        state.unreadable_file = newest.and_then(|name| Some(state.fs.file(&name).ok()?.0));
    }

    /// Makes the next fsync fail, which may lose any of the file's dirty sectors.
    pub fn fail_next_sync(&self) {
        self.lock().fs.fail_next_sync = true;
    }

    /// Limits the free disk space to `bytes`.
    pub fn fill(&self, bytes: u64) {
        self.lock().fs.free_bytes = Some(bytes);
    }

    /// Sets the size of the volume. The node can then measure its free space, and regain some.
    pub fn set_capacity(&self, bytes: u64) {
        self.lock().fs.capacity = Some(bytes);
    }

    /// Returns the space that the files take.
    pub fn used_bytes(&self) -> u64 {
        self.lock().fs.used_bytes()
    }

    /// Returns the space that the table file takes, if there is one.
    pub fn tables_bytes(&self) -> Option<u64> {
        Some(self.lock().fs.file(TABLES_FILE).ok()?.1.allocated.total_bytes())
    }

    /// Removes the limit that [`fill`](Self::fill) has set.
    pub fn free(&self) {
        self.lock().fs.free_bytes = None;
    }

    /// Multiplies the fsync latency by `factor`.
    pub fn slow(&self, factor: u32) {
        self.lock().latency_factor = factor;
    }

    /// Cancels all pending faults and restores normal latency and disk space.
    pub fn heal(&self) {
        let mut state = self.lock();
        state.latency_factor = 1;
        state.interruption = None;
        state.read_fails_after = None;
        state.unreadable_file = None;
        state.fs.fail_next_sync = false;
        state.fs.free_bytes = None;
    }

    /// Whether an fsync failure or a read error is pending, or disk space is limited.
    pub fn is_failing(&self) -> bool {
        let state = self.lock();
        state.fs.fail_next_sync || state.read_fails_after.is_some() || state.fs.free_bytes.is_some()
    }

    pub(crate) fn failed_reads(&self) -> u64 {
        self.lock().failed_reads
    }

    /// Returns the same disk, attached to another host.
    pub(crate) fn attached_to(&self, node: Host) -> Self {
        Self { node, ..self.clone() }
    }

    /// Calls `callback` after every rename in the root directory, which is how a node replaces its
    /// metadata.
    pub fn on_rename(&self, callback: impl Fn(&Self) + Send + Sync + 'static) {
        self.lock().on_rename = Some(Arc::new(callback));
    }

    /// Erases all files.
    pub fn wipe(&self) {
        self.lock().fs.wipe();
        world::observe(&Observation::Wiped { node: self.node });
    }

    /// Looks for a file without counting as a disk operation, which could trigger a fault.
    pub(crate) fn has_file(&self, file: &str) -> bool {
        self.lock().fs.names().any(|name| name == file)
    }

    /// Flips one bit in a file that is read at startup, and returns the file's name. Returns `None`
    /// if no such file has durable data.
    pub fn rot(&self) -> Option<String> {
        self.flip_bit().map(|(file, _)| file)
    }

    /// Whether a node must start even if `file` is corrupt.
    pub(crate) fn is_optional(file: &str) -> bool {
        ["attempt", "fenced", "healed", "moved", "panicked"].contains(&file)
    }

    pub(crate) fn flip_bit(&self) -> Option<(String, usize)> {
        let mut state = self.lock();
        // Startup reads only the newest snapshot. The names sort by log position.
        let newest =
            state.fs.names().filter(|name| parse_snapshot_name(name).is_some()).max().cloned();
        state.fs.flip_bit(|name| match name.contains('/') {
            // Skip the log's spare files, which are reused without being read.
            true => name.ends_with(".wal") || name.ends_with("/format"),
            // Table rows and their checksums are read on demand rather than at startup. The state
            // hash is optional and nearly always there, so it would waste many faults. Startup
            // never reads a file that a crash has left under its temporary name.
            false => {
                !name.starts_with(TABLES_FILE)
                    && name != "state-hash"
                    && !name.starts_with("temporary")
                    && !name.ends_with(".new")
                    && (parse_snapshot_name(name).is_none() || newest.as_deref() == Some(name))
            }
        })
    }

    /// Flips one bit in the newest snapshot. Returns `None` if there is no snapshot.
    pub fn corrupt_snapshot(&self) -> Option<()> {
        let mut state = self.lock();
        let newest =
            state.fs.names().filter(|name| parse_snapshot_name(name).is_some()).max().cloned()?;
        state.fs.flip_bit(|name| name == newest).map(drop)
    }

    /// Applies `change` to the contents of the tables file. Returns `None` if there is no such
    /// file.
    pub fn corrupt_tables<T>(&self, change: impl FnOnce(&mut [u8]) -> T) -> Option<T> {
        Some(change(&mut self.lock().fs.file(TABLES_FILE).ok()?.1.bytes))
    }

    /// Returns a file's contents as a process would read them.
    #[cfg(test)]
    pub(crate) fn read_all(&self, name: &str) -> Vec<u8> {
        self.lock().fs.file(name).map(|(_, content)| content.bytes.clone()).unwrap_or_default()
    }

    /// Draws the latency of an fsync that starts now.
    pub(crate) fn sync_time(&self) -> Duration {
        let time = world::draw_duration(Stream::Disk, self.fsync_latency.clone());
        let stalled = world::disk_busy_until(self.node).saturating_sub(world::now());
        stalled + time * self.lock().latency_factor
    }
}

impl DiskState {
    fn new(fs: FsState) -> Self {
        Self {
            fs,
            latency_factor: 1,
            interruption: None,
            read_fails_after: None,
            unreadable_file: None,
            failed_reads: 0,
            bug: None,
            error_suppressed: false,
            generation: 0,
            on_rename: None,
        }
    }

    fn lose_power(&mut self) {
        self.interruption = None;
        self.fs.lose_power();
    }

    /// Counts a read of `file`, and returns its error if one is due.
    fn check_read(&mut self, file: u64) -> io::Result<()> {
        let is_due = self.read_fails_after == Some(0);
        self.read_fails_after = self.read_fails_after.and_then(|reads| reads.checked_sub(1));
        if is_due || self.unreadable_file == Some(file) {
            world::reach("a read failed");
            self.failed_reads += 1;
            return Err(io::Error::from_raw_os_error(READ_ERROR));
        }
        Ok(())
    }
}

/// The name of the file that stores table rows.
const TABLES_FILE: &str = "tables";

/// Parses the last log ID from a snapshot's file name.
fn parse_snapshot_name(name: &str) -> Option<LogId> {
    let mut numbers = name.strip_prefix("snapshot-")?.split('-');
    let mut number = || u64::from_str_radix(numbers.next()?, 16).ok();
    Some(LogId { term: number()?, index: number()? })
}

struct SimFile {
    disk: SimDisk,
    file: u64,
}

impl Write for SimFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.disk.write(self.file, bytes, None).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn sync(&mut self) -> io::Result<()> {
        self.disk.sync(self.file)
    }
}

/// Reads a copy of the file that was taken when it was opened.
struct SimReader {
    disk: SimDisk,
    file: u64,
    copy: Cursor<Vec<u8>>,
}

impl Read for SimReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.disk.lock().check_read(self.file)?;
        self.copy.read(buffer)
    }
}

impl Seek for SimReader {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.copy.seek(to)
    }
}

impl DiskReader for SimReader {}

impl Disk for SimDisk {
    fn free(&self) -> Option<u64> {
        self.lock().fs.unused_capacity()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.run_op(|_| {}, |fs| Ok(fs.create(name)))?;
        Ok(Box::new(SimFile { disk: self.clone(), file }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskReader>> {
        let mut state = self.lock_powered()?;
        let (file, content) = state.fs.file(name)?;
        let copy = Cursor::new(content.bytes.clone());
        Ok(Box::new(SimReader { disk: self.clone(), file, copy }))
    }

    fn open_in_place(&self, name: &str) -> io::Result<Option<Arc<dyn RandomAccessFile>>> {
        file_system::SimFileSystem::for_current_process(self)
            .open(&self.path(name), OpenMode::Created)
            .map(Some)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let rename = |fs: &mut FsState| {
            fs.rename(from, to)?;
            Ok(digest(&fs.file(to)?.1.bytes))
        };
        let hash = self.run_op(|_| {}, rename)?;
        let on_rename = self.lock().on_rename.clone();
        if let Some(callback) = on_rename {
            callback(self);
        }
        if to == TABLES_FILE {
            world::reach("tables were stored on disk");
        }
        if let Some(last) = parse_snapshot_name(to) {
            let node = self.node;
            let name = to.to_owned();
            world::trace("snapshot", hash, || format!("{name} on node {node}"));
            world::reach(match to.ends_with("-built") {
                true => "a snapshot was built",
                false => "a snapshot was received",
            });
            // Different application versions may encode the same state differently.
            let hash = if world::is_mixed() { 0 } else { hash };
            world::observe(&Observation::Snapshot { node, name, last, hash });
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.run_op(|_| {}, |fs| fs.remove(name))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let is_file = |name: &&String| !name.contains('/') && *name != file_system::WAL_DIR;
        Ok(self.lock_powered()?.fs.names().filter(is_file).cloned().collect())
    }

    fn sync_names(&self) -> io::Result<()> {
        let sync = |fs: &mut FsState| {
            fs.sync_names("");
            Ok(())
        };
        self.run_op(|_| {}, sync)
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("(disk of node {})", self.node)).join(name)
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").field("node", &self.node).finish_non_exhaustive()
    }
}
