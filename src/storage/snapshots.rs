//! Writes, verifies and replaces the snapshot files on a [`Disk`].
//!
//! ```text
//! name   snapshot-TERM-INDEX-built | snapshot-TERM-INDEX-received     (fixed-width hexadecimal)
//! bytes  "6BSN" | format u8 | meta length u32 | meta | state ... | length so far u64 | crc32 u32
//! ```
//!
//! The state is uncompressed in format 1, and an LZ4 frame in format 2. Format 2 is never sent to
//! members that cannot read it (see [`SnapshotLayout`]). The state and membership are opaque to
//! this module.
//!
//! To *publish* a snapshot is to give it its final name. A state with disk-backed
//! [tables](crate::Table) is saved incrementally in a separate file instead, as a *table
//! checkpoint*. It is *exported* to a temporary snapshot file when a full copy is needed.
//!
//! # Invariants
//!
//! - A file with a snapshot name is complete. It is written under a temporary name, fsynced and
//!   renamed, and then the directory is fsynced.
//! - An old snapshot is deleted only after a newer one is durable. Large files are deleted
//!   gradually where possible (see [`snapshot_gc`]).
//! - A snapshot that the disk cannot read is corrupt, just as one that fails its checksum is.
//! - A format 2 snapshot replaces its predecessor only after its state has been read back.
//! - A *built* snapshot covers only entries that were durable in the local log, whereas a
//!   *received* one may be ahead of it. This lets the node detect that it has lost its log.

use std::{
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use serde::{Deserialize, Serialize};

use super::{
    Disk, DiskFile, DiskReader,
    checksum_writer::ChecksumWriter,
    cooperative_io::CooperativeIo,
    snapshot_gc::{self, OpenFileGuard, OpenFiles, TEMP_PREFIX},
    space::create_above_floor,
};
use crate::{
    encoding::codec,
    error::{CodedError, Corruption, ErrorCode},
    runtime::{
        Runtime, low_priority, platform, spawn,
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
        yield_thread,
    },
    types::ids::LogId,
};

const MAGIC: &[u8; 4] = b"6BSN";
/// The size of the magic, the format version and the metadata length.
const HEADER_BYTES: u64 = 9;
/// The size of the length and checksum at the end of the file.
const TRAILER_BYTES: u64 = 12;
const META_BYTES_MAX: u32 = 1 << 20;
const BUFFER_BYTES: usize = 1 << 16;
/// How many bytes of a snapshot are written between fsyncs.
const SYNC_INTERVAL_BYTES: usize = 4 << 20;

/// The format of the state in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotLayout {
    /// Format 1, which every build can read.
    Plain,
    /// Format 2, for clusters whose members have agreed on a
    /// [`ClusterVersion`](crate::command::version::ClusterVersion), which shows that all of them
    /// can read it.
    Compressed,
}

impl SnapshotLayout {
    fn format(self) -> u8 {
        match self {
            SnapshotLayout::Plain => 1,
            SnapshotLayout::Compressed => 2,
        }
    }

    fn from_format(format: u8) -> Option<Self> {
        [SnapshotLayout::Plain, SnapshotLayout::Compressed]
            .into_iter()
            .find(|layout| layout.format() == format)
    }
}

/// A state that can be written to a snapshot.
pub(crate) trait SnapshotState: Sized {
    fn layout(&self) -> SnapshotLayout;

    fn save(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Returns a check that the output of [`save`](Self::save) loads back as the same state.
    /// Consumes the state, so that there are not two copies in memory during the check.
    fn into_read_back_check(self) -> io::Result<ReadBackCheck>;
}

/// The metadata in a snapshot's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotMeta {
    /// The last entry included in the snapshot, or `None` for the initial state.
    pub(crate) last: Option<LogId>,
    /// The encoded cluster membership as of `last`.
    pub(crate) membership: Bytes,
}

/// Where a snapshot came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotOrigin {
    /// This node built it from its own log.
    Built,
    /// A peer sent it. The local log may never have contained its entries.
    Received,
}

