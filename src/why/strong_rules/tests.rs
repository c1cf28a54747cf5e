//! Tests each diagnostic rule against synthetic reports from a three-node cluster.

use super::*;
use crate::{
    status::{
        report::{MemberWarning, Recovery, SnapshotSendFailure},
        strong::{Member, Role},
    },
    types::{ids::LogId, time::Time},
    why::Why,
};

const PEERS: [u64; 3] = [1, 2, 3];

/// Returns the reports of a healthy cluster led by node 1.
pub(in crate::why) fn healthy() -> Vec<Report> {
    PEERS.map(report).to_vec()
}

fn report(id: u64) -> Report {
    let member = |id: u64| (id, Member { addr: format!("10.0.0.{id}:7001"), disk: id });
    let at = Some(LogId { term: 5, index: 900 });
    let status = Status {
        cluster: "bank".into(),
        id,
        role: if id == 1 { Role::Leader } else { Role::Follower },
        leader: Some(1),
        term: 5,
        last_log_index: Some(900),
        committed: at,
        applied: at,
        snapshot: None,
        purged: None,
        voters: PEERS.into_iter().map(member).collect(),
        learners: BTreeMap::new(),
        readers: [].into(),
        lag: if id == 1 { BTreeMap::from([(2, 0), (3, 1)]) } else { BTreeMap::new() },
        apply_lag: [].into(),
        running_release: None,
        snapshot_release: None,
        quorum_ack_age_ms: (id == 1).then_some(40),
        sessions: 3,
        idempotency_keys: 0,
        duplicates: 0,
        agreed: None,
        fault: None,
        warnings: Vec::new(),
        encoding: None,
        release: 0,
        restoring: None,
        time: Some(Time::from_millis(1_766_000_000_000)),
    };
    let second = StatsSample {
        term: 5,
        leader: Some(1),
        commands: 1_000,
        repeated: 1,
        commit_p50_us: Some(600),
        commit_p99_us: Some(3_000),
        sync_p99_us: Some(900),
        ..StatsSample::default()
    };
    let others = PEERS.into_iter().filter(|peer| *peer != id);
    Report {
        date_ms: 1_766_000_000_000,
        peers: PEERS.map(|peer| (peer, format!("10.0.0.{peer}:7001"))).into(),
        ways: others.clone().map(|peer| (peer, Ok(400))).collect(),
        heard: others.collect(),
        seconds: vec![second; 60],
        disk_free_bytes: Some(80 << 30),
        in_flight: 12,
        in_flight_max: 4_096,
        round_trip_max_us: 200_000,
        ..Report::from_status(status)
    }
}

fn down(node_id: u64) -> (u64, UnreachableMember) {
    unreachable_with(node_id, ErrorCode::NotListening)
}

fn unreachable_with(node: u64, code: ErrorCode) -> (u64, UnreachableMember) {
    (
        node,
        UnreachableMember::new(format!("10.0.0.{node}:7001"), code.with_message("refused, or not")),
    )
}

/// Marks this member's RPCs to the nodes in `to` as failed. Only the error code is meaningful.
fn fail_rpcs(report: &mut Report, to: &[u64], code: ErrorCode) {
    let rtts = to.iter().map(|node| (*node, Err(code.with_message("in other words")))).collect();
    *report = report.clone().with_peers(rtts, BTreeMap::new());
}

fn why(reports: &[Report], unreachable: &[(u64, UnreachableMember)]) -> Why {
    Why::from_reports(reports[0].status.id, reports.to_vec(), unreachable.iter().cloned().collect())
}

/// Makes every member a follower that knows no leader.
fn clear_leader(reports: &mut [Report]) {
    for report in reports {
        report.status.role = Role::Follower;
        report.status.leader = None;
        report.status.quorum_ack_age_ms = None;
    }
}

fn causes(reports: &[Report], unreachable: &[(u64, UnreachableMember)]) -> Vec<Cause> {
    let findings = diagnose(reports, &unreachable.iter().cloned().collect());
    for finding in &findings {
        assert!(!finding.next.is_empty() && finding.summary.ends_with('.'), "{finding:?}");
    }
    findings.iter().map(|finding| finding.cause).collect()
}

fn top_finding(reports: &[Report], unreachable: &[(u64, UnreachableMember)]) -> Finding {
    diagnose(reports, &unreachable.iter().cloned().collect()).swap_remove(0)
}

fn diverge(report: &mut Report) {
    report.status.fault = Some("after entry 9, the state here differs".into());
    report.fault_fact = Some(ErrorCode::Diverged);
}

#[test]
fn healthy_cluster_has_no_findings() {
    assert_eq!(causes(&healthy(), &[]), []);
    assert_eq!(why(&healthy(), &[]).leader(), Some(1));
}

