//! The decision rules for split brain, without any I/O.
//!
//! An operator forces a recovery when a majority appears to be lost. If that majority was only
//! unreachable, two clusters now exist: the original and its fork. The fork remembers the
//! original's ID and members in [`PreviousCluster`].
//!
//! # Rules
//!
//! - A member that rejects a connection counts as alive and blocks a forced recovery, unless the
//!   operator states that another node now has its address. So does a member of another cluster
//!   at that address, but not an empty node. So does the member's replacement, if it has applied
//!   entries that the survivor lacks.
//! - A member that was not declared lost blocks a forced recovery only if it has been recovered
//!   itself, and responds from its own disk.
//! - The original is serving if a node at one of its members' addresses belongs to it and follows a
//!   leader with a quorum. The fork polls those addresses and the members notify the fork, because
//!   the network may work in only one direction.
//! - If a poll shows that the original is serving, a single-node fork stops, and a fork that has
//!   added voters rejects writes. A notification only makes a fork reject writes.
//! - Alongside a fork that has added voters, the original accepts writes only if it never lost its
//!   leader and the fork has confirmed that it rejects writes.
//! - If a member of an older cluster contacts a cluster that was bootstrapped on empty disks, the
//!   bootstrap was probably an accident. While that contact lasts, the new cluster rejects writes
//!   and non-local reads, unless it is a multi-node cluster that was restored or is already in use.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    error::ErrorCode,
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::strong::Member,
    storage::PreviousCluster,
    transport::rpc::NodeInfo,
    types::{
        ids::{ClusterId, DiskId, LogId, NodeId},
        quorum::is_joint_majority,
    },
};

/// What a node reported about its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterReport {
    pub(crate) disk_id: DiskId,
    pub(crate) cluster_id: ClusterId,
    /// If the node's cluster is a fork, the ID of its original.
    pub(crate) recovered_from: Option<u64>,
    /// Whether the node's cluster has a leader, and that leader reports having a quorum.
    pub(crate) has_leader: bool,
}

/// What a recovered cluster must do after polling the original's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SplitBrainAction {
    /// No conflicting cluster is serving.
    Continue,
    /// Stop this node, which is the fork's only voter.
    Stop,
    /// Keep running, but reject writes.
    FenceWrites,
}

impl PreviousCluster {
    /// Decides what a fork of this cluster must do, given the fork's ID, the reports of the
    /// original members and the fork's number of voters.
    pub(crate) fn split_brain_action(
        &self,
        fork_id: u64,
        reported: &BTreeMap<u64, ClusterReport>,
        voter_count: usize,
    ) -> SplitBrainAction {
        let original_serves = reported.iter().any(|(node, it)| self.is_served_by(*node, it));
        let sibling_serves = reported.values().any(|it| self.is_serving_sibling(fork_id, it));
        match voter_count {
            ..=1 if original_serves => SplitBrainAction::Stop,
            _ if original_serves || sibling_serves => SplitBrainAction::FenceWrites,
            _ => SplitBrainAction::Continue,
        }
    }

    /// Whether the node at the address of the member `node` follows a leader of this cluster.
    pub(crate) fn is_served_by(&self, node: NodeId, report: &ClusterReport) -> bool {
        // A member may have healed since, so its disk must match only in a cluster that predates
        // cluster IDs.
        let disk = self.members.get(&node).map(|member| member.disk);
        report.has_leader
            && report.cluster_id == self.cluster
            && (self.cluster != 0 || disk == Some(report.disk_id))
    }

    /// Whether a node follows the leader of a fork of this cluster other than `fork_id`. Neither
    /// fork has priority.
    pub(crate) fn is_serving_sibling(&self, fork_id: ClusterId, report: &ClusterReport) -> bool {
        report.has_leader
            && report.cluster_id != fork_id
            && report.recovered_from == Some(self.cluster)
    }
}

/// A fork of this cluster, as seen by a member of the original.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForkedCluster {
    /// Whether the fork has a leader and more than one voter.
    pub(crate) has_leader_and_added_voters: bool,
    /// Whether the fork's leader recently confirmed that it rejects writes.
    pub(crate) is_fenced: bool,
    /// Whether the original has had a leader continuously since the node that started the fork was
    /// last seen as its member.
    pub(crate) original_kept_leader: bool,
}

impl ForkedCluster {
    /// Whether the original may accept writes. A quorum alone is not enough: decommissioned
    /// machines that were restarted can form one, with data that is far out of date.
    pub(crate) fn original_may_write(self) -> bool {
        !self.has_leader_and_added_voters || self.original_kept_leader && self.is_fenced
    }
}

