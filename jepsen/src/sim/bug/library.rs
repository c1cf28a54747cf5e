//! The bugs of the library that can be planted, in builds with the feature `plant`.
//!
//! A list for each mode. Each row: name, bug, budget of seeds, sizes of cluster, faults, what all plans have in common, and
//! what is wrong in words. What the bugs themselves are stands beside their switch,
//! [`sixbells::plant`].

use std::time::Duration;

use sixbells::plant::Bug as Lib;

use super::{Bug, CRASHES, Kind, Plan, Planted, busy, slow_syncs};
use crate::sim::{
    fault::{Cut, Fault, Whom},
    orders::Order,
    plan::Step,
};

fn as_drawn(_plan: &mut Plan) {}

/// Little happens before the operator begins.
fn brief(plan: &mut Plan) {
    plan.active = Duration::from_secs(2);
}

/// A night that seeds draw only once in about fifty.
fn night(plan: &mut Plan, orders: &[Order]) {
    brief(plan);
    plan.calm = orders.iter().map(|order| Fault::Order { order: *order, hurry: false }).collect();
}

fn restored_after_wrong_dates(plan: &mut Plan) {
    night(plan, &[Order::Backup, Order::DatesAhead, Order::Transfer(1), Order::Restore(0, false)]);
}

fn recovered_while_cut_off(plan: &mut Plan) {
    night(plan, &[Order::Cut(0), Order::Recover(0), Order::Add]);
}

fn a_reader(plan: &mut Plan) {
    night(plan, &[Order::AddReader]);
}

fn two_removals(plan: &mut Plan) {
    night(plan, &[Order::RemoveTwo(0)]);
}

/// A fault at this time, for so long; both in milliseconds.
fn step(at: u64, lasting: u64, fault: Fault) -> Step {
    let (at, lasting) = (Duration::from_millis(at), Duration::from_millis(lasting));
    Step { at, lasting, fault }
}

/// All disks lose their power again and again, in the middle of long syncs.
fn many_blackouts(plan: &mut Plan) {
    slow_syncs(plan);
    plan.limits.heartbeat = Duration::from_millis(50);
    plan.limits.election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
    plan.steps = (1_000..14_000).step_by(1_600).map(|at| step(at, 50, Fault::Blackout)).collect();
}

/// Snapshots all the time, and a short log behind them.
fn many_snapshots(plan: &mut Plan) {
    plan.limits.snapshot_entries = 5;
    plan.limits.log_keep_entries = 0;
}

/// A save after each entry. Again and again, the leader's disk becomes slow, so its log does not have yet what the others have committed, and
/// then it loses its power.
fn saved_at_once(plan: &mut Plan) {
    busy(plan);
    (plan.limits.snapshot_entries, plan.limits.log_keep_entries) = (1, 0);
    let slow = Fault::SlowDisk(Whom::Leader, 50);
    let round =
        |at| [step(at, 1_200, slow.clone()), step(at + 1_000, 200, Fault::Power(Whom::Leader))];
    plan.steps = (1_500..13_000).step_by(3_000).flat_map(round).collect();
}

fn many_snapshots_and_retries(plan: &mut Plan) {
    many_snapshots(plan);
    busy(plan);
    plan.limits.sessions_max = 1_000;
}

/// A mirror follows the cluster by its news, of which each node soon keeps only the last.
fn followed(plan: &mut Plan) {
    many_snapshots(plan);
    busy(plan);
    plan.watched = true;
}

fn few_sessions(plan: &mut Plan) {
    busy(plan);
    plan.limits.sessions_max = 3;
}

