//! Injects wall clock skew into a node process.
//!
//! The harness writes an offset in milliseconds to a file. The node applies the offset to its wall
//! clock and acknowledges it by deleting the file. The system clock is not changed. Neither is the
//! monotonic clock, which a real clock step would not affect either.

use std::{fs, path::Path, time::Duration};

use anyhow::Context;
use tokio::time::{Instant, sleep};

use super::Deaths;

/// The environment variable with the file's path.
pub(crate) const OFFSET_FILE_ENV: &str = "SIXBELLS_JEPSEN_DATE";

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets a node's clock offset from the harness. Returns once it is applied, or any node has died.
pub(super) async fn set_offset(file: &Path, ahead_ms: i64, deaths: &Deaths) -> anyhow::Result<()> {
    let temp_file = file.with_extension("new");
    let started = Instant::now();
    let written =
        fs::write(&temp_file, ahead_ms.to_string()).and_then(|()| fs::rename(&temp_file, file));
    written.with_context(|| format!("cannot write {}", file.display()))?;
    while file.exists() && deaths.so_far().is_empty() {
        anyhow::ensure!(
            started.elapsed() < ACK_TIMEOUT,
            "timed out waiting for the node to read its clock offset from {}",
            file.display()
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Starts a thread in the node that polls `file` and applies each new offset.
pub(crate) fn spawn_offset_poller(file: std::path::PathBuf) {
    std::thread::spawn(move || {
        loop {
            if let Some(ms) = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok()) {
                sixbells::plant::set_clock_skew(ms);
                tracing::info!("injected a wall clock offset of {ms} ms");
                // If the file cannot be deleted, the harness reports a timeout.
                drop(fs::remove_file(&file));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}
