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

use std::time::Duration;

use super::HealthMonitor;
use crate::{
    error_code::ErrorCode, runtime::Runtime, storage::copy_marker,
    strong::split_brain::identify::identify,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl<R: Runtime> HealthMonitor<R> {
    /// Probes this node's recorded address until that address is known to be its own. One probe is
    /// not enough, because the original may be restarting or unreachable.
    pub(crate) async fn copy_check_loop(&self) {
        let node = self.ctx.identity.node;
        let last_at_start = self.ctx.log.upgrade().and_then(|log| log.state().last);
        let last_at_start = last_at_start.map_or(0, |id| id.index);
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

            match identify(&*self.ctx.transport, Some(node), &recorded.addr, PROBE_TIMEOUT).await {
                Ok(info) if info.disk_id == self.ctx.identity.disk => {
                    // The same incarnation is this process, under another name.
                    let is_self = info.incarnation == self.ctx.cluster_meta.incarnation();
                    let has_moved = was_original_absent && self.has_replicated(last_at_start);
                    if !is_self && !has_moved {
                        self.stop_as_copy(recorded.addr).await;
                    }
                    return;
                }
                _ => was_original_absent = true,
            }
            R::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Whether this process has followed a leader, or has committed a new entry as the leader.
    fn has_replicated(&self, last_at_start: u64) -> bool {
        self.ctx.stats.lag.append_count() > 0 || self.ctx.log_indexes().committed > last_at_start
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
