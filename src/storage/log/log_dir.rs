//! The directory of a log engine.
//!
//! [`LogDir`] manages three files next to the `log/` subdirectory, which holds the engine's data:
//!
//! - "lock" is locked before anything is read or truncated, and until the engine is dropped.
//! - "format" is one line with the engine, format version and checksum. It is named "creating"
//!   until the log has been fully created. Without a format file, the directory therefore holds
//!   either an interrupted creation, which is discarded, or foreign files, which are rejected.
//! - "witness" holds the durable watermark, in a unit that the engine chooses. A log that ends
//!   below its watermark has lost acknowledged data, which is corruption and must not be mistaken
//!   for a torn write.
//!
//! The watermark is written after each fsync of the log and before the callbacks run, but is not
//! itself fsynced. After a power failure it may be a few seconds old. That weakens the check but is
//! safe, because the watermark never runs ahead of the durable log.
//!
//! If the file is corrupt, the watermark is [unknown](UNKNOWN_WATERMARK). A write-ahead log then opens
//! only if no record is torn or corrupt, but the loss of its last records, whole, goes undetected.
//! sled does not reveal torn records, so its log does not open.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    LogEngine,
    file_system::{self, FileSystem, OpenMode, OsFiles, RandomAccessFile, exists, read_file},
};
use crate::{
    error::{Corruption, StartError},
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    storage::{disk::create_private_dir, lock},
};

const MAGIC: &str = "sixbells-log";
/// The file that names the log's engine and format version. It is durable before the log is used.
pub(crate) const FORMAT_FILE: &str = "format";
const CREATING_FILE: &str = "creating";
const WATERMARK_FILE: &str = "witness";
pub(super) const ENGINE_DIR: &str = "log";

/// Stands for the watermark of a corrupt file. Any record may have been acknowledged, so none can be
/// discarded as a torn write.
pub(super) const UNKNOWN_WATERMARK: u64 = u64::MAX;

/// An open log directory, with its lock and durable watermark.
#[derive(Debug)]
pub(crate) struct LogDir {
    pub(crate) fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    engine: LogEngine,
    watermark_file: Arc<dyn RandomAccessFile>,
    watermark: u64,
    is_new: bool,
    /// `None` where no other process can open the directory, as in a simulation.
    _lock: Option<lock::DirLock>,
}

impl LogDir {
    /// Creates the directory if necessary, locks it, checks its format and reads the watermark.
    pub(crate) fn open(dir: &Path, engine: LogEngine) -> Result<Self, StartError> {
        if !dir.join(lock::LOCK_FILE).exists() {
            // No node has used the directory, so it may belong to another program. Check that
            // before creating anything in it.
            Self::check_existing_log(&OsFiles, dir, engine)?;
        }
        create_private_dir(dir)
            .map_err(|e| StartError::io(format!("open log directory {}", dir.display()), e))?;
        let dir_lock = lock::DirLock::acquire(dir)?;
        Self::open_in(Arc::new(OsFiles), dir, engine, Some(dir_lock))
    }

    /// Like [`open`](Self::open), but the directory must exist and the caller must ensure exclusive
    /// access.
    pub(crate) fn open_in(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        engine: LogEngine,
        _lock: Option<lock::DirLock>,
    ) -> Result<Self, StartError> {
        let context = |e| StartError::io(format!("open log directory {}", dir.display()), e);
        // Evict the files from the page cache, which may hold data that a failed fsync never wrote.
        // Injected bug: skip the eviction.
        if !bug_injected(Bug::CacheBelieved) {
            fs.forget(dir).map_err(context)?;
        }
        let is_new = !Self::check_existing_log(&*fs, dir, engine)?;
        if is_new {
            Self::start_creation(&*fs, dir).map_err(context)?;
        }
        let mode = if is_new { OpenMode::Created } else { OpenMode::Existing };
        let (watermark_file, watermark) =
            Self::open_watermark(&*fs, &dir.join(WATERMARK_FILE), engine, mode)?;
        Ok(Self { fs, dir: dir.to_owned(), engine, watermark_file, watermark, is_new, _lock })
    }

    /// Checks the format of an existing log and returns its watermark, without writing or locking.
    pub(super) fn peek_watermark(dir: &Path, engine: LogEngine) -> Result<u64, StartError> {
        Self::check_existing_log(&OsFiles, dir, engine)?;
        Ok(Self::open_watermark(&OsFiles, &dir.join(WATERMARK_FILE), engine, OpenMode::Whole)?.1)
    }

