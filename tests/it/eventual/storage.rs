//! In eventual mode, `why` reports storage problems until they are resolved.

use sixbells::why::Cause;

use crate::support::{
    cluster::{NodeStorage, eventually, sleep_secs},
    eventual_cluster::{EventualCluster, IDS},
    faulty_disk::DiskFaults,
};

/// Restarts a node on a disk that `gate` controls.
async fn restart(trio: &mut EventualCluster, id: u64, gate: &DiskFaults) {
    trio.nodes.remove(&id).unwrap().shutdown().await;
    trio.gate = gate.clone();
    trio.start_node(id).await;
}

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
    let gate = DiskFaults::default();
    gate.report_free(1 << 20);
    restart(&mut trio, 3, &gate).await;
    assert_reported(&trio, "nearly full").await;
    gate.report_free(1 << 30);
    assert_resolved(&trio).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_snapshot_that_does_not_fit_on_the_disk_is_reported() {
    let mut trio = EventualCluster::start_paused().await;
    trio.config.snapshot_entries = 10;
    for id in IDS {
        restart(&mut trio, id, &DiskFaults::default()).await;
    }
    let gate = trio.gate.clone();
    gate.set_full(true);
    for _ in 0..20 {
        trio.pay(1, 0).await.unwrap();
    }
    assert_reported(&trio, "cannot take a snapshot").await;
    sleep_secs(1).await;
    gate.set_full(false);
    assert_resolved(&trio).await;

    // On a new disk, the node needs a snapshot from a peer.
    trio.storage.insert(3, NodeStorage::default());
    trio.network.isolate("c:3", &["a:1", "b:2"]);
    restart(&mut trio, 3, &gate).await;
    gate.set_full(true);
    trio.network.heal();
    assert_reported(&trio, "the snapshot from node").await;
    gate.set_full(false);
    assert_resolved(&trio).await;
}
