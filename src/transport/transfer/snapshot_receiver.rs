//! Reassembles and verifies incoming snapshots.
//!
//! - Each sender has at most one open transfer, whose chunks must arrive in order. Bytes that have
//!   arrived before are ignored. A gap aborts the transfer.
//! - A snapshot is returned for installation only after its checksum is verified, and its file is
//!   never written again.
//! - Each chunk is fsynced before it is acknowledged, so a log fsync on the same disk waits for at
//!   most one chunk.
//! - After the disk fills up, [`DiskFullBackoff`] rejects further transfers at their first chunk.
//!
//! Partial transfers do not survive a restart.

use std::{collections::BTreeMap, io, time::Duration};

use tokio::sync::Mutex;

use super::disk_full_backoff::DiskFullBackoff;
use crate::{
    error::{CodedError, Error, is_disk_full},
    runtime::{Runtime, Stopwatch},
    storage::{PartialSnapshot, SnapshotFile, SnapshotStore},
    transport::rpc::SnapshotChunk,
    types::ids::NodeId,
    why::warnings::{WarningKind, Warnings},
};

/// Maximum number of open transfers. A further transfer evicts the one from the sender with the
/// lowest node ID, which is assumed to be abandoned.
const TRANSFERS_MAX: usize = 4;

/// The receiving end of snapshot transfers.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    /// `None` once the node has stopped.
    state: Mutex<Option<ReceiverState>>,
}

#[derive(Debug)]
struct ReceiverState {
    snapshots: SnapshotStore,
    /// The open transfers, by the sender's node ID.
    transfers: BTreeMap<NodeId, IncomingTransfer>,
    /// The lowest usable file ID. Lower IDs may belong to completed files that await installation.
    next_file_id: u64,
    backoff: DiskFullBackoff,
}

#[derive(Debug)]
struct IncomingTransfer {
    /// The number in the name of the transfer's temporary file.
    file_id: u64,
    writer: PartialSnapshot,
    /// Time since the last chunk.
    idle: Stopwatch,
}

impl SnapshotReceiver {
    pub(crate) fn new(snapshots: SnapshotStore) -> Self {
        let state = ReceiverState {
            snapshots,
            transfers: BTreeMap::new(),
            next_file_id: 0,
            backoff: DiskFullBackoff::default(),
        };
        Self { state: Mutex::new(Some(state)) }
    }

    /// The node's snapshots, unless it has stopped.
    pub(crate) async fn snapshots(&self) -> Option<SnapshotStore> {
        self.state.lock().await.as_ref().map(|state| state.snapshots.clone())
    }

    /// Whether a transfer from node `sender_id` is in progress.
    pub(crate) async fn is_receiving_from(&self, sender_id: NodeId) -> bool {
        self.state
            .lock()
            .await
            .as_ref()
            .is_some_and(|state| state.transfers.contains_key(&sender_id))
    }

    /// Discards transfers that have stalled for longer than `idle_timeout`, and deletes obsolete
    /// files.
    pub(crate) async fn clean_up<R: Runtime>(&self, idle_timeout: Duration) {
        // Do not wait for the lock: its holder may be blocked on a stalled disk.
        let Ok(mut state) = self.state.try_lock() else { return };
        let Some(state) = state.as_mut() else { return };
        let is_abandoned = |_: &u64, transfer: &mut IncomingTransfer| {
            transfer.idle.elapsed_secs() > idle_timeout.as_secs_f64()
        };
        for (_, abandoned) in state.transfers.extract_if(.., is_abandoned).collect::<Vec<_>>() {
            // If this fails, the next startup removes the file.
            let _ = R::blocking(move || abandoned.writer.discard()).await;
        }
        state.snapshots.spawn_gc::<R>();
    }

    /// Releases the disk and rejects further chunks.
    pub(crate) async fn close(&self) {
        *self.state.lock().await = None;
    }

