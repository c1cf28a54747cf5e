//! Sends a snapshot to a peer in chunks. The receiver is in
//! [`snapshot_receiver`](super::snapshot_receiver).
//!
//! The sender verifies its file before the transfer and again while reading, so that corruption is
//! detected on the node whose disk has it. Only one chunk is in memory at a time. Chunks start
//! small and grow while they are acknowledged quickly, so that they do not time out on a slow link.
//!
//! An unacknowledged chunk is resent, which resumes an interrupted transfer. Retries continue for
//! 30 s or the transfer's duration so far, whichever is longer, up to `Config::snapshot_timeout`. A
//! transfer that makes progress has no time limit. A large chunk that times out is resent in parts,
//! because the link may have slowed down. An older receiver that already has the chunk rejects its
//! parts, and the transfer then restarts.
//!
//! An empty final chunk tells the receiver to install the snapshot. The sender waits for that as
//! long as the receiver responds to *probes*, which are empty liveness RPCs.

use std::{io, time::Duration};

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::chunk_size::{ChunkSize, NEARBY_CHUNK_BYTES};
use crate::{
    config::Config,
    encoding::codec,
    error::{CodedError, Error, ErrorCode, overloaded},
    runtime::{Instant, Runtime, Select2, low_priority, sync::Mutex},
    storage::{SnapshotFile, SnapshotReader},
    transport::{
        ANY_CLUSTER_ID, Kind, Lane, Message, Peer, RpcError, Transport,
        rpc::{self, Rpc, SnapshotChunk},
    },
    why::warnings::{WarningKind, Warnings},
};

/// The reply to a [`SnapshotChunk`].
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotReply<T> {
    /// The chunk was stored. Contains the next expected offset.
    Next(u64),
    /// The snapshot was installed or found to be stale. The response's type differs between strong
    /// (Raft) and eventual mode.
    Done(T),
}

/// The node that sends a snapshot.
pub(crate) struct SnapshotSenderInfo {
    pub(crate) node_id: u64,
    /// The sender's encoded Raft vote. Empty if it has none.
    pub(crate) vote: Bytes,
    /// The sender's cluster ID, or 0 if the node has none.
    pub(crate) cluster_id: u64,
}

/// The reason that a transfer failed.
#[derive(Debug)]
pub(crate) enum SnapshotSendError {
    /// The sender's own snapshot is corrupt and must be rebuilt.
    Corrupt(CodedError),
    Failed(Error),
}

impl<E: Into<Error>> From<E> for SnapshotSendError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Warns that this node's snapshot is corrupt and is being rebuilt.
pub(crate) fn warn_corrupt_snapshot<R: Runtime>(warnings: &Warnings<R>, corruption: &CodedError) {
    let text = format!(
        "this node's snapshot is corrupt on disk. The node is writing a new one from its current \
         state. Cause: {corruption}"
    );
    warnings.raise(WarningKind::Corruption, text);
}

/// Minimum interval between rebuilds, because each failed attempt may fill the disk.
const REBUILD_INTERVAL: Duration = Duration::from_mins(1);

/// Rate-limits the rebuilding of a corrupt snapshot. Holds the time of the last rebuild.
#[derive(Debug)]
pub(crate) struct RebuildThrottle<R: Runtime>(Mutex<Option<R::Instant>>);

impl<R: Runtime> Default for RebuildThrottle<R> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<R: Runtime> RebuildThrottle<R> {
    /// Raises the corruption warning. Returns `true` and restarts the interval if the caller should
    /// rebuild the snapshot now.
    pub(crate) fn try_start_rebuild(
        &self,
        warnings: &Warnings<R>,
        corruption: &CodedError,
    ) -> bool {
        warn_corrupt_snapshot(warnings, corruption);
        let mut last_rebuild = self.0.lock();
        let now = R::Instant::now();
        let should_rebuild =
            last_rebuild.is_none_or(|last_rebuild| now - last_rebuild >= REBUILD_INTERVAL);
        if should_rebuild {
            *last_rebuild = Some(now);
        }
        should_rebuild
    }
}

/// Minimum time to keep retrying over a broken link.
const RETRY_WINDOW_MIN: Duration = Duration::from_secs(30);

