//! Monitors free disk space, so that operators are warned before a full disk stops the node.

use std::{sync::Arc, time::Duration};

use super::HealthReporter;
use crate::{
    runtime::Runtime, status::health::LOW_DISK_BYTES, telemetry::metric, why::warnings::WarningKind,
};

const DISK_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(5);

impl<R: Runtime> HealthReporter<R> {
    /// Updates the gauge and the warning until the node stops. Returns immediately if the first
    /// measurement fails, for example on an in-memory disk.
    pub(in crate::eventual) async fn disk_space_loop(self: Arc<Self>) {
        let mut has_measured = false;
        while self.ctx.ensure_running().is_ok()
            && let Some(disk) = self.store.snapshots().map(|snapshots| snapshots.disk())
        {
            match R::blocking(move || disk.upgrade()?.free()).await {
                Ok(Some(free_bytes)) => {
                    has_measured = true;
                    metric::DISK_FREE.set(free_bytes as f64);
                    let node = self.ctx.identity.node;
                    let warning = (free_bytes < LOW_DISK_BYTES).then(|| {
                        format!(
                            "the disk of node {node} is nearly full: {} MiB are free",
                            free_bytes >> 20
                        )
                    });
                    self.health.warnings.set(WarningKind::LowDiskSpace, warning);
                }
                _ if !has_measured => return,
                _ => {}
            }
            let _ = R::timeout(DISK_SPACE_POLL_INTERVAL, self.ctx.stopped()).await;
        }
    }
}