/// Again and again, the leader falls asleep, and is cut off from the others before they elect one of
/// them. It wakes up among clients, has heard of no election, and finds replies that came before.
fn sleepers(plan: &mut Plan) {
    busy(plan);
    plan.roaming = true;
    plan.limits.heartbeat = Duration::from_millis(50);
    plan.limits.election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
    // Longer than the sleep, or what was asked for before it has failed when its reply is read.
    plan.limits.append_timeout = Duration::from_secs(2);
    let round = |at| {
        // Late enough for the replies that are under way, and too soon for an election.
        let cut = Fault::Partition(Cut::Alone(Whom::Leader));
        [step(at, 1_700, Fault::Pause(Whom::Leader)), step(at + 100, 2_000, cut)]
    };
    plan.steps = (1_000..12_000).step_by(3_000).flat_map(round).collect();
}

/// Again and again, all nodes lose power, and the next leader is cut off from the others before it learns what was committed. It
/// goes on logging for its clients, until the others send it a snapshot that contradicts that. The leader after it is left alone.
fn deposed(plan: &mut Plan) {
    busy(plan);
    plan.think = Duration::from_millis(150);
    plan.limits.heartbeat = Duration::from_millis(50);
    plan.limits.election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
    (plan.limits.snapshot_entries, plan.limits.log_keep_entries) = (1, 0);
    (plan.limits.append_entries_max, plan.limits.snapshot_chunk_bytes) = (8, 1 << 20);
    // A client that waits for the old leader soon asks the next one, but not before that one's partition has ended.
    plan.limits.request_timeout = Duration::from_secs(2);
    plan.limits.append_timeout = Duration::from_millis(500);
    // So long does it take until the first entry of a leader is committed.
    plan.sync = Duration::from_millis(40)..Duration::from_millis(120);
    // By the time of the cut, a leader has just been elected.
    let cut = Fault::Partition(Cut::Alone(Whom::Leader));
    let round = |at| [step(at, 200, Fault::Blackout), step(at + 800, 1_100, cut.clone())];
    plan.steps = (1_000..14_000).step_by(2_800).flat_map(round).collect();
}

/// Again and again, a leader is cut off until another one is elected, and comes back. As soon as its log has been cut, all lose their
/// power. There is a command now and then, so that what it logged is not overwritten at once.
fn contradicted(plan: &mut Plan) {
    busy(plan);
    plan.think = Duration::from_millis(400);
    plan.limits.heartbeat = Duration::from_millis(100);
    plan.limits.election_timeout = Duration::from_millis(400)..Duration::from_millis(600);
    let cut = Fault::Partition(Cut::Alone(Whom::Leader));
    let round = |at| [step(at, 1_000, cut.clone()), step(at + 1_150, 200, Fault::Blackout)];
    plan.steps = (1_000..13_000).step_by(2_500).flat_map(round).collect();
}

/// Members come and go, and one message in ten is lost.
fn reshuffled(plan: &mut Plan) {
    busy(plan);
    let changes = [Fault::Remove(Whom::Leader), Fault::Add].into_iter().cycle();
    let changes = (2_000..12_000).step_by(2_000).zip(changes).map(|(at, fault)| step(at, 1, fault));
    plan.steps = [step(1_000, 12_000, Fault::Loss(0.1))].into_iter().chain(changes).collect();
}