/// The initial and minimum chunk size.
const CHUNK_BYTES_MIN: usize = 4 << 10;

/// Maximum delay before resending a chunk.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);

/// The result of sending one chunk.
enum Delivery {
    Replied(Message),
    /// The chunk timed out, and is to be resent in parts.
    TooLarge,
}

/// The transfer of one snapshot to one peer.
pub(crate) struct SnapshotTransfer<'a, R: Runtime> {
    transport: &'a dyn Transport,
    peer: &'a Peer,
    config: &'a Config,
    started: R::Instant,
    /// The timeout per chunk, which grows on a slow link.
    chunk_timeout: Duration,
    /// Whether to verify the whole file's checksum before sending the first chunk.
    verify_first: bool,
}

impl<'a, R: Runtime> SnapshotTransfer<'a, R> {
    /// Probes the peer first, to avoid building or reading a snapshot for a node that is down.
    pub(crate) async fn start(
        transport: &'a dyn Transport,
        peer: &'a Peer,
        config: &'a Config,
    ) -> Result<Self, Error> {
        let this = Self {
            transport,
            peer,
            config,
            started: R::Instant::now(),
            chunk_timeout: config.append_timeout,
            verify_first: true,
        };
        this.probe().await.map_err(|failure| failure.error)?;
        Ok(this)
    }

    /// Skips the up-front verification if the peer rejected the previous transfer. This one may
    /// well be rejected at its first chunk too, and reading the whole file would then be wasted.
    /// The file is still verified while it is sent.
    pub(crate) fn skip_verification_if(self, was_rejected: bool) -> Self {
        Self { verify_first: !was_rejected, ..self }
    }

    /// Sends the snapshot and returns the receiver's response. Calls `on_progress` with the number
    /// of bytes acknowledged so far.
    pub(crate) async fn send<T: DeserializeOwned>(
        mut self,
        SnapshotSenderInfo { node_id: from, vote, cluster_id }: SnapshotSenderInfo,
        file: SnapshotFile,
        on_progress: impl Fn(u64),
    ) -> Result<T, SnapshotSendError> {
        let read_error = |e: io::Error| match ErrorCode::from_io(&e) {
            ErrorCode::Damaged => SnapshotSendError::Corrupt(CodedError::from_io(&e)),
            _ => overloaded("disk", format!("cannot read the snapshot: {e}")).into(),
        };
        let total = file.bytes;
        let chunk_bytes_max = self.config.snapshot_chunk_bytes;
        let source = file.clone();
        let verify_first = self.verify_first;

        // Open the file first, because a newer snapshot may replace it during verification.
        let opened = low_priority::<R, _>(move || {
            source.reader().and_then(|reader| {
                if verify_first { SnapshotReader::verify_and_rewind(reader) } else { Ok(reader) }
            })
        });
        let mut reader = opened.await.and_then(|opened| opened).map_err(read_error)?;

        let bounds = CHUNK_BYTES_MIN.min(chunk_bytes_max)..=chunk_bytes_max;
        let mut chunk_size = ChunkSize::new(bounds, self.config.append_timeout);
        let mut offset = 0;
        let mut unacknowledged = Bytes::new();
        loop {
            on_progress(offset);
            let chunk_bytes = chunk_size.bytes();
            if unacknowledged.is_empty() {
                let read = R::blocking(move || {
                    reader.read_chunk(chunk_bytes).map(|bytes| (bytes, reader))
                });
                (unacknowledged, reader) = read.await.and_then(|read| read).map_err(read_error)?;
            }

            let bytes = unacknowledged.slice(..chunk_bytes.min(unacknowledged.len()));
            let end_offset = offset + bytes.len() as u64;
            let chunk =
                SnapshotChunk { from, vote: vote.clone(), offset, total_bytes: total, bytes };
            let body = codec::encode(&chunk).into();
            // In a snapshot message, the header's `request` field carries the sender's cluster ID.
            let message = Message { kind: Kind::Snapshot, request: cluster_id.into(), body };

            let sent_at = R::Instant::now();
            let delivery = self.send_chunk(&message, offset == total).await;
            let Delivery::Replied(reply) = delivery.map_err(|failure| failure.error)? else {
                chunk_size.on_lost();
                continue;
            };
            chunk_size.on_delivered(sent_at.elapsed());

            match rpc::read_reply::<SnapshotReply<T>>(&reply)? {
                SnapshotReply::Next(next_offset)
                    if next_offset == end_offset && next_offset > offset =>
                {
                    offset = next_offset;
                    unacknowledged.advance(chunk.bytes.len());
                }
                SnapshotReply::Next(next_offset) => {
                    return Err(Error::invalid(format!(
                        "the snapshot transfer failed, because the receiver unexpectedly \
                         requested byte offset {next_offset} after the chunk at byte offset {offset}"
                    ))
                    .into());
                }
                SnapshotReply::Done(response) => return Ok(response),
            }
        }
    }

