//! The task that makes operations final.
//!
//! The protocol state computes the frontier. This task persists it with the resulting revocations,
//! at most once per heartbeat, and then applies it.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::divergence::DivergenceDetector;
use crate::{
    error::Error,
    eventual::{
        context::EventualContext,
        log::{FinalityRecord, revocation_outbox::RevocationBatch},
        store::{ProtocolStore, log_write_error},
    },
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
};

/// Persists and applies each new finality frontier.
pub(crate) struct Finalizer<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    divergence: Arc<DivergenceDetector<R>>,
}

impl<R: Runtime> Finalizer<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        divergence: Arc<DivergenceDetector<R>>,
    ) -> Self {
        Self { ctx, store, divergence }
    }

    /// Advances finality until the node stops.
    pub(crate) async fn finality_loop(self: Arc<Self>) {
        let mut was_synced = false;
        while let Ok(next) = self.prepare_next() {
            if self.divergence.stop_if_diverged().await.is_err() {
                return;
            }

            // A client may be waiting for the outcome of a removed member's write. Once this node
            // has synced with every peer, it can tell whether that write was lost.
            let is_synced = self.store.protocol().peers().is_synced_with_all();
            if is_synced && !was_synced {
                self.ctx.finalized.notify_waiters();
            }
            was_synced = is_synced;
            if self.publish_adopted_notices().await.is_err() {
                return;
            }

            let Some((revocations, finality)) = next else {
                self.ctx.finality_wakeup.notified().await;
                continue;
            };
            // Injected bug: does not persist finality, so a restart makes final writes tentative.
            if !bug_injected(Bug::FinalityForgotten)
                && let Err(error) = self
                    .store
                    .persist(|log, on_durable| {
                        log.save_finality(finality.clone(), revocations, on_durable);
                    })
                    .await
            {
                return self.ctx.halt(log_write_error(&error));
            }

            // An error has already stopped the node, which ends the loop.
            let _ = self.store.with_protocol(|protocol| {
                protocol.finalize(finality);
                Ok(())
            });
            self.release_notices();

            // Limit the rate, because each record costs an fsync that delays the next write.
            R::sleep(self.ctx.config.heartbeat).await;
        }
    }

    /// Returns the next frontier, if any, and the revocations that it causes.
    fn prepare_next(&self) -> Result<Option<(RevocationBatch, FinalityRecord)>, Error> {
        self.store.with_protocol(|protocol| {
            let next = protocol.next_finality();
            if next.is_some() {
                // If clones of the state share mutable data, a rollback yields wrong responses,
                // which must not become final.
                let current = &protocol.tentative().current().applier;
                current.clone_check().check_if_small(current.machine());
                self.store.rebuild_if_needed(protocol)?;
                if protocol.needs_rebuild() {
                    return Ok(None);
                }
            }
            Ok(next.map(|next| (protocol.revocations_up_to(next.final_up_to), next)))
        })
    }

    /// Delivers the logged notices after their fsync, and wakes everything that waits for finality.
    /// Only this task logs notices, so none can have been added during the fsync.
    fn release_notices(&self) {
        if let Some(log) = self.store.log() {
            log.mark_notices_durable();
        }
        self.ctx.finalized.notify_waiters();
    }

    /// Adds the undelivered revocation notices of removed members to this node's
    /// feed. Adds none until all peers have reported which notices their applications acknowledged,
    /// to avoid duplicates.
    async fn publish_adopted_notices(&self) -> Result<(), Error> {
        let mut pending_fsync = None;
        self.store.with_protocol(|protocol| {
            let Some(log) = self.store.log() else { return Ok(()) };
            // During a removal's fsync, the peers still count as synced under the old membership.
            let members = protocol.members();
            let is_removing =
                log.with_revocations(|_, outbox| outbox.has_unfinished_removal(&members));
            if protocol.peers().is_synced_with_all() && !is_removing && !protocol.is_draining() {
                log.publish_adopted_notices(|| {
                    let (fsync_tx, fsync_rx) = oneshot::channel();
                    pending_fsync = Some(fsync_rx);
                    self.store.flush_callback(protocol, fsync_tx)
                });
            }
            Ok(())
        })?;
        if let Some(pending_fsync) = pending_fsync {
            self.store.wait_for_fsync(pending_fsync).await?;
            self.release_notices();
        }
        Ok(())
    }
}
