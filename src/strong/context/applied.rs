//! Wakes the requests that wait for entries to be applied.
//!
//! openraft hands the state machine up to a thousand entries at a time, and reports progress only
//! after the last one. With a slow `apply`, a read would wait for seconds on entries that it does
//! not need, so the state machine reports its progress in between.

use openraft::raft::AppliedProgress;
use tokio::sync::Notify;

use super::NodeContext;
use crate::{
    error::Error,
    runtime::{Runtime, Select2, watch::RecvError},
    strong::{raft::types::TypeConfig, waiting::change_buffer::end_position},
};

/// A subscription to the progress of `apply`.
pub(crate) struct AppliedWatcher<'a, R: Runtime> {
    raft: AppliedProgress<TypeConfig<R>>,
    slice_applied: &'a Notify,
}

impl<R: Runtime> NodeContext<R> {
    /// Returns the position of the last command that this node has applied.
    pub(crate) fn applied_position(&self) -> Result<u64, Error> {
        let applied = self.state.with_cached_summary(|state| state.applied())?;
        Ok(applied.map_or(0, |last| end_position(last.index)))
    }

    /// Whether this node's state comes from a cluster, as opposed to being the initial one.
    pub(crate) fn has_applied_entry(&self) -> Result<bool, Error> {
        self.state.with_cached_summary(|state| state.applied().is_some())
    }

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
