//! The catalogue of library bugs.
//!
//! There is one table per mode. Each row has the name, the bug, the seed budget, the cluster sizes,
//! the fault kinds, a function that tunes each plan to expose the bug, a description, and any
//! functions that add scenarios. The bugs themselves are documented in [`sixbells::plant`].

use std::time::Duration;

use sixbells::plant::Bug as Lib;
use sixbells_jepsen::internal::{
    plan::{Fault, FaultTarget, PartitionShape},
    world::panics::PanicPlan,
};

use super::{Bug, BugSpec, CRASHES, Kind, Plan, high_load, slow_fsyncs, step};
use crate::{
    sim::{
        case::Case,
        scenarios::{
            operator_fuzz::{
                OperatorActions,
                action::{OperatorAction, Pace},
            },
            panics::Panics,
            registry::{AnyScenario, ScenarioKind},
            slow_member,
            slow_member::SlowMember,
            triggered_fault::{Trigger, TriggeredFault},
        },
    },
    workload::Workload,
};

fn unchanged(_plan: &mut Plan) {}

/// Keeps writing while the nodes run bursts of embedded reads.
fn reads_during_writes(plan: &mut Plan) {
    high_load(plan);
    plan.active = Duration::from_secs(4);
    plan.think = Duration::from_millis(10);
    plan.operations = 400;
    plan.watched = true;
}

/// Shortens the safety phase, for bugs that only a scenario before or after it exposes.
fn short_safety_phase(plan: &mut Plan) {
    plan.active = Duration::from_secs(2);
}

/// Ends the run with a fixed sequence of admin operations, which only about one random seed in
/// fifty would generate.
fn set_operator_actions(case: &mut Case, actions: &[OperatorAction]) {
    let actions = actions.iter().map(|action| (*action, Pace::Careful));
    case.set(AnyScenario::OperatorActions(OperatorActions(actions.collect())));
}

fn restore_after_clock_skew(case: &mut Case) {
    set_operator_actions(
        case,
        &[
            OperatorAction::Backup,
            OperatorAction::DatesAhead,
            OperatorAction::Transfer(1),
            OperatorAction::Restore(0, false),
        ],
    );
}

fn restore_beside_added_member(case: &mut Case) {
    set_operator_actions(
        case,
        &[OperatorAction::Add, OperatorAction::Backup, OperatorAction::Restore(0, true)],
    );
}

fn recover_while_partitioned(case: &mut Case) {
    set_operator_actions(
        case,
        &[OperatorAction::Cut(0), OperatorAction::Recover(0), OperatorAction::Add],
    );
}

/// The recovered node cannot call its former peers, so only they can detect the split brain.
fn recover_without_name_resolution(case: &mut Case) {
    let member = case.plan.seed;
    set_operator_actions(case, &[OperatorAction::Unresolve(member), OperatorAction::Recover(0)]);
}

fn restore_twice(case: &mut Case) {
    let restore = OperatorAction::Restore(0, false);
    set_operator_actions(case, &[OperatorAction::Backup, restore, restore]);
}

fn add_learner(case: &mut Case) {
    set_operator_actions(case, &[OperatorAction::AddReader]);
}

fn concurrent_removals(case: &mut Case) {
    set_operator_actions(case, &[OperatorAction::RemoveTwo(0)]);
}

/// Moves the leader and one follower. Lost messages can leave the other follower behind, so that it
/// cannot become the leader, which would commit both new addresses.
fn lagging_follower_stays(plan: &mut Plan) {
    short_safety_phase(plan);
    plan.links.loss = 0.05;
    plan.ending = Some(Fault::MoveMost(FaultTarget::Follower(0)));
}

/// Repeatedly cuts the power of all hosts while slow fsyncs are in flight.
fn many_blackouts(plan: &mut Plan) {
    slow_fsyncs(plan);
    plan.limits.heartbeat = Duration::from_millis(50);
    plan.limits.election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
    plan.steps = (1_000..14_000).step_by(1_600).map(|at| step(at, 50, Fault::Blackout)).collect();
}

