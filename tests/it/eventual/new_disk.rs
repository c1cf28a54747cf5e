//! Tests that a node ID belongs to one disk, which every member records before the node joins.

use std::{assert_matches, time::Duration};

use sixbells::{Config, Error, ErrorCode, why::Cause};

use super::operator::{crash, formed_cluster, once_unreachable, stop_reason, swap_disk};
use crate::support::{
    EventualCluster, NodeStorage, addr, assert_refused_with, eventually, sleep_secs,
};

/// Starts node `id` on an empty disk, and asserts that it is refused. Returns its own disk.
async fn assert_empty_disk_is_refused(cluster: &mut EventualCluster, id: u64) -> NodeStorage {
    let own = swap_disk(cluster, id, NodeStorage::default()).await;
    eventually("the node stops", || {
        assert!(!cluster.nodes[&id].ready().is_ok());
        cluster.nodes[&id].status().fault.is_some()
    })
    .await;
    assert_eq!(cluster.nodes[&id].why().await.findings[0].cause, Cause::LostDisk);
    let reason = stop_reason(cluster, id).await;
    assert!(reason.contains(&format!("sixbells members replace {id} ")), "{reason}");
    own
}

#[tokio::test(start_paused = true)]
async fn member_on_a_wrong_data_path_stops_and_returns_with_its_writes() {
    let mut cluster = formed_cluster(3).await;
    cluster.isolate(3);
    cluster.pay(3, 50).await.unwrap();
    crash(&mut cluster, 3);
    cluster.network.heal();

    let own = assert_empty_disk_is_refused(&mut cluster, 3).await;
    cluster.pay(1, 1).await.unwrap();

    cluster.storage.insert(3, own);
    cluster.start_node(3).await;
    cluster.assert_converges_to(48).await;
}

#[tokio::test(start_paused = true)]
async fn founder_that_is_wiped_right_after_it_joins_is_refused_by_restarted_members() {
    let mut cluster = EventualCluster::new(Config::default());
    cluster.network.delay(Duration::from_millis(30));
    cluster.start_all().await;
    for id in [1, 2] {
        crash(&mut cluster, id);
        cluster.start_node(id).await;
    }
    assert_empty_disk_is_refused(&mut cluster, 3).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_joined_later_refuses_an_empty_disk() {
    let mut cluster = formed_cluster(3).await;
    cluster.replace(1, 4).await;
    crash(&mut cluster, 2);
    cluster.restart(4).await;
    assert_empty_disk_is_refused(&mut cluster, 3).await;
}

/// The empty disk of node 3 can reach only the new node 4, which has no record of node 3 yet.
#[tokio::test(start_paused = true)]
async fn new_member_does_not_record_a_disk_that_the_others_would_refuse() {
    let mut cluster = formed_cluster(3).await;
    cluster.nodes[&1].add(4, addr(4)).await.unwrap();
    cluster.traffic.blocked.lock().unwrap().extend([(3, 1), (3, 2)]);
    let own = swap_disk(&mut cluster, 3, NodeStorage::default()).await;
    cluster.start_node(4).await;
    sleep_secs(5).await;

    swap_disk(&mut cluster, 3, own).await;
    cluster.traffic.blocked.lock().unwrap().clear();
    assert_eq!(cluster.pay(4, 1).await, Ok(98));
    cluster.assert_converges_to(98).await;
}

#[tokio::test(start_paused = true)]
async fn replaced_member_cannot_reorder_final_writes_or_get_its_id_back() {
    let mut cluster = formed_cluster(3).await;
    cluster.isolate(3);
    cluster.pay(3, 50).await.unwrap();
    crash(&mut cluster, 3);
    cluster.network.heal();

    let node = &cluster.nodes[&1];
    let refused = node.replace(3, 3, addr(3)).await.unwrap_err();
    assert_refused_with(&refused, ErrorCode::Invalid, "unused ID");
    cluster.replace(3, 4).await;
    cluster.pay(4, 1).await.unwrap();
    cluster.converge().await;

    let refused = cluster.nodes[&4].add(3, addr(3)).await.unwrap_err();
    assert_refused_with(&refused, ErrorCode::Invalid, "unused ID");
    for _ in 0..2 {
        cluster.start_node(3).await;
        let reason = stop_reason(&mut cluster, 3).await;
        assert!(reason.contains("node 3 was removed"), "{reason}");
        cluster.storage.insert(3, NodeStorage::default());
    }
    cluster.assert_converges_to(98).await;
}

#[tokio::test(start_paused = true)]
async fn new_node_joins_while_a_member_drains() {
    let mut cluster = formed_cluster(3).await;
    assert!(cluster.nodes[&2].hand_over(Duration::from_secs(5)).await);

    cluster.replace(3, 4).await;
    assert_eq!(cluster.pay(4, 1).await, Ok(98));
}

/// A joining node may vote, so that a member that it waits for can be removed.
#[tokio::test(start_paused = true)]
async fn member_that_dies_before_it_records_the_new_disk_can_be_removed() {
    let mut cluster = formed_cluster(3).await;
    cluster.replace_member(3, 4).await;
    cluster.traffic.blocked.lock().unwrap().extend([(2, 1), (2, 4)]);
    cluster.start_node(4).await;
    sleep_secs(3).await;
    crash(&mut cluster, 2);
    assert_eq!(cluster.nodes[&4].status().waits_for, Some(2));

    once_unreachable(async || cluster.nodes[&1].remove(2).await).await.unwrap();
    assert_eq!(cluster.pay(4, 1).await, Ok(98));
}

/// The members record a disk only for a process that they have reached at the member's address.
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

#[tokio::test(start_paused = true)]
async fn recovery_on_an_empty_disk_does_not_change_the_membership() {
    let mut cluster = formed_cluster(3).await;
    cluster.isolate(1);
    swap_disk(&mut cluster, 1, NodeStorage::default()).await;
    sleep_secs(3).await;
    cluster.nodes[&1].recover([3]).await.unwrap();

    cluster.network.heal();
    stop_reason(&mut cluster, 1).await;
    for node in cluster.nodes.values() {
        let status = node.status();
        assert!(status.members.len() == 3 && status.accepts_writes(), "{status}");
    }
}
