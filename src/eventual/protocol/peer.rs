//! A node's view of one peer, built from handshakes and from [`SyncDigest`]s that may arrive out
//! of order.
//!
//! # Invariants
//!
//! - A peer's closed timestamp takes effect (is *activated*) only once all operations that the peer
//!   had at the time are here. Until then, it and its digest are *pending*.
//! - Within one incarnation, a digest never moves the peer's version vector or closed timestamp
//!   backwards.
//! - If two processes use one node ID, the one that responds at the member's address is the real
//!   one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    eventual::types::{HlcTimestamp, SyncDigest, digest::merge_into},
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::eventual::{ReplicaId, VersionVector},
    types::ids::{DiskId, NodeId},
};

/// The number of incarnations per peer for which operation counts are retained.
const INCARNATIONS_MAX: usize = 4;

/// The identity and replication progress of one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerState {
    /// The incarnation in the latest digest, or the default value before the first digest.
    pub(crate) author: ReplicaId,
    /// The value of `author` before it last changed.
    previous_author: ReplicaId,
    /// The values of `previous_author` and `author` when the latest sync request was sent.
    authors_before_request: [ReplicaId; 2],
    /// Earlier incarnations, and other processes that use this node ID. Their requests are
    /// rejected.
    replaced_authors: BTreeSet<ReplicaId>,
    /// The incarnation in the latest handshake.
    pub(crate) handshake_author: ReplicaId,
    /// The random ID of the peer's data directory, or 0 before a handshake.
    pub(crate) disk_id: DiskId,
    /// Whether `disk_id` may be recorded, because it has asked to [join](super::joining), or has
    /// joined.
    pub(super) is_disk_confirmed: bool,
    /// Whether the peer has durably recorded this node's disk, at this node's request.
    pub(super) has_recorded_our_disk: bool,
    /// The application version, or `None` before a handshake.
    pub(crate) app_version: Option<u32>,
    /// Whether the peer knows the cluster ID, or `None` before a handshake.
    pub(crate) has_cluster_id: Option<bool>,
    /// How many operations each recent incarnation reported accepting.
    op_counts: BTreeMap<ReplicaId, u64>,
    /// The peer's durable operations, according to its digests.
    pub(crate) version_vector: VersionVector,
    /// The incarnation that last responded at the member's address.
    verified_author: ReplicaId,
    /// Like `version_vector`, but only from the digests of `verified_author`.
    stored_vector: VersionVector,
    /// The version vector in the latest handshake.
    pub(crate) handshake_vector: VersionVector,
    /// The effective closed timestamp: no new operation at or below it will come from this peer.
    pub(crate) closed_timestamp: HlcTimestamp,
    /// The oldest and the newest digest whose operations have not all arrived. Keeping the oldest
    /// ensures progress for a node that always lags slightly.
    pending_digests: VecDeque<SyncDigest>,
    /// The number of digests whose closed timestamps have taken effect.
    pub(crate) activated_digests: u64,
    /// The position in our arrival order of the first operation that the peer may be missing.
    pub(crate) send_cursor: u64,
    /// The number of consecutive failed exchanges, or `None` before the first attempt.
    pub(crate) consecutive_failures: Option<u32>,
    /// Whether this node has caught up with at least one digest of the peer's current run.
    pub(crate) has_synced: bool,
    /// Whether the peer has responded to a sync request, and so has confirmed the membership.
    pub(crate) has_responded: bool,
    /// Whether the peer has sent a sync request since the last membership change.
    pub(crate) has_sent_request: bool,
    /// The incarnation that announced that it is leaving, until another one sends a request.
    pub(crate) draining_author: Option<ReplicaId>,
    /// Whether the peer is leaving and all its operations are here.
    pub(crate) is_drained: bool,
    /// Whether the peer has all our operations and knows that this node is leaving.
    pub(crate) acked_our_leave: bool,
    /// This node's uptime when the peer last sent a sync request over the direct link.
    pub(super) last_direct_request_ms: Option<i64>,
    /// The members whose operations the peer has asked this node to pass on.
    pub(super) wanted_members: BTreeSet<NodeId>,
}

impl PeerState {
    /// Returns whether a digest has arrived from this peer.
    pub(super) fn has_sent_digest(&self) -> bool {
        self.author != ReplicaId::default()
    }