#[test]
fn failing_check_or_waiting_write_is_never_healthy() {
    let symptoms: [fn(&mut Report); 4] = [
        |report| report.readiness = report.readiness.clone().with_check("new", Some("no".into())),
        |report| report.write_delay_us = 3_000_000,
        |report| report.seconds[59].commit_p99_us = Some(3_000_000),
        |report| report.seconds.fill(StatsSample { failed: 1, ..StatsSample::default() }),
    ];
    for add_symptom in symptoms {
        let mut reports = healthy();
        add_symptom(&mut reports[0]);
        assert_eq!(causes(&reports, &[]), [Cause::Unexplained]);
    }
}

#[test]
fn advice_for_slow_preferred_leader_mentions_the_preference() {
    let mut reports = healthy();
    reports[0].log_waits_us = 2_000_000;
    assert!(!top_finding(&reports, &[]).next.contains("prefer_leader"));
    reports[1].preferred_leader = Some(1);
    assert!(top_finding(&reports, &[]).next.contains("prefer_leader"));
}

#[test]
fn transfer_is_advised_only_if_a_voter_has_a_healthy_disk() {
    let mut reports = healthy();
    reports[0].log_waits_us = 2_000_000;
    reports[1].log_waits_us = 2_000_000;
    assert!(top_finding(&reports, &[]).next.contains("transfer"));
    reports[2].log_waits_us = 2_000_000;
    assert!(!top_finding(&reports, &[]).next.contains("transfer"));
}

#[test]
fn slow_replication_advice_mentions_waiting_writes() {
    let mut reports = healthy();
    reports[0].troubles.push(MemberWarning { cause: Cause::SlowReplication, text: "slow".into() });
    assert!(top_finding(&reports, &[]).next.contains("let it catch up"));
    reports[0].write_delay_us = 6_000_000;
    assert!(top_finding(&reports, &[]).next.starts_with("Writes are waiting"));
}

#[test]
fn two_slow_links_name_their_common_node() {
    let mut reports = healthy();
    reports[0].ways.insert(3, Ok(180_000));
    assert_eq!(top_finding(&reports, &[]).summary, "The network between nodes 1 and 3 is slow.");
    reports[1].ways.insert(3, Ok(180_000));
    assert_eq!(top_finding(&reports, &[]).summary, "The network to node 3 is slow.");
}

#[test]
fn distinguishes_member_down_from_quorum_loss() {
    let found = top_finding(&healthy()[..2], &[down(3)]);
    assert_eq!(found.cause, Cause::MemberDown);
    assert!(found.summary.contains("Node 3") && found.summary.contains("cannot tolerate another"));
    assert!(found.evidence[0].contains("refused"), "{found:?}");

    let mut survivors = vec![report(2)];
    clear_leader(&mut survivors);
    let found = top_finding(&survivors, &[down(1), down(3)]);
    assert_eq!(found.cause, Cause::NoMajority);
    assert!(found.summary.contains("nodes 1 and 3"), "{found:?}");
}

/// Only the queried node is partitioned from the member.
#[test]
fn member_reachable_from_leader_is_not_down() {
    let found = top_finding(&healthy()[..2], &[unreachable_with(3, ErrorCode::Unknown)]);
    assert_eq!(found.cause, Cause::BrokenLink);
    assert!(found.summary.contains("the leader can reach it"), "{found:?}");
}

/// Messages are lost in one direction only.
#[test]
fn reports_direction_of_one_way_partition() {
    let mut reports = healthy();
    reports[0].ways.insert(3, Err("timed out".into()));
    reports[2].heard = vec![2];
    let found = top_finding(&reports, &[]);
    assert_eq!(found.cause, Cause::BrokenLink);
    assert_eq!(found.summary, "Messages from node 1 do not reach node 3 (one-way partition).");

    // Node 3's RPCs time out too, but only because their responses are lost.
    reports[2].ways.insert(1, Err("timed out".into()));
    assert_eq!(top_finding(&reports, &[]).summary, found.summary);
}

#[test]
fn isolated_node_is_reported_once() {
    let mut reports = healthy();
    for (from, to) in [(0, 3), (1, 3), (2, 1), (2, 2)] {
        reports[from].ways.insert(to, Err("timed out".into()));
    }
    (reports[0].heard, reports[1].heard, reports[2].heard) = (vec![2], vec![1], vec![]);
    assert_eq!(causes(&reports, &[]), [Cause::BrokenLink]);
    assert_eq!(top_finding(&reports, &[]).summary, "Node 3 is partitioned from the other members.");
    // Now only its outbound messages are lost.
    reports[2].heard = vec![1, 2];
    let summary = top_finding(&reports, &[]).summary;
    assert_eq!(summary, "Messages from node 3 do not reach the other members (one-way partition).");
}

