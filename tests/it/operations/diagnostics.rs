//! Regression tests for how `why`, status warnings and health checks report faults.

use std::{
    io::{Read, Write},
    time::Duration,
};

use sixbells::{
    Client, ClientConfig, Config, Why,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Disk, MemoryDisk},
    why::Cause,
};

use crate::support::{
    Cluster, Command, EventualCluster, Ledger, TcpCluster, eventually, sleep_secs,
    wait_for_finding, with_retries,
};

fn causes(why: &Why) -> Vec<Cause> {
    why.findings.iter().map(|finding| finding.cause).collect()
}

fn snapshot_file_name(disk: &MemoryDisk) -> String {
    disk.names().unwrap().into_iter().rfind(|name| name.starts_with("snapshot-")).unwrap()
}

/// Flips a bit in the middle of the snapshot.
fn corrupt_snapshot(disk: &MemoryDisk) {
    let name = &snapshot_file_name(disk);
    let mut bytes = Vec::new();
    disk.open(name).unwrap().read_to_end(&mut bytes).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    disk.create(name).unwrap().write_all(&bytes).unwrap();
}

fn small_log_config() -> Config {
    Config { snapshot_entries: 50, log_keep_entries: 10, ..Config::default() }
}

/// A stalled disk raises a warning and fails the readiness check, and later the liveness check.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn stalled_disk_fails_health_checks() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let id = cluster.others(leader)[0];
    let node = cluster.node(id);
    eventually("the node is ready", || node.ready().is_ok()).await;

    cluster.storage[&id].log.pause();
    cluster.increment(leader, 1, 1).await.unwrap();
    sleep_secs(8).await;
    assert!(node.ready().to_string().contains("the disk is stalled"), "{}", node.ready());
    assert!(node.alive().is_ok(), "a restart does not help yet");
    assert!(node.status().warnings[0].starts_with("the disk is stalled"), "{}", node.status());
    let why = cluster.node(leader).why().await;
    assert_eq!(why.findings[0].summary, format!("The disk of node {id} is stalled."));

    sleep_secs(60).await;
    assert!(!node.alive().is_ok());

    cluster.storage[&id].log.resume();
    eventually("the warnings clear", || node.ready().is_ok() && node.status().warnings.is_empty())
        .await;
}

#[tokio::test(start_paused = true)]
async fn stalled_disk_fails_health_checks_in_eventual_mode() {
    let cluster = EventualCluster::start(Config::default()).await;
    cluster.storage[&2].log.pause();
    eventually("the node reports the stall", || {
        cluster.nodes[&2].ready().to_string().contains("the disk is stalled")
    })
    .await;
    assert_eq!(cluster.nodes[&1].why().await.findings[0].cause, Cause::SlowDisk);
    cluster.storage[&2].log.resume();
    eventually("the node is ready", || cluster.nodes[&2].ready().is_ok()).await;
}

