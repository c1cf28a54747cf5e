//! The log: its interface and its types. `wal` and `sled` are its engines, and `commit` gives both one sync for many writes.
//!
//! Owns the types of the log ([`Vote`], [`Record`]) and the trait [`LogStore`]. A log store keeps the
//! vote, the committed position and the entries in ONE ordered stream of writes. What survives a crash is always a
//! prefix of that stream.
//!
//! In: ordered writes, each with a [`Done`] that is called once the write is on disk.
//! Out: records by index, and the [`LogState`] that was found on opening.
//!
//! Invariants
//! - A write can be read as soon as its call returns. It is durable only when its `Done` is called with `Ok`.
//! - `Done`s are called in the order of their writes. One sync may serve many.
//! - Entries have no gaps: `purged.index + 1 ..= last.index`.
//! - A failed write closes the store. Its `Done` and every later one get the error. A failed sync is never retried,
//!   because the kernel may have dropped the dirty pages (fsyncgate).
//! - Damage is an error that names the file and the offset. An unfinished write at the end that was never
//!   acknowledged is cut off and reported. Nothing else is repaired by forgetting.
//!
//! Does not: interpret payloads, know about openraft, or decide when to snapshot or purge.

mod blocks;
pub(super) mod cached;
mod commit;
pub(super) mod file_system;
mod files;
mod front;
pub(super) mod gap;
pub(super) mod home;
pub(super) mod index;
pub(super) mod memory;
pub(crate) mod open;
pub(super) mod records;
pub(super) mod scan;
mod sled;
pub(super) mod slot;
mod state;
pub(super) mod stepped;
pub(super) mod survey;
mod wal;

use std::{cmp::Ordering, fmt, io, ops::Range, str::FromStr};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::ids::LogId;

/// A node's vote, and whether a quorum agreed. A node that forgets its vote could elect two leaders in one term, so
/// the vote is durable before it is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term of the election.
    pub term: u64,
    /// The candidate that got the vote.
    pub voted_for: u64,
    /// Whether a quorum voted for the candidate. Then it is the leader of the term.
    pub committed: bool,
}

impl PartialOrd for Vote {
    /// Two candidates of one term cannot be compared, because a node may not change its vote. But once a quorum has
    /// voted for one, that one is greater, and all nodes follow it.
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        match self.term.cmp(&other.term) {
            Ordering::Equal if self.committed != other.committed => {
                Some(self.committed.cmp(&other.committed))
            }
            Ordering::Equal if self.voted_for != other.voted_for => None,
            unequal => Some(unequal),
        }
    }
}

/// One log entry as the store sees it: a position and bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The entry's position.
    pub id: LogId,
    /// The entry's content. The network and the state machine share it without a copy.
    pub payload: Bytes,
}

/// What a log store holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LogState {
    /// The last vote that was saved.
    pub vote: Option<Vote>,
    /// The last committed position that was saved. More may be committed by now, never less.
    pub committed: Option<LogId>,
    /// The last entry that was purged.
    pub purged: Option<LogId>,
    /// The last entry. If the log is empty, this equals `purged`.
    pub last: Option<LogId>,
}

/// Called exactly once, when a write is durable or has failed. This may happen on any thread, and before the call
/// with the write returns. Must not block.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The log. Its methods do not wait for the disk, except `read`. One writer calls them at a time. [`LogStore::read`]
/// and [`LogStore::state`] may run on other threads meanwhile.
pub trait LogStore: Send + Sync + fmt::Debug + 'static {
    /// What the store holds, including writes that are not durable yet.
    fn state(&self) -> LogState;

    /// Returns the existing entries of `range`, oldest first. Stops once the payloads exceed `bytes_max`, but returns
    /// at least one entry if there is any. May read the disk.
    ///
    /// # Errors
    /// Damage (`InvalidData`, with file and offset) or an IO error. The store is unchanged.
    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>>;

    /// Returns what [`read`](Self::read) would, if that does not need the disk. Never waits.
    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>>;

    /// Appends entries after the last one. Without records, this is a barrier: `done` is called once everything
    /// before it is durable.
    fn append(&self, records: Vec<Record>, done: Done);

    /// Saves the vote.
    fn save_vote(&self, vote: Vote, done: Done);

    /// Saves the committed position, in order with the other writes, but without its own sync.
    fn save_committed(&self, committed: LogId);

    /// Removes every entry after `last`, or all entries if it is `None`.
    fn truncate_after(&self, last: Option<LogId>, done: Done);

    /// Removes every entry up to `upto`, including it. If `upto` is beyond the last entry, the log is then empty and
    /// continues after `upto`.
    fn purge(&self, upto: LogId, done: Done);
}

/// The engine that keeps the log on disk. A directory always keeps its first engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogEngine {
    /// A write-ahead log in files of [`LOG_FILE_BYTES`], with a checksum for every record. The next file is made
    /// while the newest one fills, so that a sync need not record a new length. Purging frees whole files.
    #[default]
    Wal,
    /// The embedded store sled, with our own checksums and syncs. Purge a little, often, because it does not free
    /// purged space at once.
    Sled,
}

impl fmt::Display for LogEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LogEngine::Wal => "wal",
            LogEngine::Sled => "sled",
        })
    }
}

impl FromStr for LogEngine {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "wal" => Ok(LogEngine::Wal),
            "sled" => Ok(LogEngine::Sled),
            _ => Err(format!("unknown log engine {name:?}; use \"wal\" or \"sled\"")),
        }
    }
}

/// The size of a file of the write-ahead log. The first one has 1 MiB.
pub const LOG_FILE_BYTES: u64 = 16 << 20;

/// The largest size of a file.
const FILE_BYTES_MAX: u64 = 1 << 30;