/// Takes snapshots frequently, and purges the log up to each one.
fn many_snapshots(plan: &mut Plan) {
    plan.limits.snapshot_entries = 5;
    plan.limits.log_keep_entries = 0;
}

/// Saves the state after every entry. Repeatedly slows the leader's disk, so that its durable log
/// lags behind the commit index, and then cuts its power.
fn save_every_entry(plan: &mut Plan) {
    high_load(plan);
    plan.limits.snapshot_entries = 1;
    plan.limits.log_keep_entries = 0;
    let slow = Fault::SlowDisk(FaultTarget::Leader, 50);
    let round = |at| {
        [step(at, 1_200, slow.clone()), step(at + 1_000, 200, Fault::Power(FaultTarget::Leader))]
    };
    plan.steps = (1_500..13_000).step_by(3_000).flat_map(round).collect();
}

fn many_snapshots_and_retries(plan: &mut Plan) {
    many_snapshots(plan);
    high_load(plan);
    plan.limits.sessions_max = 1_000;
}

/// Enables watches, change feeds, leader tasks and embedded reads. Frequent snapshots make the
/// nodes discard old changes quickly.
fn with_watches(plan: &mut Plan) {
    many_snapshots(plan);
    high_load(plan);
    plan.watched = true;
}

fn few_sessions(plan: &mut Plan) {
    high_load(plan);
    plan.limits.sessions_max = 3;
}

/// Repeatedly pauses the leader, until its peers have elected a new one that cannot call it. The
/// old leader resumes with client requests waiting, and only the replies to its heartbeats can tell
/// it of the election.
fn paused_leaders(plan: &mut Plan) {
    high_load(plan);
    plan.roaming = true;
    plan.limits.heartbeat = Duration::from_millis(50);
    // The pause must end within five election timeouts, or the old leader would fall silent.
    plan.limits.election_timeout = Duration::from_millis(300)..Duration::from_millis(400);
    // This must exceed the pause, or earlier RPCs would time out before their responses are read.
    plan.limits.append_timeout = Duration::from_secs(2);
    let round = |at| {
        let deaf = Fault::Refusal(PartitionShape::Deaf(FaultTarget::Leader));
        [step(at, 1_700, Fault::Pause(FaultTarget::Leader)), step(at + 100, 2_000, deaf)]
    };
    plan.steps = (1_000..12_000).step_by(3_000).flat_map(round).collect();
}

/// Repeatedly splits the cluster in halves while every node runs embedded reads. If the leader is in
/// the minority, the majority elects another one before it falls silent.
fn split_in_halves(plan: &mut Plan) {
    high_load(plan);
    plan.roaming = true;
    plan.watched = true;
    plan.limits.heartbeat = Duration::from_millis(50);
    plan.limits.election_timeout = Duration::from_millis(300)..Duration::from_millis(400);
    let split = |at| step(at, 2_000, Fault::Partition(PartitionShape::Halves(plan.seed ^ at)));
    plan.steps = (1_000..12_000).step_by(2_500).map(split).collect();
}

/// Repeatedly cuts all power, and isolates the next leader before it learns the commit index. That
/// leader keeps appending client writes until it receives a snapshot that conflicts with them. The
/// next leader is not disturbed.
fn conflicting_snapshots(plan: &mut Plan) {
    high_load(plan);
    plan.think = Duration::from_millis(150);
    plan.limits.heartbeat = Duration::from_millis(50);
    plan.limits.election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
    plan.limits.snapshot_entries = 1;
    plan.limits.log_keep_entries = 0;
    plan.limits.append_entries_max = 8;
    plan.limits.snapshot_chunk_bytes = 1 << 20;
    // Clients of the old leader should fail over soon, but not before its partition has healed.
    plan.limits.request_timeout = Duration::from_secs(2);
    plan.limits.append_timeout = Duration::from_millis(500);
    // Slow fsyncs delay the commit of a new leader's first entry.
    plan.sync = Duration::from_millis(40)..Duration::from_millis(120);
    plan.steps = (1_000..14_000).step_by(2_800).map(|at| step(at, 200, Fault::Blackout)).collect();
}

