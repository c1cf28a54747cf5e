//! Opens the log in a data directory, with the engine that is asked for.

use std::{io, path::Path, sync::Arc};

use super::{
    LOG_FILE_BYTES, LogEngine, LogStore,
    commit::{self, GroupCommit},
    files::Pace,
    home::Home,
    sled, wal,
};
use crate::base::error::StartError;

/// Opens the log of this engine in `dir`, in a subdirectory with the engine's name. Creates the log if there is none.
/// Blocks on the disk.
///
/// Dropping the last reference writes what is queued, and frees the directory.
///
/// # Errors
/// - [`StartError::Locked`] if another process uses the log.
/// - [`StartError::Foreign`] if `dir` has another format, or another engine's log.
/// - [`StartError::Damaged`] if acknowledged data is missing or changed.
/// - [`StartError::Io`] if the disk fails.
///
/// An error leaves the disk unchanged, with two exceptions. An unfinished write at the end that was never
/// acknowledged is cut off. And sled repairs its own files while it opens. What it found damaged stays refused, but
/// copy the directory first if you want to look into it.
pub fn open_log(engine: LogEngine, dir: &Path) -> Result<Arc<dyn LogStore>, StartError> {
    open_log_sized(engine, dir, LOG_FILE_BYTES)
}

/// [`open_log`] with another file size, up to 1 GiB. Smaller files free space sooner, but cost more syncs. The engine
/// sled has one file and ignores this.
///
/// # Errors
/// As [`open_log`].
pub fn open_log_sized(
    engine: LogEngine,
    dir: &Path,
    file_bytes: u64,
) -> Result<Arc<dyn LogStore>, StartError> {
    for other in [LogEngine::Wal, LogEngine::Sled].into_iter().filter(|other| *other != engine) {
        Home::refuse_other(&dir.join(other.to_string()), engine)?;
    }
    let home = Home::open(&dir.join(engine.to_string()), engine)?;
    let started = match engine {
        LogEngine::Wal => start(wal::open(home, file_bytes, Pace::Thread)?),
        LogEngine::Sled => start(sled::open(home)?),
    };
    started.map_err(|e| StartError::io("start the log's writer thread", e))
}

fn start<E: commit::Engine>(opened: commit::Opened<E>) -> io::Result<Arc<dyn LogStore>> {
    Ok(Arc::new(GroupCommit::start(opened)?))
}
