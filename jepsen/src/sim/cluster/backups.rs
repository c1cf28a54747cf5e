//! Backup files taken during a simulated run.
//!
//! Backups are real temporary files, which are deleted when the run ends. The `admin` module
//! writes them, and `scenarios::restore` checks that a new cluster can start from them.

use std::{
    env, fs,
    hash::{BuildHasher, RandomState},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use sixbells::storage::LogId;

/// A backup taken during a run. Clones share the file, which is deleted with the last clone.
#[derive(Clone, Debug)]
pub struct BackupFile {
    pub file: Arc<TempBackupFile>,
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
pub struct TempBackupFile(pub PathBuf);

impl Drop for TempBackupFile {
    fn drop(&mut self) {
        // Best effort: a leftover temporary file is harmless.
        let _ = fs::remove_file(&self.0);
    }
}

impl TempBackupFile {
    pub fn unique() -> Self {
        // Containers may share the directory, and their processes may have the same ID.
        let unique = RandomState::new().hash_one(());
        Self(env::temp_dir().join(format!("sixbells-sim-{unique:016x}.backup")))
    }
}
