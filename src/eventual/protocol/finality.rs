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
//! - The record lists the participating disks. Once the frontier advances without a disk, that disk
//!   is retired and can never rejoin, because its operations might belong below the frontier.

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
    types::ids::DiskId,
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

    /// Returns the record to persist if more operations can become final.
    pub(crate) fn next_finality(&self) -> Option<FinalityRecord> {
        let up_to = self.finality_frontier()?;
        debug_assert!(
            up_to <= self.clock.closed_timestamp(),
            "only closed timestamps become final"
        );

        let peer_disks = self.peers.by_id.iter().map(|(node, peer)| (*node, peer.disk_id));
        let mut disks = self.finality.disk_ids.clone();
        let mut retired = self.finality.retired_disk_ids.clone();
        let members = self.members();
        // Retire the disks of removed members, and those that a member has replaced. A disk ID
        // identifies a data directory, and is 0 while unknown.
        retired.extend(
            disks.extract_if(.., |node, _| !members.contains(node)).map(|(_, disk_id)| disk_id),
        );
        for (node, disk_id) in peer_disks
            .chain([(self.author.node, self.disk_id)])
            .filter(|(_, disk_id)| *disk_id != 0)
        {
            retired.extend(disks.insert(node, disk_id).filter(|old| *old != disk_id));
        }
        Some(FinalityRecord { final_up_to: up_to, disk_ids: disks, retired_disk_ids: retired })
    }

    /// Applies a finality record, which must already be durable.
    pub(crate) fn finalize(&mut self, finality: FinalityRecord) {
        self.finality = finality;
        self.tentative.finalize_up_to(self.finality.final_up_to);
        self.fold_history();
    }

    /// Returns whether operations have become final without this former member's disk.
    pub(crate) fn is_retired(&self, disk_id: DiskId) -> bool {
        self.finality.retired_disk_ids.contains(&disk_id)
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