bugs! { STRONG Strong:
    "torn-tail" Bug::Library(Lib::TornTailAccepted), 60, &[3], CRASHES, slow_syncs,
        "a log takes a torn record for a whole one";
    "tear-is-damage" Bug::Library(Lib::TearIsDamage), 60, &[3], CRASHES, many_blackouts,
        "a log takes a disk that writes in another order for a damaged one";
    "damage-cut" Bug::Library(Lib::DamageCut), 60, &[3, 5], &[Kind::Rot], busy,
        "a log takes damage for a torn write, and cuts it off";
    "cache-believed" Bug::Library(Lib::CacheBelieved), 100, &[3],
        &[Kind::SyncFails, Kind::Power, Kind::Blackout], busy,
        "a log believes what the system remembers after a failed sync";
    "log-files-overlap" Bug::Library(Lib::LogFilesOverlap), 60, &[3], CRASHES, busy,
        "a log goes on in its next file before the last one is durable";
    "log-file-unsynced" Bug::Library(Lib::LogFileUnsynced), 60, &[3], CRASHES, busy,
        "a log's next file has its name before its content";
    "log-name-unsynced" Bug::Library(Lib::LogNameUnsynced), 60, &[3], CRASHES, busy,
        "the name of a log's next file is not synced";
    "truncate-forgets" Bug::Library(Lib::TruncateForgets), 40, &[3, 5],
        &[Kind::Partition, Kind::Blackout], contradicted,
        "a truncated suffix is there again after a restart";
    "save-ahead-of-log" Bug::Library(Lib::SaveAheadOfLog), 60, &[3], CRASHES, saved_at_once,
        "a state is saved with entries that the log has not synced";
    "save-unsynced" Bug::Library(Lib::SaveUnsynced), 40, &[3], CRASHES, many_snapshots,
        "the log is purged for a save that is not durable";
    "tables-too-old" Bug::Library(Lib::TablesTooOld), 60, &[3, 5], &[Kind::Partition, Kind::Pause, Kind::Kill],
        many_snapshots,
        "a restarted node goes on with its old tables beside a newer log";
    "vote-forgotten" Bug::Library(Lib::VoteForgotten), 40, &[3], CRASHES, as_drawn,
        "a restarted log does not know for whom it voted";
    "ack-before-quorum" Bug::Library(Lib::AckBeforeQuorum), 40, &[3, 5],
        &[Kind::Partition, Kind::Power, Kind::Blackout], busy,
        "a follower that did not answer is counted";
    "one-sided-quorum" Bug::Library(Lib::OneSidedQuorum), 100, &[5], &[Kind::Add, Kind::Remove, Kind::Loss],
        reshuffled,
        "one side of a change of the members decides alone";
    "move-ignored" Bug::Library(Lib::MoveIgnored), 40, &[3], &[Kind::Move], as_drawn,
        "a member that has moved is called where it was";
    "transfer-forgotten" Bug::Library(Lib::TransferForgotten), 40, &[3], &[Kind::Transfer], busy,
        "no member is asked to take the leadership over";
    "committed-too-far" Bug::Library(Lib::CommittedTooFar), 60, &[3], CRASHES, busy,
        "a restarted node takes its whole log for committed";
    "leader-restore" Bug::Library(Lib::LeaderRestore), 100, &[3],
        &[Kind::Power, Kind::Kill, Kind::Blackout], slow_syncs,
        "a restarted leader goes on in its old term";
    "local-read" Bug::Library(Lib::LocalRead), 20, &[3], &[Kind::Partition, Kind::Pause], busy,
        "a read is answered from the state as it is here";
    "read-point-skipped" Bug::Library(Lib::ReadPointSkipped), 60, &[3, 5],
        &[Kind::Partition, Kind::SlowDisk, Kind::Kill], busy,
        "a read does not wait for the state to be there";
    "lease-read" Bug::Library(Lib::LeaseRead), 300, &[3], &[Kind::Skew], busy,
        "a leader with a slow clock answers reads after its lease is over";
    "reply-passes-for-fresh" Bug::Library(Lib::ReplyPassesForFresh), 40, &[3],
        &[Kind::Pause, Kind::Partition], sleepers,
        "a leader that slept takes an old reply for proof that it leads";
    "no-dedup" Bug::Library(Lib::NoDedup), 20, &[3],
        &[Kind::Duplicates, Kind::Loss, Kind::Resets], busy,
        "a retry is applied again";
    "fresh-retry" Bug::Library(Lib::FreshRetry), 20, &[3], &[Kind::Loss, Kind::Resets], busy,
        "a retry has a number of its own";
    "floor-ignored" Bug::Library(Lib::FloorIgnored), 100, &[3],
        &[Kind::Duplicates, Kind::SlowLinks], busy,
        "a late copy of a command is applied again";
    "expired-session-applies" Bug::Library(Lib::ExpiredSessionApplies), 100, &[3],
        &[Kind::Duplicates, Kind::Loss, Kind::Resets, Kind::SlowLinks], few_sessions,
        "a command of a forgotten session is applied";
    "unknown-as-definite" Bug::Library(Lib::UnknownAsDefinite), 40, &[3],
        &[Kind::Loss, Kind::Partition, Kind::Kill], busy,
        "a write whose reply was lost is called not executed";
    "names-unsynced" Bug::Library(Lib::NamesUnsynced), 60, &[3],
        &[Kind::Power, Kind::Blackout, Kind::PowerDuring], many_snapshots,
        "a snapshot's name is not synced";
    "snapshot-unsynced" Bug::Library(Lib::SnapshotUnsynced), 60, &[3],
        &[Kind::Power, Kind::Blackout, Kind::PowerDuring], many_snapshots,
        "a snapshot's bytes are not synced";
    "purge-early" Bug::Library(Lib::PurgeEarly), 60, &[3],
        &[Kind::Power, Kind::Blackout, Kind::PowerDuring], many_snapshots,
        "the log is purged for a snapshot that is not durable";
    "cut-before-kept" Bug::Library(Lib::CutBeforeKept), 200, &[3],
        &[Kind::Blackout, Kind::Partition], deposed,
        "a log is cut for a snapshot that is not durable";
    "snapshot-without-last-entry" Bug::Library(Lib::SnapshotWithoutLastEntry), 40, &[3],
        &[Kind::Kill, Kind::Partition, Kind::Snapshots], many_snapshots_and_retries,
        "a snapshot claims an entry that is not in it";
    "snapshot-without-membership" Bug::Library(Lib::SnapshotWithoutMembership), 60, &[3, 4],
        &[Kind::Kill, Kind::Power, Kind::Blackout, Kind::Add, Kind::Snapshots], many_snapshots,
        "a snapshot does not say who the members are";
    "snapshot-without-sessions" Bug::Library(Lib::SnapshotWithoutSessions), 60, &[3],
        &[Kind::Kill, Kind::Loss, Kind::Duplicates, Kind::Blackout], many_snapshots_and_retries,
        "a snapshot forgets what was answered";
    "wiped-votes" Bug::Library(Lib::WipedVotes), 200, &[3],
        &[Kind::LostDisk, Kind::Partition, Kind::Kill], busy,
        "a node that lost its disk votes again";
    "release-ahead" Bug::Library(Lib::ReleaseAhead), 20, &[3], &[Kind::Upgrade], busy,
        "a member does what its own release does, whatever the others run";
    "command-unread" Bug::Library(Lib::CommandUnread), 40, &[3],
        &[Kind::Upgrade, Kind::Transfer, Kind::Kill], busy,
        "a command is proposed that older members do not know";
    "types-unasked" Bug::Library(Lib::TypesUnasked), 40, &[3],
        &[Kind::Upgrade, Kind::Transfer, Kind::Kill], busy,
        "members that say the same release are taken for the same program";
    "backup-at-once" Bug::Library(Lib::BackupAtOnce), 60, &[3, 5],
        &[Kind::Backup, Kind::Partition, Kind::SlowLinks], busy,
        "a backup holds what one member happens to hold";
    "leader-clock-trusted" Bug::Library(Lib::ClockTrusted), 40, &[3], &[Kind::WrongDate, Kind::Kill], busy,
        "the leader sets the time by its own date";
    "watch-goes-back" Bug::Library(Lib::WatchGoesBack), 40, &[3],
        &[Kind::Kill, Kind::Partition, Kind::SlowLinks], followed,
        "a watcher is shown an older state than it has seen";
    "changes-missed" Bug::Library(Lib::ChangesMissed), 40, &[3], &[Kind::Kill, Kind::Partition], followed,
        "a client that follows the changes is not told that some are missing";
    "changes-skipped" Bug::Library(Lib::ChangesSkipped), 40, &[3], &[Kind::Partition], followed,
        "a node leaves out a change when it asks another one for those that it lacks";
    "token-repeated" Bug::Library(Lib::TokenRepeated), 40, &[3], &[Kind::Partition], followed,
        "the leader's work begins again with the token that it had";
    "duty-goes-on" Bug::Library(Lib::DutyGoesOn), 40, &[3], &[Kind::Transfer, Kind::Partition], followed,
        "an old leader writes as if it had led all the time";
    "age-ignored" Bug::Library(Lib::AgeIgnored), 40, &[3], &[Kind::Partition], followed,
        "a read shows a state that is older than was allowed";
    "own-time" Bug::Library(Lib::OwnTime), 20, &[3], &[Kind::Kill], busy,
        "a member takes its own date for the time of an entry";
    "survivor-forgets" Bug::Library(Lib::SurvivorForgets), 20, &[3], &[Kind::Recover], as_drawn,
        "a survivor begins anew with its last snapshot";
    "schism-unnoticed" Bug::Library(Lib::SchismUnnoticed), 10, &[3, 5], &[Kind::Schism], as_drawn,
        "two clusters that were one both acknowledge writes";
    "refusal-is-loss" Bug::Library(Lib::RefusalIsLoss), 20, &[3, 5], &[Kind::Schism], as_drawn,
        "a node goes on without others that refuse it";
    "removal-believed" Bug::Library(Lib::RemovalBelieved), 20, &[3], &[Kind::Schism], as_drawn,
        "a member stops because another cluster says that it was removed";
    "data-forgotten" Bug::Library(Lib::DataForgotten), 10, &[3, 5], &[Kind::FreshStart], as_drawn,
        "a node that lost its disk serves alone";
    "movers-apart" Bug::Library(Lib::MoversApart), 20, &[3], &[Kind::MoveMost], as_drawn,
        "members that have moved together do not find each other";
    "rival-untold" Bug::Library(Lib::RivalUntold), 100, &[3], &[Kind::Order], brief,
        "a cluster that serves does not tell one that was recovered from it";
    "rival-kept-quiet" Bug::Library(Lib::RivalKeptQuiet), 10, &[3], &[Kind::Order], recovered_while_cut_off,
        "a follower finds the former cluster, and its leader accepts writes";
    "expected-once" Bug::Library(Lib::ExpectedOnce), 10, &[5], &[Kind::Order], two_removals,
        "two orders that expect the same members are both carried out";
    "reader-unnoted" Bug::Library(Lib::ReaderUnnoted), 10, &[3], &[Kind::Order], a_reader,
        "a reader looks like a member whose addition broke off";
    "empty-serves" Bug::Library(Lib::EmptyServes), 100, &[3], &[Kind::Order], brief,
        "an empty cluster serves beside a member that has the data";
    "not-passed-on" Bug::Library(Lib::NotPassedOn), 100, &[3], &[Kind::Order], brief,
        "a client behind a load balancer cannot write";
    "same-index" Bug::Library(Lib::SameIndex), 100, &[3], &[Kind::Order], brief,
        "two restores of a backup give out the same positions";
    "token-falls" Bug::Library(Lib::TokenFalls), 10, &[3], &[Kind::Order], restored_after_wrong_dates,
        "fencing tokens fall after a restore";
    "watch-deaf" Bug::Library(Lib::WatchDeaf), 100, &[3], &[Kind::Order], brief,
        "a watch waits for the position of a cluster that is gone";
    "changes-forgotten" Bug::Library(Lib::ChangesForgotten), 100, &[3], &[Kind::Order], brief,
        "a rolling restart forgets the last changes";
}