    /// Fails if `dir`, the directory of an engine other than `configured`, contains a log.
    pub(crate) fn check_no_other_engine(
        dir: &Path,
        configured: LogEngine,
    ) -> Result<(), StartError> {
        let file = dir.join(FORMAT_FILE);
        if !file.try_exists().map_err(|e| StartError::io(format!("{}", file.display()), e))? {
            return Ok(());
        }
        let reason = format!(
            "the directory contains the log of another engine; the configured engine is \
             {configured}"
        );
        Err(StartError::Foreign { file, reason })
    }

    /// Returns the subdirectory for the engine's files.
    pub(crate) fn engine_dir(&self) -> PathBuf {
        self.dir.join(ENGINE_DIR)
    }

    /// Returns whether the log has yet to be created. If so, the engine starts empty and then calls
    /// [`Self::finish_creation`].
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the durable watermark as of when the directory was opened.
    pub(crate) fn watermark(&self) -> u64 {
        self.watermark
    }

    /// Completes the log's creation by writing the format file. The engine's files must be durable.
    pub(crate) fn finish_creation(&mut self, watermark: u64) -> Result<(), StartError> {
        let context = |e| StartError::io(format!("create log directory {}", self.dir.display()), e);
        self.set_watermark(watermark).map_err(context)?;
        let fs = &*self.fs;
        self.watermark_file.sync().map_err(context)?;
        // Fsync both directories, so that all files exist before the format file does.
        fs.sync_names(&self.engine_dir()).map_err(context)?;
        fs.sync_names(&self.dir).map_err(context)?;
        let write = || {
            // The rename is atomic, so a crash cannot leave a partial format file.
            let creating = self.dir.join(CREATING_FILE);
            write_and_sync(fs, &creating, format_line(self.engine).as_bytes())?;
            fs.rename(&creating, &self.dir.join(FORMAT_FILE))?;
            self.sync_dir_and_parent()
        };
        write().map_err(context)?;
        self.is_new = false;
        Ok(())
    }

    /// Completes the opening of an existing log, which is verified and durable up to `watermark`.
    pub(crate) fn finish_opening(&self, watermark: u64) -> io::Result<()> {
        if self.watermark == UNKNOWN_WATERMARK {
            let file = self.dir.join(WATERMARK_FILE);
            tracing::warn!(
                file = %file.display(),
                "the file that records the log's durable offset was corrupt, and has been rewritten \
                 because every log record is intact; check this disk"
            );
            self.watermark_file.set_length(0)?;
            self.set_watermark(watermark)?;
            // Otherwise a power loss could leave the corrupt file beside an ordinary torn write.
            self.watermark_file.sync()?;
        }
        self.set_watermark(watermark)?;

        // The last process may have been killed between a rename and its fsync. This one relies on
        // the names that it finds: the format file's, and those in the data directory.
        self.sync_dir_and_parent()
    }

    fn sync_dir_and_parent(&self) -> io::Result<()> {
        self.fs.sync_names(&self.dir)?;
        self.dir.parent().map_or(Ok(()), |parent| self.fs.sync_names(parent))
    }

    /// Records that the log is durable up to `watermark`.
    pub(crate) fn set_watermark(&self, watermark: u64) -> io::Result<()> {
        self.watermark_file.write_all_at(&encode_watermark(watermark), 0)
    }

    /// Returns `true` if `dir` contains a compatible log, and `false` if one must be created. Fails
    /// if it contains an incompatible log or unrelated files.
    fn check_existing_log(
        fs: &dyn FileSystem,
        dir: &Path,
        engine: LogEngine,
    ) -> Result<bool, StartError> {
        let file = dir.join(FORMAT_FILE);
        let found = match read_file(fs, &file) {
            Ok(bytes) => String::from_utf8_lossy_owned(bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Self::check_no_foreign_files(fs, dir).map(|()| false);
            }
            Err(e) => return Err(StartError::io(format!("read {}", file.display()), e)),
        };

        let foreign = |reason: String| StartError::Foreign { file: file.clone(), reason };
        // The line has the form `MAGIC ENGINE VERSION CHECKSUM`.
        let mut words = found.split_ascii_whitespace();
        match (words.next(), words.next(), words.next()) {
            (Some(MAGIC), Some(name), _) if name != engine.to_string() => Err(foreign(format!(
                "the log was written by engine {name}, but the configured engine is {engine}"
            ))),
            (Some(MAGIC), Some(_), Some(found)) if found != format_version(engine) => {
                Err(foreign(format!(
                    "unsupported log format version {found}; this sixbells build reads version {}",
                    format_version(engine)
                )))
            }
            (Some(MAGIC), Some(_), Some(_)) if found == format_line(engine) => Ok(true),
            (Some(MAGIC), Some(_), Some(_)) => {
                let reason = format!("checksum does not match the line {:?}", found.trim_end());
                Err(Corruption { file: file.clone(), offset: 0, reason }.into())
            }
            _ => Err(foreign("not a valid log format file".into())),
        }
    }

