//! Tests the safeguards that sixbells adds to openraft for rare schedules.

use std::{assert_matches, time::Duration};

use futures_util::future::join;
use sixbells::{
    Config, Error, Role,
    plant::{Bug, inject_bug, set_apply_cost_hook, set_query_cost_hook},
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{LogStore, MemoryLog},
    transport::Kind,
};

use crate::support::{Cluster, Command, Ledger, Traffic, eventually, sleep_secs};

/// Starts three nodes that purge their logs after each snapshot. Node 2 is the leader.
async fn start_cluster() -> (Cluster, Traffic) {
    let config = Config { snapshot_entries: u64::MAX, log_keep_entries: 0, ..Config::default() };
    let mut cluster = Cluster::new(3, config);
    let traffic = cluster.record_traffic();
    cluster.start_all().await;
    cluster.increment(2, 0, 0).await.unwrap();
    cluster.node(2).transfer_leadership(2).await.unwrap();
    sleep_secs(3).await;
    (cluster, traffic)
}

/// Moves leadership from node 2 to node 1 and back, which takes two terms.
async fn reelect_leader(cluster: &Cluster) {
    for id in [1, 2] {
        cluster.node(id).transfer_leadership(id).await.unwrap();
        cluster.increment(id, 0, 0).await.unwrap();
    }
}

/// Another leader may have left joint consensus in the opposite direction in between.
#[tokio::test(start_paused = true)]
async fn membership_change_does_not_continue_in_later_term() {
    let (cluster, _) = start_cluster().await;
    let client = cluster.client::<Ledger>();
    client.write(Command::Add(0, 0)).await.unwrap();
    let last_index = cluster.status(2).last_log_index;

    // The second step follows once the first is applied, so a blocked query holds it back.
    set_query_cost_hook(Some(|_| Duration::MAX));
    let removal = async {
        TokioRuntime::sleep(Duration::from_millis(20)).await;
        cluster.node(2).remove(3).await
    };
    let reelection = async {
        let is_joint = || cluster.status(2).last_log_index > last_index;
        eventually("the first step is in the log", is_joint).await;
        cluster.node(1).transfer_leadership(1).await.unwrap();

        // An election can choose a node with an apply backlog, but a transfer would not.
        inject_bug(Some(Bug::IgnoreApplyBacklog));
        cluster.node(2).transfer_leadership(2).await.unwrap();
        inject_bug(None);
        TokioRuntime::sleep(Duration::from_millis(50)).await;
        assert_eq!(cluster.status(2).role, Role::Leader);
        set_query_cost_hook(None);
    };
    let (read, result, ()) = tokio::join!(client.read(0), removal, reelection);
    assert_eq!(read, Ok(0));
    assert_matches!(result, Err(Error::Unknown(_)));
    assert!(cluster.status(2).voters.contains_key(&3));

    cluster.node(2).remove(3).await.unwrap();
    eventually("the retry removes node 3", || cluster.status(2).voters.len() == 2).await;
}

/// Once the transfer has started, the target cannot send requests. The third voter is down, so only
/// the old leader can win an election.
#[tokio::test(start_paused = true)]
async fn leader_resumes_after_failed_transfer() {
    // Node IDs break ties between candidates, so try both a lower and a higher one.
    for (target, down) in [(1, 3), (3, 1)] {
        let (mut cluster, traffic) = start_cluster().await;
        cluster.crash(down).await;
        traffic.delays.lock().unwrap().insert((2, target), Duration::from_millis(30));
        let earlier = traffic.requests(Kind::Transfer).len();
        let break_link = async {
            eventually("the transfer starts", || traffic.requests(Kind::Transfer).len() > earlier)
                .await;
            traffic.blocked.lock().unwrap().insert((target, 2));
        };

        let (result, ()) = join(cluster.node(2).transfer_leadership(target), break_link).await;

        assert_matches!(result, Err(Error::Unknown(_)));
        assert_eq!(cluster.increment(2, 0, 1).await, Ok(1), "transfer to node {target}");
    }
}

/// Node 3 outranks node 1, and answers its requests, but cannot send any of its own.
#[tokio::test(start_paused = true)]
async fn candidate_that_cannot_win_does_not_block_the_election() {
    // With so narrow a range, each round of pre-vote requests starts as the previous one ends.
    let election_timeout = Duration::from_millis(2_000)..Duration::from_millis(2_001);
    let mut cluster = Cluster::new(3, Config { election_timeout, ..Config::default() });
    let traffic = cluster.record_traffic();
    cluster.start_all().await;
    cluster.increment(2, 0, 0).await.unwrap();
    cluster.node(2).transfer_leadership(2).await.unwrap();
    sleep_secs(3).await;

    traffic.delays.lock().unwrap().insert((1, 3), Duration::from_millis(200));
    traffic.blocked.lock().unwrap().insert((3, 1));
    cluster.crash(2).await;

    // The lease and an election timeout, two rounds, and the requests.
    sleep_secs(9).await;
    assert_eq!(cluster.status(1).role, Role::Leader);
}

