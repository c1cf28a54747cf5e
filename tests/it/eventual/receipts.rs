//! Tests receipts in eventual mode, which report whether a response became final or was revoked.

use std::{assert_matches, time::Duration};

use sixbells::{
    ClientConfig, Config, Error, ErrorCode, Mode, Settled,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Disk, LogStore},
};

use crate::support::{EventualCluster, IDS, assert_refused_with, eventually};

fn eventual_config() -> ClientConfig {
    ClientConfig { mode: Mode::Eventual, ..ClientConfig::default() }
}

/// Both sides of a partition accept a payment, but the account can cover only one of them.
#[tokio::test(start_paused = true)]
async fn receipt_reports_final_or_revoked_response() {
    let cluster = EventualCluster::start(Config::default()).await;

    cluster.isolate(3);
    let first = cluster.nodes[&1].write_with_receipt(80).await.unwrap();
    TokioRuntime::sleep(Duration::from_millis(10)).await; // Orders the payments.
    let client = cluster.client("customer", eventual_config(), &[3]);
    let second = client.write_with_receipt(70).await.unwrap();
    assert_eq!((&first.response, &second.response), (&Ok(20), &Ok(30)));

    cluster.network.heal();
    assert_eq!(first.settled().await, Ok(Settled::Final));
    let revoked = Settled::Revoked(Some(Err("insufficient funds".to_owned())));
    assert_eq!(second.settled().await, Ok(revoked.clone()));

    // Node 3 also offers the revocation notice to any caller.
    let mut notices = cluster.nodes[&3].revoked_answers(0);
    let notice = notices.next().await.unwrap();
    assert_eq!((notice.command, notice.receipt), (70, second.id()));
    // Position 57 belongs to another disk.
    let error = client.revoked_answers_of("n3", 57).next().await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NoLongerKept, "resume from");
    let mut remote_revocations = client.revoked_answers_of("n3", error.resume_from().unwrap());
    assert_eq!(remote_revocations.next().await.unwrap().command, 70);

    // A client finds the node that issued the receipt. Other nodes name that node in their error.
    let cluster_client = cluster.client("later", eventual_config(), &IDS);
    assert_eq!(cluster_client.settled(second.id()).await, Ok(revoked));
    let wrong_node_error = cluster.nodes[&1].settled(second.id()).await.unwrap_err();
    assert!(
        wrong_node_error.to_string().contains("must be checked on node 3"),
        "{wrong_node_error}"
    );
}

/// A node must remember the responses that it gave across a restart in order to detect their
/// revocation, and must remember the revocations across further restarts.
#[tokio::test(start_paused = true)]
async fn receipts_survive_restarts() {
    let mut cluster =
        EventualCluster::start(Config { snapshot_entries: 20, ..Config::default() }).await;
    cluster.isolate(3);
    cluster.pay(1, 80).await.unwrap();
    TokioRuntime::sleep(Duration::from_millis(10)).await; // Orders the payments.
    let payment = cluster.nodes[&3].write_with_receipt(70).await.unwrap().id();
    let balance_check = cluster.nodes[&3].write_with_receipt(0).await.unwrap().id();

    for round in 0..3 {
        cluster.shut_down(3).await;
        cluster.crash_storage(3);
        cluster.network.heal();
        cluster.start_node(3).await;

        let node = &cluster.nodes[&3];
        let revoked = Settled::Revoked(Some(Err("insufficient funds".to_owned())));
        assert_eq!(node.settled(payment).await, Ok(revoked), "round {round}");
        assert_matches!(node.settled(balance_check).await, Ok(Settled::Revoked(Some(Ok(20)))));
        let mut notices = node.revoked_answers(0);
        assert_eq!(notices.next().await.unwrap().receipt, payment);
        assert_eq!(notices.next().await.unwrap().receipt, balance_check);
        // Write enough to purge the log before the next restart.
        for _ in 0..300 {
            cluster.pay(1 + round % 2, 0).await.unwrap();
        }
        cluster.converge().await;
    }

    cluster.replace(3, 4).await;
    // The new node has caught up from a snapshot, which has no outcomes.
    assert_matches!(cluster.nodes[&4].settled(payment).await, Err(Error::Unavailable(_)));
}

