//! Diagnostic rules for strong mode.
//!
//! Each rule is a stateless function from a [`ClusterView`] of the members' reports to findings.
//! The rules about connectivity are in [`connectivity`]. A rule fires only on positive evidence;
//! missing data is not a symptom. Findings are sorted by [`Cause`], which ranks root causes above
//! their effects: a full disk comes before a stopped node.
//!
//! In a [`Report`], `troubles` holds the member's warnings, `seconds` its per-second statistics,
//! `ways` its round-trip time to each peer, `copies` its running snapshot transfers and `snapshots`
//! its failing ones. `log_waits_us` is how long its current log write has been pending. An error's
//! `fact` is its error code.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    advice, clusters, connectivity,
    finding::{Finding, UnreachableMember},
    healing, progress,
    roster::Roster,
    settings,
    view::{ClusterView, capitalize, finding, format_micros, format_nodes},
};
use crate::{
    error::ErrorCode,
    status::{
        cause::Cause,
        health::{DISK_STALL_TIMEOUT, LOW_DISK_BYTES},
        report::{Report, SnapshotProgress, StatsSample},
        strong::{QUORUM_ACK_TIMEOUT, Status},
    },
    types::ids::{NodeId, Term},
};

/// The log write latency at which a disk counts as slow, in microseconds.
const SLOW_FSYNC_US: u64 = 100_000;

/// The latency at which a single log write is enough to report the disk, in microseconds.
const STUCK_FSYNC_US: u64 = 1_000_000;

/// The number of elections within two minutes that counts as an election storm.
const ELECTION_STORM_MIN: usize = 4;

/// The lag in entries at which a member is reported. A few hundred is normal under load.
pub(crate) const LAG_THRESHOLD_ENTRIES: u64 = 2_000;

/// The clock skew at which members are reported, in milliseconds.
const CLOCK_SKEW_MS: i64 = 1_000;

/// How long a membership change may remain incomplete before it is reported, in milliseconds.
pub(crate) const STALLED_MEMBERSHIP_CHANGE_MS: u64 = 10_000;

/// The number of recent one-second samples that describe the current state.
const RECENT_SECONDS: usize = 10;

