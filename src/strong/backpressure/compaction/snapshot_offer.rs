//! Hands a received snapshot to the apply loop, so that it can replace a long apply backlog.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::{
    runtime::{Runtime, sync::Mutex},
    storage::SnapshotFile,
};

/// How often to check whether the backlog has ended before the offer was taken.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A received snapshot that is already decoded (*staged*) and is waiting for the apply loop, and
/// the channel that returns its file.
#[derive(Debug, Default)]
pub(crate) struct SnapshotOffer(Mutex<Option<(SnapshotFile, oneshot::Sender<SnapshotFile>)>>);

impl SnapshotOffer {
    /// Offers a staged snapshot while `has_backlog` holds. Returns the file, which has its final
    /// name if the apply loop loaded it.
    pub(crate) async fn offer<R: Runtime>(
        &self,
        file: SnapshotFile,
        has_backlog: impl Fn() -> bool,
    ) -> SnapshotFile {
        if !has_backlog() {
            return file;
        }
        let (sender, mut receiver) = oneshot::channel();
        *self.0.lock() = Some((file.clone(), sender));
        loop {
            if let Ok(published) = R::timeout(POLL_INTERVAL, &mut receiver).await {
                return published.unwrap_or(file);
            }
            if !has_backlog() {
                // This closes the channel, unless the apply loop is already loading the snapshot.
                *self.0.lock() = None;
            }
        }
    }

    /// Takes the offered snapshot, and the channel that returns its file.
    pub(crate) fn take(&self) -> Option<(SnapshotFile, oneshot::Sender<SnapshotFile>)> {
        self.0.lock().take()
    }
}