    /// Returns whether this node has tried to contact the peer, successfully or not. A member that
    /// was added at runtime counts as attempted from the start.
    pub(super) fn was_attempted(&self) -> bool {
        self.consecutive_failures.is_some()
    }

    /// Returns whether the last exchange with the peer succeeded.
    pub(super) fn is_reachable(&self) -> bool {
        self.consecutive_failures == Some(0)
    }

    /// Returns whether `author` is a dead process or a clone (a second process with the node ID),
    /// because another incarnation has since responded at the member's address.
    pub(crate) fn is_replaced(&self, author: ReplicaId) -> bool {
        self.replaced_authors.contains(&author)
    }

    /// Records that a sync request is about to be sent to the member's address.
    pub(super) fn on_request_sent(&mut self) {
        // A request from the real member may have arrived since a clone's, so the latest digest
        // alone would miss the clone.
        self.authors_before_request = [self.previous_author, self.author];
    }

    /// Records that `author` responded at the member's address. It replaces only the incarnations
    /// that were known before the request, because a late response may come from an earlier run.
    pub(crate) fn confirm_author(&mut self, author: ReplicaId) {
        self.has_responded = true;
        self.replaced_authors.extend(self.authors_before_request);
        self.replaced_authors.remove(&author);
    }

    /// Returns the operations that are known to be on the member's disk.
    pub(super) fn stored_vector(&self) -> &VersionVector {
        &self.stored_vector
    }

    /// Forgets what other incarnations have stored, because `author` may run on another disk.
    pub(super) fn set_verified_author(&mut self, author: ReplicaId) {
        if std::mem::replace(&mut self.verified_author, author) != author {
            self.stored_vector.clear();
        }
    }

    /// Records the operations in a digest that is known to come from the real member.
    pub(super) fn record_stored(&mut self, digest: &SyncDigest) {
        self.set_verified_author(digest.author());
        // Only a disk that has joined closes timestamps.
        self.is_disk_confirmed |=
            digest.author() == self.handshake_author && digest.closed_timestamp > HlcTimestamp(0);
        let stored = digest.version_vector.iter().map(|(author, sequence)| (*author, *sequence));
        merge_into(&mut self.stored_vector, stored);
    }

    /// Returns how many operations each recent incarnation reported accepting.
    pub(crate) fn op_counts(&self) -> Vec<(ReplicaId, u64)> {
        self.op_counts.iter().map(|(author, count)| (*author, *count)).collect()
    }

    /// Records a digest, and queues its closed timestamp.
    pub(crate) fn on_digest(&mut self, digest: SyncDigest) {
        let (author, count) = digest.last_local_op;
        let highest = self.op_counts.entry(author).or_default();
        *highest = (*highest).max(count);
        if self.op_counts.len() > INCARNATIONS_MAX {
            self.op_counts.pop_first();
        }
        if self.author != digest.author() {
            // The peer restarted, possibly on an empty disk. Any operations that it had not fsynced
            // are lost, so stop waiting for them.
            self.previous_author = self.author;
            self.author = digest.author();
            self.version_vector.clear();
            self.send_cursor = 0;
            self.has_synced = false;
            self.pending_digests.clear();
        }
        // Digests can be reordered, so merge instead of overwriting.
        let durable = digest.version_vector.iter().map(|(author, sequence)| (*author, *sequence));
        merge_into(&mut self.version_vector, durable);
        // Keep the oldest pending digest, and replace the newest.
        self.pending_digests.truncate(1);
        self.pending_digests.push_back(digest);
    }

    /// Creates the state for a member added at runtime. It counts as already tried, so that writes
    /// do not wait for first contact.
    pub(crate) fn newly_added() -> Self {
        Self { consecutive_failures: Some(1), ..Self::default() }
    }

    /// Discards the effective and pending closed timestamps.
    pub(crate) fn reset_closed_timestamp(&mut self) {
        self.closed_timestamp = HlcTimestamp(0);
        self.has_sent_request = false;
        self.pending_digests.clear();
    }

    /// Returns the highest closed timestamp, including those whose operations have not arrived.
    pub(crate) fn highest_closed(&self) -> HlcTimestamp {
        self.pending_digests
            .iter()
            .map(|digest| digest.closed_timestamp)
            .fold(self.closed_timestamp, HlcTimestamp::max)
    }