/// What is known about a snapshot file that may be corrupt.
#[derive(Clone, Debug)]
pub(crate) struct InspectedSnapshot {
    name: String,
    /// The last included entry, according to the file name.
    pub(crate) last_log_id: LogId,
    /// The membership from the [`SnapshotMeta`], which may itself be corrupt.
    pub(crate) membership: Option<Bytes>,
    pub(crate) is_corrupt: bool,
}

/// A handle to a verified snapshot. Clones refer to the same file.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    snapshots: SnapshotStore,
    /// The file name. Empty for a placeholder or a table checkpoint, which have no snapshot file.
    name: String,
    pub(crate) meta: SnapshotMeta,
    pub(crate) origin: SnapshotOrigin,
    /// Length of the whole file.
    pub(crate) bytes: u64,
    /// Set if the file is a temporary export for peers.
    export_guard: Option<Arc<TempSnapshot>>,
}

/// Deletes an exported file when the last clone of its [`SnapshotFile`] is dropped.
#[derive(Debug)]
struct TempSnapshot {
    snapshots: SnapshotStore,
    name: String,
}

impl Drop for TempSnapshot {
    fn drop(&mut self) {
        let SnapshotStore { disk, open_files, .. } = &self.snapshots;
        // If this fails, the next startup deletes the file.
        let _ = open_files.retire(&**disk, &self.name);
    }
}

/// How a snapshot is read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadPacing {
    /// At full speed. Used at startup, when no requests compete for the CPU.
    FullSpeed,
    /// Yielding the CPU periodically. Used while the node is serving requests.
    Cooperative,
}

impl ReadPacing {
    fn wrap<'a>(self, reader: impl Read + 'a) -> Box<dyn Read + 'a> {
        match self {
            ReadPacing::FullSpeed => Box::new(reader),
            ReadPacing::Cooperative => Box::new(CooperativeIo::new(reader)),
        }
    }
}

/// The snapshot files of one node.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    open_files: OpenFiles,
    /// Snapshots whose names sort before this one have been superseded. If one of them is missing,
    /// it was retired, not lost.
    superseded_before: Arc<Mutex<String>>,
}

impl SnapshotStore {
    /// Returns a weak reference to the disk, which does not keep the directory locked.
    pub(crate) fn disk(&self) -> Weak<dyn Disk> {
        Arc::downgrade(&self.disk)
    }

    /// Deletes temporary files, and verifies and returns the newest snapshot.
    ///
    /// # Errors
    /// Returns [`Corruption`] inside an `InvalidData` error if the newest snapshot is corrupt.
    pub(crate) fn open(disk: Arc<dyn Disk>) -> io::Result<(Self, Option<SnapshotFile>)> {
        // Names are listed in sorted order, so the last snapshot is the newest.
        let mut newest = None;
        for name in disk.names()? {
            if name.starts_with(TEMP_PREFIX) {
                disk.remove(&name)?;
            } else if name.starts_with("snapshot-") {
                newest = Some(name);
            }
        }
        let this =
            Self { disk, open_files: OpenFiles::default(), superseded_before: Arc::default() };
        let current = newest
            .map(|name| SnapshotFile::verify(&this, name, ReadPacing::FullSpeed))
            .transpose()?;
        Ok((this, current))
    }

    /// Inspects the newest snapshot for a repair. Corruption is part of the result, not an error.
    pub(crate) fn inspect(disk: Arc<dyn Disk>) -> io::Result<(Self, Option<InspectedSnapshot>)> {
        let newest = disk.names()?.into_iter().rfind(|name| name.starts_with("snapshot-"));
        let this =
            Self { disk, open_files: OpenFiles::default(), superseded_before: Arc::default() };
        let Some(name) = newest else { return Ok((this, None)) };
        let mut numbers = name.split('-').skip(1).map(|part| u64::from_str_radix(part, 16).ok());
        let last = numbers.next().flatten().zip(numbers.next().flatten());
        let Some((term, index)) = last else { return Ok((this, None)) };
        let meta = this.disk.open(&name).and_then(|mut file| read_meta(&mut *file, u64::MAX)).ok();
        let is_corrupt = match SnapshotFile::verify(&this, name.clone(), ReadPacing::FullSpeed) {
            Err(error) if ErrorCode::from_io(&error) != ErrorCode::Damaged => return Err(error),
            verified => verified.is_err(),
        };
        let membership = meta.map(|meta| meta.membership);
        Ok((
            this,
            Some(InspectedSnapshot {
                name,
                last_log_id: LogId { term, index },
                membership,
                is_corrupt,
            }),
        ))
    }

