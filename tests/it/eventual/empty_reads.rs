//! Tests that a new node denies no final write while the member that has it is down.

use std::assert_matches;

use sixbells::{Config, Error};

use crate::support::{EventualCluster, IDS, NodeStorage, PausedRuntime, sleep_secs};

async fn assert_serves_no_reads(cluster: &EventualCluster) {
    sleep_secs(2).await;
    for node in cluster.nodes.values() {
        assert_matches!(node.handle().read(()).await, Err(Error::Unavailable(_)));
        assert_matches!(node.handle().read_local(()).await, Err(Error::Unavailable(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn empty_nodes_serve_no_reads_while_a_member_is_down() {
    let mut cluster = EventualCluster::start_paused().await;
    cluster.pay(1, 1).await.unwrap();
    cluster.converge().await;
    for id in IDS {
        cluster.shut_down(id).await;
    }

    for id in [1, 2] {
        cluster.storage.insert(id, NodeStorage::default());
        cluster.start_node(id).await;
    }

    assert_serves_no_reads(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn restored_nodes_serve_no_reads_while_a_member_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let original = EventualCluster::start_paused().await;
    original.pay(1, 1).await.unwrap();
    original.converge().await;
    original.nodes[&1].backup(&backup).await.unwrap();
    drop(original);

    let mut cluster = EventualCluster::new(Config::default());
    for id in IDS {
        assert_serves_no_reads(&cluster).await;
        let builder = cluster.builder(id).bootstrap(false).restore(&backup);
        let node = builder.start_eventual_with::<PausedRuntime>(cluster.environment(id)).await;
        cluster.nodes.insert(id, node.unwrap());
    }

    assert_eq!(cluster.funds(1).await, 99);
}