/// The slow disk explains the elections, so it comes first.
#[test]
fn slow_disk_ranks_above_election_storm() {
    let mut reports = healthy();
    for (term, second) in (1..).zip(&mut reports[0].seconds) {
        second.term = term / 10;
        second.sync_p99_us = Some(400_000);
    }
    assert_eq!(causes(&reports, &[]), [Cause::SlowDisk, Cause::ElectionStorm]);
    assert_eq!(top_finding(&reports, &[]).summary, "The disk of node 1 is slow.");

    let mut stuck = healthy();
    stuck[1].log_waits_us = 3_000_000;
    assert_eq!(top_finding(&stuck, &[]).summary, "The disk of node 2 is slow.");
}

#[test]
fn reports_full_disk_before_and_after_stop() {
    let mut reports = healthy();
    reports[1].disk_free_bytes = Some(9 << 20);
    assert_eq!(causes(&reports, &[]), [Cause::FullDisk]);
    reports[1].status.fault = Some("append: No space left on device (os error 28)".into());
    reports[1].fault_fact = Some(ErrorCode::DiskFull);
    assert_eq!(causes(&reports, &[]), [Cause::FullDisk]);
    assert!(top_finding(&reports, &[]).summary.contains("has stopped"));
}

#[test]
fn keeps_a_diverged_member_while_the_others_disagree() {
    let mut reports = healthy();
    diverge(&mut reports[2]);
    let text = "node 2 differs from node 1";
    reports[1].troubles.push(MemberWarning { cause: Cause::StateDiffers, text: text.into() });

    let next = top_finding(&reports, &[]).next;
    assert!(next.contains(text) && !next.contains("replace"), "{next}");
    assert!(why(&reports, &[]).to_string().contains("members transfer"));
}

/// Node 1 was restored on a new disk, and the other two have since removed it.
#[test]
fn leaders_without_a_common_disk_are_two_clusters() {
    let mut reports = healthy()[..2].to_vec();
    reports[1].status.role = Role::Leader;
    reports[1].status.quorum_ack_age_ms = Some(40);
    assert!(!causes(&reports, &[]).contains(&Cause::TwoClusters), "one was just deposed");

    reports[0].status.voters = [(1, Member { addr: "10.0.0.1:7001".into(), disk: 99 })].into();
    reports[1].status.voters.remove(&1);
    assert!(causes(&reports, &[]).contains(&Cause::TwoClusters));
}

#[test]
fn forced_recovery_is_advised_only_if_diverged_voters_leave_no_majority() {
    let mut reports = healthy();
    clear_leader(&mut reports);
    diverge(&mut reports[1]);
    let next = top_finding(&reports[..2], &[down(3)]).next;
    assert!(!next.contains("force a recovery"), "node 3 only has to be started: {next}");

    diverge(&mut reports[2]);
    let next = top_finding(&reports, &[]).next;
    assert!(next.contains("force a recovery") && next.contains("`diverged`"), "{next}");
}

#[test]
fn reports_stop_reason() {
    let mut reports = healthy();
    diverge(&mut reports[2]);
    assert_eq!(causes(&reports, &[]), [Cause::StateDiffers]);
    reports[2].status.fault = Some("the state machine panicked: index out of bounds".into());
    reports[2].fault_fact = Some(ErrorCode::Unknown);
    assert_eq!(causes(&reports, &[]), [Cause::NodeStopped]);
}

/// The operator needs the reason, because a node that is simply restarted would stop again.
#[test]
fn peers_report_stop_reason_of_exited_node() {
    let mut reports = healthy()[..2].to_vec();
    let mut causes_for = |code| {
        reports[0].last_words.insert(3, "it has stopped".into());
        reports[0].last_facts.insert(3, code);
        causes(&reports, &[down(3)])
    };
    assert_eq!(causes_for(ErrorCode::DiskFull), [Cause::FullDisk]);
    assert_eq!(causes_for(ErrorCode::Diverged), [Cause::StateDiffers]);
    assert_eq!(causes_for(ErrorCode::Unknown), [Cause::NodeStopped]);
    assert_eq!(causes_for(ErrorCode::EntriesLost), [Cause::CopiedDisk]);
    // The old reason is ignored once the node responds again.
    let mut back = healthy();
    back[0].last_words.insert(3, "input/output error while syncing".into());
    assert_eq!(causes(&back, &[]), []);
}

/// The member was restarted on a new disk with its old configuration.
#[test]
fn lost_disk_is_not_a_broken_link() {
    let mut reports = healthy();
    let refusal = "refused: node 3 has another disk than the membership says: its data was lost";
    for (report, heard) in reports.iter_mut().zip([vec![2], vec![1], vec![]]) {
        report.heard = heard;
        if report.status.id != 3 {
            report.ways.insert(3, Err(refusal.into()));
            report.way_facts.insert(3, ErrorCode::OtherDisk);
        }
    }
    reports[2].status.applied = None;
    reports[2].status.voters.clear();
    reports[2].ways = BTreeMap::from([(1, Err("refused".into())), (2, Err("refused".into()))]);
    let text = "node 1 has a different `peers` list".to_owned();
    reports[2].troubles.push(MemberWarning { cause: Cause::PeersDiffer, text });
    assert_eq!(causes(&reports, &[]), [Cause::LostDisk]);
}

