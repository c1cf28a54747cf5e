//! Tests that a consumer that resumes from its saved number never silently skips a revocation.

use std::time::Duration;

use sixbells::{
    Config, Error, ErrorCode,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogStore,
};

use crate::support::{EventualCluster, assert_refused_with, eventually, sleep_secs};

/// Makes node 2 revoke `count` responses.
async fn revoke(cluster: &EventualCluster, count: usize) {
    cluster.converge().await;
    cluster.pay(2, 0).await.unwrap();
    cluster.converge().await;

    cluster.isolate(2);
    cluster.pay(1, 1).await.unwrap();
    // After a crash, timestamps run up to a second ahead.
    sleep_secs(2).await;
    for _ in 0..count {
        cluster.pay(2, 1).await.unwrap();
    }

    cluster.network.heal();
    cluster.converge().await;
}

/// Returns the numbers of node 2's notices after `number`.
async fn notices_after(cluster: &EventualCluster, number: u64) -> Result<Vec<u64>, Error> {
    let mut feed = cluster.nodes[&2].revoked_answers(number);
    let mut numbers = Vec::new();
    while let Ok(notice) = TokioRuntime::timeout(Duration::from_millis(10), feed.next()).await {
        numbers.push(notice?.number);
    }
    Ok(numbers)
}

async fn last_notice(cluster: &EventualCluster) -> u64 {
    notices_after(cluster, 0).await.unwrap().pop().unwrap()
}

/// Revokes more responses than the rollback has lost, and resumes from the lost notice `saved`.
async fn assert_cannot_resume(cluster: &EventualCluster, saved: u64) {
    revoke(cluster, 3).await;
    let error = notices_after(cluster, saved).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NoLongerKept, "resume from");
    assert_eq!(notices_after(cluster, 0).await.unwrap().len(), 1 + 3);
}

#[tokio::test(start_paused = true)]
async fn consumer_resumes_across_a_restart() {
    let mut cluster = EventualCluster::start_paused().await;
    revoke(&cluster, 1).await;
    let saved = last_notice(&cluster).await;

    cluster.restart(2).await;
    revoke(&cluster, 2).await;
    assert_eq!(notices_after(&cluster, saved).await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_a_running_node_does_not_reuse_numbers() {
    let mut cluster = EventualCluster::start_paused().await;
    revoke(&cluster, 1).await;
    let copy = cluster.storage[&2].copy();
    revoke(&cluster, 2).await;
    let saved = last_notice(&cluster).await;

    cluster.restart_on(2, copy).await;
    assert_cannot_resume(&cluster, saved).await;
}

/// No peer can tell the node about its rollback, and a later purge rewrites its log.
#[tokio::test(start_paused = true)]
async fn copy_that_is_restored_while_cut_off_does_not_reuse_numbers() {
    let config = Config { snapshot_entries: 150, ..Config::default() };
    let mut cluster = EventualCluster::start(config).await;
    revoke(&cluster, 1).await;
    let copy = cluster.storage[&2].copy();
    cluster.restart(2).await;
    revoke(&cluster, 2).await;
    let saved = last_notice(&cluster).await;

    cluster.isolate(2);
    cluster.restart_on(2, copy).await;
    sleep_secs(2).await;
    for _ in 0..300 {
        cluster.pay(1, 0).await.unwrap();
    }
    cluster.network.heal();
    eventually("the log is purged", || cluster.storage[&2].log.state().purged.is_some()).await;

    cluster.restart(2).await;
    assert_cannot_resume(&cluster, saved).await;
}
