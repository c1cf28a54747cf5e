//! Polls the free disk space, the growth of the table file, and whether the data directory still exists.

use super::HealthMonitor;
use crate::{
    runtime::Runtime,
    storage::space::{self, DiskSample, SavedState},
    telemetry::metric,
    why::warnings::WarningKind,
};

impl<R: Runtime> HealthMonitor<R> {
    /// This has its own loop, so that a hung file system blocks nothing else.
    #[expect(clippy::cast_precision_loss, reason = "gauges are floating point")]
    pub(crate) async fn disk_space_loop(&self) {
        let node = self.ctx.identity.node;
        while let Some(disk) = self.ctx.disk.upgrade() {
            let checkpointer = self.ctx.state.checkpointer.clone();
            let polled = R::blocking(move || {
                let tables =
                    checkpointer.reusable_bytes().map(|reusable_bytes| SavedState::Tables {
                        other_state_bytes: checkpointer.state_bytes(),
                        reusable_bytes,
                    });
                (DiskSample::from_disk(&*disk), tables, checkpointer.has_doubled_under_reader())
            });
            let (sample, tables, has_old_reader) = polled.await.unwrap_or_default();

            self.warn_of_old_table_reader(has_old_reader);
            self.ctx.compaction.disk_quota.set_dir_deleted(sample.is_deleted);
            self.ctx.warnings.set_data_dir_deleted(node, sample.is_deleted);
            self.ctx.warnings.set_free_inodes(node, sample.free_inodes);
            match sample.free_bytes {
                Some(free_bytes) => {
                    self.ctx.stats.set_disk_free(free_bytes);
                    self.ctx.gauges.set(&metric::DISK_FREE, free_bytes as f64);
                }
                // An in-memory disk has no capacity to report.
                None if !sample.is_deleted && self.ctx.stats.disk_free_bytes().is_none() => return,
                None => {}
            }

            let compaction = &self.ctx.compaction;
            let saved =
                tables.unwrap_or(SavedState::Snapshot { bytes: compaction.last_snapshot_bytes() });
            let room = sample
                .usable_bytes
                .map(|free| space::room(free, saved, compaction.unsaved_bytes()));
            *compaction.disk_usable_bytes.lock() = sample.usable_bytes;
            self.record_room(room);
            R::sleep(space::poll_interval(room)).await;
        }
    }

    fn warn_of_old_table_reader(&self, has_old_reader: bool) {
        if !has_old_reader {
            return self.ctx.warnings.clear(WarningKind::OldTableReader);
        }
        let text = format!(
            "the table file of node {} has doubled in size, and cannot reuse space while something \
             holds an old version of its rows",
            self.ctx.identity.node
        );
        let advice = "look for a slow query, a backup in progress, or a clone or iterator of a \
            `Table` that the application keeps. Let it finish or drop it, or restart the process \
            before the disk is full. See docs/tables.md#reads-and-scans";
        self.ctx.warnings.raise_with_advice(WarningKind::OldTableReader, text, Some(advice.into()));
    }

    fn record_room(&self, room: Option<u64>) {
        let node = self.ctx.identity.node;
        *self.ctx.compaction.disk_room.lock() = room;
        self.ctx.compaction.disk_quota.record(node, room, self.ctx.membership().get_joint_config());

        let warning = space::is_short(room).then(|| {
            format!(
                "node {node} needs its remaining disk space for a snapshot. While a majority does, \
                 the leader accepts only small commands"
            )
        });
        self.ctx.warnings.set(WarningKind::LowDiskSpace, warning);
    }
}
