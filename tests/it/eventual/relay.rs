//! Tests that eventual mode sends each operation once, and relays around broken links.

use std::time::Duration;

use futures_util::future::join_all;
use sixbells::{
    ErrorCode, Settled,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::Kind,
    why::Cause,
};

use crate::support::{EventualCluster, IDS, NodeStorage, assert_refused, eventually};

/// Starts a cluster in which nodes 1 and 3 can reach only node 2.
async fn hub_and_spoke() -> EventualCluster {
    let cluster = EventualCluster::start_paused().await;
    cluster.network.isolate("n1", &["n3"]);
    cluster
}

/// Withdraws 1 through every running node, and waits until all writes are final everywhere.
async fn pay_everywhere(cluster: &EventualCluster) {
    for id in cluster.nodes.keys() {
        cluster.pay(*id, 1).await.unwrap();
    }
    cluster.converge().await;
}

/// Writes through all nodes at once. Returns how many times each command was sent to a peer.
async fn count_copies(cluster: &EventualCluster) -> Vec<usize> {
    // The amounts are distinctive enough to be found in an encoded request.
    let amounts = |id: u64| (0..50).map(move |nth| 0xa1b2_c3d4_e5f6_0000 + (id << 8) + nth);
    pay_everywhere(cluster).await;
    cluster.network.delay(Duration::from_millis(3));
    let writers = IDS.map(async |id| {
        for amount in amounts(id) {
            cluster.pay(id, amount).await.unwrap_err();
            TokioRuntime::sleep(Duration::from_millis(5 + 3 * id)).await;
        }
    });
    join_all(writers).await;
    cluster.converge().await;
    let requests = cluster.traffic.requests(Kind::Sync);
    let copies = |amount: u64| {
        let windows = requests.iter().flat_map(|request| request.body.windows(8));
        windows.filter(|bytes| *bytes == amount.to_be_bytes()).count()
    };
    IDS.into_iter().flat_map(amounts).map(copies).collect()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn healthy_cluster_sends_each_operation_once_to_each_peer() {
    let cluster = EventualCluster::start_paused().await;
    assert_eq!(count_copies(&cluster).await, [2; 150]);
}

/// Node 2 omits the write of node 1, because it does not know yet that the link has failed.
#[tokio::test(start_paused = true)]
async fn write_never_arrives_before_one_that_its_author_had_seen() {
    let cluster = EventualCluster::start_paused().await;
    pay_everywhere(&cluster).await;
    cluster.network.isolate("n1", &["n3"]);
    let funds = |id: u64| cluster.funds(id);
    cluster.pay(1, 10).await.unwrap();
    while funds(2).await != 87 {
        TokioRuntime::sleep(Duration::from_millis(1)).await;
    }
    cluster.pay(2, 1).await.unwrap();
    while funds(3).await != 86 {
        assert_ne!(funds(3).await, 96, "node 3 has only the later write");
        TokioRuntime::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn spokes_finalize_and_revoke_through_the_hub() {
    let cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    let receipts = join_all([1, 3].map(|id| cluster.nodes[&id].write_with_receipt(90))).await;
    cluster.assert_converges_to(7).await;
    let mut outcomes = Vec::new();
    for receipt in receipts {
        outcomes.push(matches!(receipt.unwrap().settled().await.unwrap(), Settled::Final));
    }
    outcomes.sort_unstable();
    assert_eq!(outcomes, [false, true], "exactly one withdrawal is revoked");
}

#[tokio::test(start_paused = true)]
async fn why_tells_a_relayed_member_from_a_stopped_one() {
    let mut cluster = hub_and_spoke().await;
    for (id, other) in [(1, 3), (3, 1)] {
        let is_relayed = || cluster.nodes[&id].status().relayed == [(other, 2)].into();
        eventually("the status names the relay", is_relayed).await;
    }
    let causes = async |cluster: &EventualCluster, id: u64| -> Vec<Cause> {
        cluster.nodes[&id].why().await.findings.iter().map(|finding| finding.cause).collect()
    };
    for id in IDS {
        assert_eq!(causes(&cluster, id).await, [Cause::BrokenLink], "node {id}");
    }
    cluster.shut_down(3).await;
    eventually("the relay has ended", || cluster.nodes[&1].status().relayed.is_empty()).await;
    assert_eq!(causes(&cluster, 1).await, [Cause::MemberDown]);
}

#[tokio::test(start_paused = true)]
async fn why_warns_that_a_spoke_may_be_running_behind_a_stopped_hub() {
    let mut cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    cluster.shut_down(2).await;
    let why = cluster.nodes[&1].why().await;
    let is_warning = |text: &str| text.starts_with("Node 3") && text.contains("still be running");
    assert!(why.findings.iter().any(|finding| is_warning(&finding.summary)), "{why:?}");
}

#[tokio::test(start_paused = true)]
async fn route_follows_the_working_links() {
    let mut cluster = EventualCluster::start_paused().await;
    cluster.nodes[&2].add(4, "n4").await.unwrap();
    cluster.start_node(4).await;
    for (unreachable, relay) in [("n4", 2), ("n2", 4)] {
        cluster.network.heal();
        cluster.network.isolate("n3", &["n1", unreachable]);
        let is_relayed = || cluster.nodes[&1].status().relayed == [(3, relay)].into();
        eventually("the status names the relay", is_relayed).await;
        pay_everywhere(&cluster).await;
    }
    cluster.network.heal();
    let is_direct = || cluster.nodes.values().all(|node| node.status().relayed.is_empty());
    eventually("every node uses its direct links again", is_direct).await;
}

#[tokio::test(start_paused = true)]
async fn slow_relay_is_replaced_by_a_faster_one() {
    let mut cluster = EventualCluster::start_paused().await;
    cluster.nodes[&2].add(4, "n4").await.unwrap();
    cluster.start_node(4).await;
    pay_everywhere(&cluster).await;
    cluster.network.isolate("n3", &["n1", "n4"]);
    let is_relayed_by = |relay: u64| cluster.nodes[&1].status().relayed == [(3, relay)].into();
    eventually("node 2 relays", || is_relayed_by(2)).await;
    cluster.traffic.delays.lock().unwrap().insert((2, 3), Duration::from_millis(200));
    cluster.network.heal();
    cluster.network.isolate("n3", &["n1"]);
    eventually("node 4 relays", || is_relayed_by(4)).await;
}

/// From the spoke, the address may lead to another process than it does from the hub.
#[tokio::test(start_paused = true)]
async fn return_to_the_direct_link_repeats_the_handshake() {
    let cluster = hub_and_spoke().await;
    let has_relay = |id: u64| !cluster.nodes[&id].status().relayed.is_empty();
    eventually("the spokes use the hub", || has_relay(1) && has_relay(3)).await;
    pay_everywhere(&cluster).await;
    let has_cluster_id = || cluster.nodes.values().all(|node| node.status().number != 0);
    eventually("no node needs a handshake to learn the cluster ID", has_cluster_id).await;
    cluster.traffic.handshakes.lock().unwrap().clear();
    cluster.network.heal();
    eventually("the spokes use their link", || !has_relay(1) && !has_relay(3)).await;
    pay_everywhere(&cluster).await;
    let handshakes = cluster.traffic.handshakes.lock().unwrap();
    assert!(handshakes.contains(&(1, 3)) && handshakes.contains(&(3, 1)), "{handshakes:?}");
}

#[tokio::test(start_paused = true)]
async fn relay_does_not_bypass_a_rejected_certificate() {
    let cluster = EventualCluster::start_paused().await;
    pay_everywhere(&cluster).await;
    let final_before = cluster.final_count(1);
    let assert_stays_blocked = async || {
        // Let the clock pass the last closed timestamp of node 3, which could cover the write.
        TokioRuntime::sleep(Duration::from_millis(100)).await;
        cluster.pay(1, 1).await.unwrap();
        TokioRuntime::sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.nodes[&1].status().relayed, [].into());
        assert_eq!(cluster.final_count(1), final_before);
    };
    cluster.traffic.untrusted.lock().unwrap().extend([(1, 3), (3, 1)]);
    assert_stays_blocked().await;

    // A timeout says nothing about the certificate.
    cluster.network.isolate("n1", &["n3"]);
    cluster.traffic.untrusted.lock().unwrap().clear();
    assert_stays_blocked().await;
}

/// The outages end at different points between two searches for a route.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn relaying_resumes_after_a_certificate_is_accepted_again() {
    for outage_ms in (1_000..1_250).step_by(25) {
        let cluster = EventualCluster::start_paused().await;
        cluster.traffic.untrusted.lock().unwrap().extend([(1, 3), (3, 1)]);
        TokioRuntime::sleep(Duration::from_millis(outage_ms)).await;
        cluster.traffic.untrusted.lock().unwrap().clear();
        TokioRuntime::sleep(Duration::from_secs(1)).await;
        cluster.network.isolate("n1", &["n3"]);
        let has_relay = |id: u64| !cluster.nodes[&id].status().relayed.is_empty();
        eventually("the spokes use the hub", || has_relay(1) && has_relay(3)).await;
    }
}

/// Each node can open connections only to the next one, as behind a firewall.
#[tokio::test(start_paused = true)]
async fn writes_become_final_in_a_one_way_ring() {
    let mut cluster = EventualCluster::start_paused().await;
    cluster.traffic.blocked.lock().unwrap().extend([(2, 1), (3, 2), (1, 3)]);
    pay_everywhere(&cluster).await;
    cluster.restart(3).await;
    pay_everywhere(&cluster).await;
    cluster.assert_converges_to(94).await;
}

#[tokio::test(start_paused = true)]
async fn spoke_changes_the_membership_but_cannot_remove_a_running_spoke() {
    let mut cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    for refusal in [cluster.nodes[&1].remove(3).await, cluster.nodes[&1].recover([3]).await] {
        assert_refused(&refusal.unwrap_err(), ErrorCode::NotNow);
    }
    cluster.nodes[&1].add(4, "n4").await.unwrap();
    cluster.network.isolate("n4", &["n1", "n3"]);
    cluster.start_node(4).await;
    pay_everywhere(&cluster).await;
}

/// Node 1 gets the writes of node 4 later than node 3 does, so it is never as far as node 3.
#[tokio::test(start_paused = true)]
async fn drain_does_not_wait_for_a_relayed_peer_to_get_other_members_writes() {
    let mut cluster = hub_and_spoke().await;
    cluster.network.isolate("n4", &["n1", "n2"]);
    cluster.nodes[&2].add(4, "n4").await.unwrap();
    cluster.start_node(4).await;
    pay_everywhere(&cluster).await;

    let load = async {
        loop {
            cluster.pay(4, 0).await.unwrap();
            TokioRuntime::sleep(Duration::from_millis(5)).await;
        }
    };

    let drain = async {
        TokioRuntime::sleep(Duration::from_millis(500)).await;
        let drained = cluster.nodes[&3].hand_over(Duration::from_mins(1));
        TokioRuntime::timeout(Duration::from_secs(3), drained).await
    };

    tokio::select! {
        () = load => {}
        drained = drain => assert!(drained.unwrap()),
    }
}

/// Each spoke must learn that the other is leaving, or both would rely on the other's copy.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn members_that_drain_behind_a_relay_do_not_rely_on_each_other() {
    let cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    let drains = IDS.map(|id| cluster.nodes[&id].hand_over(Duration::from_secs(5)));
    assert_ne!(join_all(drains).await, [true; 3]);
    for id in [1, 3] {
        assert!(!cluster.nodes[&id].hand_over(Duration::from_secs(5)).await, "node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn finality_resumes_after_each_node_restarts() {
    let mut cluster = hub_and_spoke().await;
    for id in IDS {
        cluster.restart(id).await;
        pay_everywhere(&cluster).await;
    }
    cluster.assert_converges_to(91).await;
}

#[tokio::test(start_paused = true)]
async fn new_cluster_forms_without_a_link_between_the_spokes() {
    let mut cluster = hub_and_spoke().await;
    for id in IDS {
        cluster.shut_down(id).await;
        cluster.storage.insert(id, NodeStorage::default());
    }
    for id in IDS {
        cluster.start_node(id).await;
    }
    pay_everywhere(&cluster).await;
    let has_cluster_id = || cluster.nodes.values().all(|node| node.status().number != 0);
    eventually("every node has the cluster ID", has_cluster_id).await;
}

/// The new member extends the network to the chain 1, 2, 3, 4.
#[tokio::test(start_paused = true)]
async fn new_member_joins_through_one_neighbour() {
    let mut cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    cluster.network.isolate("n4", &["n1", "n2"]);
    cluster.nodes[&2].add(4, "n4").await.unwrap();
    cluster.start_node(4).await;
    pay_everywhere(&cluster).await;
    assert_eq!(cluster.nodes[&4].read_stable(&()).unwrap(), 93);
}

/// A member that has seen a disk only through a relay must still have recorded it.
#[tokio::test(start_paused = true)]
async fn spoke_refuses_an_empty_disk_of_another_spoke() {
    let mut cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    cluster.network.isolate("n4", &["n1"]);
    cluster.replace(3, 4).await;
    cluster.shut_down(2).await;

    cluster.network.heal();
    cluster.restart_on(4, NodeStorage::default()).await;
    eventually("node 4 stops", || cluster.nodes[&4].status().fault.is_some()).await;
    assert!(cluster.nodes[&4].stopped().await.contains("members replace"));
}

/// The first route is found before the first exchange with the slow hub has ended.
#[tokio::test(start_paused = true)]
async fn spoke_keeps_its_first_route_through_a_slow_hub() {
    let mut cluster = EventualCluster::start_paused().await;
    pay_everywhere(&cluster).await;
    cluster.shut_down(3).await;
    cluster.traffic.blocked.lock().unwrap().insert((3, 1));
    cluster.traffic.delays.lock().unwrap().insert((3, 2), Duration::from_millis(200));
    cluster.start_node(3).await;
    // The status lists a route once it has lasted for a second.
    TokioRuntime::sleep(Duration::from_millis(1_400)).await;
    assert_eq!(cluster.nodes[&3].status().relayed, [(1, 2)].into());
}

/// After its restart, node 1 cannot tell the clone from the real member, which is partitioned. If
/// it trusted the clone's closed timestamp, it would finalize past the real member's write.
#[tokio::test(start_paused = true)]
async fn hub_does_not_relay_for_a_clone() {
    let mut cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    let copy = cluster.storage[&3].copy();
    cluster.network.isolate("n3", &["n2", "n5"]);
    cluster.network.isolate("n5", &["n1"]);
    cluster.pay(3, 10).await.unwrap();
    let real = cluster.nodes.remove(&3).unwrap();
    cluster.restart(1).await;
    cluster.storage.insert(3, copy);
    cluster.start_node_at(3, "n5").await;
    cluster.pay(1, 1).await.unwrap();
    TokioRuntime::sleep(Duration::from_secs(5)).await;
    assert_eq!(IDS.map(|id| cluster.final_count(id)), [real.status().stable; 3]);

    drop(cluster.nodes.insert(3, real));
    cluster.network.heal();
    cluster.assert_converges_to(86).await;
}

/// The members stay the same, so no digest reveals the change to the hub.
#[tokio::test(start_paused = true)]
async fn new_address_of_a_spoke_reaches_the_hub() {
    let mut cluster = hub_and_spoke().await;
    pay_everywhere(&cluster).await;
    cluster.shut_down(3).await;
    eventually("the relay has ended", || cluster.nodes[&1].status().relayed.is_empty()).await;
    cluster.network.isolate("n1", &["n5"]);
    cluster.nodes[&1].add(3, "n5").await.unwrap();
    cluster.start_node_at(3, "n5").await;
    pay_everywhere(&cluster).await;
}
