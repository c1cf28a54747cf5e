//! Describes a final state that the hashing task computes for itself.
//!
//! When an outage ends, a long backlog becomes final at once, and the nearest checkpoint can be
//! thousands of operations before the count at which members compare hashes. Requests should not
//! wait for that replay.

use std::{
    io,
    ops::Bound::{Excluded, Unbounded},
};

use super::{AppliedState, OrderKey, TentativeLog};
use crate::command::{applier::Applier, proposal::Proposal};

/// A checkpoint, and the final operations that lead from it to the state after `count` operations.
#[derive(Debug)]
pub(crate) struct DeferredState {
    pub(crate) count: u64,
    start: AppliedState,
    operations: Vec<(OrderKey, Proposal)>,
}

impl DeferredState {
    /// Computes the state, which is slow.
    pub(crate) fn replay(self) -> io::Result<Applier> {
        let mut state = self.start;
        for (key, proposal) in &self.operations {
            state.apply(*key, proposal).map_err(io::Error::other)?;
        }
        // A guard that was taken earlier would mistake these operations for a leak between clones.
        Ok(state.applier.guarded())
    }
}

impl TentativeLog {
    /// Describes the state after `count` operations, which must be final, without applying any.
    pub(super) fn defer_state(&self, count: u64) -> DeferredState {
        let (from, start) = match self.checkpoints.iter().rfind(|(_, it)| it.op_count <= count) {
            Some((key, checkpoint)) => (Some(*key), checkpoint),
            None => (self.base_prefix.frontier, &self.base_state),
        };
        let entries = self.entries.range((from.map_or(Unbounded, Excluded), Unbounded));
        let operations = entries
            .zip(start.op_count..count)
            .map(|((key, entry), _)| (*key, entry.proposal.clone()))
            .collect();
        DeferredState { count, start: start.capture(), operations }
    }
}