    /// Sends a chunk, retrying until there is a response or the retry window closes.
    async fn send_chunk(&mut self, chunk: &Message, is_last: bool) -> Result<Delivery, RpcError> {
        let Config { snapshot_timeout, append_timeout, .. } = *self.config;
        let first_attempt = R::Instant::now();
        let retry_window =
            (first_attempt - self.started).max(RETRY_WINDOW_MIN).min(snapshot_timeout);
        let mut last_contact = first_attempt;

        loop {
            let sent_at = R::Instant::now();
            let timeout = if is_last { snapshot_timeout } else { self.chunk_timeout };
            let call = self.transport.call(
                ANY_CLUSTER_ID,
                self.peer,
                Lane::Snapshot,
                chunk.clone(),
                timeout,
            );
            // The last chunk is acknowledged only after the installation, which may be slow. Probe
            // the peer meanwhile, to notice if it dies.
            let reply = if is_last {
                match R::select2(call, self.wait_until_unreachable(&mut last_contact)).await {
                    Select2::First(reply) => reply,
                    Select2::Second(error) => Err(error),
                }
            } else {
                call.await
            };

            let now = R::Instant::now();
            match reply {
                Ok(reply) => {
                    // Allow the next chunk twice this round-trip time.
                    self.chunk_timeout = ((now - sent_at) * 2).max(append_timeout);
                    return Ok(Delivery::Replied(reply));
                }
                Err(_) if now - sent_at >= timeout && chunk.body.len() > 2 * NEARBY_CHUNK_BYTES => {
                    return Ok(Delivery::TooLarge);
                }
                // The chunk timed out, but the peer still responds to probes. The link may just be
                // slow, so retry with twice the timeout.
                Err(_)
                    if timeout < snapshot_timeout
                        && now - sent_at >= timeout
                        && self.probe().await.is_ok() =>
                {
                    self.chunk_timeout = (timeout * 2).min(snapshot_timeout);
                    last_contact = now;
                }
                Err(error) if now - last_contact >= retry_window => return Err(error),
                Err(_) => R::sleep(append_timeout.min(RETRY_DELAY_MAX)).await,
            }
        }
    }

    /// Probes the peer until a probe fails, recording the time of each success in `last_contact`.
    async fn wait_until_unreachable(&self, last_contact: &mut R::Instant) -> RpcError {
        loop {
            R::sleep(self.config.append_timeout).await;
            match self.probe().await {
                Ok(()) => *last_contact = R::Instant::now(),
                Err(error) => return error,
            }
        }
    }

    /// Checks that the peer is reachable. Uses the control lane, so as not to queue behind a chunk.
    async fn probe(&self) -> Result<(), RpcError> {
        let probe = rpc::Probe(None).with_header(0);
        self.transport
            .call(ANY_CLUSTER_ID, self.peer, Lane::Control, probe, self.config.append_timeout)
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{AsyncRuntime, TokioRuntime};

    #[tokio::test(start_paused = true)]
    async fn snapshot_rebuilds_are_throttled() {
        let (throttle, warnings) =
            (RebuildThrottle::<TokioRuntime>::default(), Warnings::default());
        let try_rebuild = || {
            throttle.try_start_rebuild(&warnings, &ErrorCode::Damaged.with_message("a checksum"))
        };
        assert_eq!([try_rebuild(), try_rebuild()], [true, false]);
        TokioRuntime::sleep(REBUILD_INTERVAL).await;
        assert!(try_rebuild());
    }
}