    /// Replaces a corrupt snapshot, and fsyncs the directory. The replacement may be older, or
    /// absent, if the log covers the difference.
    pub(crate) fn replace_corrupt(
        &self,
        corrupt: Option<&InspectedSnapshot>,
        replacement: Option<SnapshotFile>,
    ) -> io::Result<()> {
        let replacement = replacement.map(|file| self.publish(file)).transpose()?;
        // A replacement with the same name has already overwritten the corrupt file.
        if let Some(corrupt) = corrupt
            && replacement.is_none_or(|replacement| replacement.name != corrupt.name)
        {
            ignore_not_found(self.disk.remove(&corrupt.name))?;
        }
        self.disk.sync_names()
    }

    /// Writes and publishes a snapshot of the local state. It is durable on return.
    pub(crate) fn build(
        &self,
        meta: SnapshotMeta,
        state: impl SnapshotState,
    ) -> io::Result<SnapshotFile> {
        let temporary = format!("{TEMP_PREFIX}built");
        let abort = |e| self.abort_write(&temporary, &e);
        let bytes = self.write(&temporary, &meta, &state).map_err(abort)?;
        let name = temporary.clone();
        let origin = SnapshotOrigin::Built;
        let file =
            SnapshotFile { snapshots: self.clone(), name, meta, origin, bytes, export_guard: None };
        // Reading back takes memory for a second copy of the state. Skip it for format 1, so that
        // clusters that still use the old format need no more memory than before.
        if state.layout() == SnapshotLayout::Compressed {
            file.check_read_back(state).map_err(abort)?;
        }
        if bug_injected(Bug::PurgeEarly) {
            // Injected bug: return without publishing, so the log is purged before the snapshot is
            // safe.
            return Ok(file);
        }
        self.publish(file)
    }

    /// Writes a state that is ahead of the local log, such as a restored one, and marks it as
    /// received. The caller must [`publish`](Self::publish) or discard the result.
    pub(crate) fn build_unpublished(
        &self,
        meta: SnapshotMeta,
        state: impl SnapshotState,
    ) -> io::Result<SnapshotFile> {
        let name = format!("{TEMP_PREFIX}foreign");
        let bytes = self.write(&name, &meta, &state).map_err(|e| self.abort_write(&name, &e))?;
        let origin = SnapshotOrigin::Received;
        let file =
            SnapshotFile { snapshots: self.clone(), name, meta, origin, bytes, export_guard: None };
        file.check_read_back(state).map_err(|e| self.abort_write(&file.name, &e))?;
        Ok(file)
    }

    /// Returns an empty placeholder, for callers that require a snapshot when none exists.
    pub(crate) fn placeholder(&self) -> SnapshotFile {
        let meta = SnapshotMeta { last: None, membership: Bytes::new() };
        let name = String::new();
        let origin = SnapshotOrigin::Built;
        SnapshotFile { snapshots: self.clone(), name, meta, origin, bytes: 0, export_guard: None }
    }

    /// Returns a handle that represents a table checkpoint. It has no snapshot file;
    /// [`export`](Self::export) writes one on demand.
    pub(crate) fn checkpoint_handle(&self, meta: SnapshotMeta, is_received: bool) -> SnapshotFile {
        let origin = if is_received { SnapshotOrigin::Received } else { SnapshotOrigin::Built };
        SnapshotFile { meta, origin, ..self.placeholder() }
    }

