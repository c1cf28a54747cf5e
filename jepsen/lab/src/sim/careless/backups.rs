//! The operator's backup files, whose contents can be replaced while a node waits to restore them.

use std::{fs, io, path::Path, sync::Arc};

use sixbells_jepsen::internal::cluster::backups::TempBackupFile;

/// The numbers of the backup files.
pub(super) const FILES: [u64; 2] = [1, 2];

/// A file's first contents hold its number, and its second contents a value that is this much higher.
pub(super) const SECOND_CONTENTS_OFFSET: u64 = 10;

/// Returns the number of the file that can hold `value`.
pub(super) fn file_of(value: u64) -> u64 {
    value % SECOND_CONTENTS_OFFSET
}

/// Returns the idempotency key with which a backup's `value` was written.
pub(super) fn key_of(value: u64) -> String {
    format!("backup-{value}")
}

/// A backup file. Each of its possible contents is a journal with a single value.
#[derive(Clone)]
pub(super) struct Backup {
    pub(super) number: u64,
    file: Arc<TempBackupFile>,
    contents: Arc<[Vec<u8>]>,
}

impl Backup {
    /// Creates a file with the first of `contents`.
    pub(super) fn new(number: u64, contents: Vec<Vec<u8>>) -> io::Result<Self> {
        let file = Arc::new(TempBackupFile::unique());
        let backup = Self { number, file, contents: contents.into() };
        backup.overwrite()?;
        Ok(backup)
    }

    pub(super) fn path(&self) -> &Path {
        &self.file.0
    }

    /// Writes the other contents into the same file, as `cp` does.
    pub(super) fn overwrite(&self) -> io::Result<()> {
        fs::write(self.path(), self.other_contents())
    }

    /// Renames a file with the other contents to this one, as `sixbells backup` does.
    pub(super) fn replace(&self) -> io::Result<()> {
        let next = TempBackupFile::unique();
        fs::write(&next.0, self.other_contents())?;
        fs::rename(&next.0, self.path())
    }

    fn other_contents(&self) -> Vec<u8> {
        let current = fs::read(self.path()).unwrap_or_default();
        self.contents.iter().find(|contents| **contents != current).cloned().unwrap_or(current)
    }
}
