//! Relays closed timestamps between members that cannot reach each other.
//!
//! Every sync request carries a [`MemberReport`] about its sender, and names the members that the
//! sender has lost direct contact with. The receiver then includes those members' reports in its
//! own requests. As in a path-vector routing protocol, a [`RelayedReport`] lists the nodes that it
//! has passed through, and each request replaces the reports in the previous one. A report
//! therefore never loops, and disappears once no neighbour can reach its author.
//!
//! A *closed timestamp* is a node's promise to assign only higher timestamps from then on. A
//! *digest* summarizes which operations a replica has, and carries its closed timestamp. An
//! *incarnation* is one run of a node. A disk is *retired*, and can never rejoin, once operations
//! have become final without it.
//!
//! # Invariants
//!
//! - A relayed closed timestamp takes effect only once all operations in its digest are here.
//! - The first node to relay a report has had a handshake with the report's incarnation at the
//!   member's address, so a clone's report is never relayed.
//! - A report stands in for a handshake only if its author has heard from this incarnation. It is
//!   then recent enough to tell a new node where to start its clock.
//! - A delayed report cannot replace a member's disk with an earlier one, which would retire the
//!   disk that is in use.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::{Deserialize, Serialize};

use super::{Replica, ReplicaError, digest::SyncDigest, hlc::HlcTimestamp, peer::PeerReplica};
use crate::{
    status::eventual::ReplicaId,
    test_hooks::injected_bugs::{Bug, bug_injected},
    transport::rpc::SchemaFingerprints,
};

/// The first protocol version that supports [`RelayExt`].
pub(in crate::eventual) const RELAY_PROTOCOL: u16 = 13;

/// How long a member must have been relayed before the status says so. When a member stops, its
/// last report is relayed until every neighbour has noticed.
const LASTING_RELAY_MS: i64 = 1_000;

/// The part of a node's description that the replica does not know.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::eventual) struct NodeFacts {
    pub(in crate::eventual) app_version: u32,
    pub(in crate::eventual) schemas: SchemaFingerprints,
    pub(in crate::eventual) protocol_version: u16,
    pub(in crate::eventual) has_cluster_id: bool,
}

/// What a member would tell a peer in a handshake, in a form that other members can pass on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::eventual) struct Introduction {
    disk_id: u64,
    facts: NodeFacts,
    /// The incarnations of its peers that the member has heard from, directly or not.
    heard_from: BTreeSet<ReplicaId>,
    /// The highest closed timestamp of each peer that the member knows of. A peer whose disk was
    /// replaced or rolled back must resume above it.
    closed_by: BTreeMap<u64, HlcTimestamp>,
}

/// A member's description of itself in one sync request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::eventual) struct MemberReport {
    digest: SyncDigest,
    is_draining: bool,
    introduction: Introduction,
}

/// A report, and the nodes that have relayed it, ending with the latest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::eventual) struct RelayedReport {
    report: MemberReport,
    path: Vec<u64>,
}

/// The fields that protocol version 13 added to a sync request for relaying.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::eventual) struct RelayExt {
    introduction: Introduction,
    /// The members whose operations and reports the sender asks the receiver to relay.
    wanted: BTreeSet<u64>,
    /// The reports that the receiver has asked for.
    reports: Vec<RelayedReport>,
}

/// The relaying state for one peer.
#[derive(Debug, Default)]
pub(in crate::eventual) struct PeerRelay {
    /// The report in the peer's latest request, and this node's uptime when it arrived.
    direct: Option<(MemberReport, i64)>,
    /// The peer's latest report from each neighbour that relays it, by the neighbour's ID.
    routes: BTreeMap<u64, RelayedReport>,
    /// The members whose operations and reports the peer has asked this node to relay.
    pub(super) wanted: BTreeSet<u64>,
    /// Whether the peer's identity comes from a relayed report instead of a handshake.
    pub(super) is_indirect: bool,
    /// This node's uptime when it began to depend on the current routes.
    since_ms: Option<i64>,
}

impl PeerRelay {
    /// Discards the reports, which were made under a previous membership.
    pub(super) fn clear_reports(&mut self) {
        self.direct = None;
        self.routes.clear();
        self.since_ms = None;
    }

