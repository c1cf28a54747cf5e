//! Keeps the reports of different clusters apart, and names the clusters that are not shown.
//!
//! A restore or a forced recovery creates a cluster with the same name and node IDs, but a new
//! cluster ID. Copies of data directories keep even that ID, and differ only in their incarnations.
//! The rules assume one process per node ID, so they see the reports of one cluster only.

use std::collections::BTreeMap;

use super::{
    Why, connectivity,
    finding::Finding,
    view::{ClusterView, capitalize, finding, format_nodes},
};
use crate::{
    status::{cause::Cause, report::Report, strong::QUORUM_ACK_TIMEOUT},
    types::ids::NodeId,
};

/// Longer than it takes to collect all reports. Two processes that have both run for this long ran
/// at the same time, so one is not a restart of the other.
const COLLECTION_MS_MAX: u64 = 15_000;

/// The ID of the reporting node's cluster, unless the node is in none yet or did not say.
fn cluster_id(report: &Report) -> Option<u64> {
    (report.cluster_id != 0 && !report.status.voters.is_empty()).then_some(report.cluster_id)
}

fn are_different(one: Option<u64>, other: Option<u64>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

/// Whether two processes are running under the same node ID.
fn are_duplicates(one: &Report, other: &Report) -> bool {
    let incarnations = [one.incarnation, other.incarnation];
    // An empty replica uses its position until the leader assigns an ID.
    let has_id = |report: &Report| report.position.is_none() || cluster_id(report).is_some();
    one.status.id == other.status.id
        && has_id(one)
        && has_id(other)
        && one.incarnation != other.incarnation
        && !incarnations.contains(&0)
        && (one.addr() != other.addr() || one.up_ms.min(other.up_ms) >= COLLECTION_MS_MAX)
}

/// Whether two reports cannot be part of one diagnosis.
fn conflict(one: &Report, other: &Report) -> bool {
    are_different(cluster_id(one), cluster_id(other)) || are_duplicates(one, other)
}

/// Whether two sets of reports cannot be merged.
pub(super) fn are_separate(one: &[Report], other: &[Report]) -> bool {
    one.iter().any(|one| other.iter().any(|other| conflict(one, other)))
}

/// Splits reports into those of the first cluster among them, and the rest. A node without a
/// cluster collects reports from whatever runs at its `peers`.
pub(super) fn split(reports: Vec<Report>) -> (Vec<Report>, Vec<Report>) {
    let first = reports.iter().find_map(cluster_id);
    reports.into_iter().partition(|report| !are_different(first, cluster_id(report)))
}

/// Keeps one report for each process that is not among `shown`.
pub(super) fn without_repeats(shown: &[Report], reports: Vec<Report>) -> Vec<Report> {
    let mut others: Vec<Report> = Vec::new();
    for report in reports {
        let is_repeat =
            |known: &Report| known.status.id == report.status.id && !conflict(known, &report);
        if !shown.iter().chain(&others).any(is_repeat) {
            others.push(report);
        }
    }
    others.sort_by_key(|report| (report.cluster_id, report.status.id));
    others
}

/// Moves the diagnoses of the cluster that most of them describe to the front, so that merging them
/// in order shows that cluster. The first diagnosis wins a tie.
pub(super) fn sort_main_cluster_first(diagnoses: &mut [Why]) {
    // A node that is in no cluster yet agrees with all of them, so it has no say.
    let members = || {
        diagnoses.iter().filter(|why| {
            why.reports.iter().any(|it| it.status.id == why.from && cluster_id(it).is_some())
        })
    };
    let support =
        |why: &&Why| members().filter(|other| !are_separate(&why.reports, &other.reports)).count();

    // `max_by_key` returns the last maximum.
    let Some(main) = members().rev().max_by_key(support).map(|why| why.reports.clone()) else {
        return;
    };
    diagnoses.sort_by_key(|why| are_separate(&main, &why.reports));
}

/// Finds members whose node ID and address now belong to another cluster.
pub(super) fn member_in_other_cluster(view: &ClusterView<'_>) -> Vec<Finding> {
    // A member's warning about two clusters has more specific advice.
    let mut warnings = view.reports.iter().flat_map(|report| &report.troubles);
    if view.in_other_cluster.is_empty() || warnings.any(|it| it.cause == Cause::TwoClusters) {
        return Vec::new();
    }

    let evidence = view.in_other_cluster.iter().map(|(node, cluster_id)| {
        format!("at the address of node {node}, a member of cluster {cluster_id:016x} responds")
    });
    let ids: Vec<NodeId> = view.in_other_cluster.keys().copied().collect();
    let nodes = format_nodes(&ids);
    let belong = if ids.len() == 1 { "belongs" } else { "belong" };

    let next_step = if view.live_voter_count() >= view.quorum_size() {
        format!(
            "If a stopped member's address was only reused, start that member. Otherwise, decide \
             which cluster has the right data. To keep the cluster shown here, stop {nodes} and \
             the rest of the other cluster, then run `sixbells members replace` with a new ID and \
             an empty data directory. Keep the old directories until you are sure."
        )
    } else {
        // The other cluster may use the same node IDs, so give the addresses.
        let shown: Vec<String> = view.reports.iter().map(locate).collect();
        format!(
            "If a stopped member's address was only reused, start that member. Otherwise, decide \
             which cluster has the right data. If the other cluster has replaced this one, as \
             after a restore, stop {}. To continue from the data shown here instead, stop that \
             cluster first, disable its services, and run `sixbells why` again. Keep the data \
             directories until you are sure.",
            shown.join(" and ")
        )
    };
    vec![finding(
        Cause::TwoClusters,
        format!("{} now {belong} to another cluster with the same name.", capitalize(&nodes)),
        evidence.collect(),
        &next_step,
    )]
}

/// Adds the processes in `others` to the findings about the cluster in `view`.
pub(super) fn report_others(
    view: &ClusterView<'_>,
    others: &[Report],
    findings: &mut Vec<Finding>,
) {
    if others.is_empty() {
        return;
    }

    // A forced recovery beside those processes would add one more cluster.
    let recovery = connectivity::recovery_instructions(view);
    for finding in findings.iter_mut() {
        finding.evidence.retain(|line| !recovery.contains(line));
    }

    let shown_id = view.reports.iter().find_map(cluster_id);
    let (foreign, copies): (Vec<&Report>, Vec<&Report>) =
        others.iter().partition(|report| are_different(shown_id, cluster_id(report)));
    if let Some(found) = other_clusters(view, &foreign) {
        match findings.iter_mut().find(|known| known.cause == Cause::TwoClusters) {
            // A rule has found the same cluster, and has more specific advice.
            Some(known) => known.evidence.extend(found.evidence),
            None => findings.push(found),
        }
    }
    findings.extend(duplicates(view, &copies));
    findings.sort_by_key(|finding| finding.cause);
}

/// Describes the clusters whose ID differs from that of the cluster in `view`.
fn other_clusters(view: &ClusterView<'_>, foreign: &[&Report]) -> Option<Finding> {
    let mut clusters = BTreeMap::<u64, Vec<&Report>>::new();
    for report in foreign {
        clusters.entry(report.cluster_id).or_default().push(report);
    }
    if clusters.is_empty() {
        return None;
    }

    let shown: Vec<&Report> = view.reports.iter().collect();
    let shown_id = view.reports.iter().find_map(cluster_id)?;
    let mut evidence = vec![format!("shown here is cluster {shown_id:016x}: {}", describe(&shown))];
    for (id, reports) in clusters {
        evidence.push(format!("not shown is cluster {id:016x}: {}", describe(&reports)));
    }

    // The members of a cluster tend to have the same warning, so one is enough.
    let warning = foreign.iter().find_map(|report| {
        let warning = report.troubles.iter().find(|it| it.cause == Cause::TwoClusters);
        let text = warning.map(|it| &it.text).or(report.status.fault.as_ref())?;
        Some(format!("{} reports: {text}", locate(report)))
    });
    evidence.extend(warning);

    let summary = if accepts_writes(&shown) && accepts_writes(foreign) {
        "Two clusters with the same name are accepting writes."
    } else {
        "Another cluster with the same name is running."
    };
    Some(finding(
        Cause::TwoClusters,
        summary.into(),
        evidence,
        "Decide which cluster has the right data, and stop the nodes of the other one. Keep their \
         data directories until you are sure. If the clusters are unrelated, query each separately.",
    ))
}

/// Describes the node IDs in `view` that also respond from one of `copies`.
fn duplicates(view: &ClusterView<'_>, copies: &[&Report]) -> Option<Finding> {
    let mut ids: Vec<u64> = copies
        .iter()
        .filter(|copy| view.reports.iter().any(|shown| are_duplicates(shown, copy)))
        .map(|copy| copy.status.id)
        .collect();
    ids.dedup();
    let subject = match ids[..] {
        [] => return None,
        [id] => format!("Node {id} responds"),
        _ => format!("{} each respond", capitalize(&format_nodes(&ids))),
    };

    let shown: Vec<&Report> = view.reports.iter().collect();
    let evidence = vec![
        format!("shown here: {}", describe(&shown)),
        format!("not shown: {}", describe(copies)),
    ];
    if accepts_writes(&shown) && accepts_writes(copies) {
        return Some(finding(
            Cause::TwoClusters,
            format!("{subject} from two processes: a cluster and its copy are accepting writes."),
            evidence,
            "Stop the clients. Decide which set of nodes has the right data, then stop the other \
             set and disable its services. Keep its data directories: they have writes that the \
             first set lacks.",
        ));
    }
    Some(finding(
        Cause::CopiedDisk,
        format!("{subject} from two processes."),
        evidence,
        "One process runs on a copy of the data directory, or was started with the wrong ID. Stop \
         the process that is not part of the working cluster, and disable its service.",
    ))
}

/// Whether one of the nodes leads a quorum, and is not fenced.
fn accepts_writes(reports: &[&Report]) -> bool {
    reports.iter().any(|it| it.status.leads_a_quorum(QUORUM_ACK_TIMEOUT) && it.readiness.is_ok())
}

/// Lists nodes with their addresses and roles.
fn describe(reports: &[&Report]) -> String {
    let nodes = reports.iter().map(|it| format!("{} ({})", locate(it), it.status.role));
    nodes.collect::<Vec<_>>().join(", ")
}

fn locate(report: &Report) -> String {
    match report.addr() {
        Some(addr) => format!("node {} at {addr}", report.status.id),
        None => format!("node {}", report.status.id),
    }
}
