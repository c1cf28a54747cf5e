//! Computes how much of the order of operations can no longer change.
//!
//! A member's closed timestamp takes effect here once all operations that the member had at the
//! time have arrived. No operation can still arrive at or below the minimum over all members. The
//! frontier advances towards that minimum, but stops before the first operation that some member
//! has not stored. One unreachable member stalls it.
//!
//! # Invariants
//!
//! - An operation becomes final only once it is durable on every member. The evidence is the version
//!   vector in a digest from a verified incarnation. A handshake's vector includes operations that
//!   await their fsync, and an unverified incarnation may be a clone with another disk.
//! - The caller persists a [`FinalityRecord`] before any read observes its state, so final
//!   operations stay final across restarts.
//! - The record also lists the disk that each node ID [belongs to](super::joining).

use super::{
    ProtocolError, ProtocolState,
    tentative_log::{AppliedState, FinalPrefix},
};
use crate::{
    eventual::{
        log::FinalityRecord,
        types::{HlcTimestamp, digest::contains_op},
    },
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::eventual::ReplicaId,
};

impl ProtocolState {
    /// Lets each announced closed timestamp take effect if its operations have all arrived.
    pub(super) fn activate_closed_timestamps(&mut self) {
        for peer in self.peers.by_id.values_mut() {
            peer.activate_closed_timestamps(&self.version_vector);
        }
    }

    /// Returns the timestamp of the last tentative operation that can become final, if any.
    fn finality_frontier(&self) -> Option<HlcTimestamp> {
        let ordered = self.tentative.last_finalizable(self.complete_timestamp())?;

        let mut candidates = self.tentative.iter().take_while(|op| op.timestamp <= ordered);
        match candidates.find(|op| self.peer_lacking(op.author, op.sequence).is_some()) {
            // Injected bug: finalizes operations that a member has not stored.
            Some(unstored) if !bug_injected(Bug::FinalBeforeStored) => {
                self.tentative.last_finalizable(HlcTimestamp(unstored.timestamp.0.checked_sub(1)?))
            }
            _ => Some(ordered),
        }
    }

    /// Returns a peer that is not known to have stored an operation.
    fn peer_lacking(&self, author: ReplicaId, sequence: u64) -> Option<u64> {
        let mut stored = self.peers.stored_vectors();
        stored.find(|(_, vector)| !contains_op(vector, author, sequence)).map(|(node, _)| node)
    }

    /// Returns a peer for which the oldest tentative operation is waiting.
    pub(super) fn blocking_peer(&self) -> Option<u64> {
        let oldest = self.tentative.iter().next();
        let lacking = oldest.and_then(|op| self.peer_lacking(op.author, op.sequence));
        lacking.or(self.peers.slowest().map(|(node, _)| node))
    }

    /// Returns the timestamp up to which the order is complete, and durable on this node.
    fn complete_timestamp(&self) -> HlcTimestamp {
        let closed_timestamps = self.peers.by_id.values().map(|peer| peer.closed_timestamp);
        // Exclude operations awaiting fsync: a read of the final state must not show what a crash
        // could undo.
        let local = self.clock.closed_timestamp().min(self.arrivals.durable_timestamp());
        closed_timestamps.fold(local, HlcTimestamp::min)
    }

    /// Returns the record to persist if more operations can become final, or a disk must be recorded.
    pub(crate) fn next_finality(&self) -> Option<FinalityRecord> {
        let frontier = self.finality_frontier();
        debug_assert!(
            frontier <= Some(self.clock.closed_timestamp()),
            "only closed timestamps become final"
        );
        let new_disks = self.disks_to_record();
        if frontier.is_none() && new_disks.is_empty() {
            return None;
        }

        let mut record = self.finality.clone();
        record.final_up_to = frontier.unwrap_or(record.final_up_to);
        record.disk_ids.insert(self.author.node, self.disk_id);
        record.disk_ids.extend(new_disks);
        Some(record)
    }

    /// Applies a finality record, which must already be durable.
    pub(crate) fn finalize(&mut self, finality: FinalityRecord) {
        self.finality = finality;
        self.tentative.finalize_up_to(self.finality.final_up_to);
        self.fold_history();
    }

    /// Advances the local closed timestamp to now. Does nothing until this node has tried to
    /// contact every peer, because the wall clock cannot be trusted before it is compared with
    /// theirs.
    pub(crate) fn close_timestamp(&mut self, wall_ms: u64) {
        if self.peers.awaiting_first_attempt().is_some() {
            return;
        }
        self.clock.close_timestamp(self.hlc_physical_ms(wall_ms));
    }

    /// Returns the final state and the operations that it includes.
    pub(crate) fn final_state(&mut self) -> Result<(&AppliedState, &FinalPrefix), ProtocolError> {
        Ok(self.tentative.final_state()?)
    }
}