/// Node 3 is rolled back to a copy in which a response is still tentative, after its peers have
/// finalized an order that invalidates it. Node 3 then catches up from a snapshot, which does not
/// record revocations. The receipt must fail instead of hanging or reporting the response as final.
#[tokio::test(start_paused = true)]
async fn receipt_fails_when_snapshot_hides_outcome() {
    let mut cluster =
        EventualCluster::start(Config { snapshot_entries: 20, ..Config::default() }).await;
    cluster.traffic.blocked.lock().unwrap().extend([(1, 3), (2, 3)]);
    cluster.pay(1, 80).await.unwrap();
    TokioRuntime::sleep(Duration::from_millis(10)).await; // Orders the payments.
    let receipt = cluster.nodes[&3].write_with_receipt(70).await.unwrap();
    assert_eq!(receipt.response, Ok(30));
    let copy = cluster.storage[&3].copy();

    cluster.traffic.blocked.lock().unwrap().clear();
    write_until_snapshot(&cluster).await;
    for id in [1, 2] {
        eventually("the log is purged", || cluster.storage[&id].log.state().purged.is_some()).await;
    }

    cluster.restart_on(3, copy).await;
    let outcome = cluster.nodes[&3].settled(receipt.id());
    let hidden = TokioRuntime::timeout(Duration::from_mins(1), outcome).await.unwrap();
    assert_refused_with(hidden.as_ref().unwrap_err(), ErrorCode::NoLongerKept, "snapshot");

    cluster.converge().await;
    let later = cluster.nodes[&3].write_with_receipt(0).await.unwrap();
    assert_eq!(later.settled().await, Ok(Settled::Final));
    cluster.converge().await;

    cluster.shut_down(3).await;
    cluster.crash_storage(3);
    cluster.start_node(3).await;
    assert_eq!(cluster.nodes[&3].settled(receipt.id()).await, hidden, "unchanged after a restart");
}

/// The other members refer to the issuer, so its advice must not lead back to them.
#[tokio::test(start_paused = true)]
async fn receipt_from_a_rolled_back_disk_says_that_no_member_knows() {
    let mut cluster = EventualCluster::start_paused().await;
    cluster.pay(2, 0).await.unwrap();
    let copy = cluster.storage[&2].copy();
    let receipt = cluster.nodes[&2].write_with_receipt(1).await.unwrap().id();
    cluster.converge().await;

    cluster.restart_on(2, copy).await;
    cluster.converge().await;
    let error = cluster.nodes[&2].settled(receipt).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NoLongerKept, "no member can tell");
}

/// Makes zero payments on node 1 until its snapshot covers all earlier writes.
async fn write_until_snapshot(cluster: &EventualCluster) {
    for _ in 0..400 {
        cluster.pay(1, 0).await.unwrap();
    }
    let wanted = cluster.nodes[&1].status().have.values().sum::<u64>() - 20;
    let snapshot_index = |name: &String| u64::from_str_radix(name.split('-').nth(2)?, 16).ok();
    let names = || cluster.storage[&1].disk.names().unwrap();
    eventually("a snapshot", || names().iter().filter_map(snapshot_index).max() >= Some(wanted))
        .await;
}

/// Strong mode never revokes a response, so it has no receipts.
#[tokio::test(start_paused = true)]
async fn strong_client_rejects_write_with_receipt() {
    let cluster = EventualCluster::start(Config::default()).await;
    let deadline = Duration::from_secs(5);
    let strong =
        cluster.client("strong", ClientConfig { deadline, ..ClientConfig::default() }, &[1]);
    let error = strong.write_with_receipt(1).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Misconfigured, "eventual");
    assert_eq!(IDS.len(), cluster.nodes.len());
}
