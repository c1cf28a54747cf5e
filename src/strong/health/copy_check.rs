//! Stops a node that runs on a copy of a running member's data directory.
//!
//! # Invariants
//!
//! - Only the node's own probe marks it as a copy. If a peer's rejection could, one wrong peer
//!   could stop a majority.
//! - A node that is configured with its recorded address is never marked, so an original and its
//!   copy cannot stop each other.
//! - If the original appears only after this node has begun to replicate, the node is not marked.
//!   It has moved, and may hold acknowledged writes that the directory at the old address lacks.
//!   This holds across restarts; see [`move_marker`].
//! - If the other process has lost its directory, the node stops but is not marked. A volume that
//!   was detached by force is the member's only directory.

use std::time::Duration;

use super::{HealthMonitor, report::REPORT_TIMEOUT};
use crate::{
    error::ErrorCode,
    runtime::Runtime,
    status::cause::Cause,
    storage::markers::{copy_marker, move_marker},
    strong::split_brain::identify::identify,
    transport::{Peer, rpc},
    types::ids::LogId,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node knows once another process responds at its recorded address, with its disk ID.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    /// An earlier run changed the log after the move.
    has_moved_earlier: bool,
    /// An earlier probe of this run found no such process.
    was_original_absent: bool,
    has_replicated: bool,
    original_has_data_dir: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// This directory may have writes that the other lacks, so the node keeps running.
    Moved,
    Copy,
    /// This may be the only directory, so the node stops without marking it.
    DetachedVolume,
}

impl Evidence {
    fn verdict(self) -> Verdict {
        if self.has_moved_earlier || (self.was_original_absent && self.has_replicated) {
            Verdict::Moved
        } else if self.original_has_data_dir {
            Verdict::Copy
        } else {
            Verdict::DetachedVolume
        }
    }
}

impl<R: Runtime> HealthMonitor<R> {
    /// Probes this node's recorded address until that address is known to be its own. One probe is
    /// not enough, because the original may be restarting or unreachable.
    pub(crate) async fn copy_check_loop(&self) {
        let node = self.ctx.identity.node;
        let last_at_start = self.ctx.log.upgrade().and_then(|log| log.state().last);
        let mut has_moved_earlier = false;
        let mut was_original_absent = false;

        loop {
            // The membership is empty for a moment after startup, and until a new node is added.
            let Some(recorded) = self.ctx.membership().get_node(&node).cloned() else {
                R::sleep(self.ctx.config.heartbeat).await;
                continue;
            };
            if self.ctx.cluster_meta.addr.as_ref() == Some(&recorded.addr) {
                return;
            }

            if !was_original_absent {
                has_moved_earlier = self.record_move(recorded.addr.clone(), last_at_start).await;
            }

            match identify(&*self.ctx.transport, Some(node), &recorded.addr, PROBE_TIMEOUT).await {
                Ok(info) if info.disk_id == self.ctx.identity.disk => {
                    // The same incarnation is this process, under another name.
                    if info.incarnation == self.ctx.cluster_meta.incarnation() {
                        return self.forget_move(recorded.addr).await;
                    }
                    let evidence = Evidence {
                        has_moved_earlier,
                        was_original_absent,
                        has_replicated: self.has_replicated(last_at_start),
                        original_has_data_dir: info.is_ready
                            || self.has_data_dir(&recorded.addr).await,
                    };
                    return match evidence.verdict() {
                        Verdict::Moved => self.warn_of_old_process(&recorded.addr),
                        Verdict::Copy => self.stop_as_copy(recorded.addr).await,
                        Verdict::DetachedVolume => self.stop_without_marker(&recorded.addr),
                    };
                }
                _ => was_original_absent = true,
            }
            R::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Whether this process has followed a leader, or has committed a new entry as the leader.
    fn has_replicated(&self, last_at_start: Option<LogId>) -> bool {
        let last_at_start = last_at_start.map_or(0, |id| id.index);
        self.ctx.stats.lag.append_count() > 0 || self.ctx.log_indexes().committed > last_at_start
    }

    /// Records that this node has left the address `from`. Returns whether an earlier run has
    /// changed the log since.
    async fn record_move(&self, from: String, last: Option<LogId>) -> bool {
        // A node without an address of its own cannot tell that it has left.
        let (Some(disk), Some(_)) = (self.ctx.disk.upgrade(), &self.ctx.cluster_meta.addr) else {
            return false;
        };
        let recorded = R::blocking(move || move_marker::record(&*disk, from, last)).await;
        recorded.flatten().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to record that this node has moved");
            false
        })
    }

    async fn forget_move(&self, from: String) {
        if let (Some(disk), Some(_)) = (self.ctx.disk.upgrade(), &self.ctx.cluster_meta.addr) {
            drop(R::blocking(move || move_marker::forget(&*disk, &from)).await);
        }
    }

    /// Whether the process at `addr` responds, and does not report that its directory is gone.
    async fn has_data_dir(&self, addr: &str) -> bool {
        let peer = Peer { addr: addr.to_owned(), node: Some(self.ctx.identity.node), disk: None };
        match self.call_peer(&peer, rpc::Report, REPORT_TIMEOUT).await {
            Ok(Ok(report)) => report.troubles.iter().all(|it| it.cause != Cause::LostDisk),
            // The process has no report, for example because it is repairing its data.
            Ok(Err(_)) => true,
            Err(_) => false,
        }
    }

    fn warn_of_old_process(&self, old_addr: &str) {
        tracing::warn!(
            "node {} has moved here, but also runs at its old address {old_addr}. Stop that process, \
             and keep this data directory, which may have newer writes",
            self.ctx.identity.node
        );
    }

    fn stop_without_marker(&self, other_addr: &str) {
        self.lifecycle.fail_stop(ErrorCode::Replaced.with_message(format!(
            "node {} is still running at {other_addr}, but may have lost its data directory, as \
             when a volume is detached by force. Keep this directory, which may be the only one. \
             Stop that process, then start this node again",
            self.ctx.identity.node
        )));
    }

    async fn stop_as_copy(&self, original_addr: String) {
        let Some(disk) = self.ctx.disk.upgrade() else { return };
        let reason = copy_marker::explain(&*disk, self.ctx.identity.node, &original_addr);

        let written = R::blocking(move || copy_marker::write(&*disk, &original_addr)).await;
        if let Err(error) = written.flatten() {
            tracing::warn!(%error, "failed to mark the data directory as a copy");
        }
        self.lifecycle.fail_stop(ErrorCode::Replaced.with_message(reason));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_that_holds_nothing_unique_is_a_copy() {
        for bits in 0..16 {
            let evidence = Evidence {
                has_moved_earlier: bits & 0b1000 != 0,
                was_original_absent: bits & 0b0100 != 0,
                has_replicated: bits & 0b0010 != 0,
                original_has_data_dir: bits & 0b0001 != 0,
            };
            let expected = match bits {
                0b0001 | 0b0011 | 0b0101 => Verdict::Copy,
                0b0000 | 0b0010 | 0b0100 => Verdict::DetachedVolume,
                _ => Verdict::Moved,
            };
            assert_eq!(evidence.verdict(), expected, "{evidence:?}");
        }
    }
}
