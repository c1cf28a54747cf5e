//! Durable storage: what a node keeps in its data directory.
//!
//! | what | interface | real | for tests and simulations |
//! |---|---|---|---|
//! | the log, with the vote | [`LogStore`] | [`open_log`] | [`MemoryLog`], [`SteppedLog`] |
//! | snapshots, backups, and the node's [`Identity`] | [`Disk`] | [`OsDisk`] | [`MemoryDisk`] |
//!
//! Invariant: damage is an error that names the file. An unfinished write at the end of the log that was never acknowledged is cut off
//! and reported. Nothing else is repaired by forgetting.
//!
//! Does not: interpret payloads, know about openraft, or decide when to snapshot or purge.

pub(crate) mod backup;
mod belonging;
mod checksummed;
pub(crate) mod contents;
mod disk;
#[cfg(any(test, feature = "plant"))]
pub(crate) mod hostile;
mod identity;
mod lock;
pub(crate) mod log;
mod removal;
pub(crate) mod snapshots;
mod whole;
mod yielding;

pub use crate::base::ids::LogId;

pub use self::backup::Backup;
pub(crate) use self::belonging::{Belonging, Former, Peers, list};
pub(crate) use self::checksummed::Checksummed;
pub use self::disk::{Disk, DiskFile, DiskReader, MemoryDisk, OsDisk};
pub use self::identity::Identity;
pub use self::log::file_system::{FileSystem, Opening, OsFiles, RandomAccessFile};
pub(crate) use self::log::home::FORMAT as LOG_FORMAT_FILE;
pub use self::log::memory::MemoryLog;
pub(crate) use self::log::{
    gap::{Gap, Unfit},
    survey::Survey,
};
pub(crate) use self::snapshots::{
    Check, Examined, Layout, Pieces, Reading, Receiving, Saved, SnapshotFile, SnapshotMeta,
    SnapshotOrigin, Snapshots,
};

pub use self::log::stepped::{Batch, SteppedLog};
pub use self::log::{
    Done, LOG_FILE_BYTES, LogEngine, LogState, LogStore, Record, Vote,
    open::{open_log, open_log_sized},
};
