//! Takes, sends and installs snapshots, and compacts the log.
//!
//! Snapshots bound the size of the log, and let a peer catch up on compacted operations. An
//! interrupted transfer restarts from the beginning.
//!
//! # Invariants
//!
//! - A snapshot contains only final operations, so nothing in it can be revoked.
//! - An operation is compacted only once it is in a durable snapshot and every peer has reported
//!   having it. Only new members and those that lost their disk need a snapshot.
//! - An idle node keeps logging ceilings. They count towards the next snapshot, because a single
//!   operation that no snapshot covers would otherwise keep them all in the log.
//! - A snapshot is due once the activation of an application version is final, so that the
//!   application can delete the rules of earlier versions.
//! - A member that already has all of a snapshot's operations does not install it.
//! - Snapshots do not record revocations. After a node installs one, it reports the outcomes of the
//!   writes in it as unknown, never as confirmed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    encoding::codec,
    error::{CodedError, Error, ErrorCode, is_disk_full},
    eventual::{
        context::EventualContext,
        health::monitor::EventualHealth,
        protocol::{
            backlog::Volume,
            tentative_log::{AppliedState, FinalPrefix},
        },
        store::{
            ProtocolStore,
            snapshot_file::{load, snapshot_meta},
        },
    },
    runtime::{Instant, Runtime, low_priority, yield_now},
    storage::{
        ReadPacing, SnapshotFile, SnapshotStore,
        space::{self, ReclaimBackoff},
    },
    transport::{
        Peer,
        rpc::SnapshotChunk,
        transfer::{
            snapshot_receiver::{ChunkOutcome, SnapshotReceiver, reject_snapshot},
            snapshot_sender::{
                SnapshotReply, SnapshotSendError, SnapshotSenderInfo, SnapshotTransfer,
            },
        },
    },
    why::warnings::WarningKind,
};

/// The number of operations compacted per lock acquisition. Compacting 50,000 at once would block
/// all requests for 40 to 100 ms.
const COMPACTION_BATCH: u64 = 512;

/// How often a failed snapshot is retried without new writes, so that its warning can clear.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// The running totals that make a snapshot due.
#[derive(Clone, Copy, Default, PartialEq)]
struct LogTotals {
    finalized: Volume,
    ceilings: u64,
    /// The agreed application version of the final state.
    app_version: u32,
}

impl LogTotals {
    /// Returns whether the log has grown enough since `start`, or has activated a version.
    fn is_snapshot_due(self, start: Self, threshold: Volume) -> bool {
        let finalized = self.finalized.since(start.finalized);
        let ceilings = self.ceilings.saturating_sub(start.ceilings);
        self.app_version > start.app_version
            || finalized.reaches(threshold)
            || (finalized.count > 0 && ceilings >= threshold.count)
    }
}

/// The totals at earlier snapshots.
#[derive(Default)]
struct SnapshotHistory {
    last_attempt: LogTotals,
    last_success: LogTotals,
}

/// Takes, sends and installs snapshots.
pub(crate) struct SnapshotService<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    health: Arc<EventualHealth<R>>,
    snapshot_receiver: SnapshotReceiver,
}