/// A cluster that may have been bootstrapped by accident: a member of an older cluster expects one
/// of its nodes to have a different disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AccidentalBootstrap {
    /// Whether it was created by a restore or a forced recovery.
    pub(crate) is_restored: bool,
    /// Whether it is a single node that formed the cluster alone. Such a node bootstraps before
    /// any peer can warn it, and from a backup if its code still calls `Builder::restore`. A
    /// force-recovered node does not count.
    pub(crate) is_single_node: bool,
    /// Whether it has been written to and is no longer new. A node that joined after the bootstrap
    /// always assumes so.
    pub(crate) is_in_use: bool,
}

impl AccidentalBootstrap {
    /// Whether it must reject writes, and all reads except local ones. Otherwise it only warns,
    /// because one decommissioned machine must not take a cluster down.
    pub(crate) fn must_fence(self) -> bool {
        // Injected bug `EmptyServes`: treat an unused cluster as being in use.
        let is_unused = !self.is_in_use && !bug_injected(Bug::EmptyServes);
        self.is_single_node || (is_unused && !self.is_restored)
    }
}

/// Whether `info` shows that `member` has left cluster `cluster_id` by a forced recovery.
///
/// Its `recovered_from` need not name that cluster, because it may have been recovered several
/// times.
pub(crate) fn has_forked(cluster_id: ClusterId, member: &Member, info: &NodeInfo) -> bool {
    info.disk_id == member.disk && info.cluster_id != cluster_id && info.recovered_from.is_some()
}

/// The result of probing a member that the operator has declared lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LostMemberProbe {
    /// A node responded. It has no `cluster_id` if it is empty, and has not committed to a cluster.
    Responded { disk_id: DiskId, cluster_id: Option<ClusterId>, applied: Option<LogId> },
    /// The probe failed with this error code.
    Failed(ErrorCode),
}

/// Why a forced recovery must not treat a member as lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryObstacle {
    /// The member responds from its own disk.
    Responds,
    /// A node rejects connections at the member's address.
    Rejects,
    /// Something accepts connections there and closes them: a proxy, or an overloaded node.
    HangsUp,
    /// A member of another cluster runs at that address.
    OtherCluster,
    /// Another member of this cluster runs at that address, and is ahead of the survivor.
    Replacement,
}

/// Decides whether `probe` rules out a forced recovery of cluster `cluster_id` without `member`.
///
/// The survivor's log ends at `last`. `is_addr_reassigned` means that the operator knows that the
/// node at this address is unrelated.
pub(crate) fn recovery_obstacle(
    cluster_id: ClusterId,
    last: LogId,
    member: &Member,
    probe: &LostMemberProbe,
    is_addr_reassigned: bool,
) -> Option<RecoveryObstacle> {
    match *probe {
        LostMemberProbe::Responded { disk_id, .. } if disk_id == member.disk => {
            Some(RecoveryObstacle::Responds)
        }
        LostMemberProbe::Responded { cluster_id: Some(other @ 1..), applied, .. }
            if other == cluster_id && applied > Some(last) =>
        {
            Some(RecoveryObstacle::Replacement)
        }
        _ if is_addr_reassigned => None,
        // Clusters that predate cluster IDs all have ID 0, so it does not identify this one.
        // Injected bug `RestoreOverlooked`: treat a member of another cluster as an empty node.
        LostMemberProbe::Responded { cluster_id: Some(other), .. }
            if (other != cluster_id || other == 0) && !bug_injected(Bug::RestoreOverlooked) =>
        {
            Some(RecoveryObstacle::OtherCluster)
        }
        LostMemberProbe::Failed(ErrorCode::HungUp) => Some(RecoveryObstacle::HangsUp),
        // Injected bug `RefusedPeerCountedLost`: treat a member that rejects connections as lost.
        LostMemberProbe::Failed(code)
            if code.peer_may_be_alive() && !bug_injected(Bug::RefusedPeerCountedLost) =>
        {
            Some(RecoveryObstacle::Rejects)
        }
        LostMemberProbe::Responded { .. } | LostMemberProbe::Failed(_) => None,
    }
}

/// A peer's claim about whether this node was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RemovalClaim {
    /// The peer's cluster ID, or 0 if the node has none.
    pub(crate) cluster_id: ClusterId,
    /// Whether the peer considers this node removed.
    pub(crate) removed: bool,
}

/// Whether this node was removed, and by which cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemovalVerdict {
    NotRemoved,
    /// Its own cluster removed it.
    ByOwnCluster,
    /// Only a fork claims so. This is not conclusive, because the other original members may still
    /// be starting.
    ByFork,
}

