//! Tests that neither a consumer that resumes from its saved number, nor a member that takes over
//! notices, silently skips a revocation.

use std::time::Duration;

use sixbells::{
    Config, Error, ErrorCode,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogStore,
};

use crate::support::{EventualCluster, assert_refused_with, eventually, logging, sleep_secs};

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
