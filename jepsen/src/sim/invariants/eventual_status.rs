//! Invariants on the status of eventual-mode nodes.
//!
//! The supervisor checks every node ten times per second. The run fails if a node:
//!
//! - reports clock skew although all clocks are correct;
//! - has fewer final operations than before, even across a restart;
//! - has received a closed timestamp that is far in the future.
//!
//! Member states are compared separately, at the end of the run.

use sixbells::StateMachine;

use crate::sim::{
    Host, Observation,
    cluster::Cluster,
    world::{self, runtime::EPOCH},
};

/// The tolerated error in a node's estimate of its clock offset.
const SKEW_TOLERANCE_MS: i64 = 20;

/// How far timestamps may be ahead of the true time. Each restart after a crash adds a second.
const TIMESTAMP_AHEAD_MAX_MS: u64 = 10_000;

impl<S: StateMachine> Cluster<S> {
    /// Checks the status of every running node, and reports violations to the observer.
    pub fn check_statuses(&self) {
        let now = u64::try_from(
            (EPOCH + world::wall_clock_offset(world::HARNESS) + world::now()).as_millis(),
        )
        .unwrap_or(u64::MAX);
        let nodes = self.active_nodes().into_iter().filter(|node| !world::is_paused(*node));
        let statuses: Vec<_> = nodes.filter_map(|node| self.eventual_status(node)).collect();
        self.check_final_writes_are_replicated(&statuses);

        for status in statuses {
            self.check_retained_bytes(&status);

            let node = status.id;
            let ahead = status.clock_ahead_ms;
            if ahead > SKEW_TOLERANCE_MS && self.has_accurate_clocks() {
                report_violation(
                    node,
                    format!(
                        "reports that its clock is {ahead} ms ahead, but all clocks are correct"
                    ),
                );
            }
            if let Some(before) = self.update_final_count(node, status.stable) {
                let now = status.stable;
                report_violation(
                    node,
                    format!("regressed from {before} final operations to {now}"),
                );
            }
            let future_ms = status
                .heard
                .values()
                .max()
                .map_or(0, |closed_timestamp| closed_timestamp.saturating_sub(now));
            if future_ms > TIMESTAMP_AHEAD_MAX_MS
                && self.has_steady_clocks()
                && !self.has_started_with_skew()
            {
                report_violation(
                    node,
                    format!("received a closed timestamp that is {future_ms} ms in the future"),
                );
            }
        }
    }
}

pub(super) fn report_violation(node: Host, reason: String) {
    world::observe(&Observation::Failed { node, reason, expected: false });
}
