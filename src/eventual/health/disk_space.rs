//! Monitors free disk space, so that operators are warned before a full disk stops the node, and
//! whether the data directory still exists.

use std::sync::Arc;

use super::HealthReporter;
use crate::{
    runtime::Runtime,
    status::health::LOW_DISK_BYTES,
    storage::space::{self, DiskSample, SavedState},
    telemetry::metric,
    why::warnings::WarningKind,
};

impl<R: Runtime> HealthReporter<R> {
    /// Updates the gauge and the warnings until the node stops. Returns immediately if the first
    /// measurement fails, for example on an in-memory disk.
    pub(crate) async fn disk_space_loop(self: Arc<Self>) {
        let mut has_measured = false;
        while self.ctx.ensure_running().is_ok()
            && let Some(disk) = self.store.snapshots().map(|snapshots| snapshots.disk())
        {
            let polled = R::blocking(move || Some(DiskSample::from_disk(&*disk.upgrade()?)));
            let sample = polled.await.ok().flatten().unwrap_or_default();

            let node = self.ctx.identity.node;
            let saved =
                SavedState::Snapshot { bytes: self.store.snapshot().map_or(0, |file| file.bytes) };
            let unsaved_bytes = self.store.log().map_or(0, |log| log.retained_bytes());
            let room = sample.usable_bytes.map(|free| space::room(free, saved, unsaved_bytes));
            *self.ctx.disk_room.lock() = room;
            self.ctx.disk_quota.record(node, room, &[[node].into()]);

            self.ctx.disk_quota.set_dir_deleted(sample.is_deleted);
            self.health.warnings.set_data_dir_deleted(node, sample.is_deleted);
            self.health.warnings.set_free_inodes(node, sample.free_inodes);
            match sample.free_bytes {
                Some(free_bytes) => {
                    has_measured = true;
                    self.gauges.set(&metric::DISK_FREE, free_bytes as f64);
                    let warning =
                        (free_bytes < LOW_DISK_BYTES || space::is_short(room)).then(|| {
                            format!(
                                "the disk of node {node} is nearly full: {} MiB are free",
                                free_bytes >> 20
                            )
                        });
                    self.health.warnings.set(WarningKind::LowDiskSpace, warning);
                }
                None if !sample.is_deleted && !has_measured => return,
                None => {}
            }
            let _ = R::timeout(space::poll_interval(room), self.ctx.stopped()).await;
        }
    }
}