/// Repeatedly isolates the leader until it is replaced, and cuts all power just after it has
/// rejoined and truncated its log. Writes are infrequent, so that the truncated entries are not
/// overwritten immediately.
fn blackout_after_truncation(plan: &mut Plan) {
    high_load(plan);
    plan.think = Duration::from_millis(400);
    plan.limits.heartbeat = Duration::from_millis(100);
    plan.limits.election_timeout = Duration::from_millis(400)..Duration::from_millis(600);
    let cut = Fault::Partition(PartitionShape::Alone(FaultTarget::Leader));
    plan.steps = (1_000..13_000).step_by(3_000).map(|at| step(at, 1_500, cut.clone())).collect();
}

/// Adds the second fault to each round of [`conflicting_snapshots`].
fn isolate_each_new_leader(case: &mut Case) {
    case.set(AnyScenario::TriggeredFault(TriggeredFault {
        trigger: Trigger::Election,
        lasting: Duration::from_millis(1_100),
        fault: Fault::Partition(PartitionShape::Alone(FaultTarget::Leader)),
    }));
}

/// Adds the second fault to each round of [`blackout_after_truncation`].
fn cut_power_after_each_truncation(case: &mut Case) {
    case.set(AnyScenario::TriggeredFault(TriggeredFault {
        trigger: Trigger::Truncation,
        lasting: Duration::from_millis(200),
        fault: Fault::Blackout,
    }));
}

fn use_tables(case: &mut Case) {
    case.workload = Workload::Table;
}

fn set_slow_member(case: &mut Case, member: SlowMember) {
    slow_member::tune(&mut case.plan);
    case.set(AnyScenario::SlowMember(member));
}

fn let_commands_panic(case: &mut Case) {
    case.set(AnyScenario::Panics(Panics(PanicPlan::for_seed(case.plan.seed))));
}

/// Alternately removes the leader and adds a voter, with 10% message loss.
fn membership_churn(plan: &mut Plan) {
    high_load(plan);
    let changes = [Fault::Remove(FaultTarget::Leader), Fault::Add].into_iter().cycle();
    let changes = (2_000..12_000).step_by(2_000).zip(changes).map(|(at, fault)| step(at, 1, fault));
    plan.steps = [step(1_000, 12_000, Fault::Loss(0.1))].into_iter().chain(changes).collect();
}