bugs! { EVENTUAL Eventual:
    "ack-before-sync" Bug::Library(Lib::AckBeforeSync), 40, &[3],
        &[Kind::Power, Kind::Blackout], slow_syncs,
        "a write is acknowledged before it is durable";
    "late-applied" Bug::Library(Lib::LateApplied), 40, &[3], &[Kind::Partition], busy,
        "nothing is applied again for an operation that comes late";
    "promise-too-early" Bug::Library(Lib::PromiseTooEarly), 60, &[3],
        &[Kind::Partition, Kind::Loss, Kind::SlowLinks], busy,
        "operations are called final that others may come before";
    "delay-for-clock" Bug::Library(Lib::DelayForClock), 40, &[3], &[Kind::Pause, Kind::SlowLinks],
        busy, "the time that an answer took is taken for a difference of clocks";
    "counted-incarnation" Bug::Library(Lib::CountedIncarnation), 10, &[3], &[Kind::OlderDisk], busy,
        "a node on an older copy of its disk gives numbers again that it gave";
    "copy-unnoticed" Bug::Library(Lib::CopyUnnoticed), 10, &[3], &[Kind::CopiedDisk], busy,
        "a copy of a node runs beside it";
    "retired-returns" Bug::Library(Lib::RetiredReturns), 10, &[3], &[Kind::ReturningDisk], busy,
        "a disk comes back that the others have gone on without";
    "clock-trusted" Bug::Library(Lib::ClockTrusted), 10, &[3], &[Kind::WrongDate], busy,
        "a node whose date is wrong takes the time of all along";
    "finality-forgotten" Bug::Library(Lib::FinalityForgotten), 40, &[3],
        &[Kind::Kill, Kind::Partition], busy,
        "after a restart, less is final than before";
    "answers-forgotten" Bug::Library(Lib::AnswersForgotten), 40, &[3],
        &[Kind::Partition, Kind::Kill], busy,
        "after a restart, no client is told that an answer was revoked";
    "leaves-at-once" Bug::Library(Lib::LeavesAtOnce), 40, &[3], &[Kind::OlderDisk], busy,
        "a node ends before another one has its last writes";
    "token-ignored" Bug::Library(Lib::TokenIgnored), 40, &[3],
        &[Kind::Partition, Kind::SlowLinks], busy,
        "a node does not wait for what a session has seen";
    "retry-applied" Bug::Library(Lib::NoDedup), 40, &[3],
        &[Kind::Duplicates, Kind::Loss, Kind::Resets], busy,
        "a retry, here or at another node, is applied again";
    "one-sided-list" Bug::Library(Lib::OneSidedList), 10, &[3, 5], &[Kind::RemoveBoth], busy,
        "one side of a partition removes members that the other side needs";
    "no-heir" Bug::Library(Lib::NoHeir), 40, &[3], &[Kind::Close, Kind::Partition], busy,
        "the customers of a closed branch get no letter";
    "letter-twice" Bug::Library(Lib::LetterTwice), 100, &[3], &[Kind::Partition, Kind::Loss, Kind::Resets], busy,
        "a command that was sent twice gets two letters";
    "slow-clock-trusted" Bug::Library(Lib::SlowClockTrusted), 10, &[3], &[Kind::WrongStart], busy,
        "a node whose clock is behind wins every conflict";
    "stamps-stay-ahead" Bug::Library(Lib::StampsStayAhead), 20, &[3], &[Kind::WrongStart], busy,
        "one start with a wrong date spoils the time of all later commands";
    "majority-yields" Bug::Library(Lib::MajorityYields), 10, &[3], &[Kind::Overruled], busy,
        "one node goes on alone, and the majority that ran all the time stops";
    "strange-replica" Bug::NondeterministicApply, 10, &[3], &[Kind::Partition], busy,
        "one replica applies a command otherwise";
    "false-commuting" Bug::FalseCommuting, 10, &[3], &[Kind::Partition], busy,
        "a machine says that commands may change places, and they may not";
}
