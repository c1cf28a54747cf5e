//! Tests `MemoryCluster`, as an application's failover tests use it.

use std::assert_matches;

use sixbells::{Error, MemoryCluster};

use crate::support::{Command, Ledger, eventually, sleep_secs};

async fn start() -> MemoryCluster<Ledger> {
    MemoryCluster::start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn nodes_keep_their_log_and_snapshot_across_a_restart() {
    let mut cluster = start().await;
    let client = cluster.client();
    client.write(Command::Add(0, 1)).await.unwrap();
    cluster.node(cluster.leader().await.unwrap()).snapshot().await.unwrap();
    client.write(Command::Add(0, 1)).await.unwrap();

    cluster.stop(1);
    cluster.stop(2);
    assert_matches!(cluster.leader().await, Err(Error::Unavailable(_)));
    for id in [3, 2, 1] {
        cluster.restart(id).await.unwrap();
    }

    assert_eq!(client.write(Command::Add(0, 1)).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_is_replaced_and_catches_up_once_healed() {
    let cluster = start().await;
    let old = cluster.leader().await.unwrap();

    cluster.isolate(old);

    assert_ne!(cluster.leader().await.unwrap(), old);
    assert_eq!(cluster.client().write(Command::Add(0, 1)).await, Ok(1));
    assert_eq!(cluster.node(old).handle().read_local(0).await, Ok(0));

    cluster.heal();

    eventually("the old leader is ready", || cluster.node(old).ready().is_ok()).await;
    assert_eq!(cluster.node(old).handle().read(0).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn cut_affects_only_its_own_link() {
    let cluster = start().await;
    let leader = cluster.leader().await.unwrap();
    let cut_off = leader % 3 + 1;

    cluster.cut(cut_off, leader);

    assert_eq!(cluster.node(leader).handle().write(Command::Add(0, 1)).await, Ok(1));
    sleep_secs(1).await;
    assert_eq!(cluster.node(cut_off).handle().read_local(0).await, Ok(0));
}
