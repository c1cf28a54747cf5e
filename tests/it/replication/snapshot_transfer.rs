//! Tests snapshot transfers over slow or lossy links, and with a corrupt snapshot file.

use std::{
    io::{Read, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use sixbells::{
    Config,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::Disk,
    transport::{Kind, Message, RpcError},
    why::Cause,
};

use crate::support::{Call, Cluster, Traffic, eventually, intercept, sleep_secs};

/// Delays a snapshot chunk, and can drop its reply.
async fn send_chunk(
    call: Call,
    delay: Duration,
    drop_reply: impl Fn() -> bool,
) -> Result<Message, RpcError> {
    if call.request.kind != Kind::Snapshot {
        return call.send().await;
    }
    let lost = Err(RpcError::lost(&call.to, "on purpose"));
    TokioRuntime::sleep(delay.min(call.timeout)).await;
    if delay > call.timeout {
        return lost;
    }
    let reply = call.send().await;
    if drop_reply() { lost } else { reply }
}

/// Starts a cluster in which one follower is down and needs entries that were purged. Returns the
/// cluster, the leader, that follower and the cluster's traffic.
async fn cluster_with_lagging_follower(
    chunk_delay: Duration,
    drop_replies: bool,
) -> (Cluster, u64, u64, Traffic) {
    let snapshot_timeout = Duration::from_secs(20);
    let config = Config {
        snapshot_entries: u64::MAX,
        log_keep_entries: 10,
        snapshot_chunk_bytes: 64,
        snapshot_timeout,
        ..Config::default()
    };
    let mut cluster = Cluster::new(3, config);
    cluster.wrap_transport = Arc::new(move |_, inner| {
        let chunks_sent = Arc::new(AtomicU64::new(0));
        // Drop the first reply to each chunk.
        let drop_reply =
            move || drop_replies && chunks_sent.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
        intercept(inner, move |call| send_chunk(call, chunk_delay, drop_reply.clone()))
    });
    let traffic = cluster.record_traffic();
    cluster.start_all().await;

    let leader = cluster.leader().await;
    let lagging = cluster.others(leader)[0];
    cluster.crash(lagging).await;
    for key in 0..200 {
        cluster.increment(leader, key, 1).await.unwrap();
    }
    cluster.node(leader).snapshot().await.unwrap();
    eventually("the log is purged", || {
        cluster.status(leader).purged.is_some_and(|id| id.index > 100)
    })
    .await;
    (cluster, leader, lagging, traffic)
}

/// Counts the transfers that were started, by looking for the snapshot's magic bytes in the chunks.
fn transfers_started(traffic: &Traffic) -> usize {
    let has_start = |chunk: &&Message| chunk.body.windows(4).any(|bytes| bytes == b"6BSN");
    let mut chunks = traffic.requests(Kind::Snapshot);
    chunks.dedup();
    chunks.iter().filter(has_start).count()
}

/// If a lost reply restarted the transfer, a large snapshot would never arrive over a lossy link.
#[tokio::test(start_paused = true)]
async fn interrupted_transfer_resumes() {
    let (mut cluster, _, lagging, traffic) =
        cluster_with_lagging_follower(Duration::ZERO, true).await;
    sleep_secs(5).await;
    assert_eq!(transfers_started(&traffic), 0, "nothing is sent to a member that is down");
    cluster.start_node(lagging).await;
    assert_eq!(cluster.converged_value(199).await, 1);
    sleep_secs(5).await;
    assert_eq!(
        transfers_started(&traffic),
        1,
        "lost replies, even to the last chunk, do not restart the transfer"
    );
}

/// Each chunk takes longer than `append_timeout`, and the whole transfer takes longer than
/// `snapshot_timeout`.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn slow_transfer_completes_and_why_reports_progress() {
    let (mut cluster, leader, lagging, traffic) =
        cluster_with_lagging_follower(Duration::from_secs(3), false).await;
    cluster.start_node(lagging).await;
    sleep_secs(25).await;
    let why = cluster.node(leader).why().await;
    let finding = &why.findings[0];
    assert!(finding.cause == Cause::MemberBehind && finding.summary.contains("% of"), "{why}");
    sleep_secs(120).await;
    assert_eq!((cluster.converged_value(199).await, transfers_started(&traffic)), (1, 1));
}

fn corrupt_snapshot(cluster: &Cluster, node: u64) {
    let disk = &cluster.storage[&node].disk;
    let name = disk.names().unwrap().into_iter().find(|name| name.starts_with("snap")).unwrap();
    let mut bytes = Vec::new();
    disk.open(&name).unwrap().read_to_end(&mut bytes).unwrap();
    bytes[100] ^= 1;
    disk.create(&name).unwrap().write_all(&bytes).unwrap();
}

/// The leader must rebuild a corrupt snapshot instead of sending it repeatedly.
#[tokio::test(start_paused = true)]
async fn corrupt_snapshot_is_not_sent() {
    let (mut cluster, leader, lagging, traffic) =
        cluster_with_lagging_follower(Duration::ZERO, false).await;
    corrupt_snapshot(&cluster, leader);
    cluster.start_node(lagging).await;
    assert_eq!((cluster.converged_value(199).await, transfers_started(&traffic)), (1, 1));
}

/// A manual snapshot must not report success because of an up-to-date but corrupt file.
#[tokio::test(start_paused = true)]
async fn manual_snapshot_replaces_corrupt_snapshot() {
    let (mut cluster, leader, ..) = cluster_with_lagging_follower(Duration::ZERO, false).await;
    for _round in 0..2 {
        corrupt_snapshot(&cluster, leader);
        cluster.node(leader).snapshot().await.unwrap();
    }
    assert!(cluster.status(leader).warnings.iter().any(|text| text.contains("writing a new one")));
    cluster.crash(leader).await;
    cluster.start_node(leader).await;
    assert_eq!(cluster.converged_value(199).await, 1);
}