    /// Like [`checkpoint_handle`](Self::checkpoint_handle), but also deletes the snapshots that the
    /// checkpoint supersedes. The checkpoint must be durable.
    pub(crate) fn publish_checkpoint(
        &self,
        meta: SnapshotMeta,
        is_received: bool,
    ) -> io::Result<SnapshotFile> {
        let checkpoint = self.checkpoint_handle(meta, is_received);
        // `~` sorts after `-built` and `-received`, so snapshots at this position are retired too.
        self.retire_before(&format!("{}~", name_prefix(&checkpoint)))?;
        Ok(checkpoint)
    }

    /// Exports a state to a temporary file for a peer. The file is deleted when the last clone of
    /// the result is dropped.
    pub(crate) fn export(
        &self,
        meta: SnapshotMeta,
        state: impl SnapshotState,
    ) -> io::Result<SnapshotFile> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let name = format!("{TEMP_PREFIX}lent-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let bytes = self.write(&name, &meta, &state).map_err(|e| self.abort_write(&name, &e))?;
        let export_guard =
            Some(Arc::new(TempSnapshot { snapshots: self.clone(), name: name.clone() }));
        let file = SnapshotFile { name, meta, bytes, export_guard, ..self.placeholder() };
        file.check_read_back(state)?;
        Ok(file)
    }

    fn lock_superseded(&self) -> MutexGuard<'_, String> {
        self.superseded_before.lock()
    }

    /// Retires all snapshots whose names sort before `name`.
    fn retire_before(&self, name: &str) -> io::Result<()> {
        {
            let mut superseded = self.lock_superseded();
            if **superseded < *name {
                name.clone_into(&mut superseded);
            }
        }
        for other in self.disk.names()? {
            if other.starts_with("snapshot-") && *other < *name {
                ignore_not_found(self.open_files.retire(&*self.disk, &other))?;
            }
        }
        Ok(())
    }

    /// Writes and fsyncs a snapshot file, and returns its length.
    fn write(
        &self,
        name: &str,
        meta: &SnapshotMeta,
        state: &impl SnapshotState,
    ) -> io::Result<u64> {
        let file = create_above_floor(&self.disk, name)?;
        let mut file = IncrementalSyncWriter::new(file);
        let bytes = encode(meta, state, &mut file)?;
        file.sync()?;
        Ok(bytes)
    }

    /// Deletes a partly written file, and adds its path to `error`. If the disk is full, this frees
    /// space that the log needs.
    fn abort_write(&self, name: &str, error: &io::Error) -> io::Error {
        let _ = self.disk.remove(name);
        let path = format!("{}: ", self.disk.path(name).display());
        io::Error::new(error.kind(), CodedError::from_io(error).with_prefix(path))
    }

    /// Starts receiving a snapshot. Each `file_id` gets its own temporary file.
    pub(crate) fn receive(&self, file_id: u64) -> io::Result<PartialSnapshot> {
        let name = format!("{TEMP_PREFIX}from-{file_id}");
        let file = create_above_floor(&self.disk, &name)?;
        Ok(PartialSnapshot { snapshots: self.clone(), name, file, received_bytes: 0 })
    }

    /// Durably gives a verified, fsynced file its final name, and retires older snapshots. Call
    /// [`spawn_gc`](Self::spawn_gc) afterwards.
    pub(crate) fn publish(&self, file: SnapshotFile) -> io::Result<SnapshotFile> {
        let name = file_name(&file);
        if file.name != name {
            self.disk.rename(&file.name, &name)?;
            // Fsync the directory, so that the rename is durable. The injected bug skips this.
            if !bug_injected(Bug::NamesUnsynced) {
                self.disk.sync_names()?;
            }
        }
        self.retire_before(&name)?;
        Ok(SnapshotFile { name, ..file })
    }

    /// Spawns a background task to delete large retired files, if there are any.
    pub(crate) fn spawn_gc<R: Runtime>(&self) {
        if !self.open_files.take_gc_pending() {
            return;
        }
        let disk = Arc::downgrade(&self.disk);
        spawn::<R>(async move {
            let removed = low_priority::<R, _>(move || snapshot_gc::delete_retired(&disk)).await;
            if let Err(error) = removed.and_then(|removed| removed) {
                tracing::error!(%error, "failed to remove an obsolete snapshot");
            }
        });
    }
}

