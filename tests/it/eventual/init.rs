//! Tests `sixbells init`, and how empty nodes behave until it has run.

use std::assert_matches;

use sixbells::{Config, Error, inspect, runtime::TokioRuntime, why::Cause};

use crate::support::{
    EventualCluster, Hosts, IDS, NodeStorage, PausedRuntime, addr, eventually, sleep_secs,
};

/// Starts node `id` on its storage, as on a network: it does not bootstrap without `init`.
async fn start_node(cluster: &mut EventualCluster, id: u64) {
    let builder = cluster.builder(id).bootstrap(false);
    let node = builder.start_eventual_with::<PausedRuntime>(cluster.environment(id)).await;
    cluster.nodes.insert(id, node.unwrap());
}

async fn start(size: u64) -> EventualCluster {
    let mut cluster = EventualCluster::on(Hosts::new(size, Config::default()));
    for id in 1..=size {
        start_node(&mut cluster, id).await;
    }
    cluster
}

async fn init(hosts: &Hosts, id: u64) -> Result<(), Error> {
    let operator = hosts.network.client::<TokioRuntime>("operator", "sixbells");
    inspect::init(&*operator, addr(id)).await
}

async fn assert_all_wait(cluster: &EventualCluster) {
    sleep_secs(3).await;
    for node in cluster.nodes.values() {
        assert!(node.alive().is_ok() && !node.ready().is_ok(), "{}", node.status());
        let why = node.why().await;
        assert_eq!(why.findings[0].cause, Cause::BootstrapForbidden, "{why}");
    }

    let handle = cluster.nodes[&1].handle();
    assert_matches!(handle.read(()).await, Err(Error::Unavailable(_)));
    assert_matches!(handle.write(1).await, Err(Error::Unavailable(_)));
}

#[tokio::test(start_paused = true)]
async fn empty_nodes_wait_for_init_even_after_a_restart() {
    for size in [1, 3] {
        let mut cluster = start(size).await;
        assert_all_wait(&cluster).await;
        for id in 1..=size {
            cluster.shut_down(id).await;
            start_node(&mut cluster, id).await;
        }
        assert_all_wait(&cluster).await;

        init(&cluster, size).await.unwrap();

        assert_eq!(cluster.pay(1, 1).await, Ok(99));
        assert_matches!(init(&cluster, 1).await, Err(Error::Refused(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_without_their_volumes_wait_until_the_volumes_return() {
    let mut cluster = start(3).await;
    init(&cluster, 1).await.unwrap();
    cluster.pay(1, 1).await.unwrap();
    cluster.converge().await;

    let mut volumes = Vec::new();
    for id in IDS {
        cluster.shut_down(id).await;
        volumes.push((id, cluster.storage.insert(id, NodeStorage::default()).unwrap()));
    }
    for id in IDS {
        start_node(&mut cluster, id).await;
    }
    assert_all_wait(&cluster).await;

    for (id, volume) in volumes {
        cluster.shut_down(id).await;
        cluster.storage.insert(id, volume);
    }
    for id in IDS {
        start_node(&mut cluster, id).await;
    }
    assert_eq!(cluster.pay(2, 1).await, Ok(98));
}

#[tokio::test(start_paused = true)]
async fn init_needs_every_founder() {
    let mut cluster = start(3).await;
    cluster.shut_down(3).await;

    assert_matches!(init(&cluster, 1).await, Err(Error::Unavailable(_)));

    start_node(&mut cluster, 3).await;
    assert_all_wait(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn node_joins_a_cluster_without_operations_and_needs_no_init() {
    let mut cluster = start(1).await;
    init(&cluster, 1).await.unwrap();
    cluster.nodes[&1].add(2, addr(2)).await.unwrap();

    let builder = cluster.builder(2).peers([(1, addr(1)), (2, addr(2))]).bootstrap(false);
    let node = builder.start_eventual_with::<PausedRuntime>(cluster.environment(2)).await;
    cluster.nodes.insert(2, node.unwrap());

    eventually("node 2 is ready", || cluster.nodes[&2].ready().is_ok()).await;
    assert_eq!(cluster.pay(2, 1).await, Ok(99));
}