    /// Records that a handshake or an exchange with the peer has succeeded.
    pub(super) fn on_direct_contact(&mut self) {
        self.is_indirect = false;
        self.since_ms = None;
    }
}

impl PeerReplica {
    /// Returns whether the last exchange with the peer succeeded.
    fn is_reachable(&self) -> bool {
        self.consecutive_failures == Some(0)
    }

    /// Returns the peer's latest report that has not passed through node `to`, and its path.
    fn best_report(&self, to: u64) -> Option<(&MemberReport, &[u64])> {
        let direct = self.relay.direct.iter().map(|(report, _)| (report, &[][..]));
        let direct = direct
            .filter(|(report, _)| self.is_reachable() && report.digest.author() == self.author);
        let relayed = self.relay.routes.values().map(|route| (&route.report, &route.path[..]));
        direct
            .chain(relayed.filter(|(_, path)| !path.contains(&to)))
            .max_by_key(|(report, path)| (report.digest.closed_timestamp, Reverse(path.len())))
    }
}

impl Replica {
    /// Builds the relaying fields of a sync request to node `to`. Asks for the members that are
    /// unreachable, or that have sent no request since the uptime `silent_since_ms`.
    pub(in crate::eventual) fn relay_ext_for(
        &self,
        to: u64,
        facts: NodeFacts,
        silent_since_ms: i64,
    ) -> RelayExt {
        let others = || self.peers.iter().filter(|(node, _)| **node != to);
        let is_in_contact = |peer: &PeerReplica| {
            peer.is_reachable()
                && peer.relay.direct.as_ref().is_some_and(|(_, at_ms)| *at_ms >= silent_since_ms)
        };
        let wanted = others().filter(|(_, peer)| !is_in_contact(peer)).map(|(node, _)| *node);
        let is_wanted = |node: &u64| {
            // Injected bug: relays operations, but no closed timestamps.
            self.peers.get(&to).is_some_and(|peer| peer.relay.wanted.contains(node))
                && !bug_injected(Bug::NoTimestampRelay)
        };
        let reports = others()
            .filter(|(node, _)| is_wanted(node))
            .filter_map(|(_, peer)| peer.best_report(to))
            .map(|(report, path)| RelayedReport {
                report: report.clone(),
                path: [path, &[self.author.node]].concat(),
            });
        RelayExt {
            introduction: self.introduction(facts),
            wanted: wanted.collect(),
            reports: reports.collect(),
        }
    }

    fn introduction(&self, facts: NodeFacts) -> Introduction {
        let heard_from = self.peers.values().flat_map(|peer| {
            let relayed = peer.relay.routes.values().map(|route| route.report.digest.author());
            relayed.chain([peer.author])
        });
        Introduction {
            disk_id: self.disk_id,
            facts,
            heard_from: heard_from.collect(),
            closed_by: self.peers.keys().map(|id| (*id, self.highest_closed_by(*id))).collect(),
        }
    }

