//! What follows from the reports of all members.
//!
//! Owns [`diagnose`]: one rule for each [`Cause`], a function from a [`View`] to findings. Those about members that do not
//! answer are in [`reach`].
//!
//! Invariants
//! - A rule needs evidence. What a member does not say is not held against it.
//! - The causes have an order, in which a full disk explains a member that stopped, and not the other way round.
//!
//! Does not: know what a member told the one before. Each question is answered anew.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    advice,
    finding::{Finding, Silent},
    reach,
    view::{View, capital, finding, nodes, show_ms},
};
use crate::{
    base::fact::{Fact, words},
    facts::{
        cause::Cause,
        health::DISK_HANGS,
        report::{Copying, Report, Second},
    },
};

/// A write to the log that takes longer is slow, in microseconds.
const SLOW_SYNC_US: u64 = 100_000;

/// From then on the disk counts as standing still.
const STUCK_SYNC_US: u64 = 1_000_000;

/// How many elections within two minutes are too many.
const ELECTIONS: usize = 4;

/// Entries that a member may lack. A busy leader is a few hundred ahead.
pub(crate) const BEHIND: u64 = 2_000;

/// How far apart dates may be, in milliseconds.
const APART_MS: i64 = 1_000;

/// How long a change of the members may take between its halves, in milliseconds.
pub(crate) const CHANGE_MS: u64 = 10_000;

/// What is left on a disk that is nearly full.
const ROOM_BYTES: u64 = 256 << 20;

/// The seconds that tell what is wrong now.
const NOW: usize = 10;

