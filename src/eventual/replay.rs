//! Connects eventual mode to the [replay check](crate::state_checks::replay_check).
//!
//! Only the final state is recorded, because tentative operations may still be reordered.

use std::sync::Arc;

use super::{
    startup::Loaded,
    store::{
        ProtocolStore,
        snapshot_file::{self as snapshot, position_of},
    },
    types::HlcTimestamp,
};
use crate::{
    command::applier::Applier,
    runtime::Runtime,
    state_checks::replay_check::{LiveState, ReplayCheck},
    types::ids::LogId,
};

impl Loaded {
    fn is_in_snapshot(&self, position: LogId) -> bool {
        self.snapshot.as_ref().is_some_and(|file| file.meta.last >= Some(position))
    }

    /// Applies the final operations up to `position` to a new copy of the snapshot's state.
    pub(super) fn replay_on_copy(&self, position: LogId) -> Option<Applier> {
        if self.is_in_snapshot(position) {
            return None;
        }
        let empty = self.protocol.empty_applier();
        let base = snapshot::load_or_empty(self.snapshot.as_ref(), empty);
        let replayed = self.protocol.replay_from(base.ok()?, position.index).ok()??;
        Some(replayed.applier)
    }

    /// Lets `check` compare the ordinary replay with this build's own record, if the node still
    /// has a state from before that position.
    pub(super) fn compare_with_own_record<R: Runtime>(&mut self, check: &Arc<ReplayCheck>) {
        let Some(position) = check.own_position().filter(|at| !self.is_in_snapshot(*at)) else {
            return;
        };
        if position.index == self.protocol.tentative().final_count() {
            if let Ok((state, _)) = self.protocol.final_state() {
                check.on_replayed::<R>(&state.applier);
            }
        } else if let Ok(Some(state)) =
            self.protocol.tentative().state_at(position.index, HlcTimestamp(u64::MAX))
        {
            check.on_replayed::<R>(&state.applier);
        }
    }
}

impl<R: Runtime> LiveState for ProtocolStore<R> {
    fn is_running(&self) -> bool {
        self.inspect(|_| ()).is_ok()
    }

    fn position(&self) -> Option<LogId> {
        self.inspect(|protocol| position_of(protocol.tentative().final_count())).ok()
    }

    fn capture(&self) -> Option<(LogId, Applier)> {
        let state = self.with_protocol(|protocol| Ok(protocol.final_state()?.0.capture_guarded()));
        state.ok().map(|state| (position_of(state.op_count), state.applier))
    }
}
