//! Status, health checks and metrics of a node in eventual mode.
//!
//! These modules collect observations. [`why`](crate::why) turns them into a diagnosis.

mod changed_response;
mod disk_space;
pub(super) mod monitor;
mod probes;
mod status;
mod why;

use std::{collections::BTreeSet, sync::Arc};

use self::monitor::EventualHealth;
use super::{
    context::EventualContext,
    store::{ProtocolStore, snapshot_file::position_of},
};
use crate::{
    error::panic::catch_panic,
    runtime::Runtime,
    state_checks::{replay_check::ReplayCheck, state_monitor::StateMonitor},
    telemetry::metric::NodeMetrics,
    transport::loopback::LoopbackCheck,
    types::ids::NodeId,
    why::warnings::{WarningKind, Warnings},
};

const UNSUPPORTED_TIMER: &str = "writes are rejected, because the state machine has set a timer. \
    Only strong mode supports timers. Deploy a version whose `StateMachine::due` returns `None`";

/// Produces this node's status, health checks and metrics.
pub(crate) struct HealthReporter<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    health: Arc<EventualHealth<R>>,
    gauges: NodeMetrics,
}

impl<R: Runtime> HealthReporter<R> {
    pub(super) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        health: Arc<EventualHealth<R>>,
    ) -> Self {
        Self { ctx, store, health, gauges: NodeMetrics::new(R::wall()) }
    }

    /// Reports a final response that the replay at startup has changed, unless `check` covers the
    /// whole final state. A reworded response is then known to be harmless. An operator who has
    /// accepted the new history expects the change.
    pub(super) fn report_changed_response(&self, check: &ReplayCheck) {
        let protocol = self.store.protocol();
        let is_covered = check.covers(position_of(protocol.tentative().final_count()));
        if !is_covered && !check.is_accepted() {
            changed_response::report(&protocol, self.ctx.machine, &self.health.warnings);
        }
    }

    pub(super) fn warnings(&self) -> &Warnings<R> {
        &self.health.warnings
    }

    /// Raises the permanent warning about the node's settings, if there is one.
    pub(crate) fn set_settings_warning(&self, text: Option<String>) {
        self.health.warnings.set(WarningKind::Settings, text);
    }

    /// Raises the permanent warning about fields that an earlier application version has dropped.
    pub(crate) fn warn_of_undeclared_removals(&self) {
        let undeclared = self.ctx.schemas.undeclared_removals_warning();
        self.health.warnings.set(WarningKind::UndeclaredRemovals, undeclared);
    }

    /// Warns while a loopback address keeps the other members from connecting.
    pub(super) async fn update_loopback_warning(&self, callers: BTreeSet<NodeId>) {
        let members = self.ctx.membership().members.nodes.clone();
        let check = LoopbackCheck {
            transport: &self.ctx.transport,
            node: self.ctx.identity.node,
            members,
            setting: "peers",
            callers,
        };
        self.health.warnings.set(WarningKind::Loopback, check.warning().await);
    }

    /// Warns while a pending timer makes this node reject writes.
    fn update_timer_warning(&self) {
        // `next_timer_at` calls the application's `StateMachine::due`, which may panic. Skip it on
        // a stopped node, whose state may be inconsistent.
        let has_timer =
            || self.store.protocol().tentative().current().applier.next_timer_at().is_some();
        let is_blocked = self.ctx.ensure_running().is_ok() && catch_panic(has_timer) == Ok(true);
        self.health
            .warnings
            .set(WarningKind::UnsupportedTimer, is_blocked.then(|| UNSUPPORTED_TIMER.into()));
    }

    /// Checks the application's state for mistakes, such as clones that share mutable data, and
    /// warns about them.
    pub(super) fn check_state(&self, monitor: &mut StateMonitor<R>) {
        let warnings = &self.health.warnings;
        let has_warned = || warnings.message(WarningKind::SharedState).is_some();
        let had_warned = has_warned();
        // Limits rebuilds of the in-memory states to one attempt per check.
        self.store.allow_rebuild();
        // Ignore the error: a stopped node needs no check.
        let _ = self.store.with_protocol(|protocol| {
            let log = protocol.tentative();
            monitor.poll(&log.current().applier, log.stats.applies, warnings);
            warnings.set(WarningKind::StateHashFailed, log.hashes().failure_warning());
            Ok(())
        });
        if !had_warned && has_warned() {
            // Clones of the state share mutable data, so some final responses may be wrong. A
            // version that fixes the sharing would replay them differently and fail to start,
            // unless a snapshot covers them.
            self.health.request_snapshot();
        }
    }
}
