//! Streams backups out of a node, in both strong (Raft) and eventual mode.
//!
//! A backup is one member's snapshot. [`BackupStreams`] serves it in chunks, and [`save`] fetches
//! the chunks and writes the file, either in a remote client or on the node itself.
//!
//! The latest chunk can be requested again if its response was lost, and is then sent in smaller
//! parts. A download does not survive a node restart.
//!
//! The node is not told when a client dies, and a client may resume on a new connection. An idle
//! download is therefore kept for [`IDLE_TIMEOUT`], unless a new download needs its permit.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::chunk_size::{ChunkSize, NEARBY_CHUNK_BYTES};
use crate::{
    config::PAYLOAD_BYTES_MAX,
    error::{CodedError, Error, overloaded},
    runtime::{BoxFuture, Instant, Runtime},
    storage::{Backup, SnapshotReader, backup::BackupWriter},
    transport::rpc::BackupChunk,
};

/// The delivery time that chunks are sized for. A peer that repairs its snapshot waits only for
/// `Config::request_timeout`.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of concurrent downloads.
const STREAMS_MAX: usize = 4;

/// How long an idle download stays open.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a download must be idle, at least, before a new one may replace it.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);

/// How often a new download checks for a permit.
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The backup downloads in progress.
pub(crate) struct BackupStreams<R: Runtime> {
    by_id: tokio::sync::Mutex<BTreeMap<u128, BackupStream<R>>>,
    /// Limits the downloads, including those whose snapshot is still being taken.
    permits: Arc<Semaphore>,
}

/// One download in progress.
struct BackupStream<R: Runtime> {
    _permit: OwnedSemaphorePermit,
    /// When the last request was served.
    served_at: R::Instant,
    /// The longest time that the client has taken to request a chunk.
    longest_gap: Duration,
    /// `None` after the last chunk, so that a finished download does not pin its file.
    reader: Option<SnapshotReader>,
    meta: Backup,
    /// The latest read from the file, which is kept in case its response was lost.
    buffer: Bytes,
    buffer_offset: u64,
    /// The offset after the latest chunk that was sent.
    next_offset: u64,
    chunk_size: ChunkSize,
}

/// Whether a download's client seems to be gone. A client on a slow link gets more time, so that
/// slow downloads do not keep replacing each other.
fn is_abandoned(idle: Duration, longest_gap: Duration) -> bool {
    idle >= ABANDONED_AFTER.max(3 * longest_gap)
}

impl<R: Runtime> BackupStream<R> {
    fn idle_time(&self) -> Duration {
        R::Instant::now().saturating_duration_since(self.served_at)
    }

    fn is_finished(&self) -> bool {
        self.next_offset >= self.meta.bytes
    }

    fn is_replaceable(&self) -> bool {
        self.is_finished() || is_abandoned(self.idle_time(), self.longest_gap)
    }

    /// Returns the chunk at `offset`, which must be in the buffer or directly after it.
    async fn chunk_at(&mut self, offset: u64) -> Result<BackupChunk, Error> {
        if offset < self.next_offset {
            self.chunk_size.on_lost();
        } else if offset > 0 {
            self.chunk_size.on_delivered(self.idle_time());
        }

        if offset == self.buffer_offset + self.buffer.len() as u64 {
            self.refill(offset).await?;
        }
        let start = offset.checked_sub(self.buffer_offset).and_then(|n| usize::try_from(n).ok());
        let start = start.filter(|start| *start <= self.buffer.len()).ok_or_else(interrupted)?;

        let mut bytes = self.buffer.slice(start..);
        bytes.truncate(self.chunk_size.bytes());
        self.next_offset = offset + bytes.len() as u64;
        Ok(BackupChunk { meta: self.meta.clone(), bytes })
    }

    /// Replaces the buffer with the next part of the file, which starts at `offset`.
    async fn refill(&mut self, offset: u64) -> Result<(), Error> {
        let mut reader = self.reader.take().ok_or_else(interrupted)?;
        let total_bytes = self.meta.bytes;
        let chunk_bytes = self.chunk_size.bytes();
        let read = R::blocking(move || {
            let bytes = reader.read_chunk(chunk_bytes)?;
            let has_more = total_bytes > offset + bytes.len() as u64;
            Ok((bytes, has_more.then_some(reader)))
        });
        (self.buffer, self.reader) =
            read.await.and_then(|read| read).map_err(|error| snapshot_read_error(&error))?;
        self.buffer_offset = offset;
        Ok(())
    }
}

fn interrupted() -> Error {
    Error::Unavailable("the backup was interrupted; retry it".into())
}

pub(crate) fn snapshot_read_error(error: &io::Error) -> Error {
    Error::Unavailable(CodedError::from_io(error).with_prefix("cannot read the snapshot: "))
}

impl<R: Runtime> Default for BackupStreams<R> {
    fn default() -> Self {
        Self {
            by_id: tokio::sync::Mutex::default(),
            permits: Arc::new(Semaphore::new(STREAMS_MAX)),
        }
    }
}

