//! Durable storage for a node's log, snapshots and identity.
//!
//! Most applications only need [`Builder::data_dir`](crate::Builder::data_dir). These traits let
//! tests and simulations substitute their own storage.
//!
//! | Data | Trait | Production | Tests and simulations |
//! |---|---|---|---|
//! | Log and vote | [`LogStore`] | [`open_log`] | [`MemoryLog`], [`SteppedLog`] |
//! | Snapshots, backups and [`Identity`] | [`Disk`] | [`OsDisk`] | [`MemoryDisk`] |
//!
//! Corruption is reported as an error that identifies the file. The only data that loading
//! discards is an unacknowledged torn write at the end of the log, which is truncated and reported.
//!
//! This layer treats payloads as opaque and is independent of openraft. Its callers decide when to
//! take snapshots and purge the log.

mod atomic_file;
pub(crate) mod backup;
mod checksum_writer;
mod cluster_meta;
mod cooperative_io;
pub(crate) mod data_dir;
mod disk;
pub(crate) mod executable;
// The `plant` feature enables the test kit's hooks, such as bug injection and fuzz targets.
#[cfg(any(test, feature = "plant"))]
pub(crate) mod fuzz;
pub(crate) mod identity;
mod lock;
pub(crate) mod log;
pub(crate) mod markers;
pub(crate) mod skip_files;
mod snapshot_gc;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod state_record;

pub use crate::types::ids::LogId;

pub use self::backup::Backup;
pub(crate) use self::checksum_writer::ChecksumWriter;
pub(crate) use self::cluster_meta::{ClusterMeta, Peers, PreviousCluster, format_peers};
pub(crate) use self::disk::VolatileFileSystem;
pub use self::disk::{Disk, DiskFile, DiskReader, MemoryDisk, OsDisk};
pub use self::identity::Identity;
pub use self::log::file_system::{FileSystem, OpenMode, OsFiles, RandomAccessFile};
pub(crate) use self::log::log_dir::FORMAT_FILE as LOG_FORMAT_FILE;
pub use self::log::memory::MemoryLog;
pub(crate) use self::log::{
    corrupt_range::{CorruptRange, RepairError},
    repair::WalRepair,
};
pub(crate) use self::snapshots::{
    InspectedSnapshot, PartialSnapshot, ReadBackCheck, ReadPacing, SnapshotFile, SnapshotLayout,
    SnapshotMeta, SnapshotOrigin, SnapshotReader, SnapshotState, SnapshotStore,
};

pub use self::log::stepped::{Batch, SteppedLog};
pub use self::log::{
    FlushCallback, LOG_FILE_BYTES, LogEngine, LogState, LogStore, Record, Vote,
    open::{open_log, open_log_sized},
};

/// Returns the callback for a log write whose caller does not wait for the fsync.
pub(crate) fn ignore_flush_result() -> FlushCallback {
    Box::new(drop)
}
