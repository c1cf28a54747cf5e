//! The write-ahead log without threads, for deterministic simulation.
//!
//! [`SteppedLog`] runs the production log on a given [`FileSystem`], but leaves the writer thread's
//! steps to the caller. The simulator can thus insert delays and crashes between them:
//!
//! ```text
//! queue writes -> begin (write) -> sync (fsync) -> finish (run callbacks) -> begin ...
//! ```

use std::{fmt, io, ops::Range, path::Path, sync::Arc};

use super::{
    FlushCallback, LogEngine, LogState, LogStore, Record, Vote,
    group_commit::{Durability, GroupCommit, StorageEngine, catch_engine_panic},
    log_dir::LogDir,
    segments::AllocatorMode,
    wal::{self, Wal},
    write_buffer::WriteGroup,
};
use crate::{error::StartError, storage::FileSystem, types::ids::LogId};

/// The size of the entry cache. It is small so that simulations exercise disk reads too.
const CACHE_BYTES: usize = 4 << 10;

/// The [`LogEngine::Wal`] log without its background threads, so that a simulation can drive it
/// step by step.
pub struct SteppedLog(GroupCommit<Wal>);

/// A group of writes that share one fsync.
pub struct Batch {
    group: WriteGroup,
    result: io::Result<()>,
}

impl SteppedLog {
    /// Opens or creates a log in `dir`, with segments of `file_bytes` bytes. The parent directory
    /// must exist.
    ///
    /// # Errors
    /// Fails like [`open_log`](super::open::open_log), but never with [`StartError::Locked`]: the
    /// caller must ensure exclusive access.
    pub fn open(
        files: Arc<dyn FileSystem>,
        dir: &Path,
        file_bytes: u64,
    ) -> Result<Self, StartError> {
        match files.create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(StartError::io(format!("create {}", dir.display()), error));
            }
            _ => {}
        }
        let log_dir = LogDir::open_in(files, dir, LogEngine::Wal, None)?;
        let opened = wal::open(log_dir, file_bytes, AllocatorMode::Manual)?;
        Ok(Self(GroupCommit::without_thread(opened, CACHE_BYTES)))
    }

    /// Writes all queued operations without syncing. Returns `None` if no write is waiting or
    /// another batch is unfinished.
    pub fn begin(&self) -> Option<Batch> {
        let group = self.0.shared.try_take_group()?;
        let written = catch_engine_panic(|| self.0.engine.write(&group.ops, Durability::Buffered));
        Some(Batch { group, result: written.map(drop) })
    }

    /// Syncs a batch, and returns whether it is durable.
    pub fn sync(&self, batch: &mut Batch) -> bool {
        if batch.result.is_ok() && batch.group.needs_sync {
            // An empty write performs only the fsync.
            batch.result =
                catch_engine_panic(|| self.0.engine.write(&[], Durability::Synced)).map(drop);
        }
        batch.result.is_ok()
    }

    /// Invokes the batch's completion callbacks. If the batch failed, the log is closed.
    pub fn finish(&self, Batch { group, result }: Batch) {
        match result {
            Ok(()) => self.0.shared.complete_group(group.last_seq, group.callbacks),
            Err(error) => self.0.shared.fail(group.callbacks, &error),
        }
    }

    /// Performs one step of background maintenance: preallocating the next segment or removing an
    /// old one. Returns `false` if there is nothing to do.
    pub fn maintain_segments(&self) -> bool {
        self.0.engine.step()
    }
}

impl LogStore for SteppedLog {
    fn state(&self) -> LogState {
        self.0.state()
    }

    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        self.0.read(range, bytes_max)
    }

    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>> {
        self.0.read_recent(range, bytes_max)
    }

    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        self.0.append(records, done);
    }

    fn save_vote(&self, vote: Vote, done: FlushCallback) {
        self.0.save_vote(vote, done);
    }

    fn save_committed(&self, committed: LogId) {
        self.0.save_committed(committed);
    }

    fn truncate_after(&self, last: Option<LogId>, done: FlushCallback) {
        self.0.truncate_after(last, done);
    }

    fn purge(&self, upto: LogId, done: FlushCallback) {
        self.0.purge(upto, done);
    }
}

impl fmt::Debug for SteppedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let writes = self.group.callbacks.len();
        f.debug_struct("Batch").field("writes", &writes).field("result", &self.result).finish()
    }
}
