//! Smoke tests of three nodes in a simulated environment: one thread, a paused clock and no real
//! I/O.

use std::assert_matches;

use sixbells::{Config, Error, Role};

use crate::support::{Cluster, addr, eventually};

/// This would hang or take minutes if any part of the node bypassed `runtime` and `transport` to
/// use a real clock, thread or socket.
#[tokio::test(start_paused = true)]
async fn three_nodes_elect_commit_and_read() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;

    for id in 1..=3 {
        cluster.increment(id, 7, 10).await.unwrap();
    }
    for id in 1..=3 {
        let read = cluster.nodes[&id].handle().read(7).await.unwrap();
        assert_eq!(read, 30, "linearizable read on node {id}");
    }

    cluster.crash(leader).await;
    let follower = *cluster.nodes.keys().next().unwrap();
    assert_eq!(
        cluster.increment(follower, 7, 1).await,
        Ok(31),
        "the remaining nodes stay available"
    );

    cluster.start_node(leader).await;
    assert_eq!(cluster.converged_value(7).await, 31);
}

/// An isolated leader keeps its role but must not serve reads. A write that it accepted before
/// noticing the partition has an unknown outcome, not a definite failure.
#[tokio::test(start_paused = true)]
async fn isolated_leader_fails_reads_and_reports_unknown_writes() {
    let cluster = Cluster::start(3, Config::default()).await;
    let old = cluster.leader().await;
    cluster.increment(old, 1, 5).await.unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    cluster.network.isolate(&addr(old), &[&addr(others[0]), &addr(others[1])]);

    let lost = cluster.increment(old, 1, 100).await.unwrap_err();
    assert!(!lost.is_definite(), "the write may have been replicated: {lost}");
    let read = cluster.nodes[&old].handle().read(1).await;
    assert!(read.is_err(), "a stale read: {read:?}");
    assert_eq!(cluster.increment(others[0], 1, 1).await, Ok(6), "the majority stays available");

    cluster.network.heal();
    eventually("the old leader follows", || cluster.nodes[&old].status().role == Role::Follower)
        .await;
    assert_eq!(cluster.converged_value(1).await, 6);
    assert_eq!(cluster.nodes[&old].handle().read(1).await, Ok(6));
}

/// Without a quorum there is no leader, so the write fails definitely within its deadline.
#[tokio::test(start_paused = true)]
async fn write_without_quorum_fails_definitely() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    let survivor = (1..=3).find(|id| *id != leader).unwrap();
    for id in (1..=3).filter(|id| *id != survivor) {
        cluster.crash(id).await;
    }
    let error = cluster.increment(survivor, 1, 1).await.unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
}
