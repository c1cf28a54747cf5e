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
//! - The record lists the participating disks. A disk is retired once its member is removed, or
//!   another disk [joins](super::joining) in its place. It can never rejoin, because its operations
//!   might belong below the frontier of some member, even if this node's frontier has not moved.

use super::{
    ProtocolError, ProtocolState,
    peer::PeerState,
    tentative_log::{AppliedState, FinalPrefix},
};
use crate::{
    eventual::{
        log::FinalityRecord,
        types::{HlcTimestamp, digest::contains_op},
    },
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::eventual::ReplicaId,
    types::ids::{DiskId, NodeId},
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

    /// Returns the record to persist if more operations can become final, or the disks have changed.
    pub(crate) fn next_finality(&self) -> Option<FinalityRecord> {
        let frontier = self.finality_frontier();
        debug_assert!(
            frontier <= Some(self.clock.closed_timestamp()),
            "only closed timestamps become final"
        );
        if frontier.is_none() && !self.has_unrecorded_disks() {
            return None;
        }

        let mut record = self.finality.clone();
        record.final_up_to = frontier.unwrap_or(record.final_up_to);
        let FinalityRecord { disk_ids: disks, retired_disk_ids: retired, .. } = &mut record;
        disks.insert(self.author.node, self.disk_id);

        // Retire the disks of removed members, and those that a member has replaced. A node that
        // is merely missing from `peers` can return until something is final without it.
        if self.are_members_logged || frontier.is_some() {
            let removed = disks.extract_if(.., |node, _| !self.is_member(*node));
            retired.extend(removed.map(|(_, disk_id)| disk_id));
        }
        for (node, peer) in &self.peers.by_id {
            if peer.disk_id == 0 || (frontier.is_none() && !self.should_record_disk(peer)) {
                continue;
            }
            retired.extend(disks.get(node).filter(|recorded| **recorded != peer.disk_id));
            // Until its notices have a successor, the lost disk must be noticed again by a restart.
            if !self.has_lost_disk(*node, peer) {
                disks.insert(*node, peer.disk_id);
            }
        }
        (frontier.is_some() || record != self.finality).then_some(record)
    }

    /// Returns whether the record lists a removed member, or lacks a disk that it should list.
    fn has_unrecorded_disks(&self) -> bool {
        let recorded = &self.finality.disk_ids;
        let is_unrecorded = |(node, peer): (&NodeId, &PeerState)| {
            recorded.get(node) != Some(&peer.disk_id) && self.should_record_disk(peer)
        };
        let lists_removed_member = !self.is_joining()
            && self.are_members_logged
            && recorded.keys().any(|node| !self.is_member(*node));
        lists_removed_member || self.peers.by_id.iter().any(is_unrecorded)
    }

    fn is_member(&self, node: NodeId) -> bool {
        node == self.author.node || self.peers.by_id.contains_key(&node)
    }

    /// Applies a finality record, which must already be durable.
    pub(crate) fn finalize(&mut self, finality: FinalityRecord) {
        self.finality = finality;
        // A disk that has returned during the fsync of its retirement must not count as in use.
        for peer in self.peers.by_id.values_mut() {
            if self.finality.retired_disk_ids.contains(&peer.disk_id) {
                peer.reset_closed_timestamp();
            }
        }
        self.tentative.finalize_up_to(self.finality.final_up_to);
        self.fold_history();
    }

    /// Returns whether `node` has joined, on any disk.
    pub(crate) fn has_recorded_disk(&self, node: NodeId) -> bool {
        self.finality.disk_ids.contains_key(&node)
    }

    /// Returns the disk that is durably recorded for `node`.
    pub(crate) fn recorded_disk(&self, node: NodeId) -> Option<DiskId> {
        self.finality.disk_ids.get(&node).copied()
    }

    /// Returns whether a disk belongs to a removed member, or has been replaced.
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
