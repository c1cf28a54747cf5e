//! Tests leader election, leadership transfer, and how nodes report the leader.

use std::time::Duration;

use futures_util::future::join;
use sixbells::{
    Config, ErrorCode, Role,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
};

use crate::support::{Cluster, addr, assert_refused, assert_refused_with, eventually, sleep_secs};

fn now() -> <TokioRuntime as AsyncRuntime>::Instant {
    <TokioRuntime as AsyncRuntime>::Instant::now()
}

/// Any node can be the target of a transfer, and any node can receive the request.
#[tokio::test(start_paused = true)]
async fn leadership_transfers_to_any_node_via_any_node() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    cluster.increment(1, 7, 0).await.unwrap();
    for (n, (via, to)) in [(1, 2), (1, 3), (3, 1), (2, 3), (3, 3)].into_iter().enumerate() {
        cluster.node(via).transfer_leadership(to).await.unwrap();
        eventually("the node is the leader", || cluster.status(to).role == Role::Leader).await;
        let sum = i64::try_from(n).unwrap() + 1;
        assert_eq!(
            cluster.increment(via, 7, 1).await,
            Ok(sum),
            "transfer to node {to} via node {via}"
        );
    }
    assert_eq!(cluster.leader().await, 3);
}

/// Only a member can become leader.
#[tokio::test(start_paused = true)]
async fn transfer_to_non_member_is_rejected() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let error = cluster.node(leader).transfer_leadership(9).await.unwrap_err();
    assert_refused(&error, ErrorCode::Invalid);
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.increment(leader, 7, 1).await, Ok(1));
}

/// A leader accepts no writes during a transfer, so a transfer to a dead node would block writes
/// for seconds. The leader must probe the target first.
#[tokio::test(start_paused = true)]
async fn transfer_to_dead_node_is_rejected_quickly() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let dead = cluster.others(leader)[0];
    cluster.increment(leader, 7, 1).await.unwrap();
    cluster.crash(dead).await;
    let started = now();
    let error = cluster.node(leader).transfer_leadership(dead).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NotNow, &addr(dead));
    assert!(now() - started < Duration::from_millis(300), "{:?}", now() - started);
    assert_eq!(cluster.increment(leader, 7, 1).await, Ok(2));
    assert!(now() - started < Duration::from_millis(300), "{:?}", now() - started);
    assert_eq!(cluster.leader().await, leader);
}

/// The only survivor of three nodes must not look healthy by continuing to report the old leader.
#[tokio::test(start_paused = true)]
async fn follower_stops_reporting_dead_leader() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    eventually("the followers know the leader", || {
        others.iter().all(|n| cluster.status(*n).leader == Some(leader))
    })
    .await;
    cluster.crash(leader).await;
    cluster.crash(others[0]).await;
    sleep_secs(1).await;
    assert_eq!(cluster.status(others[1]).leader, None);
    sleep_secs(5).await;
    let warnings = cluster.status(others[1]).warnings;
    assert!(warnings.iter().any(|text| text.contains(&addr(leader))), "{warnings:?}");
}

/// Three of five nodes crash. Heartbeats from a leader that has lost its quorum must not make the
/// last follower report a leader or pass its readiness check.
#[tokio::test(start_paused = true)]
async fn follower_does_not_report_leader_without_quorum() {
    let mut cluster = Cluster::start(5, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();

    let [follower, dead @ ..] = &cluster.others(leader)[..] else {
        panic!("expected four followers")
    };
    for id in dead {
        cluster.crash(*id).await;
    }

    let both = [leader, *follower];
    let reports_leader = |cluster: &Cluster, id| {
        cluster.status(id).leader.is_some() || cluster.node(id).ready().is_ok()
    };
    eventually("neither node reports a leader", || {
        both.iter().all(|id| !reports_leader(&cluster, *id))
    })
    .await;

    for _ in 0..200 {
        TokioRuntime::sleep(Duration::from_millis(100)).await;
        assert!(both.iter().all(|id| !reports_leader(&cluster, *id)), "there is still no quorum");
    }

    cluster.start_node(dead[0]).await;
    eventually("all nodes are ready", || cluster.nodes.values().all(|node| node.ready().is_ok()))
        .await;
}

/// The target responds, but its disk is stalled. It is missing committed entries, so it could not
/// win the election.
#[tokio::test(start_paused = true)]
async fn transfer_to_lagging_node_is_rejected() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let slow = cluster.others(leader)[0];
    cluster.increment(leader, 7, 1).await.unwrap();
    cluster.storage[&slow].log.pause();
    cluster.increment(leader, 7, 1).await.unwrap();
    let error = cluster.node(leader).transfer_leadership(slow).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NotNow, "lacks");
    assert_eq!(cluster.increment(leader, 7, 1).await, Ok(3));
    cluster.storage[&slow].log.resume();
}

