//! Recomputes a node's state from its snapshot and the operations that followed it.
//!
//! This is the remedy for a state whose clones share mutable data: every rollback checkpoint may
//! then contain later commands. The snapshot is intact, because it was verified when it was saved,
//! and the protocol state keeps all later operations in memory, in its arrival log.

use super::{
    ProtocolError, ProtocolState,
    tentative_log::{AppliedState, FinalPrefix},
};
use crate::{command::proposal::Proposal, eventual::types::digest::contains_op};

impl ProtocolState {
    /// Whether the states in memory are clones that turned out to share data.
    pub(crate) fn needs_rebuild(&self) -> bool {
        self.tentative.current().applier.clone_check().is_tainted()
    }

    /// Advances a snapshot's state to exactly `count` operations, which must be final. Returns
    /// `None` if the snapshot is past that point, or if the log does not continue from it.
    pub(crate) fn replay_from(
        &self,
        (mut state, prefix): (AppliedState, FinalPrefix),
        count: u64,
    ) -> Result<Option<AppliedState>, ProtocolError> {
        let mut operations: Vec<_> = self
            .arrivals
            .iter_from(0)
            .filter(|op| !contains_op(&prefix.covered, op.author, op.sequence))
            .filter(|op| self.tentative.is_final(op.timestamp, op.author))
            .collect();
        if state.op_count + operations.len() as u64 != self.tentative.final_count() {
            return Ok(None);
        }

        operations.sort_unstable_by_key(|op| (op.timestamp, op.author));
        // The range stops the loop once the state has `count` operations.
        for (op, _) in operations.into_iter().zip(state.op_count..count) {
            state.apply((op.timestamp, op.author), &Proposal::from_bytes(op.payload.clone())?)?;
        }
        Ok((state.op_count == count).then_some(state))
    }

    /// Recomputes all states in memory from `snapshot`. Does nothing if that is a peer's snapshot
    /// that is not installed yet, because installing it will replace the states anyway.
    pub(crate) fn rebuild(
        &mut self,
        snapshot: (AppliedState, FinalPrefix),
    ) -> Result<(), ProtocolError> {
        if let Some(base_state) = self.replay_from(snapshot, self.tentative.base_count())? {
            self.tentative.replace_base(base_state)?;
        }
        Ok(())
    }
}
