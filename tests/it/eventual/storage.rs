//! In eventual mode, `why` reports storage problems until they are resolved.

use sixbells::{Config, storage::Disk, why::Cause};

use crate::support::{EventualCluster, eventually, sleep_secs};

/// Returns the warnings of the node with the highest ID.
fn warnings(trio: &EventualCluster) -> Vec<String> {
    trio.nodes.values().next_back().unwrap().status().warnings
}

/// Checks that the last node raises a warning, and that node 1 diagnoses a full disk from it.
async fn assert_reported(trio: &EventualCluster, warning: &str) {
    eventually(warning, || warnings(trio).concat().contains(warning)).await;
    let why = trio.nodes[&1].why().await;
    assert!(why.findings.iter().any(|finding| finding.cause == Cause::FullDisk), "{why}");
}

async fn assert_resolved(trio: &EventualCluster) {
    eventually("no warnings", || warnings(trio).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn low_disk_space_is_reported() {
    let mut trio = EventualCluster::start_paused().await;
    let gate = trio.use_faulty_disks();
    gate.report_free(1 << 20);
    trio.restart(3).await;
    assert_reported(&trio, "nearly full").await;
    gate.report_free(1 << 30);
    assert_resolved(&trio).await;
}

/// The node must stay alive, because it may hold the only copy of its latest writes.
#[tokio::test(start_paused = true)]
async fn deleted_data_directory_fails_readiness_but_not_liveness() {
    // A node monitors only a disk that reports its free space, as a real one does.
    let mut trio = EventualCluster::new(Config::default());
    trio.use_faulty_disks().report_free(1 << 40);
    trio.start_all().await;
    trio.pay(3, 1).await.unwrap();
    assert!(trio.nodes[&3].ready().is_ok());

    let disk = &trio.storage[&3].disk;
    for name in disk.names().unwrap() {
        disk.remove(&name).unwrap();
    }

    eventually("node 3 is not ready", || !trio.nodes[&3].ready().is_ok()).await;
    assert!(trio.nodes[&3].alive().is_ok() && trio.nodes[&1].ready().is_ok());
    let why = trio.nodes[&1].why().await;
    assert_eq!(why.findings[0].cause, Cause::LostDisk);
    assert!(why.findings[0].summary.contains("data directory of node 3"), "{why}");
    assert!(why.findings[0].next.contains("hand_over"), "{why}");
    assert!(trio.nodes[&3].handle().write(1).await.unwrap_err().is_definite());
    trio.pay(1, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_snapshot_that_does_not_fit_on_the_disk_is_reported() {
    let mut trio = EventualCluster::start_paused().await;
    trio.config.snapshot_entries = 10;
    trio.restart(1).await;
    trio.restart(2).await;
    let gate = trio.use_faulty_disks();
    trio.restart(3).await;

    gate.set_full(true);
    for _ in 0..20 {
        trio.pay(1, 0).await.unwrap();
    }
    assert_reported(&trio, "cannot take a snapshot").await;
    sleep_secs(1).await;
    gate.set_full(false);
    assert_resolved(&trio).await;

    // A new node needs a snapshot from a peer.
    trio.replace_member(3, 4).await;
    trio.network.isolate("n4", &["n1", "n2"]);
    trio.start_node(4).await;

    gate.set_full(true);
    trio.network.heal();
    assert_reported(&trio, "the snapshot from node").await;
    gate.set_full(false);
    assert_resolved(&trio).await;
}