/// Given the addresses of two shards, the diagnosis must cover one of them, and say which.
#[test]
fn shards_are_not_merged() {
    let diagnosis = |name: &str| {
        let mut reports = healthy();
        reports.iter_mut().for_each(|report| report.status.cluster = name.into());
        why(&reports, &[])
    };
    let (first, second) = (diagnosis("bank-0-of-2"), diagnosis("bank-1-of-2"));
    let [a, b, c] = ["a:1", "b:1", "c:1"].map(String::from);
    let responses = vec![(&a, first.clone()), (&b, second.clone()), (&c, second.clone())];
    let (kept, mismatch) = crate::why::select_main_cluster(responses);
    assert_eq!(kept, [second.clone(), second.clone()]);
    assert_eq!(mismatch[0].evidence, [r#"a:1 is in "bank-0-of-2""#]);
    assert!(second.to_string().starts_with("Group 1 of 2: Node 1 is the leader"), "{second}");
    assert_eq!(crate::why::select_main_cluster(vec![(&a, first.clone())]), (vec![first], vec![]));
}

/// A member may restart between two requests of one `sixbells why`.
#[test]
fn restart_is_not_a_second_process() {
    let diagnosis = |incarnation, up_ms| {
        let mut reports = healthy();
        (reports[1].incarnation, reports[1].up_ms) = (incarnation, up_ms);
        why(&reports, &[])
    };

    assert_eq!(diagnosis(1, 60_000).merge(diagnosis(2, 900)).findings, []);

    // A clone of a whole machine may even advertise the same address.
    let cloned = diagnosis(1, 60_000).merge(diagnosis(2, 60_000));
    assert_eq!(cloned.findings[0].summary, "Node 2 responds from two processes.");
}

#[test]
fn leadership_transfers_are_not_an_election_storm() {
    let mut reports = healthy();
    for report in &mut reports {
        (0..).zip(&mut report.seconds).for_each(|(at, second)| second.term = at / 10);
    }
    assert_eq!(causes(&reports, &[]), [Cause::ElectionStorm]);
    reports[1].seconds.iter_mut().for_each(|second| second.is_handed_over = true);
    assert_eq!(causes(&reports, &[]), []);
}

/// A learner is left running during a restore. The advice must not be to replace the new voters.
#[test]
fn leftover_learner_is_not_lost_disk() {
    let mut learner = report(4);
    clear_leader(std::slice::from_mut(&mut learner));
    learner.status.readers = [4].into();
    fail_rpcs(&mut learner, &PEERS, ErrorCode::OtherDisk);
    let mut reports = [healthy(), vec![learner]].concat();
    assert_eq!(causes(&reports, &[]), [Cause::TwoClusters]);

    // If the voters lost their disks, the learner has the only copy, so their warning must be
    // shown.
    let text = "this cluster has formed on empty disks, and node 4 has the data";
    reports[0].troubles.push(MemberWarning { cause: Cause::TwoClusters, text: text.into() });
    let output = why(&reports, &[]).to_string();
    assert!(output.contains(text) && output.contains("Keep that learner's disk"), "{output}");
}

#[test]
fn term_jump_is_not_an_election_storm() {
    let mut reports = healthy();
    reports[2].seconds.iter_mut().take(30).for_each(|second| second.term = 1);
    reports[2].seconds.iter_mut().skip(30).for_each(|second| second.term = 90);
    assert_eq!(causes(&reports, &[]), []);
}

#[test]
fn slow_network_names_affected_node() {
    let mut reports = healthy();
    for (from, to) in [(0, 3), (1, 3), (2, 1), (2, 2)] {
        reports[from].ways.insert(to, Ok(180_000));
    }
    assert_eq!(causes(&reports, &[]), [Cause::SlowNetwork]);
    assert_eq!(top_finding(&reports, &[]).summary, "The network to node 3 is slow.");
}

#[test]
fn distant_learner_is_not_a_slow_network() {
    let mut reports = healthy();
    for report in &mut reports {
        let learner = report.status.voters[&3].clone();
        report.status.learners.insert(4, learner);
        report.status.readers.insert(4);
        report.ways.insert(4, Ok(300_000));
    }
    assert_eq!(causes(&reports, &[]), []);
}

#[test]
fn distinguishes_overload_from_retry_storm() {
    let mut reports = healthy();
    reports[0].seconds.iter_mut().for_each(|second| second.refused = 300);
    assert_eq!(causes(&reports, &[]), [Cause::Overload]);
    let mut reports = healthy();
    for report in &mut reports {
        report.seconds.iter_mut().for_each(|second| (second.repeated, second.resent) = (400, 400));
    }
    assert_eq!(causes(&reports, &[]), [Cause::RetryStorm]);
}

#[test]
fn failing_snapshot_ranks_above_lag() {
    let mut reports = healthy();
    reports[0].status.lag.insert(3, 50_000);
    assert_eq!(causes(&reports, &[]), [Cause::MemberBehind]);
    let reason = "no room".into();
    reports[0]
        .snapshots
        .insert(3, SnapshotSendFailure { for_ms: 9_000, failures: 4, reason, fact: None });
    assert_eq!(causes(&reports, &[]), [Cause::SnapshotStuck, Cause::MemberBehind]);
}

#[test]
fn reports_clock_skew_stalled_change_and_warnings() {
    let mut reports = healthy();
    reports[1].ahead_ms = -7_200_000;
    assert_eq!(causes(&reports, &[]), [Cause::ClocksApart]);
    let mut reports = healthy();
    reports[0].changing_ms = Some(60_000);
    assert_eq!(causes(&reports, &[]), [Cause::ChangeWaiting]);
    let mut reports = healthy();
    let text = "the certificate tls.crt cannot be used".to_owned();
    reports[2].troubles.push(MemberWarning { cause: Cause::Certificates, text });
    assert_eq!(causes(&reports, &[]), [Cause::Certificates]);
}

/// The new member stalls while being added, so the operation times out. It later catches up, but is
/// not promoted until the operation is retried.
#[test]
fn unpromoted_learner_gets_retry_command() {
    let mut reports = healthy();
    reports.push(report(4));
    reports[0].status.learners.insert(4, Member { addr: "10.0.0.4:7001".into(), disk: 4 });
    reports[0].status.lag.insert(4, 0);
    reports[0].changing_ms = Some(2_000);
    assert_eq!(causes(&reports, &[]), [], "it may be promoted shortly");
    reports[0].changing_ms = Some(60_000);
    let found = top_finding(&reports, &[]);
    assert_eq!(found.cause, Cause::ChangeWaiting);
    assert!(found.next.contains("`sixbells members add 4 10.0.0.4:7001`"), "{found:?}");
}

/// A learner on a slow link is only a few large entries behind, while the operation waits for it.
#[test]
fn unfinished_change_is_named_but_not_presumed_interrupted() {
    let mut reports = healthy();
    reports.push(report(4));
    for report in &mut reports {
        report.status.learners.insert(4, Member { addr: "10.0.0.4:7001".into(), disk: 4 });
    }
    reports[0].status.lag.insert(4, 40);
    reports[0].changing_ms = Some(60_000);
    let text = why(&reports, &[]).to_string();
    assert!(text.contains("40 log entries") && text.contains("still running"), "{text}");

    // The learner dies.
    reports.pop();
    reports[0].changing_ms = None;
    let found = top_finding(&reports, &[down(4)]);
    assert!(found.summary.contains("adding it as a voter is unfinished"), "{found:?}");

    reports[0].status.readers.insert(4);
    assert!(!top_finding(&reports, &[down(4)]).summary.contains("unfinished"));
}

#[test]
fn incomplete_bootstrap_names_missing_member() {
    let mut reports = vec![report(1), report(2)];
    clear_leader(&mut reports);
    for report in &mut reports {
        report.status.voters.clear();
    }
    // Two of three would be a quorum, but bootstrap needs all members.
    let found = diagnose(&reports, &[down(3)].into());
    assert_eq!(found[0].cause, Cause::NoMajority);
    assert!(found[0].summary.contains("has not formed yet, because node 3"), "{found:?}");
}

/// Every member restarts on a new port without `peers`, so none can discover the others.
#[test]
fn advises_new_peers_when_all_addresses_change() {
    let mut reports = healthy();
    clear_leader(&mut reports);
    for report in &mut reports {
        report.moved_to = Some(format!("10.0.0.{}:8001", report.status.id));
        report.ways.values_mut().for_each(|rtt| *rtt = Err("Connection refused".into()));
        report.way_facts =
            report.ways.keys().map(|node| (*node, ErrorCode::NotListening)).collect();
        report.heard.clear();
    }
    assert_eq!(causes(&reports, &[]), [Cause::NoMajority]);
    let found = top_finding(&reports[..1], &[down(2), down(3)]);
    assert!(found.summary.starts_with("Node 1 has moved") && found.next.contains("`peers`"));
    assert!(found.evidence[0].contains("at 10.0.0.1:8001"), "{found:?}");
}

#[test]
fn reports_no_leader_during_election() {
    let mut reports = healthy();
    clear_leader(&mut reports);
    assert_eq!(causes(&reports, &[]), [Cause::NoLeader]);
}

#[test]
fn quorum_loss_includes_recovery_instructions() {
    let mut survivors = vec![report(2)];
    clear_leader(&mut survivors);
    survivors[0].recovery =
        Some(Recovery { lost: vec![1, 3], last: LogId { term: 5, index: 900 } });
    let found = top_finding(&survivors, &[down(1), down(3)]);
    assert!(found.evidence[2].ends_with("node 2 with SIXBELLS_RECOVER=1,3@5.900"), "{found:?}");
    assert_eq!(why(&survivors, &[down(1), down(3)]).who_leads(), "The cluster has no leader");
}

#[test]
fn forced_recovery_is_shown_below_the_next_step() {
    let mut survivors = vec![report(2)];
    clear_leader(&mut survivors);
    survivors[0].recovery =
        Some(Recovery { lost: vec![1, 3], last: LogId { term: 5, index: 900 } });

    let text = why(&survivors, &[down(1), down(3)]).to_string();

    let (above, below) = text.split_once("Next: Restart those nodes").unwrap();
    assert!(!above.contains("SIXBELLS_RECOVER"), "{text}");
    assert!(below.contains("Last resort: ") && below.contains("SIXBELLS_RECOVER=1,3@"), "{text}");
}

/// A supervisor restarts the lost nodes on empty disks, so they respond to the admin command.
#[test]
fn recovery_instructions_appear_once_if_lost_nodes_restart_empty() {
    let mut reports = healthy();
    clear_leader(&mut reports);
    fail_rpcs(&mut reports[0], &[2, 3], ErrorCode::OtherDisk);
    reports[0].recovery = Some(Recovery { lost: vec![2, 3], last: LogId { term: 5, index: 900 } });
    for wiped in &mut reports[1..] {
        wiped.status.applied = None;
        wiped.status.last_log_index = None;
        wiped.status.voters.clear();
    }

    let rejected = [2, 3].map(|node| unreachable_with(node, ErrorCode::OtherDisk));
    for text in [why(&reports, &[]).to_string(), why(&reports[..1], &rejected).to_string()] {
        assert_eq!(text.matches("node 1 with SIXBELLS_RECOVER=2,3@5.900").count(), 1, "{text}");
    }
}

#[test]
fn recovery_instructions_mention_a_longer_log_without_a_setting() {
    let mut survivors = healthy()[..2].to_vec();
    clear_leader(&mut survivors);
    for report in &mut survivors {
        let another = report.status.voters[&1].clone();
        report.status.voters.extend([4, 5].map(|node| (node, another.clone())));
    }
    let last = LogId { term: 5, index: 900 };
    survivors[0].recovery = Some(Recovery { lost: vec![3, 4, 5], last });
    survivors[1].status.last_log_index = Some(920);

    let text = why(&survivors, &[down(3), down(4), down(5)]).to_string();
    assert!(text.contains("node 2 has a longer log than node 1"), "{text}");
}

/// Node 3 restarts with different TLS settings. It must not be diagnosed as hung.
#[test]
fn tls_mismatch_is_not_member_down() {
    let table = [
        (ErrorCode::OtherSecret, "the same secret"),
        (ErrorCode::OneSidedTls, "the same TLS settings"),
        (ErrorCode::CertificateName, "the host of its address"),
        (ErrorCode::CertificateInvalid, "Renew"),
    ];
    for (code, advice) in table {
        let mut two = healthy()[..2].to_vec();
        two.iter_mut().for_each(|report| fail_rpcs(report, &[3], code));
        let mut outlier = vec![report(3)];
        clear_leader(&mut outlier);
        fail_rpcs(&mut outlier[0], &[1, 2], code);
        let (majority, minority) = (
            why(&two, &[unreachable_with(3, code)]),
            why(&outlier, &[unreachable_with(1, code), unreachable_with(2, code)]),
        );
        assert_eq!(minority.who_leads(), "No leader is reachable");
        for diagnosis in [majority.clone(), minority.clone(), majority.merge(minority)] {
            let [found] = &diagnosis.findings[..] else { panic!("{diagnosis}") };
            assert_eq!(found.cause, Cause::Certificates);
            assert!(
                found.summary.starts_with("Node 3 on one side and nodes 1 and 2"),
                "{diagnosis}"
            );
            assert!(found.next.contains(advice), "{diagnosis}");
        }
    }
}

/// One member is down and another has the wrong secret. Both are reported, but not as quorum loss.
#[test]
fn tls_mismatch_does_not_hide_down_member() {
    let mut survivors = vec![report(2)];
    clear_leader(&mut survivors);
    fail_rpcs(&mut survivors[0], &[1], ErrorCode::NotListening);
    fail_rpcs(&mut survivors[0], &[3], ErrorCode::OtherSecret);
    let unreachable = [down(1), unreachable_with(3, ErrorCode::OtherSecret)];
    assert_eq!(causes(&survivors, &unreachable), [Cause::Certificates, Cause::MemberDown]);
}

/// The advice must point to DNS, not to firewalls.
#[test]
fn unresolvable_name_gets_dns_advice() {
    let mut reports = healthy();
    fail_rpcs(&mut reports[1], &[1, 3], ErrorCode::NameNotFound);
    (reports[0].heard, reports[2].heard) = (vec![3], vec![1]);
    let found = top_finding(&reports, &[]);
    assert!(
        found.summary.starts_with("Messages from node 2") && found.next.contains("DNS"),
        "{found:?}"
    );

    let mut two = healthy()[..2].to_vec();
    two.iter_mut().for_each(|report| fail_rpcs(report, &[3], ErrorCode::NameNotFound));
    let found = top_finding(&two, &[unreachable_with(3, ErrorCode::NameNotFound)]);
    assert!(found.cause == Cause::MemberDown && found.next.contains("DNS"), "{found:?}");
}

/// The cluster is serving writes, so the diagnosis must not report a missing leader or suggest a
/// forced recovery.
#[test]
fn follower_with_blocked_outbound_reports_leader() {
    // A firewall that rejects connections looks like a closed port.
    for code in [ErrorCode::NameNotFound, ErrorCode::Unknown, ErrorCode::NotListening] {
        let mut follower = report(2);
        fail_rpcs(&mut follower, &[1, 3], code);
        follower.follows = Some(1);
        let diagnosis =
            why(&[follower.clone()], &[unreachable_with(1, code), unreachable_with(3, code)]);
        assert_eq!(diagnosis.leader(), Some(1));
        let [found] = &diagnosis.findings[..] else { panic!("{diagnosis}") };
        assert_eq!(
            found.summary,
            "Node 2 cannot send requests to nodes 1 and 3, but still receives messages from the \
             leader, node 1."
        );
        assert!(!diagnosis.to_string().contains("recovery"), "{diagnosis}");

        // Only the link to the leader is broken.
        let mut reports = [Report { follows: Some(1), ..report(2) }, report(3)];
        fail_rpcs(&mut reports[0], &[1], code);
        assert_eq!(causes(&reports, &[unreachable_with(1, code)]), [Cause::BrokenLink]);
    }
}

/// A removed node restarts on an empty disk. This must not be diagnosed as a `peers` mismatch.
#[test]
fn node_waiting_to_join_is_not_a_member() {
    let mut reports = healthy();
    let mut outsider = report(4);
    (outsider.status.applied, outsider.status.leader) = (None, None);
    outsider.status.voters.clear();
    let text = "node 1 is in a cluster already".to_owned();
    outsider.troubles.push(MemberWarning { cause: Cause::NotAMember, text });
    reports.push(outsider);
    // Its `peers` list includes a node that was removed long ago.
    assert_eq!(causes(&reports, &[down(5)]), [Cause::NotAMember]);
    assert!(top_finding(&reports, &[]).next.contains("sixbells members add"));
}

#[test]
fn stop_cause_follows_code_not_message() {
    let table = [
        (ErrorCode::Diverged, Some(Cause::StateDiffers)),
        (ErrorCode::DiskFull, Some(Cause::FullDisk)),
        (ErrorCode::Damaged, Some(Cause::DamagedDisk)),
        (ErrorCode::Unreadable, Some(Cause::ReleasesDiffer)),
        (ErrorCode::EntriesLost, Some(Cause::CopiedDisk)),
        (ErrorCode::Unknown, Some(Cause::NodeStopped)),
        (ErrorCode::Removed, None),
    ];
    for (code, cause) in table {
        let text = "the state machine panicked: No space left in the shopping cart";
        let mut reports = healthy();
        (reports[2].status.fault, reports[2].fault_fact) = (Some(text.into()), Some(code));
        assert_eq!(causes(&reports, &[]), Vec::from_iter(cause), "{code}");
        let peer_report =
            report(1).with_peers(BTreeMap::new(), [(3, code.with_message(text))].into());
        assert_eq!(causes(&[peer_report, report(2)], &[down(3)]), Vec::from_iter(cause), "{code}");
    }
}

/// Callers deliberately send each command twice with the same key, although no response is late.
#[test]
fn duplicates_alone_are_not_a_retry_storm() {
    let with = |change: fn(&mut StatsSample)| {
        let mut reports = healthy();
        reports[0].seconds.iter_mut().for_each(change);
        causes(&reports, &[])
    };
    assert_eq!(with(|sample| sample.repeated = 500), []);
    assert_eq!(with(|sample| (sample.repeated, sample.failed) = (500, 3)), []);
    assert_eq!(with(|sample| (sample.repeated, sample.failed) = (500, 400)), [Cause::RetryStorm]);
    assert_eq!(with(|sample| (sample.repeated, sample.resent) = (500, 500)), [Cause::RetryStorm]);
    assert_eq!(with(|sample| sample.joined = 3), []);
    assert_eq!(with(|sample| sample.joined = 500), [Cause::RetryStorm]);
}

#[test]
fn snapshot_failure_advice_follows_code() {
    let table = [
        (ErrorCode::DiskFull, "Free disk space"),
        (ErrorCode::Deadline, "A snapshot chunk timed out"),
        (ErrorCode::Unreadable, "Run the same build"),
        (ErrorCode::Damaged, "The snapshot is intact when sent"),
    ];
    for (code, advice) in table {
        let mut reports = healthy();
        let failure =
            SnapshotSendFailure { failures: 3, fact: Some(code), ..SnapshotSendFailure::default() };
        reports[0].snapshots.insert(3, failure);
        assert!(top_finding(&reports, &[]).next.starts_with(advice), "{code}");
    }
}

/// The member listens on a wildcard address with a new port. The advice must not point to firewalls
/// or to a forced recovery.
#[test]
fn reports_member_not_at_registered_address() {
    let mut reports = healthy();
    clear_leader(&mut reports[2..]);
    reports[2].is_misplaced = true;
    reports[2].heard.clear();
    reports[..2].iter_mut().for_each(|report| fail_rpcs(report, &[3], ErrorCode::NotListening));
    assert_eq!(causes(&reports, &[]), [Cause::BrokenLink]);
    assert!(top_finding(&reports, &[]).summary.starts_with("Node 3 has moved"));
    fail_rpcs(&mut reports[2], &[1, 2], ErrorCode::NotListening);
    let alone = why(&reports[2..], &[down(1), down(2)]).to_string();
    assert!(alone.contains("the new addresses") && !alone.contains("recovery"), "{alone}");
}

/// The evidence must single out the wrong clock, not a correct one.
#[test]
fn clock_skew_names_outlier() {
    let mut reports = healthy();
    reports[2].ahead_ms = -3_600_000;
    assert_eq!(
        top_finding(&reports, &[]).evidence[0],
        "the clocks on nodes 1 and 2 agree with each other, but not with node 3"
    );
}

#[test]
fn forced_recovery_advice_warns_of_data_loss_before_giving_the_setting() {
    let mut survivor = vec![report(2)];
    clear_leader(&mut survivor);
    let last = LogId { term: 5, index: 900 };
    survivor[0].recovery = Some(Recovery { lost: vec![1, 3], last });
    let advice = top_finding(&survivor, &[down(1), down(3)]).evidence.pop().unwrap();
    let (before, _) = advice.split_once("SIXBELLS_RECOVER=1,3@5.900").unwrap();
    assert!(before.contains("can lose acknowledged writes"), "{advice}");
}

#[test]
fn replacement_names_its_node_and_needs_a_majority() {
    for code in [ErrorCode::Diverged, ErrorCode::Damaged, ErrorCode::EntriesLost] {
        let mut reports = healthy();
        for (index, has_majority) in [(2, true), (1, false)] {
            reports[index].status.fault = Some("stopped".into());
            reports[index].fault_fact = Some(code);
            let text = why(&reports, &[]).to_string().to_lowercase();
            assert_eq!(text.contains("replace node 3"), has_majority, "{text}");
            assert_eq!(text.contains("replace"), has_majority, "{text}");
        }
    }
}

#[test]
fn advice_covers_a_replacement_that_is_already_a_voter() {
    for code in [ErrorCode::OtherNode, ErrorCode::NotListening] {
        let mut reports = healthy()[..2].to_vec();
        for report in &mut reports {
            fail_rpcs(report, &[3], code);
        }
        let next = top_finding(&reports, &[unreachable_with(3, code)]).next;
        assert!(next.contains("members replace") && next.contains("members remove"), "{next}");
    }
}

#[test]
fn waiting_node_at_the_address_of_a_member_is_not_counted() {
    let mut stranger = [report(4)];
    clear_leader(&mut stranger);
    stranger[0].status.voters.clear();
    stranger[0].status.applied = None;
    stranger[0].peers.clear();

    let members = why(&healthy()[..2], &[unreachable_with(3, ErrorCode::OtherNode)]);
    let text = members.merge(why(&stranger, &[])).to_string();
    assert!(text.contains("Members responding: 2 of 3."), "{text}");
}

#[test]
fn node_that_has_not_joined_says_nothing_about_the_leader() {
    let mut reports = [report(4)];
    clear_leader(&mut reports);
    reports[0].status.voters.clear();
    reports[0].peers.clear();

    let text = why(&reports, &[]).to_string();
    assert_eq!(text.lines().next(), Some("Node 4 has not joined a cluster yet."));
}

#[test]
fn blocked_member_must_keep_running_after_a_panic_elsewhere() {
    let mut reports = healthy();
    reports[1].status.fault = Some("stopped".into());
    reports[1].fault_fact = Some(ErrorCode::Panicked);
    reports[2].apply_running_us = 19_000_000;

    let findings = why(&reports, &[]).findings;
    let blocked = findings.iter().find(|finding| finding.cause == Cause::ApplyBlocked).unwrap();
    assert!(blocked.next.starts_with("Do not stop or restart node 3"), "{blocked:?}");
}
