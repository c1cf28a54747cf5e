//! Liveness checks, readiness checks and metrics.
//!
//! They read only in-memory state, so they respond even if the disk hangs or peers are unreachable.
//!
//! Finality needs every member to be reachable, directly or through other members.

use std::time::Duration;

use super::HealthReporter;
use crate::{
    runtime::Runtime,
    status::{
        eventual::{BlockedOn, EventualStatus},
        health::{DISK_LIVENESS_TIMEOUT, DISK_STALL_TIMEOUT, Health, disk_stall_message},
    },
    telemetry::{metric, process},
    transport::Transport,
    why::warnings::WarningKind,
};

impl<R: Runtime> HealthReporter<R> {
    /// Returns how long the log has been waiting for a pending fsync.
    pub(crate) fn pending_fsync_duration(&self) -> Duration {
        self.health.pending_fsync_duration()
    }

    /// The liveness check. It does not depend on other nodes.
    pub(crate) fn liveness(&self) -> Health {
        Health::default().with_check("node", self.node_problem(DISK_LIVENESS_TIMEOUT))
    }

    /// Returns a problem if the node has stopped, or an fsync has been pending for over `limit`.
    fn node_problem(&self, limit: Duration) -> Option<String> {
        let stopped = self.ctx.ensure_running().err().map(|error| error.to_string());
        stopped.or_else(|| disk_stall_message(self.health.pending_fsync_duration(), limit))
    }

    /// The readiness check. Stalled finality is reported but does not fail the check, because one
    /// dead member would otherwise take every node out of service.
    pub(crate) fn readiness(&self) -> Health {
        let EventualStatus { waits_for, outdated, waits: blocked_on, tentative, .. } =
            self.status();
        let init_warning = self.store.protocol().init_warning().map(str::to_owned);
        let write_rejection = init_warning.or_else(|| {
            waits_for.map(|node| format!("rejecting writes until first contact with node {node}"))
        });
        let (fence_message, is_draining) = {
            let protocol = self.store.protocol();
            (protocol.write_fence().map(|fence| fence.text), protocol.is_draining())
        };
        let write_rejection = write_rejection.or(fence_message).or(is_draining.then(|| {
            "rejecting new writes while replicating this node's remaining writes to the other \
             members"
                .into()
        }));
        let write_rejection =
            write_rejection.or_else(|| self.health.warnings.message(WarningKind::UnsupportedTimer));
        let blocked_on = blocked_on.map(|BlockedOn { node, ms }| {
            let operations = if tentative == 1 { "operation" } else { "operations" };
            format!(
                "{tentative} tentative {operations} cannot become final without node {node}, which \
                 has been silent or behind for {} s",
                ms / 1_000
            )
        });
        // A deleted directory must not fail liveness, because a restart would lose the state.
        let node_problem = self
            .node_problem(DISK_STALL_TIMEOUT)
            .or_else(|| self.health.warnings.message(WarningKind::DataDirDeleted));
        Health::default()
            .with_check("node", node_problem)
            .with_check("member", write_rejection)
            .with_check("release", outdated)
            .with_note("finality", blocked_on)
    }

    /// Renders this node's gauges, and the metrics that the process shares.
    pub(crate) fn metrics(&self) -> String {
        let to_gauge = |is_ok: bool| f64::from(u8::from(is_ok));
        self.gauges.set(&metric::ALIVE, to_gauge(self.liveness().is_ok()));
        self.gauges.set(&metric::READY, to_gauge(self.readiness().is_ok()));
        let is_memory_low = self.health.warnings.message(WarningKind::LowMemory).is_some();
        let certificate_expiry = self.ctx.transport.certificate_expiry();
        self.gauges.render(is_memory_low, certificate_expiry) + &process::render()
    }
}
