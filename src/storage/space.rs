//! Decides how much disk space a node must keep free, so that deleting data can end a full disk.
//!
//! A delete frees nothing until a snapshot has replaced the old one and the log. So a node keeps a
//! *reserve* for the snapshot of half its state. The free space beyond that is its *room*, which
//! [limits new commands](crate::admission::disk_quota). While room is short, the node takes
//! snapshots early, and purges the log up to them.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use super::{Disk, DiskFile, Identity, snapshot_gc};

/// The space that a snapshot leaves to the log, which stops the node if it cannot be written.
pub(crate) const LOG_FLOOR_BYTES: u64 = 4 << 20;

/// The part of the reserve for that floor, for small commands, and for inexact measurements.
const MARGIN_BYTES: u64 = 8 << 20;

/// Deleted rows free pages within the table file, which the log cannot use. So tables keep this much
/// free until they have such pages, and then leave it to the log.
const TABLE_HEADROOM_BYTES: u64 = 16 << 20;

const SHORT_ROOM_BYTES: u64 = 4 << 20;

/// How much of a snapshot is written between two checks of the free space.
const CHECK_INTERVAL_BYTES: u64 = 1 << 20;

/// What the periodic check of a data directory has found.
#[derive(Debug, Default)]
pub(crate) struct DiskSample {
    pub(crate) free_bytes: Option<u64>,
    /// Like `free_bytes`, but an unfinished snapshot counts as free.
    pub(crate) usable_bytes: Option<u64>,
    pub(crate) free_inodes: Option<u64>,
    pub(crate) is_deleted: bool,
}

impl DiskSample {
    pub(crate) fn from_disk(disk: &dyn Disk) -> Self {
        let free_bytes = disk.free();
        Self {
            free_bytes,
            usable_bytes: free_bytes
                .map(|free| free.saturating_add(snapshot_gc::unfinished_bytes(disk))),
            free_inodes: disk.free_inodes(),
            is_deleted: Identity::is_missing(disk),
        }
    }
}

/// How a node has last saved its state.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SavedState {
    Snapshot { bytes: u64 },
    Tables { other_state_bytes: u64, reusable_bytes: u64 },
}

/// Returns the free space beyond the reserve. The `unsaved_bytes` of log may all have added data.
pub(crate) fn room(free_bytes: u64, saved: SavedState, unsaved_bytes: u64) -> u64 {
    let next_save = match saved {
        // Slightly more than half, because the log preallocates up to a sixteenth of the free space.
        SavedState::Snapshot { bytes } => (bytes + unsaved_bytes) / 16 * 9,
        // Pages may be only half full.
        SavedState::Tables { other_state_bytes, reusable_bytes } => {
            let written = 2 * (other_state_bytes + unsaved_bytes);
            (TABLE_HEADROOM_BYTES + written).saturating_sub(reusable_bytes)
        }
    };
    free_bytes.saturating_sub(MARGIN_BYTES + next_save)
}

pub(crate) fn is_short(room: Option<u64>) -> bool {
    room.is_some_and(|room| room < SHORT_ROOM_BYTES)
}

/// How soon to measure the free space again. Each measurement admits only a part of the room.
pub(crate) fn poll_interval(room: Option<u64>) -> Duration {
    Duration::from_secs(if room.is_some_and(|room| room < 16 << 30) { 1 } else { 5 })
}

/// Paces the snapshots that try to free space. Times are uptimes.
#[derive(Debug, Default)]
pub(crate) struct ReclaimBackoff {
    applied: u64,
    ended: Duration,
    pause: Duration,
}

impl ReclaimBackoff {
    /// Without new commands, an attempt can succeed only if something else has freed space.
    pub(crate) fn is_due(&self, applied: u64, now: Duration) -> bool {
        now >= self.ended + if applied == self.applied { 10 * self.pause } else { self.pause }
    }

    pub(crate) fn after_attempt(applied: u64, started: Duration, ended: Duration) -> Self {
        let pause = Duration::from_secs(1).max(4 * ended.saturating_sub(started));
        Self { applied, ended, pause }
    }
}

/// Creates a snapshot file, whose writes fail before they take the log's space.
pub(super) fn create_above_floor(
    disk: &Arc<dyn Disk>,
    name: &str,
) -> io::Result<Box<dyn DiskFile>> {
    Ok(Box::new(FileAboveFloor {
        file: disk.create(name)?,
        disk: disk.clone(),
        unchecked_bytes: 0,
    }))
}

struct FileAboveFloor {
    file: Box<dyn DiskFile>,
    disk: Arc<dyn Disk>,
    unchecked_bytes: u64,
}

impl Write for FileAboveFloor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unchecked_bytes += bytes.len() as u64;
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            if self.disk.free().is_some_and(|free| free < LOG_FLOOR_BYTES + bytes.len() as u64) {
                let text = "the remaining disk space is kept for the log";
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
            self.unchecked_bytes = 0;
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl DiskFile for FileAboveFloor {
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}
