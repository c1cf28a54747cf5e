//! Monitors free disk space, so that operators are warned before a full disk stops the node, and
//! whether the data directory still exists.

use std::{sync::Arc, time::Duration};

use super::HealthReporter;
use crate::{
    runtime::Runtime, status::health::LOW_DISK_BYTES, storage::Identity, telemetry::metric,
    why::warnings::WarningKind,
};

const DISK_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(5);

impl<R: Runtime> HealthReporter<R> {
    /// Updates the gauge and the warnings until the node stops. Returns immediately if the first
    /// measurement fails, for example on an in-memory disk.
    pub(crate) async fn disk_space_loop(self: Arc<Self>) {
        let mut has_measured = false;
        while self.ctx.ensure_running().is_ok()
            && let Some(disk) = self.store.snapshots().map(|snapshots| snapshots.disk())
        {
            let polled = R::blocking(move || {
                let disk = disk.upgrade()?;
                Some((disk.free(), Identity::is_missing(&*disk)))
            });
            let (free_bytes, is_deleted) = polled.await.ok().flatten().unwrap_or((None, false));

            let node = self.ctx.identity.node;
            self.health.warnings.set_data_dir_deleted(node, is_deleted);
            match free_bytes {
                Some(free_bytes) => {
                    has_measured = true;
                    metric::DISK_FREE.set(free_bytes as f64);
                    let warning = (free_bytes < LOW_DISK_BYTES).then(|| {
                        format!(
                            "the disk of node {node} is nearly full: {} MiB are free",
                            free_bytes >> 20
                        )
                    });
                    self.health.warnings.set(WarningKind::LowDiskSpace, warning);
                }
                None if !is_deleted && !has_measured => return,
                None => {}
            }
            let _ = R::timeout(DISK_SPACE_POLL_INTERVAL, self.ctx.stopped()).await;
        }
    }
}
