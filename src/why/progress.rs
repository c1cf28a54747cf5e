//! Diagnostic rules for members that are running but not keeping up, in strong mode.

use std::time::Duration;

use super::{
    advice,
    finding::Finding,
    view::{ClusterView, finding, format_micros},
};
use crate::{
    error::ErrorCode,
    status::{
        cause::Cause,
        health::{APPLY_BACKLOG_AFTER, APPLY_BLOCKED_AFTER},
        report::Report,
    },
};

/// The write latency at which a cluster is not healthy, in microseconds.
const SLOW_WRITE_US: u64 = 2_000_000;

/// How many of the latest one-second samples are checked for slow or failed writes.
pub(super) const RECENT_SECONDS: usize = 3;

/// Finds members whose `apply` is blocked, or is seconds behind the committed log.
pub(super) fn slow_apply(view: &ClusterView<'_>) -> Vec<Finding> {
    let applied = |report: &Report| report.status.applied.map_or(0, |id| id.index);
    let findings = view.reports.iter().filter_map(|report| {
        let id = report.status.id;
        let running_for = Duration::from_micros(report.apply_running_us);
        let delay = Duration::from_micros(report.apply_delay_us);
        let (cause, summary) = if running_for >= APPLY_BLOCKED_AFTER {
            let seconds = running_for.as_secs();
            (
                Cause::ApplyBlocked,
                format!("Node {id} has been in one `apply` call for {seconds} s."),
            )
        } else if delay >= APPLY_BACKLOG_AFTER {
            let seconds = delay.as_secs();
            (Cause::ApplyBacklog, format!("Node {id} is {seconds} s behind in applying the log."))
        } else {
            return None;
        };

        let committed = report.status.committed.map_or(0, |id| id.index);
        let mut evidence = vec![format!(
            "node {id} has applied {} of {committed} committed entries",
            applied(report)
        )];
        let furthest = view.reports.iter().max_by_key(|other| applied(other))?;
        evidence.push(if applied(furthest) > applied(report) {
            format!("by comparison, node {} has applied {}", furthest.status.id, applied(furthest))
        } else {
            "no reachable member has applied more entries than that node".into()
        });
        if view.leader_id == Some(id) {
            evidence.push(format!("node {id} is the leader, so all writes wait for it"));
        }

        if view.stopped.values().any(|reason| reason.code == ErrorCode::Panicked) {
            return Some(finding(cause, summary, evidence, &advice_after_panic(id)));
        }

        let mut next_step = advice::for_cause(cause).to_owned();
        let live_voters = view.live_voter_count();
        let has_lost_redundancy =
            live_voters == view.quorum_size() && live_voters < view.voters.len();
        if cause == Cause::ApplyBlocked && has_lost_redundancy && view.voters.contains(&id) {
            next_step.push_str(
                " If possible, start the missing voters first. Without them, the cluster has no \
                 majority while this node restarts and replays its log.",
            );
        }
        Some(finding(cause, summary, evidence, &advice_for_slow_node(view, id, &next_step)))
    });
    findings.collect()
}

/// Returns the advice for a member that may have yet to reach a command that panicked elsewhere.
fn advice_after_panic(id: u64) -> String {
    format!(
        "Do not stop or restart node {id} until it has worked off its backlog, or the command that \
         panicked can never be skipped. If `apply` is blocked, take a stack dump, and release what \
         it is waiting for. If that is impossible, deploy a fix for the panic."
    )
}

/// Returns whether a write has been waiting on the leader for seconds.
pub(super) fn writes_are_waiting(view: &ClusterView<'_>) -> bool {
    view.leader.is_some_and(|leader| leader.write_delay_us >= SLOW_WRITE_US)
}

