//! What a node knows of all its peers: their identities, reachability and progress.
//!
//! Rules that also depend on the node's own state belong to
//! [`ProtocolState`](super::ProtocolState).

use std::collections::{BTreeMap, BTreeSet};

use super::peer::PeerState;
use crate::{
    eventual::types::{HlcTimestamp, digest::merge_into},
    status::eventual::{ReplicaId, VersionVector},
    types::ids::{DiskId, NodeId},
};

/// The state of every member other than this node.
#[derive(Debug)]
pub(crate) struct PeerTable {
    pub(super) by_id: BTreeMap<NodeId, PeerState>,
}

impl PeerTable {
    pub(super) fn new(nodes: impl Iterator<Item = NodeId>) -> Self {
        Self { by_id: nodes.map(|node| (node, PeerState::default())).collect() }
    }

    /// Returns whether the last handshake with `node` was with the incarnation `author`.
    pub(crate) fn has_handshake_with(&self, node: NodeId, author: ReplicaId) -> bool {
        self.by_id
            .get(&node)
            .is_some_and(|peer| peer.disk_id != 0 && peer.handshake_author == author)
    }

    /// Returns whether `author` differs from the incarnation in the last handshake with `node`.
    /// Returns `false` if there has been no handshake.
    pub(crate) fn needs_handshake(&self, node: NodeId, author: ReplicaId) -> bool {
        self.by_id
            .get(&node)
            .is_some_and(|peer| peer.disk_id != 0 && peer.handshake_author != author)
    }

    /// Returns whether the latest digest from the node of `author` came from that incarnation.
    pub(crate) fn is_latest_run(&self, author: ReplicaId) -> bool {
        self.by_id.get(&author.node).is_some_and(|peer| peer.author == author)
    }

    /// Returns whether `node` is reachable on a disk other than `disk_id`. If so, the process that
    /// presented `disk_id` is a second one with that node ID.
    pub(crate) fn runs_on_other_disk(&self, node: NodeId, disk_id: DiskId) -> bool {
        let has_other_disk =
            |peer: &PeerState| peer.is_reachable() && peer.disk_id != 0 && peer.disk_id != disk_id;
        disk_id != 0 && self.by_id.get(&node).is_some_and(has_other_disk)
    }

    /// Returns a reachable peer whose handshake is not recorded. That happens briefly if a member
    /// is removed and added again during an exchange.
    pub(crate) fn awaiting_handshake(&self) -> Option<NodeId> {
        self.by_id
            .iter()
            .find(|(_, peer)| peer.is_reachable() && peer.disk_id == 0)
            .map(|(node, _)| *node)
    }

    /// Returns whether a handshake with `node` has succeeded since this node started.
    pub(crate) fn has_handshake(&self, node: NodeId) -> bool {
        self.by_id.get(&node).is_some_and(|peer| peer.disk_id != 0)
    }

    /// Returns the lowest application version among the members, or `None` if any is unknown.
    pub(crate) fn min_app_version(&self, local: u32) -> Option<u32> {
        let others = self.by_id.values().map(|peer| peer.app_version);
        others.chain([Some(local)]).min().flatten()
    }

    /// Returns a peer's application version, if it has reported one.
    pub(crate) fn app_version_of(&self, node: NodeId) -> Option<u32> {
        self.by_id.get(&node).and_then(|peer| peer.app_version)
    }

    /// Records that a sync request is about to be sent to `node`.
    pub(crate) fn on_request_sent(&mut self, node: NodeId) {
        if let Some(peer) = self.by_id.get_mut(&node) {
            peer.on_request_sent();
        }
    }

    /// Records whether an exchange with a peer succeeded.
    pub(crate) fn record_reachability(&mut self, node: NodeId, reached: bool) {
        if let Some(peer) = self.by_id.get_mut(&node) {
            let before = peer.consecutive_failures.unwrap_or(0);
            peer.consecutive_failures = Some(if reached { 0 } else { before + 1 });
        }
    }

