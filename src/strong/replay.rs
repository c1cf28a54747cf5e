//! Connects strong mode to the [replay check](crate::state_checks::replay_check).

use std::sync::Arc;

use super::{
    context::NodeContext,
    raft::state::{SharedState, StateSummary},
    snapshots::forced_recovery::apply_log,
};
use crate::{
    command::applier::Applier, runtime::Runtime, state_checks::replay_check::LiveState,
    storage::LogStore, types::ids::LogId,
};

/// Applies the log up to `position` to a copy of `state`, which is the snapshot's.
///
/// The saved commit index is no limit, because it lags after a crash. A recorded position was
/// applied, so it is committed.
pub(super) fn replay_on_copy<R: Runtime>(
    (state, log): &(Arc<SharedState<R>>, Arc<dyn LogStore>),
    position: LogId,
) -> Option<Applier> {
    let snapshot_last = state.with_cached_summary(StateSummary::applied).ok()?;
    if snapshot_last >= Some(position) {
        return None;
    }
    let end = position.index + 1;
    if log.read(position.index..end, u64::MAX).ok()?.first()?.id != position {
        return None;
    }

    let copy = state.capture().ok()?.deep_copy()?;
    let replayed = apply_log(copy, &**log, end).ok()?;
    (replayed.applied() == Some(position)).then(|| replayed.into_applier())
}

impl<R: Runtime> LiveState for NodeContext<R> {
    fn is_running(&self) -> bool {
        !self.is_closed()
    }

    fn position(&self) -> Option<LogId> {
        self.state.with_cached_summary(StateSummary::applied).ok()?
    }

    fn capture(&self) -> Option<(LogId, Applier)> {
        self.state.capture_for_hash()
    }
}
