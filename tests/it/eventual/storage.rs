//! In eventual mode, `why` reports storage problems until they are resolved.

use sixbells::why::Cause;

use crate::support::{EventualCluster, NodeStorage, eventually, sleep_secs};

/// Checks that node 3 raises a warning, and that node 1 diagnoses a full disk from it.
async fn assert_reported(trio: &EventualCluster, warning: &str) {
    eventually(warning, || trio.nodes[&3].status().warnings.concat().contains(warning)).await;
    let why = trio.nodes[&1].why().await;
    assert!(why.findings.iter().any(|finding| finding.cause == Cause::FullDisk), "{why}");
}

async fn assert_resolved(trio: &EventualCluster) {
    eventually("no warnings", || trio.nodes[&3].status().warnings.is_empty()).await;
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

    // On a new disk, the node needs a snapshot from a peer.
    trio.isolate(3);
    trio.restart_on(3, NodeStorage::default()).await;

    gate.set_full(true);
    trio.network.heal();
    assert_reported(&trio, "the snapshot from node").await;
    gate.set_full(false);
    assert_resolved(&trio).await;
}
