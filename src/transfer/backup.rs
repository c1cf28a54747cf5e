//! Streams backups out of a node, in both strong (Raft) and eventual mode.
//!
//! A backup is one member's snapshot. [`BackupStreams`] serves it in chunks, and [`save`] fetches
//! the chunks and writes the file, either in a remote client or on the node itself.
//!
//! The latest chunk can be requested again if its response was lost. A download does not survive a
//! node restart.

use std::{collections::BTreeMap, io, path::Path};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, overloaded},
    error_code::CodedError,
    runtime::{BoxFuture, Runtime, Stopwatch},
    storage::{Backup, SnapshotReader, backup::BackupWriter},
};

/// A chunk of a backup, with the backup's metadata.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BackupChunk {
    pub(crate) meta: Backup,
    pub(crate) bytes: Bytes,
}

const CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of concurrent downloads.
const STREAMS_MAX: usize = 4;

/// How long an idle download stays open.
const IDLE_TIMEOUT_SECONDS: f64 = 60.0;

/// The backup downloads in progress, by download ID.
#[derive(Debug, Default)]
pub(crate) struct BackupStreams(tokio::sync::Mutex<BTreeMap<u128, BackupStream>>);

/// One download in progress.
struct BackupStream {
    /// Time since the last request.
    idle: Stopwatch,
    reader: SnapshotReader,
    /// The offset of the latest chunk, which is kept in case its response was lost.
    last_offset: u64,
    /// The latest chunk. It is empty until the first one has been read.
    last_chunk: BackupChunk,
}

impl BackupStream {
    fn is_done(&self) -> bool {
        self.last_offset + self.last_chunk.bytes.len() as u64 >= self.last_chunk.meta.bytes
    }

    /// Makes `last_chunk` the chunk at `offset`, which must be either the latest chunk or the next.
    async fn advance<R: Runtime>(self, offset: u64) -> Result<Self, Error> {
        let Self { mut reader, last_offset, last_chunk, .. } = self;
        let idle = Stopwatch::start();
        if offset == last_offset && !last_chunk.bytes.is_empty() {
            return Ok(Self { idle, reader, last_offset, last_chunk });
        }
        if offset != last_offset + last_chunk.bytes.len() as u64 {
            return Err(Error::Unavailable("the backup was interrupted; retry it".into()));
        }
        let read = R::blocking(move || reader.read_chunk(CHUNK_BYTES).map(|bytes| (bytes, reader)));
        let (bytes, reader) =
            read.await.and_then(|read| read).map_err(|error| snapshot_read_error(&error))?;
        Ok(Self {
            idle,
            reader,
            last_offset: offset,
            last_chunk: BackupChunk { bytes, ..last_chunk },
        })
    }
}

pub(crate) fn snapshot_read_error(error: &io::Error) -> Error {
    Error::from_coded(
        Error::Unavailable,
        CodedError::from_io(error).with_prefix("cannot read the snapshot: "),
    )
}

impl std::fmt::Debug for BackupStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.last_chunk.meta, self.last_offset)
    }
}

impl BackupStreams {
    /// Drops downloads that have been idle for [`IDLE_TIMEOUT_SECONDS`], because each pins a snapshot on
    /// disk.
    pub(crate) async fn expire_idle(&self) {
        self.0.lock().await.retain(|_, stream| stream.idle.elapsed_secs() < IDLE_TIMEOUT_SECONDS);
    }

    pub(crate) async fn close(&self) {
        self.0.lock().await.clear();
    }

    /// Returns the chunk at `offset` of download `download_id`. Awaits `open` to open a new download.
    pub(crate) async fn read_chunk<R: Runtime>(
        &self,
        download_id: u128,
        offset: u64,
        open: impl Future<Output = Result<(Backup, SnapshotReader), Error>>,
    ) -> Result<BackupChunk, Error> {
        let mut streams = self.0.lock().await;
        if streams.len() >= STREAMS_MAX {
            streams.retain(|_, stream| !stream.is_done());
        }
        let stream = match streams.remove(&download_id) {
            Some(stream) => stream,
            None if streams.len() >= STREAMS_MAX => {
                return Err(overloaded("backups", "too many backups are in progress on this node"));
            }
            None if offset == 0 => {
                // Opening may build a snapshot, so do not block other downloads meanwhile.
                drop(streams);
                let (meta, reader) = open.await?;
                streams = self.0.lock().await;
                let last_chunk = BackupChunk { meta, bytes: Bytes::new() };
                BackupStream { idle: Stopwatch::start(), reader, last_offset: 0, last_chunk }
            }
            None => {
                return Err(Error::Unavailable("the backup was interrupted; retry it".into()));
            }
        };
        let stream = stream.advance::<R>(offset).await?;
        let chunk = stream.last_chunk.clone();
        // Keep the download even after the last chunk, whose response may be lost.
        streams.insert(download_id, stream);
        Ok(chunk)
    }
}

/// A progress callback, called with the bytes written so far and the total size.
pub(crate) type Progress<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// Fetches the chunk at the given offset.
pub(crate) type FetchChunk<'a> =
    &'a (dyn Fn(u64) -> BoxFuture<'a, Result<BackupChunk, Error>> + Send + Sync);

/// Writes a backup to a file.
pub(crate) async fn save<R: Runtime>(
    path: &Path,
    progress: Progress<'_>,
    fetch: FetchChunk<'_>,
) -> Result<Backup, Error> {
    let write_error = |e: io::Error| {
        Error::from_coded(
            Error::Refused,
            CodedError::from_io(&e).with_prefix("the backup was not written: "),
        )
    };
    // Create the file first, so that a bad path fails before a snapshot is taken.
    let (destination, mut written_bytes) = (path.to_owned(), 0);
    let writer =
        R::blocking(move || BackupWriter::create(&destination)).await.and_then(|created| created);
    let mut writer = writer.map_err(write_error)?;
    let mut next = fetch(0).await?;
    loop {
        let BackupChunk { meta, bytes } = next;
        written_bytes += bytes.len() as u64;
        progress(written_bytes, meta.bytes);
        let is_complete = written_bytes >= meta.bytes;
        let info = meta.clone();
        let step = R::blocking(move || {
            writer.append(&bytes)?;
            if is_complete { writer.finish(&info).map(|()| None) } else { Ok(Some(writer)) }
        });
        match step.await.and_then(|step| step).map_err(write_error)? {
            None => return Ok(meta),
            Some(unfinished) => writer = unfinished,
        }
        next = fetch(written_bytes).await?;
        if next.meta != meta || next.bytes.is_empty() {
            return Err(Error::Unavailable("the backup was interrupted; retry it".into()));
        }
    }
}