    /// Fails if `dir` contains anything but the leftovers of an interrupted creation.
    fn check_no_foreign_files(fs: &dyn FileSystem, dir: &Path) -> Result<(), StartError> {
        let context = |e| StartError::io(format!("list {}", dir.display()), e);
        let found = match fs.list(dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            found => found.map_err(context)?,
        };
        let is_creating = exists(fs, &dir.join(CREATING_FILE)).map_err(context)?;
        let leftover_names: &[&str] =
            if is_creating { &[CREATING_FILE, WATERMARK_FILE, ENGINE_DIR] } else { &[] };
        let is_expected = |file: &Path| {
            let has_name = |name: &&str| file.file_name().is_some_and(|found| found == *name);
            has_name(&lock::LOCK_FILE) || leftover_names.iter().any(has_name)
        };
        match found.into_iter().find(|file| !is_expected(file)) {
            None => Ok(()),
            Some(file) => {
                let reason = format!(
                    "unexpected file: the directory has no {FORMAT_FILE} file, so it is not a \
                     sixbells log"
                );
                Err(StartError::Foreign { file, reason })
            }
        }
    }

    /// Marks the directory as being created and removes what an interrupted creation left.
    fn start_creation(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
        write_and_sync(fs, &dir.join(CREATING_FILE), &[])?;
        fs.sync_names(dir)?;
        match fs.remove_dir(&dir.join(ENGINE_DIR)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        fs.create_dir(&dir.join(ENGINE_DIR))
    }

    /// Opens the watermark file, and returns it with the verified watermark, which is 0 for a new
    /// log.
    fn open_watermark(
        fs: &dyn FileSystem,
        path: &Path,
        engine: LogEngine,
        mode: OpenMode,
    ) -> Result<(Arc<dyn RandomAccessFile>, u64), StartError> {
        let corrupt = |reason: &str| {
            StartError::from(Corruption { file: path.to_owned(), offset: 0, reason: reason.into() })
        };
        let file = match fs.open(path, mode) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(corrupt(
                    "the file is missing, although the log has been used before and should have \
                     this file",
                ));
            }
            Err(e) => return Err(StartError::io(format!("open {}", path.display()), e)),
        };
        if mode == OpenMode::Created {
            return Ok((file, 0));
        }

        let bytes = file_system::read_all(&*file);
        let bytes = bytes.map_err(|e| StartError::io(format!("read {}", path.display()), e))?;
        // Re-encoding the value and comparing it with the file verifies the checksum and length.
        let watermark = bytes.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        match watermark.filter(|watermark| bytes == encode_watermark(*watermark)) {
            Some(watermark) => Ok((file, watermark)),
            None if engine == LogEngine::Wal => Ok((file, UNKNOWN_WATERMARK)),
            None => Err(corrupt("checksum does not match")),
        }
    }
}

impl Drop for LogDir {
    fn drop(&mut self) {
        // Best effort: a stale watermark is still safe.
        if let Err(error) = self.watermark_file.sync() {
            tracing::warn!(%error, dir = %self.dir.display(), "failed to fsync the file that records the log's durable offset");
        }
    }
}

/// Returns the version of an engine's on-disk format.
fn format_version(engine: LogEngine) -> &'static str {
    match engine {
        // Version 1 was the format of the raft-log crate.
        LogEngine::Wal => "2",
        LogEngine::Sled => "1",
    }
}

fn format_line(engine: LogEngine) -> String {
    let line = format!("{MAGIC} {engine} {}", format_version(engine));
    format!("{line} {:08x}\n", crc32fast::hash(line.as_bytes()))
}

/// Encodes the watermark as eight bytes, followed by their CRC-32.
fn encode_watermark(watermark: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&watermark.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..8]);
    bytes[8..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Overwrites a small file and fsyncs it.
fn write_and_sync(fs: &dyn FileSystem, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = fs.open(path, OpenMode::Created)?;
    file.set_length(0)?;
    file.write_all_at(bytes, 0)?;
    file.sync()
}
