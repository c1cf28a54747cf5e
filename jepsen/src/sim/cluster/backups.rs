//! Backup files taken during a simulated run.
//!
//! Backups are real temporary files, which are deleted when the run ends. The `admin` module
//! writes them, and `scenarios::restore` checks that a new cluster can start from them.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use sixbells::storage::LogId;

#[doc(hidden)]
pub use crate::deprecated::backups::*;

/// A backup taken during a run. Clones share the file, which is deleted with the last clone.
#[derive(Clone, Debug)]
pub struct BackupFile {
    pub(crate) file: Arc<TempBackupFile>,
    /// When the backup was requested. It must contain every write acknowledged before this time.
    pub asked: Duration,
    /// The last log entry that the backup includes.
    pub last: LogId,
}

impl BackupFile {
    /// Returns the path of the backup file.
    pub fn path(&self) -> &Path {
        &self.file.0
    }
}

/// A temporary file that is deleted on drop.
#[derive(Debug)]
pub(crate) struct TempBackupFile(pub(crate) PathBuf);

impl Drop for TempBackupFile {
    fn drop(&mut self) {
        // Best effort: a leftover temporary file is harmless.
        let _ = fs::remove_file(&self.0);
    }
}

impl TempBackupFile {
    pub(crate) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        Self(env::temp_dir().join(format!("sixbells-sim-{}-{count}.backup", process::id())))
    }
}