/// Evaluates the peers' removal claims. A fork considers all other original members removed, so its
/// claim is ignored while this cluster has a leader or a reachable majority.
pub(crate) fn removal_verdict(
    node_id: NodeId,
    cluster_id: ClusterId,
    voter_sets: &[BTreeSet<NodeId>],
    has_leader: bool,
    claims: &BTreeMap<u64, RemovalClaim>,
) -> RemovalVerdict {
    let same_cluster = |claim: &RemovalClaim| {
        // Injected bug `RemovalBelieved`: believe a removal claim from any cluster.
        [cluster_id, 0].contains(&claim.cluster_id) || bug_injected(Bug::RemovalBelieved)
    };
    if claims.values().any(|claim| claim.removed && same_cluster(claim)) {
        return RemovalVerdict::ByOwnCluster;
    }
    let confirms_membership = |node: &u64| {
        *node == node_id || claims.get(node).is_some_and(|c| same_cluster(c) && !c.removed)
    };
    let has_majority = !voter_sets.is_empty() && is_joint_majority(voter_sets, confirms_membership);
    if !has_leader && !has_majority && claims.values().any(|claim| claim.removed) {
        RemovalVerdict::ByFork
    } else {
        RemovalVerdict::NotRemoved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGINAL: u64 = 7;
    const FORK: u64 = 8;
    const LAST: LogId = LogId { term: 2, index: 20 };

    fn original_cluster() -> PreviousCluster {
        let member = |node: u64| (node, Member { addr: format!("n{node}"), disk: 10 + node });
        PreviousCluster { cluster: ORIGINAL, members: (1..=3).map(member).collect() }
    }

    fn report(node_id: u64, cluster_id: u64, has_leader: bool) -> (u64, ClusterReport) {
        (
            node_id,
            ClusterReport { disk_id: 10 + node_id, cluster_id, recovered_from: None, has_leader },
        )
    }

    /// If node 1 is recovered while nodes 2 and 3 serve, both clusters must not keep acknowledging
    /// writes.
    #[test]
    fn fork_stops_or_fences_if_original_serves() {
        let both = BTreeMap::from([report(2, ORIGINAL, true), report(3, ORIGINAL, true)]);
        assert_eq!(original_cluster().split_brain_action(FORK, &both, 1), SplitBrainAction::Stop);
        assert_eq!(
            original_cluster().split_brain_action(FORK, &both, 3),
            SplitBrainAction::FenceWrites
        );
    }

    #[test]
    fn only_original_members_with_a_leader_count() {
        let cases = [
            BTreeMap::new(),
            BTreeMap::from([report(2, ORIGINAL, false), report(3, ORIGINAL, false)]),
            // The nodes have joined the fork, or restarted on empty disks.
            BTreeMap::from([report(2, FORK, true), report(3, FORK, true)]),
            BTreeMap::from([(
                3,
                ClusterReport {
                    disk_id: 99,
                    cluster_id: 99,
                    recovered_from: None,
                    has_leader: true,
                },
            )]),
        ];
        for reports in cases {
            assert_eq!(
                original_cluster().split_brain_action(FORK, &reports, 3),
                SplitBrainAction::Continue,
                "{reports:?}"
            );
        }
        // One report is enough: the survivor may have missed removals, so it cannot know what a
        // majority is.
        assert_eq!(
            original_cluster().split_brain_action(
                FORK,
                &BTreeMap::from([report(2, ORIGINAL, true)]),
                3
            ),
            SplitBrainAction::FenceWrites
        );
    }

    #[test]
    fn healed_member_shows_that_the_original_serves() {
        let healed = |cluster_id| {
            let (node, report) = report(2, cluster_id, true);
            BTreeMap::from([(node, ClusterReport { disk_id: 99, ..report })])
        };
        let action = original_cluster().split_brain_action(FORK, &healed(ORIGINAL), 1);
        assert_eq!(action, SplitBrainAction::Stop);

        let without_id = PreviousCluster { cluster: 0, ..original_cluster() };
        assert_eq!(without_id.split_brain_action(FORK, &healed(0), 1), SplitBrainAction::Continue);
    }

    /// Two operators may each recover a different node across a partition. Both forks must not keep
    /// serving.
    #[test]
    fn sibling_forks_fence_writes() {
        let sibling = |former| {
            BTreeMap::from([(
                2,
                ClusterReport {
                    disk_id: 12,
                    cluster_id: 9,
                    recovered_from: Some(former),
                    has_leader: true,
                },
            )])
        };
        assert_eq!(
            original_cluster().split_brain_action(FORK, &sibling(ORIGINAL), 1),
            SplitBrainAction::FenceWrites
        );
        assert_eq!(
            original_cluster().split_brain_action(9, &sibling(ORIGINAL), 1),
            SplitBrainAction::Continue,
            "it has joined this one"
        );
        assert_eq!(
            original_cluster().split_brain_action(FORK, &sibling(FORK), 1),
            SplitBrainAction::Continue,
            "it was recovered from this one"
        );
    }

    /// A mistaken recovery must not make a healthy majority reject writes, even once the fork has
    /// grown.
    #[test]
    fn original_writes_if_it_kept_its_leader_and_fork_is_fenced() {
        let may_write = |has_leader_and_added_voters, is_fenced, original_kept_leader| {
            ForkedCluster { has_leader_and_added_voters, is_fenced, original_kept_leader }
                .original_may_write()
        };
        assert!(may_write(true, true, true) && may_write(false, false, false));
        assert!(!may_write(true, false, true), "both would accept writes");
        assert!(!may_write(true, true, false), "these may be decommissioned machines");
    }

    /// Clients must not write to a cluster on empty disks while another node still has the data.
    #[test]
    fn empty_cluster_is_fenced_by_member_with_data() {
        let must_fence = |is_restored, is_single_node, is_in_use| {
            AccidentalBootstrap { is_restored, is_single_node, is_in_use }.must_fence()
        };
        assert!(must_fence(false, false, false) && must_fence(false, true, true));
        assert!(!must_fence(false, false, true), "a stale node must not stop a cluster in use");
        assert!(!must_fence(true, false, false), "a stale node must not stop a larger restore");
        assert!(must_fence(true, true, true), "a single node can restore by accident");
    }

    /// Members that reject this node, for example because its secret is wrong, are not lost.
    #[test]
    fn member_that_rejects_connections_is_not_lost() {
        let member = &original_cluster().members[&2];
        let is_lost = |probe, is_addr_reassigned| {
            recovery_obstacle(ORIGINAL, LAST, member, &probe, is_addr_reassigned).is_none()
        };
        for rejection in [
            ErrorCode::Refused,
            ErrorCode::OtherSecret,
            ErrorCode::CertificateName,
            ErrorCode::Full,
            ErrorCode::HungUp,
        ] {
            assert!(!is_lost(LostMemberProbe::Failed(rejection), false), "{rejection}");
        }
        assert!(
            is_lost(LostMemberProbe::Failed(ErrorCode::Refused), true),
            "the operator can override"
        );
        for failure in [
            ErrorCode::OtherNode,
            ErrorCode::OtherDisk,
            ErrorCode::NotListening,
            ErrorCode::NameNotFound,
            ErrorCode::Unknown,
        ] {
            assert!(is_lost(LostMemberProbe::Failed(failure), false), "{failure:?}");
        }
    }

    #[test]
    fn operator_can_override_another_cluster_but_not_the_member_itself() {
        let member = &original_cluster().members[&2];
        let obstacle = |disk_id, cluster_id, is_addr_reassigned| {
            let probe = LostMemberProbe::Responded { disk_id, cluster_id, applied: Some(LAST) };
            recovery_obstacle(ORIGINAL, LAST, member, &probe, is_addr_reassigned)
        };

        assert_eq!(obstacle(99, Some(FORK), false), Some(RecoveryObstacle::OtherCluster));
        assert_eq!(obstacle(99, Some(FORK), true), None);
        assert_eq!(obstacle(12, Some(ORIGINAL), true), Some(RecoveryObstacle::Responds));
        assert_eq!(obstacle(12, Some(FORK), true), Some(RecoveryObstacle::Responds));
        assert_eq!(obstacle(99, None, false), None, "an empty node");
        assert_eq!(obstacle(13, Some(ORIGINAL), false), None, "node 3 has taken the address");
    }

    #[test]
    fn live_majority_ignores_removal_by_fork() {
        let voters = &[BTreeSet::from([1, 2, 3])][..];
        let claim = |cluster, removed| RemovalClaim { cluster_id: cluster, removed };
        let split = BTreeMap::from([(1, claim(FORK, true)), (3, claim(ORIGINAL, false))]);
        assert_eq!(removal_verdict(2, ORIGINAL, voters, true, &split), RemovalVerdict::NotRemoved);
        let with_3 = removal_verdict(2, ORIGINAL, voters, false, &split);
        assert_eq!(with_3, RemovalVerdict::NotRemoved, "with node 3 it is a majority");

        let alone = BTreeMap::from([(1, claim(FORK, true))]);
        assert_eq!(removal_verdict(2, ORIGINAL, voters, false, &alone), RemovalVerdict::ByFork);
        let own = BTreeMap::from([(1, claim(ORIGINAL, true)), (3, claim(ORIGINAL, false))]);
        assert_eq!(removal_verdict(2, ORIGINAL, voters, true, &own), RemovalVerdict::ByOwnCluster);
        assert_eq!(
            removal_verdict(2, ORIGINAL, voters, false, &BTreeMap::new()),
            RemovalVerdict::NotRemoved
        );
    }
}