bugs! { STRONG Strong:
    "torn-tail" Bug::Library(Lib::TornTail), 60, &[3], CRASHES, slow_fsyncs,
        "the WAL accepts a torn record as complete";
    "tear-is-damage" Bug::Library(Lib::TearIsDamage), 60, &[3], CRASHES, many_blackouts,
        "the WAL mistakes reordered sector writes for corruption";
    "corruption-truncated" Bug::Library(Lib::CorruptionTruncated), 150, &[3, 5], &[Kind::Rot], high_load,
        "the WAL mistakes corruption for a torn write and truncates it";
    "cache-believed" Bug::Library(Lib::CacheBelieved), 100, &[3],
        &[Kind::SyncFails, Kind::Power, Kind::Blackout], high_load,
        "the WAL trusts the page cache after a failed fsync";
    "log-files-overlap" Bug::Library(Lib::LogFilesOverlap), 120, &[3], CRASHES, high_load,
        "the WAL starts a new segment before the previous one is durable";
    "log-file-unsynced" Bug::Library(Lib::LogFileUnsynced), 60, &[3], CRASHES, high_load,
        "a new WAL segment gets its final name before its contents are durable";
    "log-name-unsynced" Bug::Library(Lib::LogNameUnsynced), 60, &[3], CRASHES, high_load,
        "the directory is not fsynced after a WAL segment is created";
    "truncation-not-durable" Bug::Library(Lib::TruncationNotDurable), 40, &[3, 5],
        &[Kind::Partition, Kind::Blackout], blackout_after_truncation,
        "truncated log entries reappear after a restart",
        cut_power_after_each_truncation;
    "save-ahead-of-log" Bug::Library(Lib::SaveAheadOfLog), 60, &[3], CRASHES, save_every_entry,
        "the saved state includes entries that are not yet durable in the log",
        use_tables;
    "save-unsynced" Bug::Library(Lib::SaveUnsynced), 40, &[3], CRASHES, many_snapshots,
        "the log is purged before the saved state is durable",
        use_tables;
    "tables-too-old" Bug::Library(Lib::TablesTooOld), 60, &[3, 5], &[Kind::Partition, Kind::Pause, Kind::Kill],
        many_snapshots,
        "a restarted node uses outdated tables with a newer log",
        use_tables;
    "vote-forgotten" Bug::Library(Lib::VoteForgotten), 40, &[3], CRASHES, unchanged,
        "a node forgets its vote when it restarts";
    "ack-before-quorum" Bug::Library(Lib::AckBeforeQuorum), 40, &[3, 5],
        &[Kind::Partition, Kind::Power, Kind::Blackout], high_load,
        "a follower that did not respond counts towards the quorum";
    "one-sided-quorum" Bug::Library(Lib::OneSidedQuorum), 100, &[5], &[Kind::Add, Kind::Remove, Kind::Loss],
        membership_churn,
        "a membership change commits with a majority of only one configuration";
    "move-ignored" Bug::Library(Lib::MoveIgnored), 40, &[3], &[Kind::Move], unchanged,
        "peers keep dialing the old address of a member that has moved";
    "transfer-forgotten" Bug::Library(Lib::TransferForgotten), 40, &[3], &[Kind::Transfer], high_load,
        "a leadership transfer never notifies the target";
    "committed-too-far" Bug::Library(Lib::CommittedTooFar), 60, &[3], CRASHES, high_load,
        "a restarted node treats its entire log as committed";
    "local-read" Bug::Library(Lib::LocalRead), 20, &[3], &[Kind::Partition, Kind::Pause], high_load,
        "a linearizable read is served from local state without a quorum check";
    "read-point-skipped" Bug::Library(Lib::ReadPointSkipped), 60, &[3, 5],
        &[Kind::Partition, Kind::SlowDisk, Kind::Kill], high_load,
        "a read does not wait until the read index has been applied";
    "read-joins-late" Bug::Library(Lib::ReadJoinsLate), 40, &[3], &[Kind::SlowDisk], reads_during_writes,
        "a read joins a read barrier that has already started";
    "minority-confirms" Bug::Library(Lib::MinorityConfirms), 40, &[5], &[Kind::Partition], split_in_halves,
        "a follower's read needs only the leader, although the two are no majority";
    "lease-read" Bug::Library(Lib::LeaseRead), 300, &[3], &[Kind::Skew], high_load,
        "a leader with a slow clock serves reads after its lease has expired";
    "stale-heartbeat-confirms" Bug::Library(Lib::StaleHeartbeatConfirms), 40, &[3],
        &[Kind::Pause, Kind::Partition], paused_leaders,
        "a paused leader treats a stale response as confirmation of its leadership";
    "no-dedup" Bug::Library(Lib::NoDedup), 20, &[3],
        &[Kind::Duplicates, Kind::Loss, Kind::Resets], high_load,
        "retries are not deduplicated";
    "retry-renumbered" Bug::Library(Lib::RetryRenumbered), 20, &[3], &[Kind::Loss, Kind::Resets], high_load,
        "each retry gets a new sequence number";
    "late-duplicate-applied" Bug::Library(Lib::LateDuplicateApplied), 100, &[3],
        &[Kind::Duplicates, Kind::SlowLinks], high_load,
        "a delayed duplicate of a command is applied again";
    "expired-session-applies" Bug::Library(Lib::ExpiredSessionApplies), 100, &[3],
        &[Kind::Duplicates, Kind::Loss, Kind::Resets, Kind::SlowLinks], few_sessions,
        "a command from an expired session is applied";
    "unknown-as-definite" Bug::Library(Lib::UnknownAsDefinite), 40, &[3],
        &[Kind::Loss, Kind::Partition, Kind::Kill], high_load,
        "a write whose response was lost is reported as not executed";
    "names-unsynced" Bug::Library(Lib::NamesUnsynced), 60, &[3],
        &[Kind::Power, Kind::Blackout, Kind::PowerDuring], many_snapshots,
        "the directory is not fsynced after a snapshot is renamed";
    "snapshot-unsynced" Bug::Library(Lib::SnapshotUnsynced), 60, &[3],
        &[Kind::Power, Kind::Blackout, Kind::PowerDuring], many_snapshots,
        "a snapshot's contents are not fsynced";
    "purge-early" Bug::Library(Lib::PurgeEarly), 60, &[3],
        &[Kind::Power, Kind::Blackout, Kind::PowerDuring], many_snapshots,
        "the log is purged before the snapshot is durable";
    "truncate-before-snapshot" Bug::Library(Lib::TruncateBeforeSnapshot), 200, &[3],
        &[Kind::Blackout, Kind::Partition], conflicting_snapshots,
        "a conflicting log is truncated before the received snapshot is durable",
        isolate_each_new_leader;
    "snapshot-without-last-entry" Bug::Library(Lib::SnapshotWithoutLastEntry), 40, &[3],
        &[Kind::Kill, Kind::Partition, Kind::Snapshots], many_snapshots_and_retries,
        "a snapshot claims to cover an entry that it does not include";
    "snapshot-without-membership" Bug::Library(Lib::SnapshotWithoutMembership), 60, &[3, 4],
        &[Kind::Kill, Kind::Power, Kind::Blackout, Kind::Add, Kind::Snapshots], many_snapshots,
        "a snapshot omits the membership";
    "snapshot-without-sessions" Bug::Library(Lib::SnapshotWithoutSessions), 60, &[3],
        &[Kind::Kill, Kind::Loss, Kind::Duplicates, Kind::Blackout], many_snapshots_and_retries,
        "a snapshot omits the client sessions";
    "wiped-votes" Bug::Library(Lib::WipedVotes), 200, &[3],
        &[Kind::LostDisk, Kind::Partition, Kind::Kill], high_load,
        "a node that lost its disk votes again";
    "release-ahead" Bug::Library(Lib::ReleaseAhead), 20, &[3], &[Kind::Upgrade], high_load,
        "a member enables its new application version before all members run it";
    "command-unread" Bug::Library(Lib::CommandUnread), 40, &[3],
        &[Kind::Upgrade, Kind::Transfer, Kind::Kill], high_load,
        "the leader proposes a command that older members cannot decode";
    "types-unasked" Bug::Library(Lib::TypesUnasked), 150, &[3],
        &[Kind::Upgrade, Kind::Transfer, Kind::Kill], high_load,
        "members with the same application version are assumed to have the same schema";
    "backup-at-once" Bug::Library(Lib::BackupAtOnce), 60, &[3, 5],
        &[Kind::Backup, Kind::Partition, Kind::SlowLinks], high_load,
        "a backup is taken from a member's local state, which may be stale";
    "leader-clock-trusted" Bug::Library(Lib::ClockTrusted), 40, &[3], &[Kind::WrongDate, Kind::Kill], high_load,
        "the leader derives cluster time from its own wall clock alone";
    "watch-goes-back" Bug::Library(Lib::WatchGoesBack), 40, &[3],
        &[Kind::Kill, Kind::Partition, Kind::SlowLinks], with_watches,
        "a watch delivers an older state after a newer one";
    "changes-missed" Bug::Library(Lib::ChangesMissed), 40, &[3], &[Kind::Kill, Kind::Partition], with_watches,
        "a change feed does not report a gap to its consumer";
    "changes-gone-early" Bug::Library(Lib::ChangesGoneEarly), 40, &[3], &[Kind::Kill, Kind::Partition], with_watches,
        "a node reports a change as gone without asking its peers";
    "changes-skipped" Bug::Library(Lib::ChangesSkipped), 40, &[3], &[Kind::Partition], with_watches,
        "a node skips a change when it fetches missing changes from a peer";
    "token-repeated" Bug::Library(Lib::TokenRepeated), 40, &[3], &[Kind::Partition], with_watches,
        "a restarted leader task reuses its fencing token";
    "task-outlives-leadership" Bug::Library(Lib::TaskOutlivesLeadership), 40, &[3], &[Kind::Transfer, Kind::Partition], with_watches,
        "a leader task keeps writing after its node has lost leadership";
    "age-ignored" Bug::Library(Lib::AgeIgnored), 40, &[3], &[Kind::Partition], with_watches,
        "a bounded-staleness read ignores its bound";
    "entry-time-from-local-clock" Bug::Library(Lib::EntryTimeFromLocalClock), 20, &[3], &[Kind::Kill], high_load,
        "a member uses its own wall clock as an entry's timestamp";
    "recovery-drops-log" Bug::Library(Lib::RecoveryDropsLog), 20, &[3], &[Kind::Recover], unchanged,
        "forced recovery discards the log entries after the last snapshot";
    "split-brain-undetected" Bug::Library(Lib::SplitBrainUndetected), 10, &[3, 5], &[Kind::SplitBrain], unchanged,
        "both sides of a split brain keep acknowledging writes";
    "refused-peer-counted-lost" Bug::Library(Lib::RefusedPeerCountedLost), 20, &[3, 5], &[Kind::SplitBrain], unchanged,
        "forced recovery treats peers that reject connections as lost";
    "restore-overlooked" Bug::Library(Lib::RestoreOverlooked), 10, &[3], &[], short_safety_phase,
        "a forced recovery is offered and accepted beside a restored cluster",
        restore_beside_added_member;
    "removal-believed" Bug::Library(Lib::RemovalBelieved), 20, &[3], &[Kind::SplitBrain], unchanged,
        "a member obeys a removal notice from a different cluster";
    "wiped-node-serves-alone" Bug::Library(Lib::WipedNodeServesAlone), 10, &[3, 5], &[Kind::FreshStart], unchanged,
        "a node that lost its disk serves as a new single-node cluster";
    "movers-apart" Bug::Library(Lib::MoversApart), 100, &[3], &[Kind::MoveMost], lagging_follower_stays,
        "members that change address at the same time do not rediscover each other";
    "fork-not-notified" Bug::Library(Lib::ForkNotNotified), 100, &[3], &[], short_safety_phase,
        "a live cluster does not notify a cluster that was force-recovered from it",
        recover_without_name_resolution;
    "rival-kept-quiet" Bug::Library(Lib::RivalKeptQuiet), 10, &[3], &[], short_safety_phase,
        "a follower detects a split brain, but does not notify its leader",
        recover_while_partitioned;
    "expected-once" Bug::Library(Lib::ExpectedOnce), 40, &[5], &[], short_safety_phase,
        "two membership changes that are conditional on the same membership both succeed",
        concurrent_removals;
    "reader-unnoted" Bug::Library(Lib::ReaderUnnoted), 10, &[3], &[], short_safety_phase,
        "a learner is indistinguishable from a voter whose addition was interrupted",
        add_learner;
    "empty-serves" Bug::Library(Lib::EmptyServes), 100, &[3], &[], short_safety_phase,
        "an empty cluster keeps serving after a member with the data contacts it",
        |case| case.add(ScenarioKind::OperatorActions);
    "not-passed-on" Bug::Library(Lib::NotPassedOn), 100, &[3], &[], short_safety_phase,
        "writes from a client behind a load balancer are not forwarded to the leader",
        |case| case.add(ScenarioKind::OperatorActions);
    "restore-reuses-indexes" Bug::Library(Lib::RestoreReusesIndexes), 100, &[3], &[], short_safety_phase,
        "two restores of the same backup reuse log indexes",
        restore_twice;
    "restore-lowers-token" Bug::Library(Lib::RestoreLowersToken), 10, &[3], &[], short_safety_phase,
        "fencing tokens decrease after a restore",
        restore_after_clock_skew;
    "watch-deaf" Bug::Library(Lib::WatchDeaf), 100, &[3], &[], short_safety_phase,
        "a watch keeps waiting for a position from a previous cluster",
        |case| case.add(ScenarioKind::OperatorActions);
    "changes-forgotten" Bug::Library(Lib::ChangesForgotten), 100, &[3], &[], short_safety_phase,
        "a rolling restart loses the latest change feed entries",
        |case| case.add(ScenarioKind::OperatorActions);
    "join-by-request-id" Bug::Library(Lib::JoinByRequestId), 20, &[3], &[Kind::SlowDisk, Kind::SlowLinks], unchanged,
        "a write receives the response of a timed-out write in the same trace",
        |case| case.add(ScenarioKind::Habits);
    "refused-batch-logged" Bug::Library(Lib::RefusedBatchLogged), 60, &[3], &[], short_safety_phase,
        "a batch is refused because one command panics, but its other commands take effect",
        |case| case.add(ScenarioKind::Habits),
        let_commands_panic;
    "fixed-append-size" Bug::Library(Lib::FixedAppendSize), 10, &[3], &[], short_safety_phase,
        "replication batches and their timeouts do not adapt to a slow link",
        |case| set_slow_member(case, SlowMember::LowBandwidth);
    "ignore-apply-backlog" Bug::Library(Lib::IgnoreApplyBacklog), 10, &[3], &[], short_safety_phase,
        "a member with a long apply backlog becomes the leader and keeps the leadership",
        |case| set_slow_member(case, SlowMember::SlowFollower);
    "no-stalled-handover" Bug::Library(Lib::NoStalledHandover), 10, &[3], &[], short_safety_phase,
        "a leader whose `apply` is blocked keeps the leadership",
        |case| set_slow_member(case, SlowMember::BlockedLeader);
    "replica-keeps-id" Bug::Library(Lib::WipedVotes), 60, &[3], &[Kind::Kill], unchanged,
        "an empty replica votes under its old ID",
        |case| case.add(ScenarioKind::Volumes);
    "disk-trusted-by-age" Bug::Library(Lib::DiskTrustedByAge), 60, &[3], &[], short_safety_phase,
        "a rollout with a wrong data path resumes after the heal interval",
        |case| case.add(ScenarioKind::Volumes);
}

