//! Findings and advice for [replicas](crate::Node::replica) that do not run on their own data.
//!
//! A replica heals if it restarts on an empty directory. That is advised only while the other
//! voters are a healthy majority, because otherwise the directory may hold the last copy of a write.

use super::{
    finding::Finding,
    view::{ClusterView, capitalize, finding},
};
use crate::{
    config::{address::are_equivalent, replicas::HEAL_ADVICE},
    status::{cause::Cause, healing::Occupant, report::Report},
    types::ids::NodeId,
};

/// Whether `node` is a voter in a cluster of replicas.
pub(super) fn is_replica(view: &ClusterView<'_>, node: NodeId) -> bool {
    view.voters.contains(&node) && view.has_replicas()
}

/// Whether the voters other than `node` are a majority with one state on intact disks.
fn can_heal(view: &ClusterView<'_>, node: NodeId) -> bool {
    let has_lost_directory =
        |report: &Report| report.troubles.iter().any(|warning| warning.cause == Cause::LostDisk);
    let others = view.voters.iter().filter(|voter| {
        **voter != node
            && view.is_live(**voter)
            && !view.report(**voter).is_some_and(has_lost_directory)
    });
    others.count() >= view.quorum_size() && view.undecided_comparison().is_none()
}

/// Says what to do with a replica whose data is unusable, as the end of a sentence.
pub(super) fn remedy(view: &ClusterView<'_>, node: NodeId) -> String {
    if can_heal(view, node) {
        format!("let node {node} heal: stop it, {HEAL_ADVICE}")
    } else {
        format!("keep the data of node {node}, because the other voters are no healthy majority")
    }
}

/// Returns the advice for a running replica whose data directory was deleted, if it can heal.
pub(super) fn advice_for_deleted_directory(view: &ClusterView<'_>, node: NodeId) -> Option<String> {
    (is_replica(view, node) && can_heal(view, node)).then(|| {
        format!("The other voters have the data, so restart node {node}. It heals by itself.")
    })
}

/// Describes a voter at whose address a replica runs on another data directory.
pub(super) fn lost_disk(view: &ClusterView<'_>, node: NodeId, evidence: &str) -> Finding {
    // A claim is newer than an old volume, which the followers remember until the healing ends.
    let occupants = view.reports.iter().filter_map(|report| report.occupants.get(&node));
    let occupant = occupants.min_by_key(|it| matches!(it, Occupant::OldVolume { .. }));

    let has_majority = view.live_voter_count() >= view.quorum_size();
    let next_step = match occupant {
        Some(Occupant::OldVolume { .. }) if can_heal(view, node) => {
            format!("Mount the volume of node {node}. If that is lost, {}.", remedy(view, node))
        }
        _ if !has_majority => {
            "Restart each replica on the volume with which it last voted, and keep all others. A \
             replica cannot heal without a majority. If most disks are permanently lost, see \
             docs/recovery.md."
                .into()
        }
        Some(Occupant::Healing { .. }) => {
            "Wait for it to catch up, and keep the other voters running.".into()
        }
        Some(Occupant::Waiting { .. }) => {
            "If its volume still exists, mount that and restart the replica. Otherwise, resolve the \
             cause above."
                .into()
        }
        Some(Occupant::OldVolume { .. }) | None => {
            "If its volume still exists, mount that and restart the replica. Otherwise, the \
             replica keeps trying to heal, and its log says what it is waiting for."
                .into()
        }
    };
    let summary = match occupant {
        Some(occupant) => format!("{}.", capitalize(&occupant.describe(node))),
        None => format!("Node {node} restarted without its data."),
    };
    let cause = match occupant {
        Some(Occupant::Waiting { .. }) if has_majority => Cause::ReplicaWaiting,
        _ => Cause::LostDisk,
    };
    finding(cause, summary, vec![evidence.to_owned()], &next_step)
}

/// Finds replicas whose lists keep them from forming a cluster, or from healing later.
pub(super) fn lists_differ(view: &ClusterView<'_>) -> Vec<Finding> {
    let replicas = || view.reports.iter().filter(|report| report.position.is_some());
    let conflict = |one: &Report, other: &Report| {
        let mut entries = one.peers.values().zip(other.peers.values());
        // A list may be longer while the cluster grows or shrinks.
        entries.any(|(one, other)| !are_equivalent(one, other))
            || (!view.is_formed() && one.peers.len() != other.peers.len())
    };
    if !replicas().any(|one| replicas().any(|other| conflict(one, other))) {
        return Vec::new();
    }

    let evidence = replicas().map(|report| {
        let list = Vec::from_iter(report.peers.values().cloned());
        format!("node {} lists {}", report.status.id, list.join(","))
    });
    vec![finding(
        Cause::PeersDiffer,
        "The replicas have different lists, so an empty one may be unable to join.".into(),
        evidence.collect(),
        "Give all replicas the same list (SIXBELLS_REPLICAS), and restart them one at a time.",
    )]
}

/// Whether the leader has reported why a replica cannot heal yet.
pub(super) fn has_waiting_claim(view: &ClusterView<'_>) -> bool {
    let mut occupants = view.reports.iter().flat_map(|report| report.occupants.values());
    occupants.any(|occupant| matches!(occupant, Occupant::Waiting { .. }))
}