impl<R: Runtime> SnapshotService<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        health: Arc<EventualHealth<R>>,
        snapshot_receiver: SnapshotReceiver,
    ) -> Self {
        Self { ctx, store, health, snapshot_receiver }
    }

    /// Takes a snapshot whenever one is due, and compacts the log. Runs until the node stops.
    pub(crate) async fn compaction_loop(self: Arc<Self>) {
        let mut history = SnapshotHistory::default();
        let mut retry_at = R::Instant::now() + RETRY_INTERVAL;
        let mut backoff = ReclaimBackoff::default();
        while self.ctx.ensure_running().is_ok() {
            let started = self.ctx.uptime();
            let reclaimed =
                self.final_count_to_reclaim().filter(|count| backoff.is_due(*count, started));
            if reclaimed.is_some() {
                self.health.request_snapshot();
            }
            if R::Instant::now() >= retry_at {
                // Forget the last attempt, so that a failed snapshot is due again.
                history.last_attempt = history.last_success;
            }

            let previous_attempt = history.last_attempt;
            if let Err(error) = self.compact_once(&mut history).await {
                return self.ctx.halt(error.code().with_message(format!(
                    "snapshot failed: {}",
                    error.message_without_outcome()
                )));
            }

            if let Some(count) = reclaimed {
                backoff = ReclaimBackoff::after_attempt(count, started, self.ctx.uptime());
            }
            if history.last_attempt != previous_attempt {
                retry_at = R::Instant::now() + RETRY_INTERVAL;
            }
            R::sleep(self.ctx.config.heartbeat).await;
        }
    }

    /// Returns the number of final operations, if space is short and the snapshot lacks some of them.
    fn final_count_to_reclaim(&self) -> Option<u64> {
        if !space::is_short(*self.ctx.disk_room.lock()) {
            return None;
        }
        let count =
            self.store.inspect(|protocol| protocol.tentative().final_volume().count).ok()?;
        let last = self.store.snapshot().and_then(|file| file.meta.last);
        (count > last.map_or(0, |last| last.index)).then_some(count)
    }

    /// Takes a snapshot if the log has grown enough since the last attempt.
    async fn snapshot_if_due(&self, history: &mut SnapshotHistory) -> Result<(), Error> {
        let config = &self.ctx.config;
        let mut threshold = Volume { count: config.snapshot_entries, bytes: config.snapshot_bytes };
        let mut start = history.last_attempt;
        if let Some(latest) = self.store.snapshot() {
            // Snapshots of a large state must not cost more disk writes than the log does.
            threshold.bytes = threshold.bytes.max(latest.bytes);
            // The latest snapshot may come from a peer, or from an earlier run.
            let covered_count = latest.meta.last.map_or(0, |last| last.index);
            start.finalized.count = start.finalized.count.max(covered_count);
        }

        let snapshot_version = self.store.snapshot_version().unwrap_or(0);
        start.app_version = start.app_version.max(snapshot_version);

        // A snapshot may be requested before it is due, for example to replace a corrupt one.
        let is_requested = self.health.take_snapshot_request();
        let ceilings = self.store.log().map_or(0, |log| log.ceiling_count());
        let captured = self.store.with_protocol(|protocol| {
            // Computing the final state takes time, so do it only while an activation is pending.
            let mut app_version = start.app_version;
            if protocol.tentative().current().applier.active_app_version() > app_version {
                app_version = protocol.final_state()?.0.applier.active_app_version();
            }
            let finalized = protocol.tentative().final_volume();
            let totals = LogTotals { finalized, ceilings, app_version };
            if !is_requested && !totals.is_snapshot_due(start, threshold) {
                return Ok(None);
            }
            history.last_attempt = totals;
            let (state, final_prefix) = protocol.final_state()?;
            Ok(Some((state.capture_guarded(), final_prefix.clone())))
        })?;

        if let Some((state, final_prefix)) = captured
            && let Some(snapshots) = self.store.snapshots()
            && self.try_take_snapshot(snapshots, state, final_prefix).await
        {
            history.last_success = history.last_attempt;
        }
        Ok(())
    }

    /// Runs one compaction pass.
    async fn compact_once(&self, history: &mut SnapshotHistory) -> Result<(), Error> {
        self.snapshot_if_due(history).await?;

        let final_prefix = self.snapshot_prefix()?;

        let compact_batch = || {
            self.store.with_protocol(|protocol| {
                let (compacted, has_more) =
                    protocol.compact(&final_prefix.covered, COMPACTION_BATCH);
                // Purge only after the last batch, because each purge rewrites the revocations.
                if !has_more && let Some(log) = self.store.log() {
                    log.purge(&compacted);
                }
                Ok(has_more)
            })
        };
        while compact_batch()? {
            yield_now().await;
        }
        Ok(())
    }

    /// Returns which operations the latest snapshot includes: none, if there is no snapshot.
    fn snapshot_prefix(&self) -> Result<FinalPrefix, Error> {
        let Some(file) = self.store.snapshot() else { return Ok(FinalPrefix::default()) };
        // The snapshot format comes from strong mode. Eventual mode reuses its `membership` field;
        // see `snapshot_meta`.
        codec::decode(&file.meta.membership).map_err(|error| {
            let text = format!("failed to decode the local snapshot: {error}");
            Error::stopped(ErrorCode::Damaged.with_message(text))
        })
    }

    /// Writes a snapshot in the background. On failure, raises a warning and returns `false`.
    async fn try_take_snapshot(
        &self,
        snapshots: SnapshotStore,
        state: AppliedState,
        final_prefix: FinalPrefix,
    ) -> bool {
        let store = snapshots.clone();
        let app_version = state.applier.active_app_version();
        let previous_snapshot = self.store.snapshot();
        let built = low_priority::<R, _>(move || {
            let file = store.build(snapshot_meta(&state, &final_prefix), state)?;
            previous_snapshot
                .map_or(Ok(()), |previous_snapshot| previous_snapshot.remove_if_superseded(&file))
                .map(|()| file)
        });
        let built = built.await.and_then(|built| built);

        let is_saved = built.is_ok();
        match built {
            Ok(file) => {
                self.store.set_latest_snapshot(file, app_version);
                self.clear_snapshot_warnings();
            }
            // This is not fatal, because the log and memory still hold the state.
            Err(error) => {
                let kind = if is_disk_full(&error) {
                    WarningKind::DiskFull
                } else {
                    WarningKind::SnapshotFailed
                };
                let text = format!(
                    "cannot take a snapshot. As a result, the log grows until a snapshot \
                     succeeds. Cause: {error}"
                );
                self.health.warnings.raise(kind, text);
            }
        }
        snapshots.spawn_gc::<R>();
        is_saved
    }

    fn clear_snapshot_warnings(&self) {
        for cause in [WarningKind::DiskFull, WarningKind::SnapshotFailed, WarningKind::Undecodable]
        {
            self.health.warnings.clear(cause);
        }
    }

    /// Sends the latest snapshot to a peer.
    pub(crate) async fn send_snapshot(&self, peer: &Peer) -> Result<(), Error> {
        let Some(file) = self.store.snapshot() else { return Ok(()) };
        // Only strong mode uses the vote and the cluster ID.
        let from = SnapshotSenderInfo {
            node_id: self.ctx.identity.node,
            vote: Bytes::new(),
            cluster_id: 0,
        };
        let transfer =
            SnapshotTransfer::<R>::start(&self.ctx.transport, peer, &self.ctx.config).await?;
        let sent = transfer.send(from, file, |_| {});
        sent.await.map_err(|send_error| match send_error {
            SnapshotSendError::Failed(error) => error,
            SnapshotSendError::Corrupt(corruption) => {
                self.health.on_corrupt_snapshot(&corruption);
                Error::unavailable(corruption.text)
            }
        })
    }

    /// Handles a snapshot chunk. Returns the next offset, or installs the snapshot if it is
    /// complete.
    pub(crate) async fn handle_snapshot_chunk(
        &self,
        chunk: SnapshotChunk,
    ) -> Result<SnapshotReply<()>, Error> {
        self.store.inspect(|protocol| protocol.ensure_members_confirmed())??;
        let from = chunk.from;
        let received = self.snapshot_receiver.receive_chunk::<R>(chunk).await;
        let file =
            match received.map_err(|error| reject_snapshot(&self.health.warnings, from, &error))? {
                ChunkOutcome::Incomplete { next_offset } => {
                    return Ok(SnapshotReply::Next(next_offset));
                }
                ChunkOutcome::Complete(file) => file,
            };

        self.install_snapshot(from, file).await?;
        Ok(SnapshotReply::Done(()))
    }

    /// Loads a snapshot from node `from`, and installs it unless the node has no use for it.
    async fn install_snapshot(&self, from: u64, file: SnapshotFile) -> Result<(), Error> {
        let Some(snapshots) = self.store.snapshots() else { return Ok(()) };
        let applier = self.store.inspect(|protocol| protocol.empty_applier())?;
        let file_to_load = file.clone();
        let loaded = R::blocking(move || load(&file_to_load, ReadPacing::Cooperative, applier))
            .await
            .and_then(|loaded| loaded);
        let (state, final_prefix) = loaded.map_err(|error| {
            let text = format!(
                "cannot read the snapshot from node {from}. This node cannot catch up until both \
                 nodes run the same application version. Cause: {error}"
            );
            self.health.warnings.raise(WarningKind::Undecodable, text);
            Error::refused(ErrorCode::Unreadable, format!("failed to load the snapshot: {error}"))
        })?;
        self.health.warnings.clear(WarningKind::Undecodable);

        self.store
            .inspect(|protocol| protocol.check_same_backup(from, &final_prefix.covered))??;
        let should_install = self
            .store
            .inspect(|protocol| protocol.should_install(state.op_count, &final_prefix))?;
        if should_install {
            self.mark_covered_responses_unknown(&final_prefix).await?;
        }
        let store = snapshots.clone();
        let published = R::blocking(move || {
            if should_install {
                store.publish(file).map(Some)
            } else {
                file.discard().map(|()| None)
            }
        });
        if let Some(file) =
            published.await.and_then(|file| file).map_err(|error| stopped_error(&error))?
        {
            self.store.set_latest_snapshot(file, state.applier.active_app_version());
            self.clear_snapshot_warnings();
            snapshots.spawn_gc::<R>();
            self.store.with_protocol(|protocol| protocol.install_snapshot(state, final_prefix))?;
            self.ctx.finalized.notify_waiters();
        }
        Ok(())
    }

    /// Durably marks the responses that a snapshot covers as unknown. This must precede the
    /// installation, because snapshots do not record revocations.
    async fn mark_covered_responses_unknown(
        &self,
        final_prefix: &FinalPrefix,
    ) -> Result<(), Error> {
        let (covered_tentative, missing_local_ops) = self.store.inspect(|protocol| {
            (
                protocol.local_tentative_in(final_prefix),
                protocol.is_missing_local_ops_in(final_prefix),
            )
        })?;
        if !covered_tentative.is_empty() {
            tracing::warn!(
                node = self.ctx.identity.node,
                "this node is catching up from a peer's snapshot, which includes writes that this \
                 node accepted and still held as tentative. The snapshot does not record whether \
                 the responses to those writes were revoked, so no revocation notices will be \
                 delivered for them"
            );
        }
        let saved = self.store.persist(|log, on_durable| {
            if missing_local_ops {
                log.mark_responses_incomplete();
            }
            log.save_unknown_outcomes(&final_prefix.covered, covered_tentative, on_durable);
        });
        saved.await.map_err(|error| stopped_error(&error))
    }

    /// Stops receiving snapshots and releases their files.
    pub(crate) async fn close(&self) {
        self.snapshot_receiver.close().await;
    }
}

fn stopped_error(error: &std::io::Error) -> Error {
    Error::stopped(CodedError::from_io(error))
}