impl<R: Runtime> BackupStreams<R> {
    /// Drops downloads that have been idle for [`IDLE_TIMEOUT`], because each pins a snapshot on
    /// disk.
    pub(crate) fn expire_idle(&self) {
        // The lock is held during reads, and a stalled disk must not block the maintenance tick.
        if let Ok(mut streams) = self.by_id.try_lock() {
            streams.retain(|_, stream| stream.idle_time() < IDLE_TIMEOUT);
        }
    }

    pub(crate) async fn close(&self) {
        self.by_id.lock().await.clear();
    }

    /// Acquires a permit for a new download, replacing a finished or abandoned one if necessary.
    /// Waits long enough to notice clients that have only just died.
    async fn acquire_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let deadline = R::Instant::now() + ABANDONED_AFTER;
        loop {
            let mut streams = self.by_id.lock().await;
            let is_last_attempt = R::Instant::now() >= deadline;
            if self.permits.available_permits() == 0 {
                // Prefer a finished download, and then the one that has been idle for longest.
                let replaced = streams
                    .iter()
                    .filter(|(_, stream)| stream.is_replaceable())
                    .min_by_key(|(_, stream)| (!stream.is_finished(), stream.served_at));
                if let Some((&download_id, _)) = replaced {
                    streams.remove(&download_id);
                }
            }
            if let Ok(permit) = self.permits.clone().try_acquire_owned() {
                return Ok(permit);
            }
            drop(streams);
            if is_last_attempt {
                return Err(overloaded("backups", "too many backups are in progress on this node"));
            }
            R::sleep(PERMIT_POLL_INTERVAL).await;
        }
    }

    /// Returns the chunk at `offset` of download `download_id`. `open` provides the snapshot, and
    /// is awaited only if this request starts a new download.
    pub(crate) async fn read_chunk(
        &self,
        download_id: u128,
        offset: u64,
        open: impl Future<Output = Result<(Backup, SnapshotReader), Error>>,
    ) -> Result<BackupChunk, Error> {
        let mut streams = self.by_id.lock().await;
        let mut stream = match streams.remove(&download_id) {
            Some(stream) => stream,
            None if offset == 0 => {
                // Opening may build a snapshot, so do not block other downloads meanwhile.
                drop(streams);
                let permit = self.acquire_permit().await?;
                let (meta, reader) = open.await?;
                streams = self.by_id.lock().await;
                BackupStream {
                    _permit: permit,
                    served_at: R::Instant::now(),
                    longest_gap: Duration::ZERO,
                    reader: Some(reader),
                    meta,
                    buffer: Bytes::new(),
                    buffer_offset: 0,
                    next_offset: 0,
                    chunk_size: ChunkSize::new(
                        NEARBY_CHUNK_BYTES..=PAYLOAD_BYTES_MAX,
                        CHUNK_TIMEOUT,
                    ),
                }
            }
            None => return Err(interrupted()),
        };

        stream.longest_gap = stream.longest_gap.max(stream.idle_time());
        let chunk = stream.chunk_at(offset).await?;
        stream.served_at = R::Instant::now();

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
        Error::Refused(CodedError::from_io(&e).with_prefix("the backup was not written: "))
    };

    // Create the file first, so that a bad path fails before a snapshot is taken.
    let destination = path.to_owned();
    let writer =
        R::blocking(move || BackupWriter::create(&destination)).await.and_then(|created| created);
    let mut writer = writer.map_err(write_error)?;

    let mut written_bytes = 0;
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
            return Err(interrupted());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        encoding::payload::Encoding,
        runtime::{AsyncRuntime, TokioRuntime},
        storage::{MemoryDisk, SnapshotMeta, SnapshotStore},
        types::ids::LogId,
    };

    #[tokio::test(start_paused = true)]
    async fn chunks_grow_on_distant_link_and_shrink_on_retry() {
        const MIB: usize = 1 << 20;
        let last = LogId { term: 1, index: 1 };
        let (store, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
        let state = (0..251).collect::<Vec<u8>>().repeat(12 * MIB / 251);
        let file = store
            .build(SnapshotMeta { last: Some(last), membership: Bytes::new() }, state)
            .unwrap();
        let content = file.reader().unwrap().read_chunk(usize::MAX).unwrap();
        let meta = Backup {
            cluster: String::new(),
            last,
            encoding: Encoding::Bincode,
            bytes: file.bytes,
            unverified: None,
        };

        // The request for offset 3 is repeated, and the rest of that chunk follows in parts.
        let streams = BackupStreams::<TokioRuntime>::default();
        for (offset_mib, size_mib) in [(0, 1), (1, 2), (3, 4), (3, 1), (4, 2), (6, 1)] {
            let open = async { Ok((meta.clone(), file.reader().unwrap())) };
            let offset = offset_mib * MIB;
            let chunk = streams.read_chunk(7, offset as u64, open).await.unwrap();
            assert!(chunk.bytes == content[offset..][..size_mib * MIB], "at {offset_mib} MiB");
            TokioRuntime::sleep(Duration::from_millis(200)).await;
        }
    }

    #[test]
    fn slow_client_is_given_more_time() {
        let secs = Duration::from_secs;
        assert!(!is_abandoned(secs(4), secs(0)));
        assert!(is_abandoned(secs(5), secs(1)));
        assert!(!is_abandoned(secs(20), secs(10)));
        assert!(is_abandoned(secs(30), secs(10)));
    }
}
