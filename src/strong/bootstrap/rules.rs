//! The decisions of the bootstrap, without any I/O.
//!
//! The model in `tests/model` compiles this file, so it may depend only on `crate::types`.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{
    affiliation::{Affiliation, Attempt},
    ids::{ClusterId, DiskId, NodeId},
};

/// What a founder has reported about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Founder {
    pub(super) disk_id: DiskId,
    pub(super) cluster_id: ClusterId,
    pub(super) has_log: bool,
    pub(super) has_backup: bool,
    /// Whether its `peers` list names the same nodes as the local one.
    pub(super) has_same_peers: bool,
    /// Whether its cluster began with a forced recovery.
    pub(super) is_recovered: bool,
}

/// One round of reports from all founders, including this node. `None` means no response.
pub(super) type Poll = BTreeMap<NodeId, Option<Founder>>;

/// The attempt that this process coordinates. It is never stored, so a restart abandons it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Coordination {
    pub(super) attempt: Attempt,
    pub(super) disks: BTreeMap<NodeId, DiskId>,
    /// Whether every founder had committed before the latest poll began.
    pub(super) all_committed: bool,
}

/// What a founder without a log does after a poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Poll again, because a founder has not responded.
    Wait,
    /// Abandon any attempt, because it is not for this node to form the cluster.
    StandBy,
    /// Like `StandBy`, because the cluster would be empty and `bootstrap` is false.
    Forbidden,
    /// Abandon any attempt, and begin a new one with these disks.
    Begin(BTreeMap<NodeId, DiskId>),
    /// Ask the other founders to commit.
    Collect,
    /// Store the cluster's first entry.
    Found,
}

/// Decides the next step of the founder `node`.
pub(super) fn next_step(
    node: NodeId,
    may_bootstrap: bool,
    poll: &Poll,
    coordination: Option<&Coordination>,
) -> Step {
    if poll.values().flatten().any(|founder| founder.has_log || !founder.has_same_peers) {
        return Step::StandBy;
    }
    let disks = poll.iter().map(|(node, founder)| Some((*node, founder.as_ref()?.disk_id)));
    let Some(disks) = disks.collect::<Option<BTreeMap<_, _>>>() else { return Step::Wait };

    // A founder with a backup must coordinate, or the cluster would start empty.
    let restorer = poll.keys().find(|node| poll[node].is_some_and(|founder| founder.has_backup));
    if restorer.is_none() && !may_bootstrap {
        return Step::Forbidden;
    }
    if restorer.or(poll.keys().next()) != Some(&node) {
        return Step::StandBy;
    }

    match coordination {
        Some(coordination) if coordination.disks != disks => Step::Begin(disks),
        Some(coordination) if coordination.all_committed => Step::Found,
        Some(_) => Step::Collect,
        None => Step::Begin(disks),
    }
}

impl Coordination {
    /// Whether the reply of `node` to a request for a commitment counts as one.
    pub(super) fn is_commitment(&self, node: NodeId, reply: &Founder) -> bool {
        self.disks.get(&node) == Some(&reply.disk_id)
            && reply.cluster_id == self.attempt.cluster_id
            && !reply.has_log
    }
}

/// Whether a node without a log may commit to `attempt`, which has these `founders`.
pub(super) fn may_commit(
    affiliation: &Affiliation,
    has_voted: bool,
    attempt: &Attempt,
    founders: &BTreeSet<NodeId>,
) -> bool {
    match affiliation {
        Affiliation::None => !has_voted,
        Affiliation::Committed(committed) => committed == attempt,
        // No coordinator can release this commitment, so it keeps the rule under which it was made.
        Affiliation::CommittedToUnknown { founders: agreed } => !has_voted && agreed == founders,
        Affiliation::Joined => false,
    }
}

/// Whether a leader may add a node that has no log and no vote, which gives it the leader's cluster
/// ID.
pub(super) fn may_join(affiliation: &Affiliation) -> bool {
    matches!(affiliation, Affiliation::None | Affiliation::Joined)
}

/// Whether `attempt` can never form a cluster. The node must have committed to it before it asked
/// for the `coordinator`'s report, or the report could be older than the attempt.
///
/// A coordinator stores the attempt's ID before it asks anyone to commit. Once it has founded the
/// cluster, only a forced recovery changes that ID.
pub(super) fn is_abandoned(attempt: &Attempt, coordinator: &Founder) -> bool {
    coordinator.disk_id == attempt.coordinator_disk
        && coordinator.cluster_id != attempt.cluster_id
        && !coordinator.is_recovered
}

/// Whether `attempt` is one that the node on `disk_id` began, and has given up or lost in a restart.
pub(super) fn is_own_abandoned(
    attempt: &Attempt,
    disk_id: DiskId,
    has_log: bool,
    coordination: Option<&Coordination>,
) -> bool {
    attempt.coordinator_disk == disk_id && !has_log && coordination.is_none()
}
