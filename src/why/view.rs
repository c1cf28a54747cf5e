//! A cluster-wide view of the members' reports, and formatting functions for findings.
//!
//! A member counts as alive if any other member can reach it or follows it as the leader, even if
//! the node that collected the reports could not reach it.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, UnreachableMember};
use crate::{
    error::{CodedError, ErrorCode},
    status::{
        cause::Cause,
        report::{MemberWarning, Report},
        strong::QUORUM_ACK_TIMEOUT,
    },
    types::ids::{ClusterId, NodeId},
};

/// The reports, and what the diagnostic rules derive from them in common.
pub(super) struct ClusterView<'a> {
    pub(super) reports: &'a [Report],
    pub(super) unreachable: &'a BTreeMap<NodeId, UnreachableMember>,
    /// The voters or, before the cluster exists, the configured founders.
    pub(super) voters: BTreeSet<NodeId>,
    /// The voters and the learners. Empty before the cluster exists.
    members: BTreeSet<NodeId>,
    /// The report of the leader that a majority has recently acknowledged.
    pub(super) leader: Option<&'a Report>,
    /// That leader's ID, or else the ID of an unreachable leader that a member still follows.
    pub(super) leader_id: Option<NodeId>,
    /// Members that restarted without their data, each with the resulting handshake error.
    pub(super) lost_disks: BTreeMap<NodeId, String>,
    /// Members whose node ID and address now belong to another cluster, with that cluster's ID.
    pub(super) in_other_cluster: BTreeMap<NodeId, ClusterId>,
    /// Members that the others cannot find because their address has changed.
    pub(super) moved: Vec<NodeId>,
    /// Members that have stopped, with the reason. If the process has exited, the reason comes from
    /// its peers' reports.
    pub(super) stopped: BTreeMap<NodeId, CodedError>,
}

impl<'a> ClusterView<'a> {
    /// Returns whether `node_id` is a reader: a learner that is not awaiting promotion.
    pub(super) fn is_reader(&self, node_id: NodeId) -> bool {
        self.reports.iter().any(|report| report.status.readers.contains(&node_id))
    }

    /// Builds the view, taking the membership from the member that has applied the most entries.
    pub(super) fn new(
        reports: &'a [Report],
        unreachable: &'a BTreeMap<NodeId, UnreachableMember>,
    ) -> Self {
        let newest = reports.iter().max_by_key(|report| report.status.applied);
        let all =
            newest.iter().flat_map(|r| r.status.voters.keys().chain(r.status.learners.keys()));
        let members: BTreeSet<NodeId> = all.copied().collect();
        let voters = match newest {
            Some(newest) if members.is_empty() => newest.peers.keys().copied().collect(),
            Some(newest) => newest.status.voters.keys().copied().collect(),
            None => BTreeSet::new(),
        };

        let collection_errors = unreachable
            .iter()
            .map(|(node, member)| (*node, member.code().with_message(&member.reason)));
        let rpc_errors =
            reports.iter().flat_map(Report::unreachable_peers).chain(collection_errors);
        // `OtherDisk` means that the node has a new disk ID.
        let lost_disks = rpc_errors.filter(|(_, reason)| reason.code == ErrorCode::OtherDisk);
        let mut lost_disks: BTreeMap<_, _> =
            lost_disks.map(|(node, reason)| (node, reason.text)).collect();
        for report in reports {
            for node in report.occupants.keys() {
                if let Some(Err(reason)) = report.ways.get(node) {
                    lost_disks.insert(*node, reason.clone());
                }
            }
        }

        let in_other_cluster = reports.iter().flat_map(|report| report.in_other_cluster.clone());
        let in_other_cluster = in_other_cluster.collect();

        let peer_reported = reports.iter().flat_map(Report::stopped_peers);
        let peer_reported = peer_reported.filter(|(node, _)| unreachable.contains_key(node));
        let self_reported =
            reports.iter().filter_map(|report| Some((report.status.id, report.fault()?)));
        let stopped = peer_reported.chain(self_reported).collect();

        let with_quorum =
            reports.iter().filter(|report| report.status.leads_a_quorum(QUORUM_ACK_TIMEOUT));
        let leader = with_quorum.max_by_key(|report| report.status.term);
        // `follows` is a leader that the member receives messages from but cannot send requests to.
        let followed = reports.iter().filter_map(|report| report.follows);
        let mut followed = followed.filter(|leader| unreachable.contains_key(leader));
        let leader_id = leader
            .map(|report| report.status.id)
            .or_else(|| followed.next())
            .or_else(|| leader_reached_by_others(reports, unreachable));

        let moved = reports.iter().filter(|report| {
            // `ways` holds the result of the member's ping to each peer.
            let cannot_reach_peers =
                leader_id.is_none() && report.ways.values().any(Result::is_err);
            match report.moved_to {
                Some(_) => cannot_reach_peers,
                // The member does not know its new address. `is_misplaced` means that it has no
                // leader and is unreachable at its registered address.
                None => report.is_misplaced,
            }
        });
        let moved = moved.map(|report| report.status.id).collect();

        Self {
            reports,
            unreachable,
            voters,
            members,
            leader,
            leader_id,
            lost_disks,
            in_other_cluster,
            moved,
            stopped,
        }
    }

