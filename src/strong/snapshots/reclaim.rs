//! Frees disk space while it is [short](crate::storage::space), and retries a snapshot that has
//! failed on a full disk.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::SnapshotService;
use crate::{
    error::Error,
    runtime::Runtime,
    storage::space::{self, ReclaimBackoff},
    strong::raft::state::StateSummary,
    why::warnings::WarningKind,
};

/// With less usable space than this, a node needs even the segments that hold the log's tail.
const TAIL_USABLE_BYTES_MIN: u64 = 12 << 20;

impl<R: Runtime> SnapshotService<R> {
    pub(crate) async fn reclaim_loop(&self) {
        let uptime = || Duration::from_micros(self.ctx.uptime.now_us());
        let room = || *self.ctx.compaction.disk_room.lock();
        let mut backoff = ReclaimBackoff::default();
        loop {
            R::sleep(space::poll_interval(room())).await;
            let is_short = space::is_short(room());
            let has_failed = self.ctx.warnings.message(WarningKind::DiskFull).is_some();
            if is_short {
                self.release_log();
            }

            let applied = self.ctx.log_indexes().applied;
            let started = uptime();
            if (is_short || has_failed) && backoff.is_due(applied, started) {
                // A failed snapshot raises its own warning.
                drop(self.reclaim(is_short).await);
                backoff = ReclaimBackoff::after_attempt(applied, started, uptime());
            }
        }
    }

    async fn reclaim(&self, is_short: bool) -> Result<(), Error> {
        let target = self.ctx.state.with_cached_summary(StateSummary::applied)?;
        let taken = self.snapshot_through(target).await;
        if is_short {
            self.release_log();
            self.state_machine_store().await?.count_free_pages().await;
        }
        taken
    }

    /// Purges the log up to the snapshot. The leader keeps what a running member still needs, because
    /// that member's disk is probably too full to receive a snapshot.
    fn release_log(&self) {
        let metrics = self.ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut index = metrics.snapshot.as_ref().map_or(0, |last| last.index);
        for (node, matched) in metrics.replication.iter().flatten() {
            if let Some(matched) = matched
                && self.ctx.is_responsive(&metrics, *node)
            {
                index = index.min(matched.index);
            }
        }
        drop(metrics);

        // The reserve has no room to export or import tables, so a member that restarts can catch up
        // only from the log. Any node may be its leader by then.
        let compaction = &self.ctx.compaction;
        let usable_bytes = *compaction.disk_usable_bytes.lock();
        if self.ctx.state.checkpointer.has_tables() && usable_bytes >= Some(TAIL_USABLE_BYTES_MIN) {
            index = index.min(compaction.retention.index_before_tail());
        }

        compaction.retention.release_through(index);
        compaction.wake();
    }
}
