//! This node's view of the leader and the membership, read from memory without any RPC.

use std::{collections::BTreeSet, net::SocketAddr};

use openraft::{RaftMetrics, async_runtime::watch::WatchReceiver};

use super::{NodeContext, liveness::leader_timeout};
use crate::{
    error::{CodedError, Error, ErrorCode},
    runtime::{Instant, Runtime},
    status::strong::Member,
    strong::raft::types::TypeConfig,
    types::ids::NodeId,
    why::{LAG_THRESHOLD_ENTRIES, warnings::WarningKind},
};

/// The current leader according to openraft, which may be dead. See also `live_leader`.
pub(crate) enum Leader {
    Local,
    /// Another node, with its node ID and its entry in the membership.
    Remote(NodeId, Member),
    Unknown,
}

impl<R: Runtime> NodeContext<R> {
    pub(crate) fn leader(&self) -> Leader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            Some(id) if id == self.identity.node => Leader::Local,
            Some(id) => match metrics.membership_config.membership().get_node(&id) {
                Some(member) => Leader::Remote(id, member.clone()),
                None => Leader::Unknown,
            },
            None => Leader::Unknown,
        }
    }

    /// The current leader, if the failure detector considers it alive.
    pub(crate) fn live_leader(&self) -> Option<u64> {
        self.liveness.live_leader(&self.raft.metrics().borrow_watched())
    }

    /// The error that sends a caller to the next leader.
    pub(crate) fn not_leader_error(&self) -> Error {
        let leader = match self.leader() {
            Leader::Remote(id, member) => Some((id, member.addr)),
            Leader::Local | Leader::Unknown => None,
        };
        Error::NotLeader { leader }
    }

    /// Returns the current term if this node has applied its whole log, which ends in that term.
    pub(crate) fn fully_applied_term(&self) -> Option<u64> {
        let applied = self.state.with_cached_summary(|state| state.applied()).ok()??;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_caught_up =
            metrics.current_term == applied.term && metrics.last_log_index <= Some(applied.index);
        is_caught_up.then_some(applied.term)
    }

    /// The error for an operation that was not executed because it found no leader in time.
    pub(crate) fn no_leader_error(&self) -> Error {
        Error::unavailable(self.no_leader_reason()).or_code(ErrorCode::NoLeader)
    }

    /// Explains why an operation that needs a majority cannot proceed.
    pub(crate) fn no_leader_reason(&self) -> String {
        let peers = self.cluster_meta.peers.keys().flat_map(|node| {
            [WarningKind::PeerMismatch(*node), WarningKind::AwaitedFounder(*node)]
        });
        let mut causes =
            [WarningKind::NoLeader, WarningKind::HighLatency, WarningKind::LeaderUnreachable]
                .into_iter()
                .chain([WarningKind::BootstrapStalled, WarningKind::BootstrapBlocked])
                .chain([WarningKind::RestoreFailed, WarningKind::BootstrapForbidden])
                .chain(peers);
        let reason = causes.find_map(|cause| self.warnings.message(cause));
        reason.unwrap_or_else(|| match self.live_leader() {
            Some(leader) if leader != self.identity.node => {
                format!(
                    "node {leader} appears to be the leader, but is not responding to this \
                     node"
                )
            }
            _ if self.is_waiting_to_join() => {
                "this node is not a member of a cluster yet. Either add it to a cluster, or send \
                 the request to a member"
                    .into()
            }
            _ => "this node is not in contact with a leader that has a quorum".into(),
        })
    }

    /// Whether this node has a log entry or a snapshot. A node that has shut down counts as having
    /// one.
    pub(crate) fn has_log(&self) -> bool {
        // The metrics are cheaper to read, but are empty for a moment after startup.
        let has_entry = self.raft.metrics().borrow_watched().last_log_index.is_some();
        has_entry || self.log.upgrade().is_none_or(|log| log.state().last.is_some())
    }

    /// The cluster ID to show to clients and operators. It is 0 while this node has only committed
    /// to a bootstrap, because the next attempt would have another ID.
    pub(crate) fn formed_cluster_id(&self) -> u64 {
        if self.cluster_meta.is_founding_member() && !self.has_log() {
            return 0;
        }
        self.cluster_meta.cluster_id()
    }

    /// The latest membership in the log, which may not be committed yet.
    pub(crate) fn membership(&self) -> openraft::Membership<u64, Member> {
        self.raft.metrics().borrow_watched().membership_config.membership().clone()
    }

    pub(crate) fn is_voter(&self, node_id: NodeId) -> bool {
        self.membership().voter_ids().any(|voter| voter == node_id)
    }

    /// The address and disk ID of `node_id`, if it is a voter.
    pub(crate) fn voter(&self, node_id: NodeId) -> Option<Member> {
        let member = self.membership().get_node(&node_id)?.clone();
        self.is_voter(node_id).then_some(member)
    }

    /// Whether the cluster is in joint consensus, where a quorum needs a majority of both voter
    /// sets.
    pub(crate) fn in_joint_consensus(&self) -> bool {
        self.membership().get_joint_config().len() > 1
    }

    /// The IDs of the current readers.
    pub(crate) fn reader_ids(&self) -> BTreeSet<NodeId> {
        let replica_ids =
            self.state.with_cached_summary(|summary| summary.readers.clone()).unwrap_or_default();
        if replica_ids.is_empty() {
            return BTreeSet::new();
        }
        // A node stays marked as a reader after a promotion or removal, so check that it is a
        // learner.
        self.membership().non_write_voter_ids().filter(|node| replica_ids.contains(node)).collect()
    }

    /// Whether a member with this ID was ever removed. Such IDs cannot be reused.
    pub(crate) fn was_removed(&self, node_id: NodeId) -> Result<bool, Error> {
        self.state.with_cached_summary(|summary| summary.is_removed(node_id))
    }

    /// The fault with which this node stops once it has been removed.
    pub(crate) fn removal_reason(&self) -> CodedError {
        let remedy = match self.replica {
            Some(_) => {
                "If this replica has a newer volume, mount that. To rejoin without one, wait until \
                 the others have a leader, then move this data directory aside and restart"
            }
            None => "Move its data directory aside",
        };
        ErrorCode::Removed.with_message(format!(
            "node {} was removed from the cluster. {remedy}. If a forced recovery removed the node, \
             the directory may hold writes that the cluster is missing",
            self.identity.node
        ))
    }

    /// Whether this node has neither a membership nor `peers` to bootstrap with.
    pub(crate) fn is_waiting_to_join(&self) -> bool {
        self.cluster_meta.peers.is_empty() && self.membership().nodes().next().is_none()
    }

    /// This node's address, if it differs from the one in the membership. A move from a routable
    /// to a loopback address is ignored, because the node may be listening behind a tunnel.
    pub(crate) fn changed_address(&self) -> Option<&String> {
        let recorded = self.membership().get_node(&self.identity.node)?.addr.clone();
        let actual = self.cluster_meta.addr.as_ref()?;
        (recorded != *actual && (is_loopback(&recorded) || !is_loopback(actual))).then_some(actual)
    }

    /// Whether a member recently acknowledged this leader's heartbeat.
    pub(crate) fn is_responsive(
        &self,
        metrics: &RaftMetrics<TypeConfig<R>>,
        node_id: NodeId,
    ) -> bool {
        let acked = metrics.heartbeat.as_ref().and_then(|acks| acks.get(&node_id)?.as_ref());
        acked.is_some_and(|acked| R::Instant::now() < acked.0 + leader_timeout(&self.config))
    }

    /// On the leader, lists the responsive, caught-up learners that are meant to become voters.
    /// Promotion normally follows at once, so a learner stays on this list only if its membership
    /// change was interrupted.
    pub(crate) fn unpromoted_learners(&self) -> Vec<NodeId> {
        let readers = self.reader_ids();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let last_index = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.iter().flatten();
        let caught_up = matched.filter(|(_, id)| {
            id.as_ref().is_some_and(|id| id.index + LAG_THRESHOLD_ENTRIES > last_index)
        });
        let is_learner = |node: &NodeId| {
            members.get_node(node).is_some() && members.voter_ids().all(|voter| voter != *node)
        };
        let learners = caught_up.map(|(node, _)| *node).filter(is_learner);
        learners
            .filter(|node| !readers.contains(node) && self.is_responsive(&metrics, *node))
            .collect()
    }

    /// Returns for how many milliseconds a membership change has been incomplete, counting from the
    /// first call that noticed it. A change is incomplete during joint consensus, and while a
    /// caught-up learner awaits promotion.
    pub(crate) fn track_membership_change(&self) -> Option<u64> {
        self.stats.track_membership_change(
            self.in_joint_consensus() || !self.unpromoted_learners().is_empty(),
        )
    }
}

/// Whether `addr` is a loopback address.
fn is_loopback(addr: &str) -> bool {
    addr.starts_with("localhost:")
        || addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_loopback;

    #[test]
    fn recognizes_loopback_addresses() {
        assert!(["127.0.0.1:7001", "[::1]:7001", "localhost:7001"].into_iter().all(is_loopback));
        assert!(!["10.0.0.4:7004", "host4:7004"].into_iter().any(is_loopback));
    }
}
