//! Tests the merge of long backlogs after a partition, when a replay takes longer than a request's
//! timeout.

use std::time::Duration;

use futures_util::future::try_join_all;
use sixbells::{
    Config,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::Kind,
};

use crate::support::{BLOCKING_DELAY, EventualCluster, Wait, eventually};

/// The writes that each side of the partition accepts.
const BACKLOG: u64 = 1_200;

/// A backlog whose replay is long enough to run in the background, whatever the size of a batch.
const LONG_BACKLOG: u64 = 2_500;

const BATCH_BYTES: u64 = 16 << 10;

/// How long each background replay takes: more than twice `Config::append_timeout`.
const REPLAY_TIME: Duration = Duration::from_secs(5);

/// Returns a cluster in which node 1 is cut off, and nodes 1 and 2 have interleaved backlogs.
async fn partitioned_cluster(config: Config, backlog: u64) -> EventualCluster {
    let cluster = EventualCluster::start(Config { append_bytes_max: BATCH_BYTES, ..config }).await;
    for id in [1, 2] {
        cluster.pay(id, 1).await.unwrap();
    }
    cluster.converge().await;

    cluster.isolate(1);
    for _ in 0..backlog / 50 {
        for id in [1, 2] {
            let handle = cluster.nodes[&id].handle();
            try_join_all((0..50).map(|_| handle.write(0))).await.unwrap();
            TokioRuntime::sleep(Duration::from_millis(5)).await;
        }
    }
    cluster
}

fn operation_count(cluster: &EventualCluster, id: u64) -> u64 {
    cluster.nodes[&id].status().have.values().sum()
}

/// Returns the number of sync requests that were nearly full batches.
fn full_batches(cluster: &EventualCluster) -> usize {
    let requests = cluster.traffic.requests(Kind::Sync);
    requests.iter().filter(|request| request.body.len() as u64 > BATCH_BYTES * 3 / 4).count()
}

/// Opens only a slow link from node 1 to node 2, and waits until `count` batches have crossed it.
async fn heal_until_node_1_has_sent(cluster: &EventualCluster, count: usize) {
    let before = full_batches(cluster);
    cluster.traffic.blocked.lock().unwrap().extend([(2, 1), (3, 1), (1, 3)]);
    cluster.traffic.delays.lock().unwrap().insert((1, 2), Duration::from_millis(100));
    cluster.network.heal();
    eventually("node 1 sends batches", || full_batches(cluster) > before + count).await;
}