    /// Returns whether the last exchange with a peer succeeded.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.by_id.get(&node).is_some_and(PeerState::is_reachable)
    }

    /// Returns how many operations each of a peer's recent incarnations reported accepting.
    pub(crate) fn op_counts_of(&self, node: NodeId) -> Vec<(ReplicaId, u64)> {
        self.by_id.get(&node).map(PeerState::op_counts).unwrap_or_default()
    }

    /// Returns the union of the known version vectors of `members`.
    pub(crate) fn replicated_on(&self, members: &BTreeSet<NodeId>) -> VersionVector {
        let mut replicated = VersionVector::new();
        for (_, peer) in self.by_id.iter().filter(|(node, _)| members.contains(node)) {
            let known = peer.version_vector.iter().chain(&peer.handshake_vector);
            merge_into(&mut replicated, known.map(|(author, sequence)| (*author, *sequence)));
        }
        replicated
    }

    /// Returns whether, since the last membership change, every peer has sent a sync request and
    /// this node has caught up with it. A nonzero closed timestamp proves the latter, because it
    /// takes effect only once the peer's operations have arrived.
    pub(crate) fn is_synced_with_all(&self) -> bool {
        self.by_id
            .values()
            .all(|peer| peer.has_sent_request && peer.closed_timestamp > HlcTimestamp(0))
    }

    /// Returns whether a running peer may still be joining, because it has closed no timestamp since
    /// the last membership change. The `voters` are known to be running.
    pub(crate) fn has_joining_peer(&self, voters: &BTreeSet<NodeId>) -> bool {
        self.by_id.iter().any(|(node, peer)| {
            let is_running = voters.contains(node) || peer.has_sent_request;
            is_running && peer.highest_closed() == HlcTimestamp(0)
        })
    }

    /// Returns whether a peer has announced that it is leaving.
    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.by_id.get(&node).is_some_and(|peer| peer.draining_author.is_some())
    }

    /// Returns whether every reachable peer is caught up and knows that this node is leaving.
    pub(crate) fn is_leave_acked(&self) -> bool {
        self.by_id.values().all(|peer| peer.acked_our_leave || !peer.is_reachable())
    }

    /// Returns the draining peers whose operations have all arrived here.
    pub(crate) fn drained(&self) -> Vec<NodeId> {
        self.by_id.iter().filter(|(_, peer)| peer.is_drained).map(|(node, _)| *node).collect()
    }

    /// Returns a peer that this node has not tried to contact since it started.
    pub(crate) fn awaiting_first_attempt(&self) -> Option<u64> {
        self.by_id.iter().find(|(_, peer)| !peer.was_attempted()).map(|(node, _)| *node)
    }

    /// Returns a peer that has not responded to a sync request since this node started.
    pub(crate) fn awaiting_first_response(&self) -> Option<NodeId> {
        self.by_id.iter().find(|(_, peer)| !peer.has_responded).map(|(node, _)| *node)
    }

    /// Records that a sync request from `node` has arrived over the direct link.
    pub(crate) fn record_direct_request(&mut self, node: NodeId, uptime_ms: i64) {
        if let Some(peer) = self.by_id.get_mut(&node) {
            peer.last_direct_request_ms = Some(uptime_ms);
        }
    }

    /// Returns the members that have sent no direct request since the uptime `since_ms`. This node
    /// can get their operations only from other members.
    pub(crate) fn silent_members(&self, since_ms: i64) -> BTreeSet<NodeId> {
        self.by_id
            .iter()
            .filter(|(_, peer)| peer.last_direct_request_ms < Some(since_ms))
            .map(|(node, _)| *node)
            .collect()
    }

    /// Records the members whose operations `node` has asked this node to pass on.
    pub(crate) fn set_wanted_members(&mut self, node: NodeId, members: BTreeSet<NodeId>) {
        if let Some(peer) = self.by_id.get_mut(&node) {
            peer.wanted_members = members;
        }
    }

    /// Returns the operations that each peer is known to have stored.
    pub(crate) fn stored_vectors(&self) -> impl Iterator<Item = (NodeId, &VersionVector)> {
        self.by_id.iter().map(|(node, peer)| (*node, peer.stored_vector()))
    }

    /// Returns each peer's effective closed timestamp.
    pub(crate) fn closed_timestamps(&self) -> impl Iterator<Item = (u64, HlcTimestamp)> + '_ {
        self.by_id.iter().map(|(node, peer)| (*node, peer.closed_timestamp))
    }

    /// Returns the peer with the lowest closed timestamp, and that timestamp.
    pub(super) fn slowest(&self) -> Option<(NodeId, HlcTimestamp)> {
        self.closed_timestamps().min_by_key(|(_, closed)| *closed)
    }
}