/// Reads and writes that arrive during a transfer wait for it to complete.
#[tokio::test(start_paused = true)]
async fn transfer_fails_no_request() {
    let cluster = Cluster::start(3, Config::default()).await;
    let old = cluster.leader().await;
    cluster.increment(old, 7, 0).await.unwrap();
    let to = cluster.others(old)[0];
    let requests = async {
        for n in 1..=200_i64 {
            let via = 1 + n.unsigned_abs() % 3;
            assert_eq!(cluster.increment(via, 7, 1).await, Ok(n), "through node {via}");
            assert_eq!(cluster.node(via).handle().read(7).await, Ok(n), "through node {via}");
        }
    };
    let (transfer, ()) = join(cluster.node(old).transfer_leadership(to), requests).await;
    transfer.unwrap();
    assert_eq!(cluster.leader().await, to);
}

/// An isolated leader keeps its role, so the role alone would show an operator two leaders, or one
/// that cannot commit. `leads_a_quorum` tells them apart.
#[tokio::test(start_paused = true)]
async fn isolated_leader_reports_no_quorum() {
    let cluster = Cluster::start(3, Config::default()).await;
    let window = Duration::from_secs(1);
    let leader = cluster.leader().await;
    eventually("a quorum acknowledges the leader", || {
        cluster.status(leader).leads_a_quorum(window)
    })
    .await;
    assert!(!cluster.others(leader).iter().any(|id| cluster.status(*id).leads_a_quorum(window)));
    cluster.isolate(leader);
    sleep_secs(2).await;
    assert_eq!(cluster.status(leader).role, Role::Leader);
    assert!(!cluster.status(leader).leads_a_quorum(window));
    let others = cluster.others(leader);
    assert_eq!(others.iter().filter(|id| cluster.status(**id).leads_a_quorum(window)).count(), 1);
}

/// A single voter receives no acknowledgements, which must not look like a loss of quorum.
#[tokio::test(start_paused = true)]
async fn single_node_leader_reports_quorum() {
    let cluster = Cluster::start(1, Config::default()).await;
    let leader = cluster.leader().await;
    sleep_secs(5).await;
    assert!(cluster.status(leader).leads_a_quorum(Duration::from_millis(1)));
}

/// Without a transfer, each step of a rolling restart could leave the cluster leaderless for an
/// election timeout.
#[tokio::test(start_paused = true)]
async fn shutdown_transfers_leadership_within_election_timeout() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    for _ in 0..3 {
        let old = cluster.leader().await;
        cluster.increment(old, 7, 1).await.unwrap();
        let started = now();
        cluster.shut_down(old).await;
        let survivor = *cluster.nodes.keys().next().unwrap();
        cluster.increment(survivor, 7, 1).await.unwrap();
        assert!(now() - started < cluster.config.election_timeout.start, "{:?}", now() - started);
        cluster.start_node(old).await;
        cluster.converged_value(7).await;
    }
    assert_eq!(cluster.converged_value(7).await, 6);
}

/// The leader must shut down promptly even if there is no member to transfer leadership to.
#[tokio::test(start_paused = true)]
async fn shutdown_without_quorum_does_not_hang() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    for id in cluster.others(leader) {
        cluster.crash(id).await;
    }
    let started = now();
    cluster.shut_down(leader).await;
    assert!(now() - started < Duration::from_secs(2), "{:?}", now() - started);
}

/// An isolated node keeps campaigning. Without pre-vote, it would return with a much higher term
/// and depose a healthy leader.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn rejoining_node_does_not_disrupt_leader() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let isolated = cluster.others(leader)[0];
    let term = cluster.status(leader).term;
    cluster.isolate(isolated);
    sleep_secs(60).await;
    cluster.increment(leader, 7, 1).await.unwrap();
    cluster.network.heal();
    sleep_secs(10).await;
    assert_eq!((cluster.leader().await, cluster.status(leader).term), (leader, term));
    assert_eq!(cluster.converged_value(7).await, 1);
    assert_eq!(cluster.status(isolated).term, term);
}

/// A follower receives nothing from the leader but can still send to every node.
#[tokio::test(start_paused = true)]
async fn asymmetric_partition_does_not_disrupt_leader() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let term = cluster.status(leader).term;
    cluster.network.cut(&addr(leader), &addr(follower));
    sleep_secs(20).await;
    cluster.increment(leader, 7, 1).await.unwrap();
    assert_eq!((cluster.leader().await, cluster.status(leader).term), (leader, term));
    cluster.network.heal();
    assert_eq!(cluster.converged_value(7).await, 1);
}

/// If the leader's port refuses connections, followers campaign as soon as its lease expires,
/// without the usual random delay.
#[tokio::test(start_paused = true)]
async fn crashed_leader_is_replaced_as_soon_as_lease_expires() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let mut longest = Duration::ZERO;
    for _ in 0..5 {
        let leader = cluster.leader().await;
        let others = cluster.others(leader);
        let follow = || others.iter().all(|node| cluster.status(*node).leader == Some(leader));
        eventually("the followers know the leader", follow).await;

        cluster.crash(leader).await;
        let started = now();
        let is_leader = |node: &u64| cluster.status(*node).role == Role::Leader;
        eventually("a new leader is elected", || others.iter().any(is_leader)).await;
        longest = longest.max(now() - started);
        cluster.start_node(leader).await;
    }

    // The lease lasts 400 ms and has partly elapsed at the crash. The election takes two rounds.
    assert!(longest < Duration::from_millis(520), "{longest:?}");
}
