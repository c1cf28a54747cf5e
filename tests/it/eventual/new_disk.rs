//! Tests that every member records a new disk before it joins, so that no earlier disk can return
//! with a write that belongs before final ones.

use std::{assert_matches, time::Duration};

use sixbells::{
    Config, Error, EventualNode,
    runtime::{AsyncRuntime, TokioRuntime},
};

use super::operator::{crash, formed_cluster, once_unreachable, sleep_ms, stop_reason, swap_disk};
use crate::support::{
    Account, EventualCluster, NodeStorage, PausedRuntime, eventually, sleep_secs,
};

/// Long enough for a test to act on a node's state before its peers learn of it.
const LINK_DELAY: Duration = Duration::from_millis(30);

async fn wait_until_joined(cluster: &EventualCluster, id: u64) {
    eventually("the node joins", || cluster.nodes[&id].status().waits_for.is_none()).await;
}

/// Lets node 3 accept a write in isolation, and gives it a new disk. As soon as a later write is
/// final there, the old disk returns.
async fn assert_old_disk_cannot_reorder_final_write(mut cluster: EventualCluster) {
    cluster.isolate(3);
    cluster.pay(3, 50).await.unwrap();
    sleep_secs(1).await;
    let funds = cluster.pay(1, 1).await.unwrap();

    let old = swap_disk(&mut cluster, 3, NodeStorage::default()).await;
    cluster.network.heal();
    let is_final = || cluster.nodes[&3].read_stable(&()) == Ok(funds);
    eventually("the later write is final on the new disk", is_final).await;

    cluster.isolate(3);
    swap_disk(&mut cluster, 3, old).await;
    sleep_secs(1).await;
    cluster.network.heal();
    sleep_secs(3).await;
    for id in [1, 2] {
        assert_eq!(cluster.funds(id).await, funds, "node {id}");
    }
    let reason = stop_reason(&mut cluster, 3).await;
    assert!(reason.contains("this data directory is obsolete"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn old_disk_cannot_reorder_a_write_that_only_its_replacement_has_finalized() {
    let cluster = formed_cluster(3).await;
    cluster.network.delay(LINK_DELAY);
    assert_old_disk_cannot_reorder_final_write(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn founders_disk_that_is_lost_right_after_it_joins_cannot_return() {
    let mut cluster = EventualCluster::new(Config::default());
    cluster.network.delay(LINK_DELAY);
    cluster.start_all().await;
    assert_old_disk_cannot_reorder_final_write(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn replacement_that_is_lost_right_after_it_joins_cannot_return() {
    let mut cluster = formed_cluster(3).await;
    cluster.network.delay(LINK_DELAY);
    swap_disk(&mut cluster, 3, NodeStorage::default()).await;
    wait_until_joined(&cluster, 3).await;
    assert_old_disk_cannot_reorder_final_write(cluster).await;
}

/// The members retire a disk only for a process that they have reached at the member's address.
#[tokio::test(start_paused = true)]
async fn new_node_that_no_member_can_reach_rejects_writes_and_says_why() {
    let mut cluster = EventualCluster::new(Config::default());
    cluster.traffic.blocked.lock().unwrap().extend([(1, 3), (2, 3)]);
    for id in 1..=3 {
        cluster.start_node(id).await;
    }

    let error = cluster.nodes[&3].handle().write(1).await.unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    assert!(error.to_string().contains("node 1 can reach this node"), "{error}");

    cluster.traffic.blocked.lock().unwrap().clear();
    assert_eq!(cluster.pay(3, 1).await, Ok(99));
    cluster.assert_converges_to(99).await;
}

/// A draining member delivers no further notices, but must still record the lost disk.
#[tokio::test(start_paused = true)]
async fn new_disk_joins_while_a_member_drains() {
    let mut cluster = formed_cluster(3).await;
    assert!(cluster.nodes[&1].hand_over(Duration::from_secs(5)).await);

    swap_disk(&mut cluster, 3, NodeStorage::default()).await;
    assert_eq!(cluster.pay(3, 1).await, Ok(98));
}

fn block_only(cluster: &EventualCluster, links: &[(u64, u64)]) {
    *cluster.traffic.blocked.lock().unwrap() = links.iter().copied().collect();
}

/// Moves the process of node 3 to the isolated address "old", where it accepts a write of 50. Node 1
/// then accepts a write of 1. Returns the process.
async fn cut_off_old_process(cluster: &mut EventualCluster) -> EventualNode<Account> {
    cluster.shut_down(3).await;
    cluster.network.isolate("old", &["n1", "n2", "n3", "n4"]);
    let environment = cluster.environment_at(3, "old");
    let old = cluster.builder(3).start_eventual_with::<PausedRuntime>(environment).await;
    cluster.nodes.insert(3, old.unwrap());
    cluster.pay(3, 50).await.unwrap();
    sleep_secs(1).await;
    cluster.pay(1, 1).await.unwrap();
    cluster.nodes.remove(&3).unwrap()
}

/// Lets the `old` process reach only node 2, until its write is on the node `holder`.
async fn deliver_late_write(cluster: &EventualCluster, old: EventualNode<Account>, holder: u64) {
    cluster.network.heal();
    cluster.network.isolate("old", &["n1", "n3", "n4"]);
    let has_write = || {
        let have = cluster.nodes[&holder].status().have;
        old.status().have.iter().all(|(author, count)| have.get(author) >= Some(count))
    };
    eventually("the write arrives", has_write).await;
}

#[tokio::test(start_paused = true)]
async fn write_that_arrives_while_the_new_disk_joins_is_in_the_final_order() {
    let mut cluster = formed_cluster(3).await;
    let old = cut_off_old_process(&mut cluster).await;

    // The new disk catches up, but node 2 cannot reach it yet.
    let links_of_node_2 = [(2, 1), (2, 3)];
    block_only(&cluster, &links_of_node_2);
    cluster.storage.insert(3, NodeStorage::default());
    cluster.start_node(3).await;
    sleep_secs(3).await;
    deliver_late_write(&cluster, old, 2).await;

    let delays = links_of_node_2.map(|link| (link, Duration::from_millis(300)));
    cluster.traffic.delays.lock().unwrap().extend(delays);
    block_only(&cluster, &[]);
    cluster.assert_converges_to(48).await;
}

/// Node 4 gets the write after it has recorded the new disk, and node 2 then forgets the write.
#[tokio::test(start_paused = true)]
async fn late_write_is_in_the_final_order_if_the_member_that_passed_it_on_is_wiped() {
    let mut cluster = formed_cluster(4).await;
    let old = cut_off_old_process(&mut cluster).await;
    block_only(&cluster, &[(2, 1), (2, 3), (2, 4)]);
    cluster.storage.insert(3, NodeStorage::default());
    cluster.start_node(3).await;
    sleep_secs(3).await;

    block_only(&cluster, &[(1, 2), (1, 3), (1, 4), (2, 1), (2, 3), (4, 1), (4, 3)]);
    deliver_late_write(&cluster, old, 4).await;
    block_only(&cluster, &[(1, 2), (1, 3), (1, 4), (4, 1), (4, 2), (4, 3)]);
    swap_disk(&mut cluster, 2, NodeStorage::default()).await;
    sleep_secs(5).await;

    block_only(&cluster, &[]);
    cluster.assert_converges_to(48).await;
}

/// Otherwise the old disk would keep accepting writes, and lose some at its next handshake.
#[tokio::test(start_paused = true)]
async fn disk_that_returns_during_the_fsync_of_its_retirement_stops_at_once() {
    for return_after_ms in (400..=700).step_by(100) {
        let mut cluster = formed_cluster(2).await;
        let log = cluster.storage[&1].log.clone();
        TokioRuntime::spawn(async move {
            loop {
                log.pause();
                eventually("an fsync starts", || log.waiting() > 0).await;
                sleep_ms(200).await;
                log.resume();
            }
        });

        let old = swap_disk(&mut cluster, 2, NodeStorage::default()).await;
        sleep_ms(return_after_ms).await;
        swap_disk(&mut cluster, 2, old).await;
        sleep_secs(3).await;
        let fault = cluster.nodes[&2].status().fault;

        cluster.isolate(2);
        sleep_secs(1).await;
        cluster.network.heal();
        sleep_secs(2).await;
        assert_eq!(cluster.nodes[&2].status().fault, fault, "after {return_after_ms} ms");
    }
}

/// A joining node may vote, so that a member that it waits for can be removed.
#[tokio::test(start_paused = true)]
async fn member_that_dies_before_it_records_the_new_disk_can_be_removed() {
    let mut cluster = formed_cluster(3).await;
    cluster.traffic.blocked.lock().unwrap().extend([(2, 1), (2, 3)]);
    swap_disk(&mut cluster, 3, NodeStorage::default()).await;
    sleep_secs(3).await;
    crash(&mut cluster, 2);
    assert_eq!(cluster.nodes[&3].status().waits_for, Some(2));

    once_unreachable(async || cluster.nodes[&1].remove(2).await).await.unwrap();
    assert_eq!(cluster.pay(3, 1).await, Ok(98));
}

/// Node 4 can call the members, but they list it at another address.
#[tokio::test(start_paused = true)]
async fn new_member_at_a_wrong_address_is_diagnosed() {
    let mut cluster = formed_cluster(3).await;
    cluster.nodes[&1].add(4, "typo").await.unwrap();
    cluster.start_node(4).await;
    cluster.pay(1, 1).await.unwrap();
    sleep_secs(5).await;

    let error = cluster.nodes[&4].handle().write(1).await.unwrap_err().to_string();
    assert!(error.contains("node 1 can reach this node"), "{error}");
    let error = cluster.nodes[&4].add(4, "n4").await.unwrap_err().to_string();
    assert!(error.contains("Send the request to another member"), "{error}");
    let why = cluster.nodes[&4].why().await.to_string();
    assert!(why.contains("node 1 lists node 4 at typo") && !why.contains("bandwidth"), "{why}");

    cluster.nodes[&1].add(4, "n4").await.unwrap();
    assert_eq!(cluster.pay(4, 1).await, Ok(97));
}

/// An empty directory would retire the newer one, and lose its unreplicated writes.
#[tokio::test(start_paused = true)]
async fn obsolete_disk_advises_the_newer_one_first() {
    let mut cluster = formed_cluster(3).await;
    let old = swap_disk(&mut cluster, 3, NodeStorage::default()).await;
    wait_until_joined(&cluster, 3).await;
    cluster.isolate(3);
    cluster.pay(3, 50).await.unwrap();

    let newer = swap_disk(&mut cluster, 3, old).await;
    cluster.network.heal();
    let reason = stop_reason(&mut cluster, 3).await;
    assert!(reason.contains("restart the node on the newer directory"), "{reason}");

    cluster.storage.insert(3, newer);
    cluster.start_node(3).await;
    cluster.assert_converges_to(49).await;
}