bugs! { EVENTUAL Eventual:
    "ack-before-sync" Bug::Library(Lib::AckBeforeSync), 40, &[3],
        &[Kind::Power, Kind::Blackout], slow_fsyncs,
        "a write is acknowledged before it is durable";
    "late-operation-not-replayed" Bug::Library(Lib::LateOperationNotReplayed), 40, &[3], &[Kind::Partition], high_load,
        "later operations are not replayed when an operation arrives out of order";
    "final-too-early" Bug::Library(Lib::FinalTooEarly), 60, &[3],
        &[Kind::Partition, Kind::Loss, Kind::SlowLinks], high_load,
        "operations become final while earlier operations can still arrive";
    "delay-for-clock" Bug::Library(Lib::DelayForClock), 40, &[3], &[Kind::Pause, Kind::SlowLinks],
        high_load, "network latency is mistaken for clock skew";
    "counted-incarnation" Bug::Library(Lib::CountedIncarnation), 10, &[3], &[], high_load,
        "a node whose disk was rolled back reuses operation IDs",
        |case| case.add(ScenarioKind::OlderDisk);
    "copy-unnoticed" Bug::Library(Lib::CopyUnnoticed), 10, &[3], &[], high_load,
        "a duplicate node on a cloned disk goes undetected",
        |case| case.add(ScenarioKind::CopiedDisk);
    "other-disk-accepted" Bug::Library(Lib::OtherDiskAccepted), 10, &[3], &[], high_load,
        "a member rejoins under its ID on an empty disk",
        |case| case.add(ScenarioKind::ReturningDisk);
    "clock-trusted" Bug::Library(Lib::ClockTrusted), 10, &[3], &[Kind::WrongDate], high_load,
        "one fast wall clock advances the timestamps of all nodes";
    "finality-forgotten" Bug::Library(Lib::FinalityForgotten), 40, &[3],
        &[Kind::Kill, Kind::Partition], high_load,
        "final operations become tentative again after a restart";
    "restart-drops-notices" Bug::Library(Lib::RestartDropsNotices), 40, &[3],
        &[Kind::Partition, Kind::Kill], high_load,
        "responses sent before a restart are revoked without a notice";
    "leaves-at-once" Bug::Library(Lib::LeavesAtOnce), 40, &[3], &[], high_load,
        "a node shuts down before its latest writes reach a peer",
        |case| case.add(ScenarioKind::OlderDisk);
    "token-ignored" Bug::Library(Lib::TokenIgnored), 40, &[3],
        &[Kind::Partition, Kind::SlowLinks], high_load,
        "a node ignores session tokens";
    "retry-applied" Bug::Library(Lib::NoDedup), 40, &[3],
        &[Kind::Duplicates, Kind::Loss, Kind::Resets], high_load,
        "retries are not deduplicated, on the same node or across nodes";
    "minority-removes-members" Bug::Library(Lib::MinorityRemovesMembers), 10, &[3, 5], &[], high_load,
        "a minority removes members during a partition",
        |case| case.add(ScenarioKind::RemoveBoth);
    "notices-not-inherited" Bug::Library(Lib::NoticesNotInherited), 40, &[3], &[Kind::Partition], high_load,
        "no member takes over the revocation notices of a removed member",
        |case| case.add(ScenarioKind::Decommission);
    "duplicate-notice" Bug::Library(Lib::DuplicateNotice), 100, &[3], &[Kind::Partition, Kind::Loss, Kind::Resets], high_load,
        "a retried command produces two revocation notices";
    "slow-clock-trusted" Bug::Library(Lib::SlowClockTrusted), 10, &[3], &[], high_load,
        "a node whose clock is behind wins every conflict",
        |case| case.add(ScenarioKind::WrongStart);
    "stamps-stay-ahead" Bug::Library(Lib::StampsStayAhead), 20, &[3], &[], high_load,
        "starting once with a wrong wall clock skews all later timestamps",
        |case| case.add(ScenarioKind::WrongStart);
    "strange-replica" Bug::NondeterministicApply, 10, &[3], &[Kind::Partition], high_load,
        "one replica applies a command differently from the others";
    "false-commuting" Bug::FalseCommuting, 10, &[3], &[Kind::Partition], high_load,
        "the state machine wrongly claims that its commands commute";
    "no-relay" Bug::Library(Lib::NoRelay), 10, &[3, 5], &[], short_safety_phase,
        "a broken link stalls finality although the members are still connected",
        |case| case.add(ScenarioKind::PartialNetwork);
    "final-before-stored" Bug::Library(Lib::FinalBeforeStored), 10, &[2, 3],
        &[Kind::Refusal, Kind::SlowLinks], high_load,
        "a write becomes final before every member has stored it";
}