type Rule = fn(&ClusterView<'_>) -> Vec<Finding>;

const RULES: &[Rule] = &[
    clusters::member_in_other_cluster,
    two_leaders,
    no_state_has_a_majority,
    node_stopped,
    lost_disk,
    healing::lists_differ,
    full_disk,
    connectivity::loopback_member,
    connectivity::tls_mismatch,
    connectivity::address_changed,
    connectivity::quorum_lost,
    connectivity::outbound_blocked,
    connectivity::broken_links,
    connectivity::member_down,
    slow_disk,
    progress::slow_apply,
    progress::replaying,
    slow_network,
    election_storm,
    snapshot_stuck,
    stalled_membership_change,
    overload,
    retry_storm,
    member_lagging,
    clock_skew,
    settings::catch_panics_differs,
];

/// Runs all rules, and returns their findings with the most likely cause first.
pub(super) fn diagnose(
    reports: &[Report],
    unreachable: &BTreeMap<NodeId, UnreachableMember>,
) -> Vec<Finding> {
    let roster = Roster::new(reports, unreachable);
    let view = ClusterView::new(&roster.reports, &roster.unreachable);
    if let Some(removed) = queried_node_removed(&view) {
        return vec![removed];
    }
    let mut findings: Vec<Finding> = RULES.iter().flat_map(|rule| rule(&view)).collect();
    if !is_warning_explained(&view, &findings, Cause::SlowReplication) {
        findings.extend(progress::leader_cannot_replicate(&view));
    }
    findings.extend(member_warnings(&view, &findings));
    if findings.is_empty() && view.leader_id.is_none() {
        findings.push(no_leader(&view));
    }
    if findings.is_empty() {
        findings = progress::unexplained(&view);
    }
    findings.extend(roster.findings);
    findings.sort_by_key(|finding| finding.cause);
    findings
}

/// Handles a lone report from a removed node. That node no longer contacts the members, so its view
/// of the cluster is meaningless.
fn queried_node_removed(view: &ClusterView<'_>) -> Option<Finding> {
    let [report] = view.reports else { return None };
    let id = report.status.id;
    let fault = view.stopped.get(&id).filter(|fault| fault.code == ErrorCode::Removed)?;
    let summary = format!("Node {id} was removed from the cluster.");
    Some(finding(
        Cause::NotAMember,
        summary,
        vec![fault.text.clone()],
        &format!("Stop node {id}, and query a current member instead."),
    ))
}

/// Advises replacing a member that cannot run, unless there is no majority to do that, or the
/// member may have the only correct state.
fn replacement_advice(view: &ClusterView<'_>, id: u64) -> String {
    if view.live_voter_count() < view.quorum_size() {
        format!(
            "keep the data directory of node {id} and follow the runbook, because no majority is \
             known to be running"
        )
    } else if let Some(warning) = view.undecided_comparison() {
        format!(
            "keep the data directory of node {id}, because the running members disagree too: {}",
            warning.text
        )
    } else if healing::is_replica(view, id) {
        healing::remedy(view, id)
    } else if view.is_reader(id) {
        format!("remove node {id}, and add a learner with a new ID")
    } else {
        format!(
            "replace node {id}: move its directory aside, start a node with an empty data \
             directory and a new ID, and run `sixbells members replace`"
        )
    }
}

/// Detects two leaders whose quorums have no voter in common. Their clusters do not contact each
/// other, so only a caller that asks both can tell. Reports with a cluster ID never get this far.
fn two_leaders(view: &ClusterView<'_>) -> Vec<Finding> {
    let Some(leader) = view.leader.map(|report| &report.status) else { return Vec::new() };
    let mut warnings = view.reports.iter().flat_map(|report| &report.troubles);
    if warnings.any(|warning| warning.cause == Cause::TwoClusters) {
        // That warning has more specific advice.
        return Vec::new();
    }

    let shares_a_disk = |other: &Status| {
        let mut voters = other.voters.iter();
        voters.any(|(node, voter)| leader.voters.get(node).is_some_and(|it| it.disk == voter.disk))
    };
    let mut statuses = view.reports.iter().map(|report| &report.status);
    let Some(rival) =
        statuses.find(|other| other.leads_a_quorum(QUORUM_ACK_TIMEOUT) && !shares_a_disk(other))
    else {
        return Vec::new();
    };

    let evidence = [leader, rival].map(|status| {
        let voters = Vec::from_iter(status.voters.keys().copied());
        format!("node {} leads a cluster of {}", status.id, format_nodes(&voters))
    });
    vec![finding(
        Cause::TwoClusters,
        "Two clusters with the same name are accepting writes.".into(),
        evidence.into(),
        "Stop the clients. Decide which cluster to keep, and stop the nodes of the other one.",
    )]
}

/// Detects that so many voters have stopped with a diverged state that the rest are no majority.
fn no_state_has_a_majority(view: &ClusterView<'_>) -> Vec<Finding> {
    let has_diverged = |node: &NodeId| {
        view.stopped.get(node).is_some_and(|fault| fault.code == ErrorCode::Diverged)
    };
    let diverged: Vec<NodeId> = view.voters.iter().copied().filter(has_diverged).collect();
    if diverged.is_empty() || view.voters.len() - diverged.len() >= view.quorum_size() {
        return Vec::new();
    }

    let mut evidence = vec![format!("stopped after diverging: {}", format_nodes(&diverged))];
    // `quorum_lost` gives the recovery setting, but only if a voter does not respond at all.
    if connectivity::quorum_lost(view).is_empty() {
        evidence.extend(connectivity::recovery_instructions(view));
    }
    vec![finding(
        Cause::StateDiffers,
        "No state has a majority of the voters, so the cluster is unavailable.".into(),
        evidence,
        "Fix the cause, and restart the members. If the stopped ones refuse to start, force a \
         recovery on the member whose state you want to keep: (1) note its recovery setting; (2) \
         stop all members, and copy their data directories; (3) delete its `diverged` file, if it \
         has one; (4) start it with SIXBELLS_RECOVER; (5) start empty replicas, or add nodes with \
         new IDs and empty data directories.",
    )]
}

/// Finds members that have stopped, and derives the cause from their error code.
fn node_stopped(view: &ClusterView<'_>) -> Vec<Finding> {
    let faults = view.stopped.iter().filter_map(|(id, fault)| {
        let replace = replacement_advice(view, *id);
        let (cause, subject, next_step): (_, _, &str) = match fault.code {
            ErrorCode::Diverged => (
                Cause::StateDiffers,
                format!("Node {id} has diverged from the other members' state, so it"),
                &format!(
                    "Fix the nondeterminism in `apply`, such as `HashMap` iteration, a `Slab` or \
                     `SlotMap`, a clock or a random number, or the upgrade that changed what \
                     `apply` does. Then restart node {id}. If it does not start, {replace}."
                ),
            ),
            ErrorCode::DiskFull => (
                Cause::FullDisk,
                format!("The disk of node {id} is full, so the node"),
                "Free disk space, then restart the node.",
            ),
            ErrorCode::Damaged => (
                Cause::DamagedDisk,
                format!("Node {id} found corrupt data on its disk, so it"),
                &format!(
                    "Restart node {id}: it may be able to repair its log or snapshot from its \
                     peers, or to rebuild the checksums of its tables. If it stops again, {replace}."
                ),
            ),
            ErrorCode::Repairing => {
                let summary = format!(
                    "Node {id} found corrupt data on its disk and is trying to repair it \
                     from its peers."
                );
                let next_step = "Start any members that are down, and keep the corrupt disk. If \
                    the repair fails, follow the instructions in the startup error.";
                return Some(finding(
                    Cause::DamagedDisk,
                    summary,
                    vec![fault.text.clone()],
                    next_step,
                ));
            }
            ErrorCode::Unreadable => (
                Cause::ReleasesDiffer,
                format!(
                    "Node {id} cannot read data written by a different application version, \
                     so it"
                ),
                "Restart the node with a version that can read the data; see the node's error \
                 message for details.",
            ),
            ErrorCode::EntriesLost => (
                Cause::CopiedDisk,
                format!("Node {id} has lost acknowledged log entries, so it"),
                &format!("{}.", capitalize(&replace)),
            ),
            ErrorCode::Replaced => (
                Cause::CopiedDisk,
                format!("This process of node {id} runs on a copied data directory, so it"),
                "If the other process has lost its volume, stop it and restart this one. \
                 Otherwise, disable this process's service, and query the original cluster \
                 instead.",
            ),
            ErrorCode::OtherCluster => (
                Cause::TwoClusters,
                format!(
                    "Node {id} was force-recovered, but its original cluster is still \
                     serving, so the node"
                ),
                &format!(
                    "Choose which data to keep. Normally, keep the original cluster's data: leave \
                     that cluster running, and replace node {id} with a new node. Move its \
                     directory aside. If you need to keep the data of node {id} instead, do not \
                     replace it, and stop the original cluster first."
                ),
            ),
            ErrorCode::Panicked => (
                Cause::NodeStopped,
                format!("Node {id} cannot get past a panic in the state machine, so it"),
                "Deploy a fix, or skip the command on all members. A plain restart does not \
                 help. See docs/runbook.md#apply-panicked.",
            ),
            // A removed node is expected to stop.
            ErrorCode::Removed => return None,
            _ => (
                Cause::NodeStopped,
                format!("Node {id}"),
                "Look up the node's error message in the runbook.",
            ),
        };
        Some(finding(cause, format!("{subject} has stopped."), vec![fault.text.clone()], next_step))
    });
    faults.collect()
}

/// Finds learners left over from an earlier cluster. They reject the current leader, because they
/// know its node ID with a different disk ID. Reports with a cluster ID never get this far.
fn leftover_learners(view: &ClusterView<'_>) -> Option<Finding> {
    // Continue only if there is a leader and some member rejects its disk ID.
    view.leader.filter(|leader| view.lost_disks.contains_key(&leader.status.id))?;

    let sees_disk_mismatch = |report: &&Report| {
        report.unreachable_peers().any(|(_, reason)| reason.code == ErrorCode::OtherDisk)
    };
    let ids: Vec<NodeId> =
        view.reports.iter().filter(sees_disk_mismatch).map(|r| r.status.id).collect();

    (!ids.is_empty() && ids.iter().all(|node| view.is_reader(*node))).then(|| {
        // Include the voters' warnings, which report whether their cluster formed on empty disks.
        let warnings = view.reports.iter().flat_map(|report| {
            let split_brain =
                report.troubles.iter().filter(|warning| warning.cause == Cause::TwoClusters);
            split_brain
                .map(|warning| format!("node {} reports: {}", report.status.id, warning.text))
        });

        let learners = format_nodes(&ids);
        let formed = "the voters of the learner's cluster no longer run on their original data \
            directories, and have formed a new cluster";
        finding(
            Cause::TwoClusters,
            format!("A learner from an earlier cluster still runs: {learners}."),
            [formed.to_owned()].into_iter().chain(warnings).collect(),
            &format!(
                "Keep that learner's disk: it may have the only copy of the data (see \
                 docs/recovery.md). If the new cluster has all the data you need, stop {learners} \
                 and add a new learner with a new ID and an empty data directory."
            ),
        )
    })
}

/// Finds members that restarted with an empty or different data directory. If only learners from an
/// earlier cluster see such a mismatch, reports those learners instead.
fn lost_disk(view: &ClusterView<'_>) -> Vec<Finding> {
    if let Some(leftover) = leftover_learners(view) {
        return vec![leftover];
    }
    let lost = view.lost_disks.iter().filter(|(node, _)| !view.in_other_cluster.contains_key(node));
    let lost = lost.map(|(node, message)| {
        if healing::is_replica(view, *node) {
            return healing::lost_disk(view, *node, message);
        }
        let otherwise = if view.is_reader(*node) {
            format!(
                "If that disk is lost, add a learner with a new ID (`sixbells members add \
                 --reader`) and remove node {node}."
            )
        } else if view.live_voter_count() >= view.quorum_size() {
            format!(
                "If that disk is lost, stop node {node}. Then start a new node with an empty data \
                 directory and a new ID, and run `sixbells members replace`."
            )
        } else {
            "If a majority of the disks are permanently lost, see docs/recovery.md.".into()
        };
        finding(
            Cause::LostDisk,
            format!("Node {node} restarted without its data, so the other members reject it."),
            vec![message.clone()],
            &format!(
                "Rule out an unmounted volume and a reused address. If the old disk still \
                exists, restart node {node} with it. {otherwise}"
            ),
        )
    });
    let mut findings: Vec<Finding> = lost.collect();

    // `quorum_lost` gives the recovery setting, but only if a voter does not respond at all.
    if let Some(last) = findings.last_mut()
        && view.live_voter_count() < view.quorum_size()
        && connectivity::quorum_lost(view).is_empty()
    {
        last.evidence.extend(connectivity::recovery_instructions(view));
    }
    findings
}

/// Finds running members that are low on disk space.
fn full_disk(view: &ClusterView<'_>) -> Vec<Finding> {
    let findings = view.reports.iter().filter_map(|report| {
        let id = report.status.id;
        let free_bytes = report.disk_free_bytes?;
        let disk_warning = report.troubles.iter().find(|warning| warning.cause == Cause::FullDisk);
        if free_bytes >= LOW_DISK_BYTES && disk_warning.is_none() || report.status.fault.is_some() {
            return None;
        }

        let mut evidence = vec![format!("{} MiB are free", free_bytes >> 20)];
        evidence.extend(disk_warning.map(|warning| warning.text.clone()));
        Some(finding(
            Cause::FullDisk,
            format!("The disk of node {id} is nearly full."),
            evidence,
            advice::for_cause(Cause::FullDisk),
        ))
    });
    findings.collect()
}

/// Finds members with a current or recent log write that took at least `STUCK_FSYNC_US`, or with
/// slow fsyncs in at least three recent samples.
fn slow_disk(view: &ClusterView<'_>) -> Vec<Finding> {
    let worst_fsync_us = |report: &Report| {
        report.recent_samples(RECENT_SECONDS).filter_map(|sample| sample.sync_p99_us).max()
    };
    let mut slow: Vec<&Report> =
        view.reports.iter().filter(|report| has_slow_disk(report)).collect();

    let has_healthy_disk = |voter: &u64| {
        view.report(*voter).is_some() && slow.iter().all(|report| report.status.id != *voter)
    };
    // Suggest a leadership transfer only if some voter has a healthy disk. An election needs
    // several fsyncs, so a transfer between slow disks only stalls writes.
    let transfer_helps = view.voters.iter().any(has_healthy_disk);

    // List stalled disks first.
    slow.sort_by_key(|report| report.log_waits_us < STUCK_FSYNC_US);
    let findings = slow.into_iter().map(|report| {
        let id = report.status.id;
        let mut evidence = Vec::new();
        if report.log_waits_us >= STUCK_FSYNC_US {
            let pending_for = format_micros(report.log_waits_us);
            evidence.push(format!("node {id}: a log write has been pending for {pending_for}"));
        }
        evidence.extend(view.reports.iter().filter_map(|report| {
            Some(format!(
                "node {}: p99 log write latency is {}",
                report.status.id,
                format_micros(worst_fsync_us(report)?)
            ))
        }));

        let next_step = if transfer_helps {
            progress::advice_for_slow_node(
                view,
                id,
                "Check the disk for competing I/O and hardware faults. If the node is the leader, \
                 move leadership to a node with a faster disk using `sixbells members transfer`.",
            )
        } else {
            advice::for_cause(Cause::SlowDisk).to_owned()
        };
        finding(
            Cause::SlowDisk,
            if u128::from(report.log_waits_us) >= DISK_STALL_TIMEOUT.as_micros() {
                format!("The disk of node {id} is stalled.")
            } else {
                format!("The disk of node {id} is slow.")
            },
            evidence,
            &next_step,
        )
    });
    findings.collect()
}

fn has_slow_disk(report: &Report) -> bool {
    let count_at_least = |threshold: u64| {
        let syncs = report.recent_samples(RECENT_SECONDS).filter_map(|sample| sample.sync_p99_us);
        syncs.filter(|us| *us >= threshold).count()
    };
    // One very slow write is enough, because such a disk produces few samples.
    report.log_waits_us >= STUCK_FSYNC_US
        || count_at_least(STUCK_FSYNC_US) > 0
        || count_at_least(SLOW_FSYNC_US) >= 3
}

/// Finds links between voters whose round trip takes more than half of what the election timeout
/// allows. A learner may be any distance away, because no election or write waits for it.
fn slow_network(view: &ClusterView<'_>) -> Vec<Finding> {
    let slow = view.reports.iter().flat_map(|report| {
        let limit_us = report.round_trip_max_us / 2;
        let rtts = report.ways.iter().filter_map(|(to, rtt)| Some((*to, *rtt.as_ref().ok()?)));
        rtts.filter(move |(_, us)| limit_us > 0 && *us > limit_us)
            .map(|(to, us)| (report.status.id, to, us))
    });
    // Each slow link as `(from, to, round trip in microseconds)`.
    let slow: Vec<(u64, u64, u64)> = slow
        .filter(|(from, to, _)| view.voters.contains(from) && view.voters.contains(to))
        .collect();
    let Some((from, to, _)) = slow.iter().max_by_key(|(_, _, us)| *us) else { return Vec::new() };

    let links_of = |node: NodeId| slow.iter().filter(|(a, b, _)| *a == node || *b == node).count();
    let is_one_link = links_of(*from) == slow.len() && links_of(*to) == slow.len();
    let common_node = [*from, *to].into_iter().find(|node| links_of(*node) == slow.len());
    let summary = match common_node {
        _ if is_one_link => format!("The network between nodes {from} and {to} is slow."),
        Some(node) => format!("The network to node {node} is slow."),
        None => "The network between the members is slow.".into(),
    };

    let limit_us =
        view.reports.iter().map(|report| report.round_trip_max_us).max().unwrap_or_default();
    let mut evidence: Vec<String> = slow
        .iter()
        .map(|(from, to, us)| {
            format!("round trip from node {from} to node {to}: {}", format_micros(*us))
        })
        .collect();
    evidence.push(format!(
        "the leader needs responses from a majority within {}",
        format_micros(limit_us)
    ));

    vec![finding(
        Cause::SlowNetwork,
        summary,
        evidence,
        "Check the network and the members' CPU load. If this latency is expected, raise \
         `Config::election_timeout` on every node.",
    )]
}

/// Detects frequent elections, not counting leadership transfers.
fn election_storm(view: &ClusterView<'_>) -> Vec<Finding> {
    let samples = view.reports.iter().flat_map(|report| &report.seconds);
    // `is_handed_over` marks a term that began with a leadership transfer.
    let transfer_terms: BTreeSet<Term> =
        samples.filter(|s| s.is_handed_over).map(|s| s.term).collect();
    let elections = view.reports.iter().map(|report| {
        // Count term changes, not their size: a member that was down may skip many terms at once.
        let changes = report.seconds.windows(2).filter(|pair| pair[0].term != pair[1].term);
        changes.filter(|pair| !transfer_terms.contains(&pair[1].term)).count()
    });
    let count = elections.max().unwrap_or(0);
    if count < ELECTION_STORM_MIN {
        return Vec::new();
    }
    vec![finding(
        Cause::ElectionStorm,
        format!("There were {count} elections in the last two minutes."),
        vec!["writes stall during each election".into()],
        "If no other finding explains the elections, look for members that are starved of CPU or \
         paused for as long as `Config::election_timeout`.",
    )]
}

/// The fallback finding for a missing leader that no rule explains.
fn no_leader(view: &ClusterView<'_>) -> Finding {
    let statuses = view.reports.iter().map(|report| format!("{}", report.status));
    if view.voters.is_empty() {
        let id = view.reports.first().map_or(0, |report| report.status.id);
        return finding(
            Cause::NotAMember,
            format!("Node {id} is not a member of a cluster yet."),
            statuses.collect(),
            &format!(
                "To join a cluster, make sure its members are running, then run `sixbells members \
                 add ID HOST:PORT --at MEMBER`. To bootstrap a new cluster, start the node with \
                 `peers`. If node {id} was a member, check that its volume is mounted. If it has \
                 lost its disk, replace it using a new ID."
            ),
        );
    }
    let next_step = if view.reports.iter().any(|report| report.status.restoring.is_some()) {
        "A backup is being restored. The cluster will form when the restore finishes."
    } else {
        "An election is probably in progress. Check again in a few seconds."
    };
    finding(
        Cause::NoLeader,
        "There is no leader at the moment.".into(),
        statuses.collect(),
        next_step,
    )
}

/// Finds members to which at least three consecutive snapshot transfers have failed.
fn snapshot_stuck(view: &ClusterView<'_>) -> Vec<Finding> {
    let stuck = view.reports.iter().flat_map(|report| {
        let failing = report.snapshots.iter().filter(|(_, failure)| failure.failures >= 3);
        failing.map(|(node, failure)| {
            let check_disk = format!(
                "The snapshot is intact when sent, but corrupt on the receiving node's disk. Check \
                 that disk, and replace node {node} if the disk is failing."
            );
            let code =
                failure.fact.unwrap_or(ErrorCode::Unknown);
            let next_step = match code {
                ErrorCode::DiskFull => {
                    "Free disk space on the receiving node: it needs twice the size of the \
                     state."
                }
                ErrorCode::Deadline => {
                    "A snapshot chunk timed out. Check the receiving node's network and disk."
                }
                ErrorCode::Unreadable => advice::for_cause(Cause::ReleasesDiffer),
                ErrorCode::Damaged => &check_disk,
                ErrorCode::Unserializable => {
                    "Replace or remove the row with a command, and keep the other voters running \
                     until then. The sending node's log has the row's key. See \
                     docs/tables.md#rows-that-cannot-be-read-back."
                }
                _ if report.troubles.iter().any(|warning| warning.cause == Cause::FullDisk) => {
                    "Enlarge the volume of the sending node: it needs space for a copy of the state."
                }
                _ => {
                    "Check that the receiving node has free disk space for twice the size of \
                     the state, and check the network between the two nodes."
                }
            };

            finding(
                Cause::SnapshotStuck,
                format!("Snapshot transfers to node {node} keep failing, so it cannot catch up."),
                vec![format!(
                    "{} attempts by node {} failed in {} s; last error: {}",
                    failure.failures,
                    report.status.id,
                    failure.for_ms / 1_000,
                    failure.reason
                )],
                next_step,
            )
        })
    });
    stuck.collect()
}

/// Detects a membership change that has been incomplete for [`STALLED_MEMBERSHIP_CHANGE_MS`].
fn stalled_membership_change(view: &ClusterView<'_>) -> Vec<Finding> {
    // `changing_ms` is how long a membership change has been incomplete.
    let waiting = view.reports.iter().filter_map(|report| report.changing_ms);
    let Some(ms) = waiting.max().filter(|ms| *ms >= STALLED_MEMBERSHIP_CHANGE_MS) else {
        return Vec::new();
    };
    let unpromoted: Vec<Finding> = unpromoted_learners(view).collect();
    // A change is expected to wait while the new member receives a snapshot.
    let is_sending_snapshot = |leader: &Report| {
        leader.copies.keys().any(|node| leader.status.learners.contains_key(node))
    };
    if !unpromoted.is_empty() || view.leader.is_some_and(is_sending_snapshot) {
        return unpromoted;
    }
    vec![finding(
        Cause::ChangeWaiting,
        format!("A membership change has been incomplete for {} s.", ms / 1_000),
        vec![
            "until the change completes, writes need a majority of both the old and the new \
             voters (joint consensus)"
                .into(),
        ],
        "Start any members that are down. The leader then finishes the change by itself.",
    )]
}

/// Finds learners that are close to the leader's log but are still waiting for promotion.
fn unpromoted_learners<'a>(view: &'a ClusterView<'_>) -> impl Iterator<Item = Finding> + 'a {
    let caught_up = |leader: &Report, node| {
        leader.status.lag.get(node).is_some_and(|l| *l < LAG_THRESHOLD_ENTRIES)
            && !leader.copies.contains_key(node)
    };
    let learners = view.leader.into_iter().flat_map(move |leader| {
        let learners = leader.status.learners.iter();
        // Readers are meant to stay learners.
        let learners = learners.filter(|(node, _)| !leader.status.readers.contains(node));
        learners
            .filter(move |(node, _)| caught_up(leader, node) && view.report(**node).is_some())
            .map(|(node, member)| (node, member, leader.status.lag[node]))
    });
    learners.map(|(node, member, lag)| {
        finding(
            Cause::ChangeWaiting,
            format!("Node {node} was added, but has not been promoted to voter."),
            vec![format!("the node is {lag} log entries behind the leader")],
            &format!(
                "If the membership change is still running, wait for it. Otherwise, retry it: \
                 `sixbells members add {node} {}`. If the node replaces another member, retry \
                 `sixbells members replace` instead.",
                member.addr
            ),
        )
    })
}

/// Finds members that warn of overload, that are at 90% of their in-flight limit, or that still
/// reject requests, after rejecting at least 20 and at least 2% of the applied commands.
fn overload(view: &ClusterView<'_>) -> Vec<Finding> {
    let findings = view.reports.iter().filter_map(|report| {
        let recent_sum = |count: fn(&StatsSample) -> u64| {
            report.recent_samples(RECENT_SECONDS).map(count).sum::<u64>()
        };
        let rejected = recent_sum(|sample| sample.refused);
        let applied = recent_sum(|sample| sample.commands);
        let is_nearly_full =
            report.in_flight_max > 0 && report.in_flight * 10 >= report.in_flight_max * 9;
        let is_rejecting =
            report.recent_samples(progress::RECENT_SECONDS).any(|sample| sample.refused > 0);
        let has_many_rejections = is_rejecting && rejected >= 20 && rejected * 50 >= applied;
        let warning = report.troubles.iter().find(|warning| warning.cause == Cause::Overload);
        if warning.is_none() && !is_nearly_full && !has_many_rejections {
            return None;
        }

        let Report { in_flight, in_flight_max, last_limit_reached, .. } = report;
        let mut evidence = Vec::from_iter(warning.map(|warning| warning.text.clone()));
        if is_rejecting {
            evidence.push(format!(
                "in the last {RECENT_SECONDS} s, the node rejected {rejected} requests and applied \
                 {applied} commands"
            ));
            evidence.extend(last_limit_reached.iter().map(|it| format!("limit reached: {it}")));
        }
        if is_nearly_full {
            evidence
                .push(format!("{in_flight} requests are in flight; the limit is {in_flight_max}"));
        }
        Some(finding(
            Cause::Overload,
            format!("Node {} is receiving more requests than it can handle.", report.status.id),
            evidence,
            "Reduce the client load, and make sure that callers back off before they retry. Also \
             check for a slow `apply`.",
        ))
    });
    findings.collect()
}

/// Detects that at least 20 recent commands, and at least 20% of them, were duplicates caused by
/// retries.
fn retry_storm(view: &ClusterView<'_>) -> Vec<Finding> {
    let recent_sum = |report: &Report, count: fn(&StatsSample) -> u64| {
        report.recent_samples(RECENT_SECONDS).map(count).sum::<u64>()
    };
    let failed: u64 =
        view.reports.iter().map(|report| recent_sum(report, |sample| sample.failed)).sum();

    let storm = view.reports.iter().filter_map(|report| {
        // `resent` counts automatic retries, and `repeated` the applied duplicates.
        let resent = recent_sum(report, |s| s.resent);
        let joined = recent_sum(report, |s| s.joined);
        let total = recent_sum(report, |s| s.commands) + joined;
        let repeated = recent_sum(report, |s| s.repeated);
        // Applications may reuse an idempotency key deliberately, so count duplicates only up to
        // the number of resent and failed commands. A retry joins only an attempt that is still
        // waiting for its response, so all of those count.
        let duplicates = repeated.min(resent + failed) + joined;
        (duplicates >= 20 && duplicates * 5 >= total).then_some((
            duplicates,
            total,
            report.status.id,
        ))
    });

    // All members apply the same commands, so report only one of them.
    let Some((duplicates, total, node)) = storm.max() else { return Vec::new() };
    vec![finding(
        Cause::RetryStorm,
        "Clients are retrying many commands that the cluster has already accepted.".into(),
        vec![format!(
            "node {node}: {duplicates} of {total} commands in the last {RECENT_SECONDS} s were duplicates"
        )],
        "Find out why responses are late: check for a slow disk, a slow network, or a client \
         deadline that is too short.",
    )]
}

/// Finds reachable members that are far behind the leader or in a long snapshot transfer.
fn member_lagging(view: &ClusterView<'_>) -> Vec<Finding> {
    let Some(leader) = view.leader else { return Vec::new() };
    let transfers = leader.copies.iter().filter(|(node, progress)| {
        progress.for_ms >= LONG_TRANSFER_MS && view.report(**node).is_some()
    });
    let transfers: BTreeMap<u64, Finding> = transfers
        .map(|(node, progress)| (*node, snapshot_progress(leader, *node, progress)))
        .collect();
    let lagging = leader
        .status
        .lag
        .iter()
        .filter(|(node, lag)| **lag >= LAG_THRESHOLD_ENTRIES && !transfers.contains_key(node));
    let lagging = lagging.filter(|(node, _)| view.report(**node).is_some()).map(|(node, lag)| {
        finding(
            Cause::MemberBehind,
            format!("Node {node} is {lag} log entries behind the leader."),
            vec![format!("reported by the leader, node {}", leader.status.id)],
            "Check again in a minute. If the lag is not shrinking, check that node's disk and CPU.",
        )
    });
    lagging.collect::<Vec<_>>().into_iter().chain(transfers.into_values()).collect()
}

/// Snapshot transfers shorter than this are not reported.
const LONG_TRANSFER_MS: u64 = 2_000;

/// Describes the leader's running snapshot transfer to `node`.
fn snapshot_progress(leader: &Report, node: NodeId, progress: &SnapshotProgress) -> Finding {
    let id = leader.status.id;
    let step = match progress.bytes {
        None => format!("node {id} is still writing or verifying the snapshot"),
        Some(total) if progress.sent_bytes >= total => {
            format!("the transfer is complete, and node {node} is loading the snapshot")
        }
        Some(total) => format!(
            "{} % of {} KiB transferred",
            progress.sent_bytes.saturating_mul(100) / total,
            total.div_ceil(1 << 10)
        ),
    };

    let next_step = if progress.is_log_kept {
        "Wait, then check again. The leader retains its log until the lagging node has caught up."
    } else {
        &format!(
            "Free disk space on node {id}, the leader. The leader ran low on space and \
             discarded log entries that the lagging node still needs. The lagging node will \
             therefore need another snapshot after this transfer."
        )
    };

    finding(
        Cause::MemberBehind,
        format!("Node {node} is catching up from a snapshot: {step}."),
        vec![format!(
            "the leader, node {id}, started the transfer {} s ago",
            progress.for_ms / 1_000
        )],
        next_step,
    )
}

/// Detects wall clocks that are at least [`CLOCK_SKEW_MS`] apart.
fn clock_skew(view: &ClusterView<'_>) -> Vec<Finding> {
    // `date_ms` is the member's wall clock, or 0 if it reported none.
    let with_clock = || view.reports.iter().filter(|report| report.date_ms > 0);
    // `ahead_ms` is that clock's offset from the clock of the node that collected the reports.
    let most_behind = with_clock().min_by_key(|report| report.ahead_ms);
    let most_ahead = with_clock().max_by_key(|report| report.ahead_ms);
    let (Some(most_behind), Some(most_ahead)) = (most_behind, most_ahead) else {
        return Vec::new();
    };
    let skew_ms = most_ahead.ahead_ms - most_behind.ahead_ms;
    if skew_ms < CLOCK_SKEW_MS {
        return Vec::new();
    }

    let behind = most_behind.status.id;
    let ahead = most_ahead.status.id;
    let agrees_with_most = |one: &&Report| {
        with_clock().filter(|other| (other.ahead_ms - one.ahead_ms).abs() < CLOCK_SKEW_MS).count()
            * 2
            > with_clock().count()
    };
    let (majority, outliers): (Vec<&Report>, Vec<&Report>) =
        with_clock().partition(agrees_with_most);
    let ids = |reports: &[&Report]| {
        format_nodes(&reports.iter().map(|r| r.status.id).collect::<Vec<_>>())
    };
    let outlier_evidence = (!majority.is_empty() && !outliers.is_empty()).then(|| {
        format!(
            "the clocks on {} agree with each other, but not with {}",
            ids(&majority),
            ids(&outliers)
        )
    });

    let effect = "clock skew does not affect reads or writes. It affects certificate validation \
         and log timestamps. If most clocks are wrong, it also affects timers";
    vec![finding(
        Cause::ClocksApart,
        format!(
            "The clock on node {ahead} is {} s ahead of the clock on node {behind}.",
            skew_ms / 1_000
        ),
        outlier_evidence.into_iter().chain([effect.into()]).collect(),
        "Synchronize the clock on every member's machine with chrony or another NTP client.",
    )]
}

/// Turns the members' own warnings into findings, unless `existing` already covers or explains
/// them.
fn member_warnings(view: &ClusterView<'_>, existing: &[Finding]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for report in view.reports {
        for warning in &report.troubles {
            if is_warning_explained(view, existing, warning.cause) {
                continue;
            }

            let id = report.status.id;
            let summary = match warning.cause {
                // These warnings do not name their node.
                Cause::ApplyBlocked
                | Cause::ApplyBacklog
                | Cause::DamagedDisk
                | Cause::Connections
                | Cause::ReleasesDiffer => {
                    format!("Node {id} warns: {}.", warning.text)
                }
                _ => format!("{}.", capitalize(&warning.text)),
            };

            let source = format!("reported by node {id}");
            match findings.iter_mut().find(|finding| finding.cause == warning.cause) {
                Some(finding) if finding.summary == summary => finding.evidence.push(source),
                Some(finding) => {
                    finding.evidence.push(format!("node {id} reports: {}", warning.text));
                }
                None => findings.push(finding(
                    warning.cause,
                    summary,
                    vec![source],
                    &advice_for_warning(view, id, warning.cause),
                )),
            }
        }
    }
    findings
}