    /// Returns whether the cluster has been bootstrapped.
    pub(super) fn is_formed(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn has_replicas(&self) -> bool {
        self.reports.iter().any(|report| report.position.is_some())
    }

    pub(super) fn is_member(&self, node_id: NodeId) -> bool {
        self.members.contains(&node_id)
    }

    pub(super) fn report(&self, node_id: NodeId) -> Option<&Report> {
        self.reports.iter().find(|report| report.status.id == node_id)
    }

    /// Returns the error code of the failed request for a member's report.
    pub(super) fn unreachable_code(&self, node_id: NodeId) -> ErrorCode {
        // An empty replica has another node ID, which only the members' reports explain.
        if self.lost_disks.contains_key(&node_id) && self.has_replicas() {
            return ErrorCode::OtherDisk;
        }
        self.unreachable.get(&node_id).map_or(ErrorCode::Unknown, UnreachableMember::code)
    }

    /// If `node_id` is replaying its log at startup, returns the number of entries left.
    pub(super) fn replay_entries_left(&self, node_id: NodeId) -> Option<u64> {
        self.reports.iter().filter_map(|report| report.replaying.get(&node_id).copied()).min()
    }

    /// Returns a running member's warning about a state comparison that no majority has settled.
    pub(super) fn undecided_comparison(&self) -> Option<&MemberWarning> {
        let running = self.reports.iter().filter(|report| report.status.fault.is_none());
        let mut warnings = running.flat_map(|report| &report.troubles);
        warnings.find(|warning| warning.cause == Cause::StateDiffers)
    }

    /// Whether a member is reachable, running and still has its data.
    pub(super) fn is_live(&self, node: NodeId) -> bool {
        let is_running = match self.report(node) {
            Some(report) => report.status.fault.is_none(),
            None => self.find_member_reaching(node).is_some(),
        };
        is_running && !self.lost_disks.contains_key(&node)
    }

    pub(super) fn live_voter_count(&self) -> usize {
        self.voters.iter().filter(|node| self.is_live(**node)).count()
    }

    /// Returns a member that is in contact with `node_id`, preferring the leader.
    pub(super) fn find_member_reaching(&self, node_id: NodeId) -> Option<u64> {
        // If the node's port is closed, ignore successful pings, which may predate its exit.
        let may_be_alive = self.unreachable_code(node_id) != ErrorCode::NotListening;
        // `ways` holds the result of the member's ping to each peer.
        let reaches =
            |report: &Report| may_be_alive && report.ways.get(&node_id).is_some_and(Result::is_ok);
        let mut all = self.leader.into_iter().chain(self.reports);
        let observer = all.find(|report| reaches(report) || report.follows == Some(node_id));
        observer.map(|report| report.status.id)
    }

    /// Returns the number of voters required: a majority, or all of them during bootstrap.
    pub(super) fn quorum_size(&self) -> usize {
        if self.is_formed() { self.voters.len() / 2 + 1 } else { self.voters.len() }
    }

    /// Returns whether enough unreachable voters may be running to have elected a leader.
    pub(super) fn may_have_unreachable_leader(&self) -> bool {
        let may_run = |node: &&u64| {
            self.report(**node).is_none()
                && self.unreachable_code(**node) != ErrorCode::NotListening
                && !self.lost_disks.contains_key(*node)
                && !self.in_other_cluster.contains_key(*node)
                && !self.stopped.contains_key(*node)
        };
        self.is_formed() && self.voters.iter().filter(may_run).count() >= self.quorum_size()
    }
}

/// Returns a leader that sent no report, but that one of its followers has just pinged.
fn leader_reached_by_others(
    reports: &[Report],
    unreachable: &BTreeMap<NodeId, UnreachableMember>,
) -> Option<u64> {
    reports.iter().find_map(|report| {
        let leader = report.status.leader?;
        // If the leader's port is closed, the ping may predate its exit.
        let may_be_alive = unreachable.get(&leader)?.code() != ErrorCode::NotListening;
        (may_be_alive && report.ways.get(&leader)?.is_ok()).then_some(leader)
    })
}

pub(super) fn finding(
    cause: Cause,
    summary: String,
    evidence: Vec<String>,
    next_step: &str,
) -> Finding {
    Finding { cause, summary, evidence, next: next_step.to_owned() }
}

/// Formats IDs as "node 1", "nodes 1 and 2", or "nodes 1, 2 and 3".
pub(super) fn format_nodes(ids: &[NodeId]) -> String {
    let names: Vec<String> = ids.iter().map(u64::to_string).collect();
    match &names[..] {
        [] => "no node".into(),
        [one] => format!("node {one}"),
        [most @ .., last] => format!("nodes {} and {last}", most.join(", ")),
    }
}

/// Converts the first letter to upper case.
pub(super) fn capitalize(sentence: &str) -> String {
    // Do not change the case of a leading path.
    if sentence.split(' ').next().is_some_and(|word| word.contains(['/', '.'])) {
        return sentence.to_owned();
    }
    let mut letters = sentence.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

/// Formats a duration as "1.5 ms", "150 ms" or "15 s", depending on its size.
pub(super) fn format_micros(us: u64) -> String {
    match us {
        0..10_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        10_000..10_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{} s", us / 1_000_000),
    }
}
