//! Collects every member's status for the cluster diagnosis ([`why`](crate::why)), and updates the
//! periodic gauges.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;

use super::HealthReporter;
use crate::{
    error::ErrorCode,
    runtime::Runtime,
    telemetry::metric,
    transport::{
        Lane, RpcError, Transport,
        rpc::{self, Rpc},
    },
    why::{UnreachableMember, Why},
};

/// Timeout for a peer's status response.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl<R: Runtime> HealthReporter<R> {
    /// Fetches each peer's status, and diagnoses the cluster's problems.
    pub(crate) async fn diagnose(&self) -> Why {
        if self.ctx.ensure_running().is_err() {
            // A stopped node has closed its transport, and would wrongly report its peers as down.
            return Why::from_eventual(
                self.ctx.identity.node,
                vec![self.status()],
                BTreeMap::new(),
            );
        }

        let peers: Vec<_> = self.ctx.membership().replicators().collect();
        let requests = peers.iter().map(async |replicator| {
            // Use the control connection, because the replication connection blocks when the peer's
            // disk does.
            let to = &replicator.peer;
            let call =
                rpc::EventualStatus.call(&self.ctx.transport, to, Lane::Control, STATUS_TIMEOUT);
            let status = call.await.map_err(RpcError::reason).and_then(|status| {
                status.map_err(|error| {
                    ErrorCode::Refused.with_message(error.message_without_outcome())
                })
            });
            (replicator.node_id, replicator.peer.addr.clone(), status)
        });

        let mut statuses = vec![self.status()];
        let mut unreachable = BTreeMap::new();
        for (node, addr, status) in join_all(requests).await {
            match status {
                Ok(status) => statuses.push(status),
                Err(reason) => drop(unreachable.insert(node, UnreachableMember::new(addr, reason))),
            }
        }
        Why::from_eventual(self.ctx.identity.node, statuses, unreachable)
    }

    /// Updates the gauges. Called every second.
    #[expect(clippy::cast_precision_loss, reason = "gauges are floating point")]
    pub(crate) fn update_gauges(&self) {
        self.update_timer_warning();
        let fsync_wait_secs = self.health.pending_fsync_duration().as_secs_f64();
        self.gauges.set(&metric::LOG_SYNC_WAITING, fsync_wait_secs);
        let warnings = self.health.warnings().count() + self.ctx.transport.warnings().len();
        self.gauges.set(&metric::WARNINGS, warnings as f64);
        // `CLOSED_TIMESTAMP_AGE` is how long a peer has made no progress towards finality. Reset it
        // for removed members, which no longer block finality.
        for node in self.ctx.membership().members.removed.keys() {
            self.gauges.set_for_peer(&metric::CLOSED_TIMESTAMP_AGE, *node, 0.0);
        }
        let protocol = self.store.protocol();
        self.gauges.set(&metric::RELEASE_RUNNING, self.ctx.machine.app_version.into());
        self.gauges.set(
            &metric::RELEASE_ACTIVE,
            protocol.tentative().current().applier.effective_app_version().into(),
        );
        self.gauges.set(&metric::TENTATIVE, protocol.tentative().len() as f64);
        for (node, stalled) in self.health.stall_times(&protocol) {
            self.gauges.set_for_peer(&metric::CLOSED_TIMESTAMP_AGE, node, stalled.as_secs_f64());
        }
    }
}
