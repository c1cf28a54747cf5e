//! Reads a write-ahead log without writing, fsyncing or locking anything.
//!
//! The log's node may be running. Its appends and purges can then look like corruption, so a failed
//! scan is repeated, and is reported as corruption only if the node has stopped.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    LogEngine, LogState, Record,
    file_system::{FileSystem, OpenMode, OsFiles, read_file},
    index::{Segment, WalIndex},
    log_dir::{ENGINE_DIR, LogDir},
    records::WalReplay,
    scan::{ScannedSegment, scan_with},
    segments::{self, SegmentDir},
    wal::read_span,
};
use crate::{
    error::{Corruption, StartError},
    storage::{data_dir::require_log, lock},
};

const SCAN_ATTEMPTS: usize = 4;

/// How much of the log to read at a time.
const READ_BYTES: u64 = 1 << 20;

/// The entries that a log had when it was opened.
#[derive(Debug)]
pub(crate) struct ReadOnlyWal {
    dir: PathBuf,
    index: WalIndex,
    pub(crate) state: LogState,
}

impl ReadOnlyWal {
    pub(crate) fn open(data_dir: &Path) -> Result<Self, StartError> {
        let dir = data_dir.join(LogEngine::Wal.to_string());
        require_log(&dir)?;

        let mut attempts = 1;
        loop {
            let watermark = LogDir::peek_watermark(&dir, LogEngine::Wal);
            let before = watermark.as_ref().ok().copied();
            let error = match watermark.and_then(|watermark| Self::scan(&dir, watermark)) {
                Ok(wal) => return Ok(wal),
                Err(error) => error,
            };

            // Only a clean stop clears the process ID. Older builds never write one.
            let may_be_running = lock::read_pid(&dir.join(lock::LOCK_FILE)).is_some()
                || LogDir::peek_watermark(&dir, LogEngine::Wal).ok() != before;
            if !may_be_running {
                return Err(error);
            }
            if attempts == SCAN_ATTEMPTS {
                return Err(allow_for_running_node(&dir, error));
            }
            attempts += 1;
        }
    }

    fn scan(log_dir: &Path, watermark: u64) -> Result<Self, StartError> {
        let dir = log_dir.join(ENGINE_DIR);
        let context = |e| StartError::io(format!("read {}", dir.display()), e);
        let segment_dir = SegmentDir { files: Arc::new(OsFiles), dir: dir.clone() };
        let paths = segments::list(&segment_dir).map_err(context)?;

        let mut replay = WalReplay::default();
        let mut index = WalIndex::default();
        let read = |path: &Path| read_file(&OsFiles, path);
        let scanned = scan_with(&read, &dir, &paths, watermark, |record, location| {
            replay.apply(record)?;
            index.apply(record, location, &replay.state);
            Ok(())
        })?;
        if let (Some(reason), Some(first)) = (replay.missing_prefix(), paths.first()) {
            return Err(Corruption { file: first.clone(), offset: 0, reason }.into());
        }

        for ScannedSegment { path, start, .. } in scanned {
            let file = OsFiles.open(&path, OpenMode::Whole).map_err(context)?;
            index.add_segment(Segment { path, file, start_position: start });
        }
        Ok(Self { dir, index, state: replay.state })
    }

    /// Returns the next entries from `index` on, or none at the end of the log.
    pub(crate) fn read_from(&self, index: u64) -> Result<Vec<Record>, StartError> {
        let mut records = Vec::new();
        for span in self.index.locate(&(index..u64::MAX), READ_BYTES) {
            // The scan has verified these records, but a node may have reused their segment since.
            read_span(&span, &mut records).map_err(|e| {
                allow_for_running_node(&self.dir, StartError::io("read the log", e))
            })?;
        }
        Ok(records)
    }
}

/// Rewords an error that a running node could have caused, so that nobody replaces a healthy node.
fn allow_for_running_node(dir: &Path, error: StartError) -> StartError {
    let context = match error {
        StartError::Damaged(Corruption { file, offset, .. }) => {
            format!("read a valid record in {} at byte {offset}", file.display())
        }
        StartError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            format!("find all files of {}", dir.display())
        }
        error => return error,
    };
    let advice = "a running node may be changing the log. Read a copy of the data directory. If \
                  this is a copy, copy the directory again, and if this error repeats, copy \
                  another member's";
    StartError::io(context, io::Error::other(advice))
}