fn restore_links(cluster: &EventualCluster) {
    cluster.traffic.blocked.lock().unwrap().clear();
    cluster.traffic.delays.lock().unwrap().clear();
    cluster.network.heal();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn busy_receiver_does_not_look_like_a_slow_link() {
    let cluster = partitioned_cluster(Config::default(), LONG_BACKLOG).await;
    let total = operation_count(&cluster, 1) + LONG_BACKLOG;

    BLOCKING_DELAY.set(REPLAY_TIME);
    cluster.network.heal();
    TokioRuntime::sleep(2 * REPLAY_TIME).await;

    assert_eq!([1, 2].map(|id| operation_count(&cluster, id)), [total; 2]);
    cluster.assert_converges_to(98).await;
}

/// With a slow `apply`, even this replay would keep clients waiting for seconds.
#[tokio::test(start_paused = true)]
async fn one_early_write_is_merged_in_the_background() {
    let cluster = EventualCluster::start_paused().await;
    for id in [1, 2] {
        cluster.pay(id, 1).await.unwrap();
        cluster.converge().await;
    }
    cluster.isolate(1);
    cluster.pay(2, 1).await.unwrap();
    TokioRuntime::sleep(Duration::from_secs(1)).await;
    let handle = cluster.nodes[&1].handle();
    try_join_all((0..300).map(|_| handle.write(0))).await.unwrap();

    BLOCKING_DELAY.set(REPLAY_TIME);
    cluster.network.heal();
    TokioRuntime::sleep(REPLAY_TIME / 2).await;

    assert_eq!(cluster.funds(1).await, 98, "reads are served during the replay");
    cluster.assert_converges_to(97).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn nodes_merge_and_keep_serving_under_load() {
    let cluster = partitioned_cluster(Config::default(), BACKLOG).await;
    let backlog_end = operation_count(&cluster, 1) + BACKLOG;

    BLOCKING_DELAY.set(REPLAY_TIME);
    cluster.network.heal();
    let mut wait = Wait::new("the backlog becomes final under load");
    while [1, 2, 3].iter().any(|id| cluster.final_count(*id) < backlog_end) {
        for id in [1, 2] {
            cluster.nodes[&id].handle().write(0).await.unwrap().unwrap();
        }
        for _ in 0..10 {
            wait.tick().await;
        }
    }

    cluster.assert_converges_to(98).await;
}

/// The receiver holds less than either backlog, so the sender must wait for merges.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn backlog_that_exceeds_the_stage_is_merged_in_parts() {
    let config = Config { tentative_operations_max: 1_300, ..Config::default() };
    let cluster = partitioned_cluster(config, BACKLOG).await;
    let before = operation_count(&cluster, 2);

    BLOCKING_DELAY.set(REPLAY_TIME);
    cluster.network.heal();
    eventually("the first part is merged", || operation_count(&cluster, 2) > before).await;

    let merged = operation_count(&cluster, 2) - before;
    assert!((650..BACKLOG).contains(&merged), "{merged} writes were merged at once");
    cluster.assert_converges_to(98).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn writes_of_a_sender_that_falls_silent_are_merged() {
    let cluster = partitioned_cluster(Config::default(), BACKLOG).await;
    let before = operation_count(&cluster, 2);

    heal_until_node_1_has_sent(&cluster, 2).await;
    cluster.isolate(1);
    assert_eq!(operation_count(&cluster, 2), before, "the batches are only staged");

    eventually("node 3 gets them from node 2", || operation_count(&cluster, 3) > before).await;
    restore_links(&cluster);
    cluster.assert_converges_to(98).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn staged_writes_are_sent_again_after_the_receiver_crashes() {
    let mut cluster = partitioned_cluster(Config::default(), BACKLOG).await;
    let total = operation_count(&cluster, 1) + BACKLOG;

    heal_until_node_1_has_sent(&cluster, 2).await;
    cluster.nodes.remove(&2);
    cluster.start_node(2).await;
    restore_links(&cluster);

    cluster.assert_converges_to(98).await;
    assert_eq!(cluster.final_count(2), total);
}

/// The other members finalize without a removed member's writes, so those must never be merged.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn staged_writes_of_a_removed_member_are_dropped() {
    let config = Config { append_timeout: Duration::from_secs(5), ..Config::default() };
    let mut cluster = partitioned_cluster(config, BACKLOG).await;
    let before = operation_count(&cluster, 2);

    heal_until_node_1_has_sent(&cluster, 2).await;
    cluster.nodes.remove(&1);
    restore_links(&cluster);
    let mut wait = Wait::new("node 1 is removed");
    while cluster.nodes[&2].remove(1).await.is_err() {
        wait.tick().await;
    }
    cluster.converge().await;
    TokioRuntime::sleep(Duration::from_secs(30)).await;

    assert_eq!(cluster.nodes[&2].status().fault, None);
    assert_eq!(operation_count(&cluster, 2), before);
}

/// `applies` does not count the hashing task, so here it counts the work under the replica lock.
#[tokio::test(start_paused = true)]
async fn state_hash_after_an_outage_causes_no_replay_under_the_lock() {
    let config = Config { state_hash_entries: 500, ..Config::default() };
    let mut cluster = EventualCluster::start(config).await;
    cluster.pay(1, 1).await.unwrap();
    cluster.converge().await;

    cluster.shut_down(3).await;
    let handle = cluster.nodes[&1].handle();
    for _ in 0..BACKLOG / 50 {
        try_join_all((0..50).map(|_| handle.write(0))).await.unwrap();
    }
    let applies = cluster.nodes[&1].status().applies;

    cluster.start_node(3).await;
    cluster.converge().await;
    assert_eq!(cluster.nodes[&1].status().applies, applies);
}