/// A writer that fsyncs periodically, because one large fsync at the end would stall log writes.
struct IncrementalSyncWriter {
    file: Box<dyn DiskFile>,
    unsynced_bytes: usize,
}

impl IncrementalSyncWriter {
    fn new(file: Box<dyn DiskFile>) -> Self {
        Self { file, unsynced_bytes: 0 }
    }

    /// Fsyncs everything written so far.
    fn sync(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        sync(&mut *self.file)
    }
}

/// Fsyncs a snapshot file. It must be durable, because the log is purged once it is published.
fn sync(file: &mut dyn DiskFile) -> io::Result<()> {
    // Injected bug: skip the fsync.
    if !bug_injected(Bug::SnapshotUnsynced) { file.sync() } else { Ok(()) }
}

impl Write for IncrementalSyncWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced_bytes += written;
        if self.unsynced_bytes >= SYNC_INTERVAL_BYTES {
            self.sync()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Ignores `NotFound`. For example, a built and a received snapshot may be published concurrently,
/// and both try to delete the same predecessor.
pub(crate) fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Converts a bad sector's read error into [`Corruption`], so that the file is replaced. Errors such
/// as a lack of permission or of file descriptors say nothing about the file, and are unchanged.
fn media_error_as_corruption(file: &Path, error: io::Error) -> io::Error {
    if !platform::is_media_error(&error) {
        return error;
    }
    let reason = format!("the disk cannot read the file: {error}");
    Corruption { file: file.to_owned(), offset: 0, reason }.into()
}

/// Returns a snapshot's final file name. Names sort by log position, so the newest comes last.
fn file_name(file: &SnapshotFile) -> String {
    let origin = match file.origin {
        SnapshotOrigin::Built => "built",
        SnapshotOrigin::Received => "received",
    };
    format!("{}-{origin}", name_prefix(file))
}

fn name_prefix(file: &SnapshotFile) -> String {
    let LogId { term, index } = file.meta.last.unwrap_or_default();
    format!("snapshot-{term:016x}-{index:016x}")
}

impl SnapshotFile {
    /// Returns whether a snapshot file exists. A placeholder or a table checkpoint has none.
    pub(crate) fn has_file(&self) -> bool {
        !self.name.is_empty()
    }

    /// Returns a handle to a table checkpoint in the same store. Unlike `self`, it refers to no
    /// snapshot file, so it does not keep an exported file alive.
    pub(crate) fn without_file(&self, meta: SnapshotMeta, origin: SnapshotOrigin) -> Self {
        Self { meta, origin, ..self.snapshots.placeholder() }
    }

    /// Returns whether this is a temporary export whose last entry is `last`.
    pub(crate) fn is_export_at(&self, last: Option<LogId>) -> bool {
        self.export_guard.is_some() && self.meta.last == last
    }

    /// Reads the file back, and checks that it matches `state`.
    fn check_read_back(&self, state: impl SnapshotState) -> io::Result<()> {
        self.load(ReadPacing::Cooperative, state.into_read_back_check()?)
    }

    /// Passes the serialized state to `load`.
    pub(crate) fn load(
        &self,
        pacing: ReadPacing,
        load: impl FnOnce(&mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        self::load(&mut *self.snapshots.disk.open(&self.name)?, self.bytes, pacing, load)
    }

    /// Deletes this file if `built` replaces it at the same position. Startup would otherwise
    /// prefer the received file, whose name sorts last.
    pub(crate) fn remove_if_superseded(&self, built: &SnapshotFile) -> io::Result<()> {
        let SnapshotStore { disk, open_files, .. } = &self.snapshots;
        let both_have_files = self.has_file() && built.has_file();
        match both_have_files && self.meta.last == built.meta.last && self.name != built.name {
            true => ignore_not_found(open_files.retire(&**disk, &self.name)),
            false => Ok(()),
        }
    }

    /// Removes the file if it still has its temporary name. A published snapshot is left in place.
    pub(crate) fn discard(&self) -> io::Result<()> {
        match self.name.starts_with(TEMP_PREFIX) {
            true => ignore_not_found(self.snapshots.disk.remove(&self.name)),
            false => Ok(()),
        }
    }

    /// Opens the file for sending. It remains readable even if a newer snapshot replaces it.
    ///
    /// # Errors
    /// Returns `NotFound` if the file has already been superseded, and [`Corruption`] if it is
    /// missing for any other reason.
    pub(crate) fn reader(&self) -> io::Result<SnapshotReader> {
        let SnapshotStore { disk, open_files, .. } = &self.snapshots;
        let path = disk.path(&self.name);
        let remaining_bytes = self.bytes;
        let (file, guard) = open_files.open(&**disk, &self.name).map_err(|error| {
            // A missing file was lost, unless a newer snapshot has superseded it.
            let is_lost = error.kind() == io::ErrorKind::NotFound
                && self.name >= *self.snapshots.lock_superseded();
            match is_lost {
                true => Corruption {
                    file: path.clone(),
                    offset: 0,
                    reason: "the file is missing".into(),
                }
                .into(),
                false => media_error_as_corruption(&path, error),
            }
        })?;
        let body_len = self.bytes.saturating_sub(TRAILER_BYTES);
        Ok(SnapshotReader {
            file,
            _guard: guard,
            path,
            body_len,
            remaining_bytes,
            crc: crc32fast::Hasher::new(),
            trailer: Vec::new(),
        })
    }

    /// Verifies the file `name`, and returns a handle to it.
    fn verify(snapshots: &SnapshotStore, name: String, pacing: ReadPacing) -> io::Result<Self> {
        let disk = &snapshots.disk;
        let corrupt = |offset: u64, reason: &str| Corruption {
            file: disk.path(&name),
            offset,
            reason: reason.to_owned(),
        };
        let read_error = |error| media_error_as_corruption(&disk.path(&name), error);
        let mut reader = disk.open(&name).map_err(read_error)?;
        let length = reader.seek(SeekFrom::End(0))?;
        let meta = self::verify(&mut *reader, length, pacing, &corrupt).map_err(read_error)?;
        let origin =
            if name.ends_with("-built") { SnapshotOrigin::Built } else { SnapshotOrigin::Received };
        Ok(Self {
            snapshots: snapshots.clone(),
            name,
            meta,
            origin,
            bytes: length,
            export_guard: None,
        })
    }
}

/// Reads a snapshot file in chunks, and verifies its checksum along the way.
pub(crate) struct SnapshotReader {
    file: Box<dyn DiskReader>,
    _guard: OpenFileGuard,
    path: PathBuf,
    /// The file's length without the trailer.
    body_len: u64,
    /// The number of unread bytes, including the trailer.
    remaining_bytes: u64,
    crc: crc32fast::Hasher,
    trailer: Vec<u8>,
}

impl SnapshotReader {
    /// Verifies the whole file up front, and rewinds.
    ///
    /// # Errors
    /// Returns [`Corruption`] if the file is corrupt.
    pub(crate) fn verify_and_rewind(mut self) -> io::Result<Self> {
        let total = self.remaining_bytes;
        while self.remaining_bytes > 0 {
            self.read_chunk(SYNC_INTERVAL_BYTES / 4)?;
            yield_thread();
        }
        self.file.seek(SeekFrom::Start(0))?;
        Ok(Self {
            remaining_bytes: total,
            crc: crc32fast::Hasher::new(),
            trailer: Vec::new(),
            ..self
        })
    }

    /// Reads up to `bytes_max` bytes. Returns an empty chunk at the end of the file.
    ///
    /// # Errors
    /// Returns [`Corruption`] instead of the last chunk if the file is corrupt. The sender has to
    /// check this, because the receiver could not tell which of the two disks is at fault.
    pub(crate) fn read_chunk(&mut self, bytes_max: usize) -> io::Result<Bytes> {
        let chunk_len = self.remaining_bytes.min(bytes_max as u64);
        let mut chunk = Vec::new();
        chunk.reserve_exact(usize::try_from(chunk_len).unwrap_or(0));
        let read = (&mut self.file).take(chunk_len).read_to_end(&mut chunk);
        read.map_err(|error| media_error_as_corruption(&self.path, error))?;
        let body_remaining = usize::try_from(self.remaining_bytes.saturating_sub(TRAILER_BYTES))
            .unwrap_or(usize::MAX);
        let (body, trailer) = chunk.split_at(body_remaining.min(chunk.len()));
        self.crc.update(body);
        self.trailer.extend_from_slice(trailer);
        self.remaining_bytes -= chunk_len;
        let corrupt = |offset, reason: &str| Corruption {
            file: self.path.clone(),
            offset,
            reason: reason.into(),
        };
        if (chunk.len() as u64) < chunk_len {
            return Err(corrupt(0, "the file is truncated").into());
        }
        if self.remaining_bytes == 0 {
            check_trailer(&self.trailer, self.body_len, self.crc.clone().finalize(), &corrupt)?;
        }
        Ok(chunk.into())
    }
}

/// A partly received snapshot.
pub(crate) struct PartialSnapshot {
    snapshots: SnapshotStore,
    name: String,
    file: Box<dyn DiskFile>,
    received_bytes: u64,
}

impl PartialSnapshot {
    /// Returns the number of bytes received, which is the offset of the next chunk.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Appends a chunk, and fsyncs it.
    pub(crate) fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        let written = self.file.write_all(chunk).and_then(|()| sync(&mut *self.file));
        written.map_err(|e| self.snapshots.abort_write(&self.name, &e))?;
        self.received_bytes += chunk.len() as u64;
        Ok(())
    }

    /// Deletes the partial file.
    pub(crate) fn discard(self) -> io::Result<()> {
        let Self { snapshots, name, file, .. } = self;
        drop(file);
        snapshots.open_files.retire(&*snapshots.disk, &name)
    }

    /// Verifies the complete file. To install it, call [`SnapshotStore::publish`].
    pub(crate) fn finish(self) -> io::Result<SnapshotFile> {
        SnapshotFile::verify(&self.snapshots, self.name, ReadPacing::Cooperative)
    }
}

impl std::fmt::Debug for PartialSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} ({} bytes so far)",
            self.snapshots.disk.path(&self.name).display(),
            self.received_bytes
        )
    }
}

