//! Tests that a final write is on every member's disk, and that `read_stable` shows only those.

use sixbells::{Error, Settled, why::Cause};

use crate::support::{EventualCluster, eventually, sleep_secs};

/// Starts a cluster with a final balance of 90, in which node 1 can respond to its peers, but
/// cannot call them. Its closed timestamps then reach them, but its writes do not.
async fn cluster_with_one_way_links() -> EventualCluster {
    let cluster = EventualCluster::start_paused().await;
    cluster.pay(1, 10).await.unwrap();
    cluster.converge().await;
    cluster.traffic.blocked.lock().unwrap().extend([(1, 2), (1, 3)]);
    cluster
}

#[tokio::test(start_paused = true)]
async fn write_is_final_only_once_it_survives_the_loss_of_a_disk() {
    let mut cluster = cluster_with_one_way_links().await;
    let receipt = cluster.nodes[&1].write_with_receipt(20).await.unwrap();
    sleep_secs(2).await;
    assert_eq!(cluster.nodes[&1].read_stable(&()), Ok(90));

    cluster.traffic.blocked.lock().unwrap().clear();
    assert_eq!(receipt.settled().await, Ok(Settled::Final));

    drop(cluster.nodes.remove(&1));
    cluster.replace(1, 4).await;
    cluster.converge().await;
    assert_eq!(cluster.nodes[&4].read_stable(&()), Ok(70));
}

#[tokio::test(start_paused = true)]
async fn why_names_the_member_that_lacks_a_write() {
    let cluster = cluster_with_one_way_links().await;
    cluster.pay(1, 20).await.unwrap();
    sleep_secs(5).await;

    let why = cluster.nodes[&3].why().await;
    let [finding] = &why.findings[..] else { panic!("{why}") };
    assert_eq!(finding.cause, Cause::BrokenLink);
    assert!(finding.summary.starts_with("Node 2 lacks writes that node 1 has"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn new_node_serves_no_stable_read_until_it_has_heard_from_every_member() {
    let mut cluster = EventualCluster::start_paused().await;
    assert_eq!(cluster.nodes[&2].read_stable(&()), Ok(100), "a fresh cluster responds");
    cluster.pay(1, 10).await.unwrap();
    cluster.converge().await;

    cluster.replace_member(2, 4).await;
    cluster.shut_down(3).await;
    cluster.start_node(4).await;
    eventually("node 1 has responded", || cluster.nodes[&4].status().waits_for == Some(3)).await;
    let error = cluster.nodes[&4].read_stable(&()).unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && error.is_retryable(), "{error}");

    cluster.start_node(3).await;
    cluster.converge().await;
    assert_eq!(cluster.nodes[&4].read_stable(&()), Ok(90));
}
