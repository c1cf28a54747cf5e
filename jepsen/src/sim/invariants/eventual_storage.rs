//! Invariants on what eventual-mode nodes store.
//!
//! The supervisor checks them ten times per second:
//!
//! - An operation that is final on one member is on every other member, even after a power failure.
//!   It therefore survives the loss of any one disk.
//! - The size of a node's log stays within a bound that follows from the configuration. A node
//!   purges only the operations that it has dropped from memory, so this bounds those too.

use sixbells::{Config, EventualStatus, StateMachine};

use super::eventual_status::report_violation;
use crate::sim::{cluster::Cluster, exemptions::Exemption};

/// An allowance for metadata, preallocated segments, and a prefix that is too short to purge.
const LOG_OVERHEAD_BYTES: u64 = 128 << 10;

impl<S: StateMachine> Cluster<S> {
    /// Checks that no member lacks an operation that is final on another.
    pub(super) fn check_final_writes_are_replicated(&self, statuses: &[EventualStatus]) {
        // Such a node is on a wiped or obsolete disk, or has been removed.
        if self.lost_node().is_some() {
            return Exemption::MissingFinalWrites.record_once();
        }

        let are_all_running = statuses.len() == self.active_nodes().len();
        for peer in statuses {
            // A new or rolled-back disk is the loss that final writes must survive.
            if are_all_running && statuses.iter().all(|node| missing_count(node, peer) == 0) {
                self.mark_caught_up(peer.id);
            }
            if !self.has_caught_up(peer.id) {
                if statuses.iter().any(|node| missing_count(node, peer) > node.tentative) {
                    Exemption::MissingFinalWrites.record_once();
                }
                continue;
            }

            for node in statuses.iter().filter(|node| node.members == peer.members) {
                let missing = missing_count(node, peer).saturating_sub(node.tentative);
                if missing > 0 {
                    let reason =
                        format!("has finalized {missing} operations that node {} lacks", peer.id);
                    report_violation(node.id, reason);
                }
            }
        }
    }

    /// Checks that a node retains no more than its configuration allows.
    pub(super) fn check_retained_bytes(&self, status: &EventualStatus) {
        let Some(disk) = self.disk(status.id) else { return };
        let retained = disk.log_bytes();
        let bound = log_bytes_max(&self.config(), self.initial_size(), disk.snapshot_bytes());
        if retained > bound {
            let reason = format!("retains {retained} bytes of log, but its limits allow {bound}");
            report_violation(status.id, reason);
        }
    }
}

/// Returns how many of the operations on `node` are missing on `peer`.
fn missing_count(node: &EventualStatus, peer: &EventualStatus) -> u64 {
    let on_peer = |author| peer.have.get(author).copied().unwrap_or(0);
    node.have.iter().map(|(author, count)| count.saturating_sub(on_peer(author))).sum()
}

/// Returns the bound that `docs/eventual.md` gives, plus the log's own overhead.
fn log_bytes_max(config: &Config, members: u64, snapshot_size: u64) -> u64 {
    let limit = config.log_keep_bytes.max(config.tentative_operations_max as u64 * 1_024);
    let tentative = 3 * members * (limit + config.command_bytes_max as u64);
    // Writes continue while a snapshot is taken.
    let awaiting_snapshot = 2 * config.snapshot_bytes.max(snapshot_size);
    tentative + awaiting_snapshot + LOG_OVERHEAD_BYTES
}