    /// Stores a chunk.
    pub(crate) async fn receive_chunk<R: Runtime>(
        &self,
        chunk: SnapshotChunk,
    ) -> io::Result<ChunkOutcome> {
        let mut state = self.state.lock().await;
        let state = state.as_mut().ok_or_else(|| io::Error::other("the node is stopping"))?;
        if chunk.offset == 0
            && let Some(reason) = state.backoff.take_rejection()
        {
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }

        let sender_id = chunk.from;
        let snapshots = state.snapshots.clone();
        let transfers = &mut state.transfers;
        let transfer = transfers.remove(&sender_id);
        if transfers.len() >= TRANSFERS_MAX {
            transfers.pop_first();
        }

        let unused_file_id = || {
            (state.next_file_id..)
                .find(|file_id| transfers.values().all(|other| other.file_id != *file_id))
        };
        // Reuse the file of this sender's open transfer, or pick an unused ID. That search is
        // unbounded, so the final fallback is never reached.
        let file_id = transfer
            .as_ref()
            .map(|transfer| transfer.file_id)
            .or_else(unused_file_id)
            .unwrap_or(sender_id);

        let next_offset = chunk.offset.saturating_add(chunk.bytes.len() as u64);
        let step = R::blocking(move || {
            let mut writer = match transfer {
                _ if chunk.offset == 0 => snapshots.receive(file_id)?,
                Some(IncomingTransfer { writer, .. })
                    if writer.received_bytes() == chunk.offset =>
                {
                    writer
                }
                // The response was lost, so the sender repeats the chunk, whole or in parts.
                Some(IncomingTransfer { mut writer, .. })
                    if writer.received_bytes() > chunk.offset && !chunk.bytes.is_empty() =>
                {
                    let repeated = usize::try_from(writer.received_bytes() - chunk.offset);
                    if let Some(rest @ [_, ..]) =
                        repeated.ok().and_then(|end| chunk.bytes.get(end..))
                    {
                        writer.append(rest)?;
                    }
                    return Ok(ReceiveStep::Partial(writer));
                }
                _ => {
                    return Err(io::Error::other(
                        "snapshot chunk out of order; restart the transfer",
                    ));
                }
            };

            // An empty chunk at the end of the file completes the transfer.
            if chunk.bytes.is_empty() && chunk.offset == chunk.total_bytes {
                return writer.finish().map(ReceiveStep::Complete);
            }
            writer.append(&chunk.bytes)?;
            Ok(ReceiveStep::Partial(writer))
        })
        .await?;

        if let Err(error) = &step
            && is_disk_full(error)
        {
            state.backoff.on_disk_full(error.to_string());
        }
        Ok(match step? {
            ReceiveStep::Complete(file) => {
                state.next_file_id = state.next_file_id.max(file_id + 1);
                state.backoff = DiskFullBackoff::default();
                ChunkOutcome::Complete(file)
            }
            ReceiveStep::Partial(writer) => {
                state.transfers.insert(
                    sender_id,
                    IncomingTransfer { file_id, writer, idle: Stopwatch::start() },
                );
                ChunkOutcome::Incomplete { next_offset }
            }
        })
    }
}

/// The result of storing a chunk.
pub(crate) enum ChunkOutcome {
    /// The whole snapshot has arrived, and has been verified.
    Complete(SnapshotFile),
    Incomplete {
        next_offset: u64,
    },
}

/// The state of a transfer after one chunk.
enum ReceiveStep {
    Partial(PartialSnapshot),
    Complete(SnapshotFile),
}

/// Builds the response to a failed transfer from node `from`, and warns if the disk is full.
pub(crate) fn reject_snapshot<R: Runtime>(
    warnings: &Warnings<R>,
    from: u64,
    error: &io::Error,
) -> Error {
    if is_disk_full(error) {
        let text = format!(
            "not enough disk space for the snapshot from node {from}. This node cannot \
             catch up until space is freed. Cause: {error}"
        );
        warnings.raise(WarningKind::DiskFull, text);
    }
    Error::Refused(CodedError::from_io(error).with_prefix("failed to receive the snapshot: "))
}