type Rule = fn(&View<'_>) -> Vec<Finding>;

const RULES: [Rule; 18] = [
    stopped,
    lost_disk,
    full_disk,
    reach::tls_differs,
    reach::moved_apart,
    reach::no_majority,
    reach::cannot_call,
    reach::broken_links,
    reach::member_down,
    slow_disk,
    slow_network,
    election_storm,
    snapshot_stuck,
    change_waiting,
    overload,
    retry_storm,
    member_behind,
    clocks_apart,
];

/// What is wrong, the likeliest cause first.
pub(super) fn diagnose(reports: &[Report], silent: &BTreeMap<u64, Silent>) -> Vec<Finding> {
    let view = View::new(reports, silent);
    if let Some(removed) = only_removed(&view) {
        return vec![removed];
    }
    let mut findings: Vec<Finding> = RULES.iter().flat_map(|rule| rule(&view)).collect();
    findings.extend(told(&view, &findings));
    if findings.is_empty() && view.leads.is_none() {
        findings.push(no_leader(&view));
    }
    findings.sort_by_key(|finding| finding.cause);
    findings
}

/// A node that was removed calls no member any more. So it knows nothing about the cluster.
fn only_removed(view: &View<'_>) -> Option<Finding> {
    let [report] = view.reports else { return None };
    let id = report.status.id;
    let fault = view.stopped.get(&id).filter(|fault| fault.fact == Fact::Removed)?;
    let summary = format!("Node {id} was removed from the cluster.");
    Some(finding(
        Cause::NotAMember,
        summary,
        vec![fault.text.clone()],
        "Stop it, and ask a member how the cluster is.",
    ))
}

fn stopped(view: &View<'_>) -> Vec<Finding> {
    let faults = view.stopped.iter().filter_map(|(id, fault)| {
        let (cause, what, next) = match fault.fact {
            Fact::Diverged => (
                Cause::StateDiffers,
                format!("The state of node {id} differs from the others', so it"),
                "Find what is not deterministic in `apply`, such as a `HashMap`, a clock or a random number. Then replace \
                 the node.",
            ),
            Fact::DiskFull => (
                Cause::FullDisk,
                format!("The disk of node {id} is full, so it"),
                "Free room on that disk, then restart the node.",
            ),
            Fact::Damaged => (
                Cause::DamagedDisk,
                format!("Data on the disk of node {id} is damaged, so it"),
                "Start it again: the others may repair its log or its snapshot. If it stops again, start a new node on an empty disk \
                 under a new id, and run `sixbells members replace`.",
            ),
            Fact::Repairing => {
                let summary = format!("Node {id} has found damage on its disk, and asks the others to repair it.");
                let next = "Start the members that do not run, and keep this node's disk. If its start fails, the error says what to do.";
                return Some(finding(Cause::DamagedDisk, summary, vec![fault.text.clone()], next));
            }
            Fact::Unreadable => (
                Cause::ReleasesDiffer,
                format!("Node {id} cannot read what another release wrote, so it"),
                "Start it with a release that can. Its reason says which.",
            ),
            Fact::EntriesLost => (
                Cause::CopiedDisk,
                format!("Node {id} has lost entries, so it"),
                advice::for_cause(Cause::CopiedDisk),
            ),
            Fact::OtherCluster => (
                Cause::TwoClusters,
                format!("Node {id} was recovered, but its former cluster serves, so it"),
                "Go on with the former cluster, and replace this node there. If this node is to stay, stop the former cluster first.",
            ),
            // As it was told.
            Fact::Removed => return None,
            _ => (Cause::NodeStopped, format!("Node {id}"), "The runbook says what to do for each reason."),
        };
        Some(finding(cause, format!("{what} has stopped."), vec![fault.text.clone()], next))
    });
    faults.collect()
}

/// Finds readers of an earlier cluster. They expect the leader to have another disk.
fn leftover_readers(view: &View<'_>) -> Option<Finding> {
    view.leader.filter(|leader| view.lost.contains_key(&leader.status.id))?;
    let misses_disks =
        |report: &&Report| report.failed_ways().any(|(_, reason)| reason.fact == Fact::OtherDisk);
    let ids: Vec<u64> = view.reports.iter().filter(misses_disks).map(|r| r.status.id).collect();
    (!ids.is_empty() && ids.iter().all(|node| view.is_reader(*node))).then(|| {
        // The voters know whether their cluster is empty.
        let warnings = view.reports.iter().flat_map(|report| {
            let troubles = report.troubles.iter().filter(|it| it.cause == Cause::TwoClusters);
            troubles.map(|it| format!("node {} says: {}", report.status.id, it.text))
        });
        let formed = "the voters that it calls have formed another cluster, on other disks";
        finding(
            Cause::TwoClusters,
            format!("A reader of an earlier cluster still runs: {}.", nodes(&ids)),
            [formed.to_owned()].into_iter().chain(warnings).collect(),
            "Keep that reader's disk: it may have the only copy of the data; see docs/recovery.md. If the new cluster has all that \
             you need, stop that reader, and add one with a new id and an empty disk.",
        )
    })
}

fn lost_disk(view: &View<'_>) -> Vec<Finding> {
    if let Some(leftover) = leftover_readers(view) {
        return vec![leftover];
    }
    let next = match view.working() >= view.majority() {
        true => {
            "If its old disk still exists, start it with that. Otherwise stop it, start a new node on an empty disk under a new \
             id, and run `sixbells members replace`."
        }
        false => {
            "If its old disk still exists, start it with that. If a majority of the disks is gone for good, see docs/recovery.md."
        }
    };
    let lost = view.lost.iter().map(|(node, said)| {
        let next = match view.is_reader(*node) {
            true => "If its old disk still exists, start it with that. Otherwise add a reader with a new id, and remove this one.",
            false => next,
        };
        finding(
            Cause::LostDisk,
            format!("Node {node} came back without its data, so the others refuse it."),
            vec![said.clone()],
            next,
        )
    });
    lost.collect()
}

fn full_disk(view: &View<'_>) -> Vec<Finding> {
    let low = view.reports.iter().filter_map(|report| {
        let (id, free) = (report.status.id, report.disk_free_bytes?);
        let warned = report.troubles.iter().find(|trouble| trouble.cause == Cause::FullDisk);
        if free >= ROOM_BYTES && warned.is_none() || report.status.fault.is_some() {
            return None;
        }
        let mut evidence = vec![format!("{} MiB are free", free >> 20)];
        evidence.extend(warned.map(|trouble| trouble.text.clone()));
        Some(finding(
            Cause::FullDisk,
            format!("The disk of node {id} is nearly full."),
            evidence,
            "Free room on that disk. If none is left for the log, the node stops.",
        ))
    });
    low.collect()
}

fn slow_disk(view: &View<'_>) -> Vec<Finding> {
    let slow = |report: &&Report| {
        let longer = |least: u64| {
            let syncs = report.lately(NOW).filter_map(|second| second.sync_p99_us);
            syncs.filter(|us| *us >= least).count()
        };
        // A disk that takes seconds has few of them to show.
        report.log_waits_us >= STUCK_SYNC_US
            || longer(STUCK_SYNC_US) > 0
            || longer(SLOW_SYNC_US) >= 3
    };
    let worst = |report: &Report| report.lately(NOW).filter_map(|second| second.sync_p99_us).max();
    let mut slow: Vec<&Report> = view.reports.iter().filter(slow).collect();
    // One that hangs comes first.
    slow.sort_by_key(|report| report.log_waits_us < STUCK_SYNC_US);
    let findings = slow.into_iter().map(|report| {
        let id = report.status.id;
        let mut evidence = Vec::new();
        if report.log_waits_us >= STUCK_SYNC_US {
            let waits = show_ms(report.log_waits_us);
            evidence.push(format!("node {id} has been writing to its log for {waits}"));
        }
        evidence.extend(view.reports.iter().filter_map(|report| {
            Some(format!(
                "node {}: the slowest of 100 writes to its log takes {}",
                report.status.id,
                show_ms(worst(report)?)
            ))
        }));
        finding(
            Cause::SlowDisk,
            match u128::from(report.log_waits_us) >= DISK_HANGS.as_micros() {
                true => format!("The disk of node {id} hangs."),
                false => format!("The disk of node {id} is slow."),
            },
            evidence,
            "See what else uses that disk, and whether it fails. If the node leads and another disk is quick, let that one lead: `sixbells members \
             transfer`.",
        )
    });
    findings.collect()
}

fn slow_network(view: &View<'_>) -> Vec<Finding> {
    let slow = view.reports.iter().flat_map(|report| {
        let most = report.round_trip_max_us / 2;
        let ways = report.ways.iter().filter_map(|(to, way)| Some((*to, *way.as_ref().ok()?)));
        ways.filter(move |(_, us)| most > 0 && *us > most)
            .map(|(to, us)| (report.status.id, to, us))
    });
    let slow: Vec<(u64, u64, u64)> = slow.collect();
    let Some((from, to, _)) = slow.iter().max_by_key(|(_, _, us)| *us) else { return Vec::new() };
    let count = |node: u64| slow.iter().filter(|(a, b, _)| *a == node || *b == node).count();
    let summary = match [*from, *to].into_iter().find(|node| count(*node) == slow.len()) {
        Some(node) if slow.len() > 2 => format!("The network to node {node} is slow."),
        _ if slow.len() <= 2 => format!("The network between nodes {from} and {to} is slow."),
        _ => "The network between the members is slow.".into(),
    };
    let most = view.reports.iter().map(|report| report.round_trip_max_us).max().unwrap_or_default();
    let mut evidence: Vec<String> = slow
        .iter()
        .map(|(from, to, us)| format!("node {from} to node {to} and back: {}", show_ms(*us)))
        .collect();
    evidence.push(format!("a leader needs an answer of a majority within {}", show_ms(most)));
    vec![finding(
        Cause::SlowNetwork,
        summary,
        evidence,
        "Look at the network, and whether a member's processor is busy. If the way is long, raise `Config::election_timeout` \
         on every node.",
    )]
}

fn election_storm(view: &View<'_>) -> Vec<Finding> {
    let seconds = view.reports.iter().flat_map(|report| &report.seconds);
    let wanted: BTreeSet<u64> = seconds.filter(|s| s.is_handed_over).map(|s| s.term).collect();
    let elections = view.reports.iter().map(|report| {
        // Changes are counted, not terms: a member that was away for long jumps to a much later term at once.
        let changes = report.seconds.windows(2).filter(|pair| pair[0].term != pair[1].term);
        changes.filter(|pair| !wanted.contains(&pair[1].term)).count()
    });
    let most = elections.max().unwrap_or(0);
    if most < ELECTIONS {
        return Vec::new();
    }
    vec![finding(
        Cause::ElectionStorm,
        format!("There were {most} elections in the last two minutes."),
        vec!["writes wait during each of them".into()],
        "If nothing above explains them, look for members whose processor is busy, or that are paused, for as long as \
         `Config::election_timeout`.",
    )]
}

fn no_leader(view: &View<'_>) -> Finding {
    let said = view.reports.iter().map(|report| format!("{}", report.status));
    if view.voters.is_empty() {
        return finding(
            Cause::NotAMember,
            "This node belongs to no cluster yet.".into(),
            said.collect(),
            "Add it through a member: `sixbells members add ID HOST:PORT --at MEMBER`. If no member runs, start the members first. If it \
             is to form a cluster, start it with `peers`. If it was a member and has lost its disk, replace it under a new id.",
        );
    }
    let next = match view.reports.iter().any(|report| report.status.restoring.is_some()) {
        true => "A backup is being restored. The cluster forms when that is done.",
        false => "An election takes about a second. Ask again.",
    };
    finding(Cause::NoLeader, "There is no leader at the moment.".into(), said.collect(), next)
}

fn snapshot_stuck(view: &View<'_>) -> Vec<Finding> {
    let stuck = view.reports.iter().flat_map(|report| {
        let failing = report.snapshots.iter().filter(|(_, sending)| sending.failures >= 3);
        failing.map(|(node, sending)| {
            finding(
                Cause::SnapshotStuck,
                format!("A snapshot does not arrive at node {node}, so that stays behind."),
                vec![format!(
                    "{} attempts of node {} in {} s failed; the last one because: {}",
                    sending.failures,
                    report.status.id,
                    sending.for_ms / 1_000,
                    sending.reason
                )],
                match sending.fact.unwrap_or_else(|| words::of_fault(&sending.reason)) {
                    Fact::DiskFull => "Free room on the disk of that node: it needs twice the size of the state.",
                    Fact::Deadline => "Repair the network to that node, or its disk: a piece of the snapshot was not answered for long.",
                    Fact::Unreadable => advice::for_cause(Cause::ReleasesDiffer),
                    Fact::Damaged => {
                        "The snapshot is whole when it leaves, and damaged on the disk of that node. Look at that disk, and replace \
                         the node if the disk is failing."
                    }
                    _ => {
                        "See that the disk of that node has room for twice the state, and repair the network between the two."
                    }
                },
            )
        })
    });
    stuck.collect()
}

fn change_waiting(view: &View<'_>) -> Vec<Finding> {
    let waiting = view.reports.iter().filter_map(|report| report.changing_ms);
    let Some(ms) = waiting.max().filter(|ms| *ms >= CHANGE_MS) else { return Vec::new() };
    let voteless: Vec<Finding> = voteless(view).collect();
    // A new member that gets a copy is why the order waits.
    let is_copying = |leader: &Report| {
        leader.copies.keys().any(|node| leader.status.learners.contains_key(node))
    };
    if !voteless.is_empty() || view.leader.is_some_and(is_copying) {
        return voteless;
    }
    vec![finding(
        Cause::ChangeWaiting,
        format!("A change of the members has been half done for {} s.", ms / 1_000),
        vec![
            "until it is done, a majority of the old and one of the new members have to agree"
                .into(),
        ],
        "Start the members that do not answer. If the order was interrupted, give it again.",
    )]
}

/// Members that were added, have caught up, and may not vote.
fn voteless<'a>(view: &'a View<'_>) -> impl Iterator<Item = Finding> + 'a {
    let caught_up = |leader: &Report, node| {
        leader.status.lag.get(node).is_some_and(|l| *l < BEHIND)
            && !leader.copies.contains_key(node)
    };
    let learners = view.leader.into_iter().flat_map(move |leader| {
        let learners = leader.status.learners.iter();
        let learners = learners.filter(|(node, _)| !leader.status.readers.contains(node));
        learners.filter(move |(node, _)| caught_up(leader, node) && view.report(**node).is_some())
    });
    learners.map(|(node, member)| {
        finding(
            Cause::ChangeWaiting,
            format!("Node {node} was added, but has no vote yet."),
            vec!["it has caught up, so the order to add it broke off".into()],
            &format!(
                "Give the order again: `sixbells members add {node} {}`. If the node is to replace another one, `sixbells members \
                 replace`.",
                member.addr
            ),
        )
    })
}

fn overload(view: &View<'_>) -> Vec<Finding> {
    let over = view.reports.iter().filter_map(|report| {
        let lately = |count: fn(&Second) -> u64| report.lately(NOW).map(count).sum::<u64>();
        let (refused, done) = (lately(|second| second.refused), lately(|second| second.commands));
        let full = report.in_flight_max > 0 && report.in_flight * 10 >= report.in_flight_max * 9;
        let many = refused >= 20 && refused * 50 >= done;
        (full || many).then(|| {
            let Report { in_flight, in_flight_max, .. } = report;
            finding(
                Cause::Overload,
                format!("Node {} gets more requests than it can carry out.", report.status.id),
                vec![
                    format!("in the last {NOW} s it refused {refused} commands and applied {done}"),
                    format!("it works on {in_flight} requests, of {in_flight_max} at most"),
                ],
                "Let clients send less. See that they do not retry by themselves beside the library. A slow `apply` has the same \
                 effect.",
            )
        })
    });
    over.collect()
}

fn retry_storm(view: &View<'_>) -> Vec<Finding> {
    let lately =
        |report: &Report, count: fn(&Second) -> u64| report.lately(NOW).map(count).sum::<u64>();
    let late: u64 = view.reports.iter().map(|report| lately(report, |second| second.failed)).sum();
    let storm = view.reports.iter().filter_map(|report| {
        let (resent, all) = (lately(report, |s| s.resent), lately(report, |s| s.commands));
        // A caller may repeat a key at any time. That is a retry only as far as answers came too late.
        let repeated = lately(report, |second| second.repeated).min(resent + late);
        (repeated >= 20 && repeated * 5 >= all).then_some((repeated, all, report.status.id))
    });
    // All members apply the same commands.
    let Some((repeated, all, node)) = storm.max() else { return Vec::new() };
    vec![finding(
        Cause::RetryStorm,
        "Many commands are sent again, although they were carried out.".into(),
        vec![format!(
            "node {node}: {repeated} of {all} commands in the last {NOW} s were repeated"
        )],
        "See why answers come late: a slow disk or network, or a deadline of the clients that is too short.",
    )]
}

fn member_behind(view: &View<'_>) -> Vec<Finding> {
    let Some(leader) = view.leader else { return Vec::new() };
    let copies = leader
        .copies
        .iter()
        .filter(|(node, copy)| copy.for_ms >= COPY_MS && view.report(**node).is_some());
    let copies: BTreeMap<u64, Finding> =
        copies.map(|(node, copy)| (*node, copying(leader, *node, copy))).collect();
    let behind = leader
        .status
        .lag
        .iter()
        .filter(|(node, lag)| **lag >= BEHIND && !copies.contains_key(node));
    let behind = behind.filter(|(node, _)| view.report(**node).is_some()).map(|(node, lag)| {
        finding(
            Cause::MemberBehind,
            format!("Node {node} lacks {lag} log entries."),
            vec![format!("node {}, the leader, says so", leader.status.id)],
            "Ask again in a minute. If the number does not fall, look at the disk and the processor of that node.",
        )
    });
    behind.collect::<Vec<_>>().into_iter().chain(copies.into_values()).collect()
}

/// A copy of the state that takes less is not worth a word.
const COPY_MS: u64 = 2_000;

fn copying(leader: &Report, node: u64, copy: &Copying) -> Finding {
    let id = leader.status.id;
    let step = match copy.bytes {
        None => format!("node {id} still writes or verifies it"),
        Some(all) if copy.sent_bytes >= all => {
            format!("all of it has arrived, and node {node} reads it")
        }
        Some(all) => format!(
            "{} % of {} KiB have arrived",
            copy.sent_bytes.saturating_mul(100) / all,
            all.div_ceil(1 << 10)
        ),
    };
    finding(
        Cause::MemberBehind,
        format!("Node {node} gets a copy of the state: {step}."),
        vec![format!("node {id}, the leader, began {} s ago", copy.for_ms / 1_000)],
        &match copy.is_log_kept {
            true => "Wait, and ask again. The leader keeps its log until that node has caught up."
                .to_owned(),
            false => format!(
                "Free room on the disk of node {id}. It had too little to keep its log, so another copy will follow this one."
            ),
        },
    )
}

fn clocks_apart(view: &View<'_>) -> Vec<Finding> {
    let dated = || view.reports.iter().filter(|report| report.date_ms > 0);
    let first = dated().min_by_key(|report| report.ahead_ms);
    let last = dated().max_by_key(|report| report.ahead_ms);
    let (Some(first), Some(last)) = (first, last) else { return Vec::new() };
    let apart = last.ahead_ms - first.ahead_ms;
    if apart < APART_MS {
        return Vec::new();
    }
    let (behind, ahead) = (first.status.id, last.status.id);
    let agrees_with_most = |one: &&Report| {
        dated().filter(|other| (other.ahead_ms - one.ahead_ms).abs() < APART_MS).count() * 2
            > dated().count()
    };
    let (most, odd): (Vec<&Report>, Vec<&Report>) = dated().partition(agrees_with_most);
    let ids = |reports: &[&Report]| nodes(&reports.iter().map(|r| r.status.id).collect::<Vec<_>>());
    let sides = (!most.is_empty() && !odd.is_empty()).then(|| {
        format!("the dates on {} agree, and differ from that on {}", ids(&most), ids(&odd))
    });
    let effect = "reads and writes do not depend on dates; certificates and logs do, and timers if most dates are wrong";
    vec![finding(
        Cause::ClocksApart,
        format!("The date on node {ahead} is {} s ahead of that on node {behind}.", apart / 1_000),
        sides.into_iter().chain([effect.into()]).collect(),
        "See that both machines set their clocks, with chrony or another NTP client.",
    )]
}

/// What members warn of by themselves, unless a rule has found the same, or a cause of it.
fn told(view: &View<'_>, found: &[Finding]) -> Vec<Finding> {
    let explained = |cause: Cause| match cause {
        Cause::NoMajority | Cause::MemberDown | Cause::SlowNetwork | Cause::NoLeader => {
            !found.is_empty() || view.leads.is_some()
        }
        // A node without its data looks like one that is to form a cluster.
        Cause::PeersDiffer | Cause::NotAMember if !view.lost.is_empty() => true,
        Cause::BrokenLink => found
            .iter()
            .any(|finding| matches!(finding.cause, Cause::BrokenLink | Cause::Certificates)),
        // A certificate that ends soon is another matter than one that is refused.
        Cause::Certificates => false,
        cause => found.iter().any(|finding| finding.cause == cause),
    };
    let mut told: Vec<Finding> = Vec::new();
    for report in view.reports {
        for trouble in report.troubles.iter().filter(|trouble| !explained(trouble.cause)) {
            let id = report.status.id;
            let summary = match trouble.cause {
                // These sentences do not name their node.
                Cause::DamagedDisk | Cause::Connections | Cause::ReleasesDiffer => {
                    format!("Node {id} warns: {}.", trouble.text)
                }
                _ => format!("{}.", capital(&trouble.text)),
            };
            let said = format!("node {id} says so");
            match told.iter_mut().find(|finding| finding.cause == trouble.cause) {
                Some(finding) if finding.summary == summary => finding.evidence.push(said),
                Some(finding) => finding.evidence.push(format!("node {id} says: {}", trouble.text)),
                None => told.push(finding(
                    trouble.cause,
                    summary,
                    vec![said],
                    advice::for_cause(trouble.cause),
                )),
            }
        }
    }
    told
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