    /// Activates the pending closed timestamps that the local version vector `local` covers.
    pub(crate) fn activate_closed_timestamps(&mut self, local: &VersionVector) {
        let is_ready = |digest: &mut SyncDigest| {
            // Injected bug: honours a closed timestamp before its operations have arrived.
            digest.is_covered_by(local) || bug_injected(Bug::FinalTooEarly)
        };
        while let Some(digest) = self.pending_digests.pop_front_if(is_ready) {
            self.closed_timestamp = self.closed_timestamp.max(digest.closed_timestamp);
            self.activated_digests += 1;
            self.has_synced = true;
        }
    }
}

/// A sample of a peer's closed timestamp, used to detect stalls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosedTimestampSample {
    /// The effective closed timestamp.
    pub(crate) closed: HlcTimestamp,
    /// The number of digests whose closed timestamps have taken effect.
    pub(crate) activated_digests: u64,
    /// Whether finality is waiting for this peer: there are tentative operations, and no peer has a
    /// lower closed timestamp.
    pub(crate) is_blocking: bool,
}

impl ClosedTimestampSample {
    /// Returns whether the peer has made progress since `before`. A repeated timestamp counts
    /// unless it blocks finality: a peer with a slow clock repeats it harmlessly while idle, but a
    /// peer with a hung disk repeats it while operations wait.
    pub(crate) fn progressed_since(self, before: Self) -> bool {
        self.closed != before.closed
            || self.activated_digests != before.activated_digests && !self.is_blocking
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: ReplicaId = ReplicaId { node: 3, incarnation: 1 };
    const SECOND: ReplicaId = ReplicaId { node: 3, incarnation: 2 };

    fn receive_request(peer: &mut PeerState, author: ReplicaId) {
        peer.on_digest(SyncDigest {
            node_id: author.node,
            members: BTreeSet::new(),
            wall_ms: 0,
            version_vector: VersionVector::new(),
            closed_timestamp: HlcTimestamp(0),
            last_local_op: (author, 0),
            state_hash: None,
        });
    }

    fn receive_response(peer: &mut PeerState, author: ReplicaId) {
        peer.on_request_sent();
        peer.confirm_author(author);
        receive_request(peer, author);
    }

    /// All nodes use the same heartbeat interval, so one order of messages can repeat forever.
    #[test]
    fn clone_is_detected_in_any_order_of_requests() {
        let (original, clone) = (FIRST, SECOND);
        for clone_position in 0..3 {
            let mut peer = PeerState::default();
            receive_response(&mut peer, original);
            for position in 0..3 {
                let sender = if position == clone_position { clone } else { original };
                receive_request(&mut peer, sender);
            }
            receive_response(&mut peer, original);
            assert!(peer.is_replaced(clone), "position {clone_position}");
            assert!(!peer.is_replaced(original), "position {clone_position}");
        }
    }

    #[test]
    fn clone_is_detected_if_its_requests_always_overlap_a_response() {
        let (original, clone) = (FIRST, SECOND);
        let mut peer = PeerState::default();
        for _ in 0..2 {
            peer.on_request_sent();
            receive_request(&mut peer, clone);
            receive_request(&mut peer, original);
            peer.confirm_author(original);
        }
        assert!(peer.is_replaced(clone) && !peer.is_replaced(original));
    }

    #[test]
    fn late_response_does_not_replace_a_run_that_appeared_after_its_request() {
        let mut peer = PeerState::default();
        receive_response(&mut peer, FIRST);

        peer.on_request_sent();
        receive_request(&mut peer, SECOND);
        peer.confirm_author(FIRST);

        assert!(!peer.is_replaced(SECOND));
    }

    #[test]
    fn restarted_peer_is_accepted_despite_delayed_messages_from_previous_run() {
        let mut peer = PeerState::default();
        receive_request(&mut peer, SECOND);
        receive_request(&mut peer, FIRST);
        receive_response(&mut peer, FIRST);
        for _ in 0..2 {
            receive_response(&mut peer, SECOND);
            assert!(peer.is_replaced(FIRST));
            assert!(!peer.is_replaced(SECOND));
        }
    }
}
