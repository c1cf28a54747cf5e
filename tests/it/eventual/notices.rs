//! Tests that neither a consumer that resumes from its saved number, nor a member that takes over
//! notices, silently skips a revocation.

use std::time::Duration;

use sixbells::{
    Config, Error, ErrorCode,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogStore,
};

use super::operator::{crash, formed_cluster, once_unreachable, start_with_peers};
use crate::support::{EventualCluster, addr, assert_refused_with, eventually, logging, sleep_secs};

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
    notices_of(cluster, 2, number).await
}

async fn notices_of(cluster: &EventualCluster, id: u64, number: u64) -> Result<Vec<u64>, Error> {
    let mut feed = cluster.nodes[&id].revoked_answers(number);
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

/// Each entry holds the whole outbox state, which grows with restarts.
#[tokio::test(start_paused = true)]
async fn acknowledgements_share_a_log_entry_and_survive_a_restart() {
    for is_crash in [true, false] {
        let mut cluster = EventualCluster::start_paused().await;
        revoke(&cluster, 50).await;
        // Only its own log can tell node 2 about its acknowledgements.
        cluster.isolate(2);
        sleep_secs(1).await;

        let log_end = || cluster.storage[&2].log.state().last.unwrap().index;
        let before = log_end();
        let mut feed = cluster.nodes[&2].revoked_answers(0);
        for _ in 0..50 {
            feed.next().await.unwrap();
        }
        assert!(log_end() - before < 5, "{} entries", log_end() - before);

        if is_crash {
            TokioRuntime::sleep(2 * cluster.config.heartbeat).await;
            let crashed = cluster.storage[&2].crash();
            cluster.restart_on(2, crashed).await;
        } else {
            cluster.restart(2).await;
        }
        cluster.network.heal();
        sleep_secs(3).await;

        cluster.replace(2, 4).await;
        sleep_secs(3).await;
        assert_eq!(notices_of(&cluster, 1, 0).await.unwrap().len(), 1, "only the last is pending");
    }
}

/// Node 4 joins from a snapshot, and later becomes the successor of node 2.
#[tokio::test(start_paused = true)]
async fn takeover_warns_of_responses_that_a_snapshot_hid() {
    let author = 2;
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = logging::isolated(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()));
    let _log = tracing::dispatcher::set_default(&log);
    let warnings = || {
        let text = std::fs::read_to_string(file.path()).unwrap();
        let lines = text.lines().filter(|line| line.contains("might never be delivered"));
        Vec::from_iter(lines.map(str::to_owned))
    };

    let mut cluster =
        EventualCluster::start(Config { snapshot_entries: 2, ..Config::default() }).await;
    cluster.pay(author, 0).await.unwrap();
    cluster.converge().await;
    cluster.isolate(author);
    cluster.pay(3, 1).await.unwrap();
    sleep_secs(2).await;
    cluster.pay(author, 1).await.unwrap();
    cluster.network.heal();
    cluster.converge().await;
    sleep_secs(3).await;

    for (lost, id) in [(1, 4), (3, 5), (2, 6)] {
        assert_eq!(warnings(), [""; 0], "node 2 has all the responses");
        cluster.replace(lost, id).await;
        cluster.pay(id, 0).await.unwrap();
        cluster.converge().await;
    }
    assert!(warnings().concat().contains("responses that node 2 gave"), "{:?}", warnings());
}

/// Starts the founders 2, 3 and 4, and makes node 4 revoke a response.
async fn cluster_without_node_1() -> EventualCluster {
    let mut cluster = EventualCluster::new(Config::default());
    for id in [2, 3, 4] {
        start_with_peers(&mut cluster, id, &[2, 3, 4]).await;
    }
    cluster.pay(4, 0).await.unwrap();
    cluster.converge().await;
    cluster.isolate(4);
    cluster.pay(2, 1).await.unwrap();
    sleep_secs(2).await;
    cluster.pay(4, 1).await.unwrap();
    cluster.network.heal();
    cluster.converge().await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn replacement_with_the_lowest_id_is_not_a_second_successor() {
    let mut cluster = cluster_without_node_1().await;
    cluster.replace(4, 1).await;
    cluster.converge().await;

    assert_takes_over_one_notice(&cluster, 2).await;
}

/// The other members count on node 1, which first hears of the cluster after the removal.
#[tokio::test(start_paused = true)]
async fn successor_that_was_new_during_the_removal_takes_over() {
    let mut cluster = cluster_without_node_1().await;
    cluster.nodes[&2].add(1, addr(1)).await.unwrap();
    crash(&mut cluster, 4);
    once_unreachable(async || cluster.nodes[&2].recover([4]).await).await.unwrap();
    cluster.start_node(1).await;

    assert_takes_over_one_notice(&cluster, 1).await;
}

/// Node 2 knows of no write of node 4 when it succeeds that node's successor.
#[tokio::test(start_paused = true)]
async fn second_successor_takes_over_writes_that_it_receives_later() {
    let mut cluster = formed_cluster(4).await;
    cluster.isolate(2);
    cluster.isolate(4);
    cluster.pay(3, 1).await.unwrap();
    sleep_secs(2).await;
    cluster.pay(4, 1).await.unwrap();
    cluster.network.heal();
    cluster.isolate(2);
    let has_synced = || cluster.nodes[&3].status().have == cluster.nodes[&4].status().have;
    eventually("node 3 has the write of node 4", has_synced).await;

    for lost in [4, 1] {
        crash(&mut cluster, lost);
        once_unreachable(async || cluster.nodes[&2].recover([lost]).await).await.unwrap();
    }
    cluster.network.heal();

    assert_takes_over_one_notice(&cluster, 2).await;
}

async fn assert_takes_over_one_notice(cluster: &EventualCluster, successor: u64) {
    let mut feed = cluster.nodes[&successor].revoked_answers(0);
    let notice = TokioRuntime::timeout(Duration::from_mins(1), feed.next()).await;
    assert_eq!(notice.expect("the successor delivers a notice").unwrap().receipt.node(), 4);

    for (id, node) in cluster.nodes.iter().filter(|(id, _)| **id != successor) {
        let mut feed = node.revoked_answers(0);
        let repeated = TokioRuntime::timeout(Duration::from_secs(3), feed.next()).await;
        assert!(repeated.is_err(), "node {id} delivers the notice too");
    }
}
