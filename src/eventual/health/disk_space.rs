//! Monitors free disk space, so that operators are warned before a full disk stops the node.

use std::{sync::Arc, time::Duration};

use super::HealthReporter;
use crate::{
    runtime::Runtime, status::health::LOW_DISK_BYTES, telemetry::metric, why::warnings::WarningKind,
};

const INTERVAL: Duration = Duration::from_secs(5);

impl<R: Runtime> HealthReporter<R> {
    /// Updates the gauge and the warning until the node stops. Returns immediately if the first
    /// measurement fails, for example on an in-memory disk.
    pub(in crate::eventual) async fn disk_space_loop(self: Arc<Self>) {
        let mut measured = false;
        while self.context.check_running().is_ok()
            && let Some(disk) = self.store.snapshots().map(|snapshots| snapshots.disk())
        {
            match R::blocking(move || disk.upgrade()?.free()).await {
                Ok(Some(free)) => {
                    measured = true;
                    metric::DISK_FREE.set(free as f64);
                    let node = self.context.identity.node;
                    let warning = (free < LOW_DISK_BYTES).then(|| {
                        format!(
                            "the disk of node {node} is nearly full: {} MiB are free",
                            free >> 20
                        )
                    });
                    self.health.warnings.set(WarningKind::LowDiskSpace, warning);
                }
                _ if !measured => return,
                _ => {}
            }
            let _ = R::timeout(INTERVAL, self.context.stopped()).await;
        }
    }
}
