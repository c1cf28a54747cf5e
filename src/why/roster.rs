//! Separates the members from nodes that only believe that they are members.
//!
//! A node that is removed while it is cut off keeps its outdated membership. Its report would make
//! the rules count it as a member, and blame the network for its isolation.

use std::collections::BTreeMap;

use super::{
    finding::{Finding, UnreachableMember},
    view::{ClusterView, finding, format_nodes},
};
use crate::{
    error::ErrorCode,
    status::{
        cause::Cause,
        report::Report,
        strong::{Member, Status},
    },
    types::ids::NodeId,
};

/// The collected data without the non-members, and the findings about those.
pub(super) struct Roster {
    pub(super) reports: Vec<Report>,
    pub(super) unreachable: BTreeMap<NodeId, UnreachableMember>,
    pub(super) findings: Vec<Finding>,
}

impl Roster {
    pub(super) fn new(reports: &[Report], unreachable: &BTreeMap<u64, UnreachableMember>) -> Self {
        let mut roster =
            Self { reports: Vec::new(), unreachable: unreachable.clone(), findings: Vec::new() };
        let statuses = reports.iter().map(|report| &report.status);
        let Some(newest) = statuses.max_by_key(|status| status.applied) else { return roster };

        for report in reports {
            if !is_left_out(report, newest) {
                roster.reports.push(report.clone());
                continue;
            }
            // Only the outdated membership may have led to these addresses.
            roster.unreachable.retain(|node, _| member(newest, *node).is_some());
            // A node that knows of its removal has stopped, which needs no advice.
            if report.fault().is_none_or(|fault| fault.code != ErrorCode::Removed) {
                roster.findings.push(not_a_member(report, newest));
            }
        }
        roster
    }

    /// Counts the members that reported. An empty node keeps its report, for the sake of its
    /// warnings, but does not count, even if it has a member's ID.
    pub(super) fn responding_count(&self) -> usize {
        let view = ClusterView::new(&self.reports, &self.unreachable);
        let is_empty = |status: &Status| {
            view.is_formed()
                && status.voters.is_empty()
                && (!view.is_member(status.id) || view.lost_disks.contains_key(&status.id))
        };
        self.reports.iter().filter(|report| !is_empty(&report.status)).count()
    }

    /// Counts the members that are unreachable, or in whose place an empty node has reported.
    pub(super) fn missing_count(&self) -> usize {
        let view = ClusterView::new(&self.reports, &self.unreachable);
        let emptied = view.lost_disks.keys().filter(|node| {
            view.is_member(**node)
                && !self.unreachable.contains_key(node)
                && view.report(**node).is_some_and(|report| report.status.voters.is_empty())
        });
        self.unreachable.len() + emptied.count()
    }
}

fn member(status: &Status, node: NodeId) -> Option<&Member> {
    status.voters.get(&node).or(status.learners.get(&node))
}

/// Whether the reporting node's own cluster has moved on to `newest` without it. A node that has a
/// leader may just have been added, or be on the other side of a split brain.
fn is_left_out(report: &Report, newest: &Status) -> bool {
    let status = &report.status;
    let shares_a_disk = newest
        .voters
        .iter()
        .any(|(node, voter)| member(status, *node).is_some_and(|known| known.disk == voter.disk));
    shares_a_disk
        && member(newest, status.id).is_none()
        && status.applied < newest.applied
        && (status.leader.is_none() || status.fault.is_some())
        && report.troubles.iter().all(|warning| warning.cause != Cause::TwoClusters)
}

fn not_a_member(report: &Report, newest: &Status) -> Finding {
    let id = report.status.id;
    let members: Vec<u64> = newest.voters.keys().chain(newest.learners.keys()).copied().collect();
    let mut evidence =
        vec![format!("node {} has a newer membership: {}", newest.id, format_nodes(&members))];
    let join_errors =
        report.troubles.iter().filter(|warning| warning.cause == Cause::ChangeWaiting);
    evidence.extend(join_errors.map(|warning| warning.text.clone()));

    finding(
        Cause::NotAMember,
        format!("Node {id} is not a member: it was removed, or adding it did not finish."),
        evidence,
        &format!("If node {id} was removed, stop it. Otherwise, run `sixbells members add` again."),
    )
}