/// Returns whether a member's warning with this cause adds nothing to the `existing` findings.
fn is_warning_explained(view: &ClusterView<'_>, existing: &[Finding], cause: Cause) -> bool {
    match cause {
        // The rules detect these from all reports. One member's warning is a fallback for when
        // there is no leader and no rule has found anything.
        Cause::NoMajority | Cause::MemberDown | Cause::SlowNetwork | Cause::NoLeader => {
            !existing.is_empty() || view.leader_id.is_some()
        }
        // A node that lost its disk looks like one that is waiting to bootstrap.
        Cause::PeersDiffer | Cause::NotAMember if !view.lost_disks.is_empty() => true,
        Cause::BrokenLink => existing
            .iter()
            .any(|finding| matches!(finding.cause, Cause::BrokenLink | Cause::Certificates)),
        Cause::SlowReplication => existing
            .iter()
            .any(|finding| matches!(finding.cause, Cause::SlowDisk | Cause::SlowReplication)),
        Cause::ChangeWaiting if healing::has_waiting_claim(view) => true,
        // A join is expected to wait while the node catches up.
        Cause::ChangeWaiting => existing
            .iter()
            .any(|finding| matches!(finding.cause, Cause::ChangeWaiting | Cause::MemberBehind)),
        // An expiring certificate is a separate problem from a rejected one.
        Cause::Certificates => false,
        // A running node without its directory is a separate problem from one that restarted empty.
        Cause::LostDisk => false,
        // An undecided comparison needs its own advice, even if another member has stopped.
        Cause::StateDiffers => false,
        // A member's own settings are a separate problem from settings that differ between voters.
        Cause::Settings => false,
        cause => existing.iter().any(|finding| finding.cause == cause),
    }
}

/// Returns the advice for a warning that node `id` has raised.
fn advice_for_warning(view: &ClusterView<'_>, id: u64, cause: Cause) -> String {
    match cause {
        Cause::SlowReplication => progress::advice_for_slow_replication(view).into(),
        Cause::LostDisk => healing::advice_for_deleted_directory(view, id)
            .unwrap_or_else(|| advice::for_cause(cause).into()),
        Cause::DamagedDisk if healing::is_replica(view, id) => format!(
            "Check that node's disk (`dmesg`, `smartctl`). If the disk is failing, {}.",
            healing::remedy(view, id)
        ),
        Cause::DamagedDisk => format!(
            "Check that node's disk (`dmesg`, `smartctl`). If the disk is failing, replace node \
             {id} with `sixbells members replace`."
        ),
        cause => advice::for_cause(cause).into(),
    }
}

#[cfg(test)]
pub(super) mod tests;