/// A follower ignores a snapshot of entries that it knows to be committed. If it acknowledged the
/// snapshot before those entries were durable, a crash would look like a rolled-back disk.
#[tokio::test(start_paused = true)]
async fn redundant_snapshot_is_acknowledged_only_when_log_is_durable() {
    let (mut cluster, traffic) = start_cluster().await;
    cluster.storage[&3].log.pause();
    cluster.increment(2, 0, 1).await.unwrap();
    cluster.node(2).snapshot().await.unwrap();
    cluster.increment(2, 0, 1).await.unwrap();
    eventually("the final chunk is sent", || traffic.requests(Kind::Snapshot).len() >= 2).await;
    sleep_secs(1).await;
    assert_eq!(cluster.status(3).snapshot, None, "the snapshot was ignored");

    cluster.crash(3).await;
    cluster.start_node(3).await;
    eventually("node 3 catches up", || {
        assert_eq!(cluster.status(3).fault, None);
        cluster.status(3).applied == cluster.status(2).applied
    })
    .await;
    assert_eq!(cluster.converged_value(0).await, 2);
}

/// Node 3 crashed after it saved a snapshot, but before it purged its log. That log is shorter than
/// the snapshot, and ends in an uncommitted entry of a later term.
#[tokio::test(start_paused = true)]
async fn node_starts_with_short_log_of_later_term_than_snapshot() {
    let (mut cluster, _) = start_cluster().await;
    cluster.crash(3).await;
    let mut records = cluster.storage[&3].log.read(0..u64::MAX, u64::MAX).unwrap();
    let last_id = records.last().map(|record| record.id);
    for _ in 0..20 {
        cluster.increment(2, 0, 1).await.unwrap();
    }
    cluster.node(2).snapshot().await.unwrap();
    eventually("the log is purged", || cluster.status(2).purged > last_id).await;
    cluster.start_node(3).await;
    eventually("node 3 has the snapshot", || cluster.status(3).snapshot.is_some()).await;
    reelect_leader(&cluster).await;
    cluster.converged_value(0).await;
    cluster.power_cut();

    let mut uncommitted = records.last().unwrap().clone();
    uncommitted.id.term += 1;
    uncommitted.id.index += 1;
    records.push(uncommitted);
    let storage = cluster.storage.get_mut(&3).unwrap();
    let vote = storage.log.state().vote.unwrap();
    storage.log = MemoryLog::new();
    storage.log.save_vote(vote, Box::new(Result::unwrap));
    storage.log.append(records, Box::new(Result::unwrap));

    cluster.start_all().await;
    assert_eq!(cluster.increment(1, 0, 1).await, Ok(21));
    assert_eq!(cluster.converged_value(0).await, 21);
}

/// openraft hands a backlog to the state machine as one batch, and reports only its end.
#[tokio::test(start_paused = true)]
async fn read_does_not_wait_for_the_backlog_behind_its_entry() {
    let (cluster, _) = start_cluster().await;
    set_apply_cost_hook(Some(
        |node| if node == 3 { Duration::from_millis(200) } else { Duration::ZERO },
    ));
    let write = async |count| {
        for _ in 0..count {
            cluster.increment(2, 0, 1).await.unwrap();
        }
    };

    write(5).await;
    let handle = cluster.node(3).handle();
    let (value, ()) = tokio::join!(handle.read(0), write(100));
    set_apply_cost_hook(None);
    assert_matches!(value, Ok(5..20));
}

/// The followers alone can commit an entry that the leader has not fsynced. If the leader resumed
/// its old term after a power cut, it would give the same term and index to a different command.
#[tokio::test(start_paused = true)]
async fn acknowledged_write_survives_without_leader_restore() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let old_leader = cluster.leader().await;
    cluster.increment(old_leader, 0, 1).await.unwrap();

    cluster.storage[&old_leader].log.pause();
    cluster.increment(old_leader, 0, 10).await.unwrap();
    cluster.power_cut();
    cluster.start_all().await;

    cluster.increment(cluster.leader().await, 0, 100).await.unwrap();
    assert_eq!(cluster.converged_value(0).await, 111);
}