/// Writes a snapshot to `file`, and returns its length.
pub(super) fn encode(
    meta: &SnapshotMeta,
    state: &impl SnapshotState,
    file: &mut dyn Write,
) -> io::Result<u64> {
    let mut out = ChecksumWriter::buffered(file);
    let encoded = codec::encode(meta);
    let length = u32::try_from(encoded.len()).map_err(io::Error::other)?;
    out.write_all(MAGIC)?;
    out.write_all(&[state.layout().format()])?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&encoded)?;

    match state.layout() {
        SnapshotLayout::Plain => state.save(&mut out)?,
        SnapshotLayout::Compressed => {
            let mut frame = CooperativeIo::new(FrameEncoder::new(&mut out));
            state.save(&mut frame)?;
            frame.into_inner().finish().map_err(io::Error::from)?;
        }
    }

    let (file, bytes, crc) = ChecksumWriter::finish(out)?;
    file.write_all(&bytes.to_le_bytes())?;
    file.write_all(&crc.to_le_bytes())?;
    Ok(bytes + TRAILER_BYTES)
}

/// Verifies the snapshot in the first `length` bytes of a file, and returns its metadata. `corrupt`
/// builds an error from a file offset and a reason.
pub(super) fn verify(
    reader: &mut dyn DiskReader,
    length: u64,
    pacing: ReadPacing,
    corrupt: &dyn Fn(u64, &str) -> Corruption,
) -> io::Result<SnapshotMeta> {
    if length < HEADER_BYTES + TRAILER_BYTES {
        return Err(corrupt(0, "the file is shorter than a snapshot's header").into());
    }
    let body_len = length - TRAILER_BYTES;
    reader.seek(SeekFrom::Start(0))?;
    let crc = checksum(&mut *pacing.wrap(&mut *reader), body_len)?;
    let mut trailer = [0; 12];
    reader.read_exact(&mut trailer)?;
    check_trailer(&trailer, body_len, crc, corrupt)?;
    read_meta(reader, body_len).map_err(|e| corrupt(0, &e.to_string()).into())
}

