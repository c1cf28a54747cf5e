//! Tests when `wait-to-stop` delays a shutdown.

use std::{
    io::{BufRead, BufReader},
    process::Child,
};

use crate::cluster::{Cluster, assert_exit, eventually, sixbells};

fn hook(cluster: &Cluster, id: u64) -> Child {
    sixbells(&["wait-to-stop", &cluster.addrs[&id]])
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn waits_until_the_missing_member_returns_or_the_time_is_up() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(1, 2).await;
    let mut waiting = hook(&cluster, 3);
    let note = BufReader::new(waiting.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(note.contains("a majority only with this node"), "{note}");

    // As when all pods are deleted, the last two wait for each other.
    assert_exit(sixbells(&["wait-to-stop", &cluster.addrs[&2], "--timeout", "1"]), 1);
    assert!(waiting.try_wait().unwrap().is_none());

    cluster.start_node(1).await;
    assert!(assert_exit(waiting, 0).contains("keeps a majority"));
}

#[tokio::test]
async fn does_not_wait_in_a_healthy_cluster_or_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    for hook in [1, 2, 3].map(|id| hook(&cluster, id)) {
        assert!(assert_exit(hook, 0).contains("keeps a majority"));
    }

    cluster.stop(1, 2).await;
    cluster.stop(2, 0).await;
    assert!(assert_exit(hook(&cluster, 3), 0).starts_with("waiting cannot help without a leader"));
    assert_exit(hook(&cluster, 2), 3);
}

#[tokio::test]
async fn does_not_wait_with_two_voters() {
    let cluster = Cluster::start(2).await;
    assert!(assert_exit(hook(&cluster, 1), 0).contains("fewer than three voters"));
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn waits_during_the_election_that_follows_a_crash() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.nodes[&1].status().leader.unwrap();
    let follower = leader % 3 + 1;

    drop(cluster.nodes.remove(&leader));
    eventually(async || cluster.nodes[&follower].why().await.reports.len() == 2).await;

    assert_exit(sixbells(&["wait-to-stop", &cluster.addrs[&follower], "--timeout", "2"]), 1);
}