    /// Processes the relaying fields of a sync request that has `digest` and arrived at `uptime_ms`.
    /// Returns the facts about each member whose relayed report revealed a new incarnation.
    pub(in crate::eventual) fn on_relay_ext(
        &mut self,
        digest: &SyncDigest,
        is_draining: bool,
        ext: RelayExt,
        uptime_ms: i64,
    ) -> Result<Vec<(u64, NodeFacts)>, ReplicaError> {
        let RelayExt { introduction, wanted, reports } = ext;
        let from = digest.node_id;
        // Ignore a sender that may be a second process with the member's ID.
        let Some(sender) =
            self.peers.get_mut(&from).filter(|peer| peer.handshake_author == digest.author())
        else {
            return Ok(Vec::new());
        };
        let report = MemberReport { digest: digest.clone(), is_draining, introduction };
        sender.relay.direct = Some((report, uptime_ms));
        sender.relay.wanted = wanted;

        let mut introduced = Vec::new();
        let mut relayed_nodes = BTreeSet::new();
        for route in reports {
            let MemberReport { digest, introduction, .. } = &route.report;
            let node = digest.node_id;
            if node == from
                || self.check_same_members(digest).is_err()
                || self.is_retired(introduction.disk_id)
            {
                continue;
            }
            relayed_nodes.insert(node);
            if self.may_accept(&route.report) {
                let facts = self.accept_report(route.report.clone(), uptime_ms)?;
                introduced.extend(facts.map(|facts| (node, facts)));
            }
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.relay.routes.insert(from, route);
            }
        }
        self.withdraw_routes(from, &relayed_nodes);
        Ok(introduced)
    }

    /// Drops the reports that the neighbour `via` has relayed, except those of the members `kept`.
    pub(super) fn withdraw_routes(&mut self, via: u64, kept: &BTreeSet<u64>) {
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| !kept.contains(node)) {
            peer.relay.routes.remove(&via);
            if peer.relay.routes.is_empty() {
                peer.relay.since_ms = None;
            }
        }
    }

    /// Returns whether a relayed report may count as if its author had sent it directly.
    fn may_accept(&self, report: &MemberReport) -> bool {
        let MemberReport { digest, introduction, .. } = report;
        let node = digest.node_id;
        let Some(peer) = self.peers.get(&node) else { return false };
        if !introduction.heard_from.contains(&self.author) {
            return false;
        }
        if peer.is_reachable() {
            // The incarnation that responds at the member's address is the real one.
            return peer.handshake_author == digest.author();
        }
        // A node on a new disk starts above the closed timestamps of its earlier disks. If this
        // node is new too, it has finalized nothing, and must not wait for the other one to start.
        self.known_disk_of(node).is_none_or(|disk_id| disk_id == introduction.disk_id)
            || digest.closed_timestamp > self.highest_closed_by(node)
            || self.clock.ceiling() == HlcTimestamp(0)
    }

    /// Applies a relayed report. Returns its facts if it reveals a new incarnation.
    fn accept_report(
        &mut self,
        report: MemberReport,
        uptime_ms: i64,
    ) -> Result<Option<NodeFacts>, ReplicaError> {
        let MemberReport { digest, is_draining, introduction } = report;
        let Introduction { disk_id, facts, closed_by, .. } = introduction;
        let (node, author) = (digest.node_id, digest.author());
        if let Some(closed) = closed_by.get(&self.author.node) {
            self.clock.observe(*closed);
        }
        let previous_disk = self.known_disk_of(node);
        let Some(peer) = self.peers.get_mut(&node) else { return Ok(None) };
        let is_new_incarnation = peer.handshake_author != author;
        if !peer.is_reachable() {
            peer.on_relayed_identity(author, disk_id);
            peer.has_new_disk |= previous_disk.is_some_and(|previous| previous != disk_id);
            peer.app_version = Some(facts.app_version);
            peer.has_cluster_id = Some(facts.has_cluster_id);
            peer.protocol_version = facts.protocol_version;
            peer.relay.is_indirect = true;
            peer.relay.since_ms.get_or_insert(uptime_ms);
        }
        if bug_injected(Bug::RelayedTooEarly) {
            // Injected bug: honours a relayed closed timestamp before its operations have arrived.
            peer.closed_timestamp = peer.closed_timestamp.max(digest.closed_timestamp);
        }
        self.on_request_digest(digest, is_draining)?;
        Ok(is_new_incarnation.then_some(facts))
    }

    /// Returns whether this node knows a peer's current incarnation only from relayed reports.
    pub(in crate::eventual) fn is_indirect(&self, node: u64) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.relay.is_indirect)
    }

    /// Returns the unreachable members whose reports keep arriving, each with the neighbour that
    /// relays them.
    pub(in crate::eventual) fn relayed_members(&self, uptime_ms: i64) -> BTreeMap<u64, u64> {
        let relayed = self.peers.iter().filter_map(|(node, peer)| {
            let has_lasted = uptime_ms - peer.relay.since_ms? >= LASTING_RELAY_MS;
            let (via, _) = peer.relay.routes.iter().min_by_key(|(_, route)| route.path.len())?;
            has_lasted.then_some((*node, *via))
        });
        relayed.collect()
    }
}
