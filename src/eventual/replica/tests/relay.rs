//! Tests of omitted operations and relayed reports. Node 2 is the hub between nodes 1 and 3.

use super::safety::{NOW, accept, finalize, new_replica, replicas};
use crate::{
    eventual::replica::{
        PeerHandshake, Replica,
        batch::RelayTimer,
        digest::SyncDigest,
        hlc::HlcTimestamp,
        relay::{NodeFacts, RELAY_PROTOCOL, RelayExt},
    },
    status::eventual::{ReplicaId, VersionVector},
    transport::rpc::SchemaFingerprints,
};

const FACTS: NodeFacts = NodeFacts {
    app_version: 0,
    schemas: SchemaFingerprints { command: 0, state: 0, history: 0 },
    protocol_version: RELAY_PROTOCOL,
    has_cluster_id: true,
};

/// Performs the handshake of `local` with `remote`.
fn shake_hands(local: &mut Replica, remote: &Replica) {
    let handshake = PeerHandshake {
        author: remote.author,
        disk_id: remote.disk_id,
        app_version: Some(0),
        has_cluster_id: Some(true),
        op_counts: Vec::new(),
        version_vector: VersionVector::new(),
        protocol_version: RELAY_PROTOCOL,
    };
    local.on_handshake(remote.author.node, handshake).unwrap();
    local.record_clock_sample(remote.author.node, NOW, NOW, NOW);
}

/// Links a spoke to the hub, and to no other node.
fn connect(spoke: &mut Replica, hub: &mut Replica) {
    shake_hands(spoke, hub);
    shake_hands(hub, spoke);
    spoke.record_reachability(4 - spoke.author.node, false);
}

fn request(from: &mut Replica, to: u64, wall_ms: u64) -> (SyncDigest, RelayExt) {
    (from.next_digest(wall_ms), from.relay_ext_for(to, FACTS, 0))
}

fn deliver(to: &mut Replica, (digest, ext): (SyncDigest, RelayExt)) {
    to.on_request_digest(digest.clone(), false).unwrap();
    to.on_relay_ext(&digest, false, ext, 0).unwrap();
    finalize(to);
}

/// Exchanges sync requests without operations, until every report has made a round trip.
fn exchange([one, hub, three]: &mut [Replica; 3], wall_ms: u64) {
    for _ in 0..3 {
        deliver(hub, request(one, 2, wall_ms));
        deliver(hub, request(three, 2, wall_ms));
        deliver(one, request(hub, 1, wall_ms));
        deliver(three, request(hub, 3, wall_ms));
    }
}

fn hub_and_spoke() -> [Replica; 3] {
    let mut all = replicas(100);
    let [one, hub, three] = &mut all;
    connect(one, hub);
    connect(three, hub);
    exchange(&mut all, NOW);
    all
}

/// Returns node 3 after a restart on an empty disk.
fn replacement() -> Replica {
    let mut replica = new_replica(ReplicaId { node: 3, incarnation: 9 }, 3, 100);
    replica.disk_id = 33;
    replica
}

#[test]
fn operation_waits_for_those_that_its_batch_omits() {
    let [mut one, mut two, mut three] = replicas(100);
    let first = accept(&mut two, NOW).unwrap();
    let foreign = accept(&mut one, NOW).unwrap();
    two.receive(vec![foreign.clone()]).unwrap();
    let second = accept(&mut two, NOW).unwrap();
    let batch = two.batch_for(3, usize::MAX, 0);
    assert_eq!(batch.operations, [first.clone(), second.clone()]);
    assert_eq!(three.ready_count(&batch.dependencies), Some(1));
    three.receive(vec![foreign.clone()]).unwrap();
    assert_eq!(three.ready_count(&batch.dependencies), None);

    let overdue = two.batch_for(3, usize::MAX, 2);
    assert_eq!(overdue.operations, [first, foreign, second]);
    assert_eq!(overdue.dependencies, []);
}

#[test]
fn operation_is_overdue_only_after_the_whole_delay() {
    let mut timer = RelayTimer::new(100);
    let mut overdue_after = |sent_ms, durable_count, is_urgent| {
        timer.on_response(sent_ms, durable_count, is_urgent);
        timer.overdue_count()
    };
    assert_eq!(overdue_after(0, 5, true), 5);
    assert_eq!(overdue_after(100, 7, false), 5);
    assert_eq!(overdue_after(199, 8, false), 5);
    assert_eq!(overdue_after(200, 9, false), 7);
    assert_eq!(overdue_after(201, 10, true), 10);
}

#[test]
fn relayed_timestamp_counts_only_once_its_operations_have_arrived() {
    let mut all = hub_and_spoke();
    let earlier = accept(&mut all[2], NOW + 1).unwrap();
    accept(&mut all[0], NOW + 2).unwrap();
    exchange(&mut all, NOW + 10);
    assert_eq!(all[0].tentative().final_count(), 0);
    all[0].receive(vec![earlier]).unwrap();
    all[0].mark_durable(2);
    finalize(&mut all[0]);
    assert_eq!(all[0].tentative().final_count(), 2);
    assert_eq!(all[0].finality.disk_ids[&3], 3);
}

#[test]
fn report_of_clone_is_not_relayed() {
    let [mut one, mut hub, _three] = hub_and_spoke();
    let mut clone = new_replica(ReplicaId { node: 3, incarnation: 2 }, 3, 100);
    clone.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    clone.on_digest(one.next_digest(NOW)).unwrap();
    deliver(&mut hub, request(&mut clone, 2, NOW + 100));
    deliver(&mut one, request(&mut hub, 1, NOW + 100));
    assert!(one.highest_closed_by(3).wall_ms() <= NOW);
}

#[test]
fn new_node_waits_for_a_report_that_was_made_after_it_started() {
    let [one, mut hub, _three] = hub_and_spoke();
    let mut three = replacement();
    connect(&mut three, &mut hub);
    deliver(&mut hub, request(&mut three, 2, NOW));
    deliver(&mut three, request(&mut hub, 3, NOW));
    assert_eq!(three.peer_pending_initial_sync(), Some(1));

    // Only node 1 remembers the last closed timestamp of the old disk.
    let mut all = [one, hub, three];
    let closed = HlcTimestamp::from_wall_ms(NOW + 500);
    all[0].peers.get_mut(&3).unwrap().closed_timestamp = closed;
    exchange(&mut all, NOW);
    assert_eq!(all[2].peer_pending_initial_sync(), None);
    assert!(all[2].last_timestamp() >= closed);
}

#[test]
fn delayed_report_does_not_bring_back_a_replaced_disk() {
    let [one, mut hub, _three] = hub_and_spoke();
    let delayed = request(&mut hub, 1, NOW);
    let mut three = replacement();
    connect(&mut three, &mut hub);
    three.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    let mut all = [one, hub, three];
    exchange(&mut all, NOW + 10);
    assert_eq!(all[0].known_disk_of(3), Some(33));
    deliver(&mut all[0], delayed);
    assert_eq!(all[0].known_disk_of(3), Some(33));
}