/// Returns the advice for a slow link, which is urgent if the leader cannot commit its entries.
pub(super) fn advice_for_slow_replication(view: &ClusterView<'_>) -> &'static str {
    // If the leader's own `apply` is slow, that explains the waiting writes, and the link does not.
    let waits_for_apply = view.leader.is_some_and(|leader| leader.apply_delay_us >= SLOW_WRITE_US);
    if waits_for_apply || !writes_are_waiting(view) {
        return advice::for_cause(Cause::SlowReplication);
    }
    "Writes are waiting for a majority to receive them. Start any voters that are down. Check the \
     links from the leader to the slow nodes for low bandwidth, packet loss and a wrong MTU. \
     Meanwhile, send fewer or smaller commands."
}

/// Blames the leader's own link if the leader has several followers, and all of them are slow.
pub(super) fn leader_cannot_replicate(view: &ClusterView<'_>) -> Option<Finding> {
    let leader = view.leader?;
    let id = leader.status.id;
    let slow = leader.troubles.iter().filter(|warning| warning.cause == Cause::SlowReplication);
    let evidence: Vec<String> = slow.map(|warning| warning.text.clone()).collect();
    let followers = leader.ways.values().filter(|ping| ping.is_ok()).count();
    if evidence.len() < followers.max(2) {
        return None;
    }

    let remedy = if view.live_voter_count() > view.quorum_size() {
        format!(
            "If the link cannot be repaired soon, stop node {id}, so that the others elect a \
             leader. A leadership transfer is refused while they lack entries."
        )
    } else {
        "Start any voters that are down.".to_owned()
    };
    Some(finding(
        Cause::SlowReplication,
        format!("Replication from the leader, node {id}, is slow or stuck for every follower."),
        evidence,
        &format!(
            "Check the link of node {id} for low bandwidth, packet loss and a wrong MTU, which \
             lets heartbeats pass but drops larger packets. {remedy}"
        ),
    ))
}

/// Extends `advice` if `prefer_leader` would move leadership back to the slow node `id`.
pub(super) fn advice_for_slow_node(view: &ClusterView<'_>, id: u64, advice: &str) -> String {
    if view.reports.iter().all(|report| report.preferred_leader != Some(id)) {
        return advice.to_owned();
    }
    format!(
        "{advice} Node {id} is the preferred leader, so leadership returns to it whenever it is \
         ready. To prevent that, change `prefer_leader` on every member."
    )
}

/// Finds members that do not respond because they are still replaying their log.
pub(super) fn replaying(view: &ClusterView<'_>) -> Vec<Finding> {
    let findings = view.unreachable.keys().filter_map(|id| {
        let entries_left = view.replay_entries_left(*id)?;
        Some(finding(
            Cause::ApplyBacklog,
            format!("Node {id} is starting, and is still replaying its log."),
            vec![format!("log entries left to apply: {entries_left}")],
            "Wait for the replay to finish; a restart would only start it again. If the number of \
             entries left does not shrink, take a stack dump to see what `apply` is waiting for.",
        ))
    });
    findings.collect()
}

/// The fallback for symptoms that no rule explains: failing health checks and waiting writes.
pub(super) fn unexplained(view: &ClusterView<'_>) -> Vec<Finding> {
    let findings = view.reports.iter().filter_map(|report| {
        let id = report.status.id;
        let checks = report.readiness.checks.iter();
        let problems: Vec<String> = checks.filter_map(|check| check.problem.clone()).collect();
        let (summary, evidence) = if problems.is_empty() {
            (format!("Writes on node {id} are slow or failing."), vec![write_problem(report)?])
        } else {
            (format!("Node {id} is not ready."), problems)
        };
        Some(finding(Cause::Unexplained, summary, evidence, advice::for_cause(Cause::Unexplained)))
    });
    findings.collect()
}

/// Describes how writes are waiting or timing out on a member, if they are.
fn write_problem(report: &Report) -> Option<String> {
    let recent = || report.recent_samples(RECENT_SECONDS);
    let latencies = recent().filter_map(|sample| sample.commit_p99_us);
    let worst_us = latencies.fold(report.write_delay_us, u64::max);
    if worst_us >= SLOW_WRITE_US {
        return Some(format!("a write has waited for {}", format_micros(worst_us)));
    }
    // Callers with short deadlines give up before their writes count as slow.
    let only_failures =
        recent().any(|sample| sample.failed > 0) && recent().all(|sample| sample.commands == 0);
    only_failures.then(|| format!("every write in the last {RECENT_SECONDS} s has failed"))
}
