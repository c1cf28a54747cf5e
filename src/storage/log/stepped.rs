//! The write-ahead log without threads, for a simulation.
//!
//! Owns [`SteppedLog`]: the same log as everywhere, whose disk does something when the caller says so. In: a
//! [`FileSystem`], the writes of a node, and the steps. Out: its `Done`s.
//!
//! ```text
//! writes ..  begin: writes all that waits  ..  sync  ..  finish: calls the Dones  ..  begin ..
//! ```
//!
//! Does not: wait, or know what time it is.

use std::{fmt, io, ops::Range, path::Path, sync::Arc};

use super::{
    Done, LogEngine, LogState, LogStore, Record, Vote,
    commit::{Engine, GroupCommit, guard},
    files::Pace,
    front::Group,
    home::Home,
    wal::{self, Wal},
};
use crate::{
    base::{error::StartError, ids::LogId},
    storage::FileSystem,
};

/// Written entries that are kept in memory. Few, so that the files are read, too.
const RECENT_BYTES: usize = 4 << 10;

/// The write-ahead log, driven step by step. It is the log of [`LogEngine::Wal`]; only its two threads are missing.
pub struct SteppedLog(GroupCommit<Wal>);

/// What was written at once, and is to be synced at once.
pub struct Batch {
    group: Group,
    result: io::Result<()>,
}

impl SteppedLog {
    /// Opens the log in a directory, or creates it. Its parent must be there. Each file of it has so many bytes.
    ///
    /// # Errors
    /// As [`open_log`](super::open::open_log), but never [`StartError::Locked`]: the caller must be the only user of the directory.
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
        let home = Home::open_in(files, dir, LogEngine::Wal, None)?;
        let opened = wal::open(home, file_bytes, Pace::Steps)?;
        Ok(Self(GroupCommit::without_thread(opened, RECENT_BYTES)))
    }

    /// Writes all that is queued, without a sync. `None` if no caller waits for it, or another batch is not finished.
    pub fn begin(&self) -> Option<Batch> {
        let group = self.0.shared.take()?;
        let written = guard(|| self.0.engine.write(&group.ops, false));
        Some(Batch { group, result: written.map(drop) })
    }

    /// Makes a batch durable. Whether it is.
    pub fn sync(&self, batch: &mut Batch) -> bool {
        if batch.result.is_ok() && batch.group.sync {
            batch.result = guard(|| self.0.engine.write(&[], true)).map(drop);
        }
        batch.result.is_ok()
    }

    /// Tells those who wait for a batch what came of it. If it is not durable, the log has failed, and is closed.
    pub fn finish(&self, Batch { group, result }: Batch) {
        match result {
            Ok(()) => self.0.shared.ended(group.upto, group.dones),
            Err(error) => self.0.shared.fail(group.dones, &error),
        }
    }

    /// Does a piece of what is done beside the log: makes the next file ready, or removes an old one. `false` if there is
    /// nothing to do.
    pub fn keep_files(&self) -> bool {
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

    fn append(&self, records: Vec<Record>, done: Done) {
        self.0.append(records, done);
    }

    fn save_vote(&self, vote: Vote, done: Done) {
        self.0.save_vote(vote, done);
    }

    fn save_committed(&self, committed: LogId) {
        self.0.save_committed(committed);
    }

    fn truncate_after(&self, last: Option<LogId>, done: Done) {
        self.0.truncate_after(last, done);
    }

    fn purge(&self, upto: LogId, done: Done) {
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
        let writes = self.group.dones.len();
        f.debug_struct("Batch").field("writes", &writes).field("result", &self.result).finish()
    }
}
