//! Draining: replicates a node's remaining operations before it shuts down or is removed.
//!
//! A write is acknowledged before it is replicated, so this node may hold the only copy.
//!
//! A draining node accepts no writes and delivers no further revocation notices. It does not need
//! to reach every member, because peers relay operations to each other. It keeps trying for the
//! whole timeout, since a request can fail merely because the connection is still backing off from
//! an earlier failure.

use std::{sync::Arc, time::Duration};

use crate::{
    eventual::{context::EventualContext, protocol::ProtocolState, store::ProtocolStore},
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
        yield_now,
    },
    storage::ignore_flush_result,
};

/// How long a shutdown waits for reachable peers to acknowledge that this node is leaving.
const LEAVE_ACK_TIMEOUT: Duration = Duration::from_millis(500);

/// Caps timeouts so that adding one to an instant cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// Stops accepting writes, and waits until peers have this node's operations.
pub(crate) struct Drainer<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
}

impl<R: Runtime> Drainer<R> {
    pub(crate) fn new(ctx: Arc<EventualContext<R>>, store: Arc<ProtocolStore<R>>) -> Self {
        Self { ctx, store }
    }

    /// Drains for up to `timeout`. Returns whether this node can be removed without losing writes.
    pub(crate) async fn drain_for_removal(&self, timeout: Duration) -> bool {
        // Callers retry in a loop, which must not starve other tasks.
        yield_now().await;
        self.start_draining();
        // Also wait until the peers acknowledge that this node is leaving. If two members drain at
        // once, at least one of them then learns that the other is leaving too.
        self.replicate_until(timeout, |protocol| {
            protocol.is_safe_to_remove() && protocol.peers().is_leave_acked()
        })
        .await;
        self.store.protocol().is_safe_to_remove()
    }

    /// Drains before a shutdown. Any peer's copy is enough here, because nodes that merely shut
    /// down are expected to return.
    pub(crate) async fn drain_for_shutdown(&self) {
        self.start_draining();
        if bug_injected(Bug::LeavesAtOnce) {
            // Injected bug: shuts down without replicating the remaining writes.
            return;
        }
        if self.replicate_until(self.ctx.config.request_timeout, ProtocolState::is_drained).await {
            self.replicate_until(LEAVE_ACK_TIMEOUT, |protocol| protocol.peers().is_leave_acked())
                .await;
        } else if self.ctx.ensure_running().is_ok() {
            tracing::warn!(
                node = self.ctx.identity.node,
                "shutting down before all local writes have been replicated. Keep this node's \
                 data directory, because it may hold the only copy of those writes"
            );
        }
    }

    /// Stops accepting writes.
    pub(crate) fn start_draining(&self) {
        // Ignore the error: a stopped node accepts no writes anyway.
        let _ = self.store.with_protocol(|protocol| {
            // After a restart, the hybrid logical clock resumes from its ceiling, the persisted
            // upper bound on its timestamps. Lower the ceiling, or the clock would start up to a
            // second ahead of the wall clock.
            if let (Some(ceiling), Some(log)) = (protocol.start_draining(), self.store.log()) {
                log.save_ceiling(ceiling, ignore_flush_result());
            }
            Ok(())
        });
    }

    /// Wakes replication and waits up to `timeout` for `is_done`. Returns whether it became true.
    async fn replicate_until(
        &self,
        timeout: Duration,
        is_done: fn(&ProtocolState) -> bool,
    ) -> bool {
        let deadline = R::Instant::now() + timeout.min(TIMEOUT_MAX);
        self.ctx.wake_replication();
        loop {
            let exchanged = self.ctx.peer_exchanged.notified();
            match self.store.with_protocol(|protocol| Ok(is_done(protocol))) {
                // Not done yet: check again after the next exchange, unless the deadline passes.
                Ok(false) if R::timeout_at(deadline, exchanged).await.is_ok() => {}
                done => return done == Ok(true),
            }
        }
    }
}
