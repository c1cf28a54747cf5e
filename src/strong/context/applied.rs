//! Wakes the requests that wait for entries to be applied.
//!
//! openraft hands the state machine up to a thousand entries at a time, and reports progress only
//! after the last one. With a slow `apply`, a read would wait for seconds on entries that it does
//! not need, so the state machine reports its progress in between.

use openraft::raft::AppliedProgress;
use tokio::sync::Notify;

use super::NodeContext;
use crate::{
    runtime::{Runtime, Select2, watch::RecvError},
    strong::raft::types::TypeConfig,
};

/// A subscription to the progress of `apply`.
pub(crate) struct AppliedWatcher<'a, R: Runtime> {
    raft: AppliedProgress<TypeConfig<R>>,
    slice_applied: &'a Notify,
}

impl<R: Runtime> NodeContext<R> {
    pub(crate) fn watch_applied(&self) -> AppliedWatcher<'_, R> {
        AppliedWatcher {
            raft: self.raft.watch_apply_progress(),
            slice_applied: &self.stats.slice_applied,
        }
    }
}

impl<R: Runtime> AppliedWatcher<'_, R> {
    /// Waits until more entries may have been applied. Fails once Raft has stopped.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        match R::select2(self.raft.changed(), self.slice_applied.notified()).await {
            Select2::First(changed) => changed,
            Select2::Second(()) => Ok(()),
        }
    }
}
