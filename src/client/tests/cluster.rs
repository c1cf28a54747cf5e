//! Tests the client against real nodes with an in-memory network and disks, to check that both
//! sides agree on the protocol.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::{
    Config, Environment, Node,
    encoding::codec,
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
};

async fn start(id: u64, members: u64, network: &MemoryNetwork) -> Node<Sum> {
    let network = network.clone();
    let environment = Environment {
        disk: Arc::new(MemoryDisk::default()),
        log: Arc::new(MemoryLog::default()),
        transport: Box::new(move |identity| {
            network.node::<TokioRuntime>(format!("n{id}"), identity)
        }),
    };
    let peers = (1..=members).map(|id| (id, format!("n{id}")));
    let builder = Node::<Sum>::builder(id).peers(peers).config(Config::default());
    builder.start_on(environment).await.unwrap()
}

/// Eight callers share a client while the leader is isolated twice, for two seconds each time.
/// Every acknowledged command is applied once, and no caller sees an error, because a failover fits
/// within the deadline.
#[tokio::test(start_paused = true)]
async fn writes_apply_once_across_leader_changes() {
    let network = MemoryNetwork::default();
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, start(id, 3, &network).await);
    }
    let addrs = ["n1", "n2", "n3"];
    let transport = network.client::<TokioRuntime>("client", "sixbells");
    let client =
        Client::<Sum>::with_transport::<TokioRuntime>(transport, addrs, ClientConfig::default());
    let client = client.unwrap();

    let callers = futures_util::future::join_all((0..8).map(|_| async {
        let mut acknowledged = 0;
        for _ in 0..100 {
            client.write(1).await.unwrap();
            acknowledged += 1;
            TokioRuntime::sleep(ms(100)).await;
        }
        acknowledged
    }));
    let faults = async {
        for _ in 0..2 {
            TokioRuntime::sleep(ms(2_500)).await;
            let is_leader = |node: &&Node<Sum>| node.status().role == Role::Leader;
            let leader = nodes.values().find(is_leader).unwrap().status().id;
            let leader = format!("n{leader}");
            network.isolate(&leader, &[&addrs[..], &["client"]].concat());
            TokioRuntime::sleep(ms(2_000)).await;
            network.heal();
        }
    };
    let (acknowledged, ()) = tokio::join!(callers, faults);
    let acknowledged: u64 = acknowledged.into_iter().sum();
    assert_eq!(client.read(()).await, Ok(acknowledged));
    let status = client.status().await.unwrap();
    assert_eq!((status.role, status.sessions), (Role::Leader, 1));
    for node in nodes.into_values() {
        node.shutdown().await;
    }
}

/// A small command is a slice of a much larger receive buffer. The log must copy it: if it pinned
/// the buffer, a leader would use 370 MB for 130,000 commands of 128 bytes.
#[tokio::test(start_paused = true)]
async fn log_does_not_pin_receive_buffer() {
    let network = MemoryNetwork::default();
    let node = start(1, 1, &network).await;
    node.handle().read(()).await.unwrap();
    // Use the node's own limit. Otherwise it would re-encode, and thereby copy, the proposal.
    let origin = ProposalKind::Keyed { key: b"k", keys_max: Config::default().keys_max };
    let proposal = Proposal::new(1, origin, &codec::encode(&1_u64));
    let mut buffer = proposal.bytes().to_vec();
    buffer.resize(8 << 10, 0);
    let buffer = Bytes::from(buffer);
    let body = buffer.slice(..proposal.bytes().len());
    let client = network.client::<TokioRuntime>("client", "sixbells");
    let to = Peer { addr: "n1".into(), node: None, disk: None };
    let request = Message { kind: Kind::Propose, request: 1, body };
    let reply = client.call(0, &to, Lane::Client, request, ms(5_000)).await.unwrap();
    let outcome: Outcome = rpc::read_reply(&reply).unwrap();
    assert_eq!(outcome.into_response().unwrap(), codec::encode(&1_u64));
    assert!(buffer.is_unique(), "the node still references the receive buffer");
    node.shutdown().await;
}