fn check_trailer(
    trailer: &[u8],
    body_len: u64,
    crc: u32,
    corrupt: &dyn Fn(u64, &str) -> Corruption,
) -> Result<(), Corruption> {
    match trailer.strip_prefix(&body_len.to_le_bytes()) {
        None => Err(corrupt(body_len, "the length in the trailer does not match the file size")),
        Some(written) if written != crc.to_le_bytes() => Err(corrupt(0, "checksum does not match")),
        Some(_) => Ok(()),
    }
}

/// Passes the serialized state of the snapshot in the first `length` bytes of a file to `load`.
pub(super) fn load<T>(
    reader: &mut dyn DiskReader,
    length: u64,
    pacing: ReadPacing,
    load: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> io::Result<T> {
    let (layout, start) = state_start(&mut *reader)?;
    reader.seek(SeekFrom::Start(start))?;
    let state = reader.take(length - TRAILER_BYTES - start);
    let state: Box<dyn Read> = match layout {
        SnapshotLayout::Plain => pacing.wrap(state),
        SnapshotLayout::Compressed => {
            pacing.wrap(FrameDecoder::new(io::BufReader::with_capacity(BUFFER_BYTES, state)))
        }
    };
    load(&mut io::BufReader::with_capacity(BUFFER_BYTES, state))
}

fn checksum(reader: &mut dyn Read, bytes: u64) -> io::Result<u32> {
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut remaining = bytes;
    while remaining > 0 {
        let chunk_len = usize::try_from(remaining).unwrap_or(usize::MAX).min(buffer.len());
        reader.read_exact(&mut buffer[..chunk_len])?;
        crc.update(&buffer[..chunk_len]);
        remaining -= chunk_len as u64;
    }
    Ok(crc.finalize())
}

/// Reads the header, and returns the state's format and the length of the metadata.
fn read_header(reader: &mut dyn DiskReader) -> io::Result<(SnapshotLayout, u32)> {
    reader.seek(SeekFrom::Start(0))?;
    let mut header = [0; 9];
    reader.read_exact(&mut header)?;
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    if header[..4] != *MAGIC {
        return Err(invalid("not a snapshot file".into()));
    }
    let Some(layout) = SnapshotLayout::from_format(header[4]) else {
        return Err(invalid(format!(
            "unsupported format version {}; this sixbells build reads versions 1 and 2",
            header[4]
        )));
    };
    let length = u32::from_le_bytes([header[5], header[6], header[7], header[8]]);
    if length > META_BYTES_MAX {
        return Err(invalid(format!("the metadata is too large ({length} bytes)")));
    }
    Ok((layout, length))
}

/// Reads the metadata. `body_len` is the snapshot's length without the trailer.
pub(super) fn read_meta(reader: &mut dyn DiskReader, body_len: u64) -> io::Result<SnapshotMeta> {
    let (_, length) = read_header(reader)?;
    if HEADER_BYTES + u64::from(length) > body_len {
        let reason = format!("the metadata ({length} bytes) extends past the end of the file");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut meta = vec![0; length as usize];
    reader.read_exact(&mut meta)?;
    Ok(codec::decode(&meta)?)
}

/// Returns the state's format and its offset in the file.
fn state_start(reader: &mut dyn DiskReader) -> io::Result<(SnapshotLayout, u64)> {
    let (layout, length) = read_header(reader)?;
    Ok((layout, HEADER_BYTES + u64::from(length)))
}

/// Reads a serialized state, and fails if it differs from the state that was saved.
pub(crate) type ReadBackCheck = Box<dyn FnOnce(&mut dyn io::Read) -> io::Result<()> + Send>;

#[cfg(test)]
mod tests;