/// If the leader's snapshot is corrupt, `why` must blame the leader's disk, and the follower that
/// needs the snapshot must not report ready before it has caught up.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn leader_reports_and_rebuilds_corrupt_snapshot() {
    let mut cluster = Cluster::start(3, small_log_config()).await;
    let leader = cluster.leader().await;
    let lagging = cluster.others(leader)[0];

    cluster.crash(lagging).await;
    for key in 0..300 {
        cluster.increment(leader, key, 1).await.unwrap();
    }
    sleep_secs(30).await;

    corrupt_snapshot(&cluster.storage[&leader].disk);
    cluster.start_node(lagging).await;
    let follower = cluster.node(lagging);
    eventually("the node is ready", || follower.ready().is_ok()).await;
    assert_eq!(follower.handle().read_local(299).await, Ok(1), "a ready follower has caught up");
    let why = follower.why().await;
    assert_eq!(causes(&why), [Cause::DamagedDisk]);
    assert_eq!(why.findings[0].evidence, [format!("reported by node {leader}")]);

    cluster.power_cut();
    cluster.start_all().await;
    assert_eq!(cluster.increment(leader, 299, 1).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn eventual_node_reports_and_rebuilds_corrupt_snapshot() {
    let mut cluster = EventualCluster::start(small_log_config()).await;
    for _ in 0..120 {
        cluster.pay(1, 0).await.unwrap();
    }
    cluster.pay(1, 7).await.unwrap();
    cluster.converge().await;
    sleep_secs(1).await;
    [1, 2].iter().for_each(|id| corrupt_snapshot(&cluster.storage[id].disk));
    cluster.replace(3, 4).await;
    eventually("node 4 has caught up", || cluster.final_count(4) == cluster.final_count(1)).await;
    assert_eq!(cluster.funds(4).await, 93);
    assert!(causes(&cluster.nodes[&4].why().await).contains(&Cause::DamagedDisk));
}

/// Repeating an idempotency key is the intended use of `write_once_checked`.
#[tokio::test(start_paused = true)]
async fn repeated_idempotency_keys_are_not_reported_as_retry_storm() {
    let cluster = Cluster::start(1, Config::default()).await;
    let handle = cluster.node(cluster.leader().await).handle();
    for number in 0..200 {
        let key = format!("payment {}", number / 2);
        handle.write_once_checked(key, Command::Add(1, 1)).await.unwrap();
        TokioRuntime::sleep(Duration::from_millis(20)).await;
    }
    let why = cluster.node(1).why().await;
    assert!(why.reports[0].status.duplicates == 100 && why.findings.is_empty(), "{why}");
}

/// `why` must not report a healthy cluster while clients are being turned away.
#[tokio::test]
async fn why_reports_connection_limit() {
    let config = Config { connections_max: 1, ..Config::default() };
    let cluster = TcpCluster::<Ledger>::start(1, config).await;
    let connect = async || Client::<Ledger>::connect(&cluster.addrs, ClientConfig::default()).await;
    let first = connect().await.unwrap();
    with_retries(async || first.read(1).await).await;

    let rejected = async { connect().await.ok()?.read(1).await.ok() };
    assert_eq!(rejected.await, None);
    let why = cluster.node(1).why().await;
    let found = why.findings.iter().find(|found| found.cause == Cause::Connections);
    assert!(found.is_some_and(|found| found.summary.contains("connections_max")), "{why}");
}

/// Writes from a node whose clock is behind sort first and win every conflict, so the operator
/// needs to know about the skew.
#[tokio::test(start_paused = true)]
async fn why_reports_lagging_clock_in_eventual_mode() {
    let cluster = EventualCluster::start_with_lagging_clock().await;
    cluster.pay(1, 1).await.unwrap();
    let why = wait_for_finding(async || cluster.nodes[&1].why().await, "NTP").await;
    assert_eq!(
        why.findings[0].summary,
        "The clock of node 2 is behind most other members' clocks."
    );
}

/// An idle cluster takes no new snapshots, so without a rebuild every backup would fail or hang.
#[tokio::test(start_paused = true)]
async fn backup_rebuilds_corrupt_or_missing_snapshot() {
    let remove = |disk: &MemoryDisk| disk.remove(&snapshot_file_name(disk)).unwrap();
    for inject_fault in [corrupt_snapshot, remove] {
        let (dir, cluster) =
            (tempfile::tempdir().unwrap(), Cluster::start(1, Config::default()).await);
        let (node, file) = (cluster.node(cluster.leader().await), dir.path().join("backup"));
        with_retries(async || cluster.increment(1, 1, 1).await).await;
        eventually("cluster time is initialized", || node.status().time.is_some()).await;
        node.snapshot().await.unwrap();
        inject_fault(&cluster.storage[&1].disk);
        node.backup(&file).await.unwrap();
        assert_eq!(causes(&node.why().await), [Cause::DamagedDisk]);
    }
}
