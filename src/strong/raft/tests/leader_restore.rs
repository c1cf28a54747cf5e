//! A restarted leader must not resume its old term, because that can lose acknowledged writes.
//!
//! A leader replicates an entry before fsyncing it, so the followers alone can commit it. Suppose
//! that the leader then loses power, and resumes its old term without an election. It assigns the
//! same term and index to a different command. The followers take that for the entry that they
//! already have, and the state machines diverge.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Environment, Node, Role, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Journal(Vec<String>);

impl StateMachine for Journal {
    type Command = String;
    type Response = usize;
    type Query = ();
    type Answer = Vec<String>;

    fn apply(&mut self, line: String) -> usize {
        self.0.push(line);
        self.0.len()
    }

    fn query(&self, (): ()) -> Vec<String> {
        self.0.clone()
    }
}

type NodeStorages = BTreeMap<u64, (MemoryDisk, MemoryLog)>;

async fn start(storage: &NodeStorages) -> BTreeMap<u64, Node<Journal>> {
    let network = MemoryNetwork::default();
    let mut nodes = BTreeMap::new();
    for (id, (disk, log)) in storage {
        let (network, addr) = (network.clone(), format!("n{id}"));
        let environment = Environment {
            disk: Arc::new(disk.clone()),
            log: Arc::new(log.clone()),
            transport: Box::new(move |identity| network.node::<TokioRuntime>(addr, identity)),
        };
        let peers = storage.keys().map(|id| (*id, format!("n{id}")));
        let builder = Node::builder(*id).peers(peers);
        nodes.insert(*id, builder.start_on(environment).await.unwrap());
    }
    nodes
}

async fn wait_for_leader(nodes: &BTreeMap<u64, Node<Journal>>) -> u64 {
    for _ in 0..1_000 {
        let found = nodes.iter().find(|(_, node)| node.status().role == Role::Leader);
        if let Some((id, _)) = found {
            return *id;
        }
        TokioRuntime::sleep(Duration::from_millis(10)).await;
    }
    panic!("no leader was elected");
}

/// Cuts power to the cluster while the leader's disk is stalled, restarts it, and returns each
/// node's state.
async fn power_cut() -> Vec<Vec<String>> {
    let mut storage: NodeStorages =
        (1..=3).map(|id| (id, (MemoryDisk::default(), MemoryLog::new()))).collect();
    let nodes = start(&storage).await;
    let old = wait_for_leader(&nodes).await;
    nodes[&old].handle().write("opened".into()).await.unwrap();

    storage[&old].1.pause();
    nodes[&old].handle().write("acknowledged".into()).await.unwrap();
    for (_, log) in storage.values_mut() {
        *log = log.crash();
    }
    drop(nodes);

    let nodes = start(&storage).await;
    let new = wait_for_leader(&nodes).await;
    nodes[&new].handle().write("after".into()).await.unwrap();
    TokioRuntime::sleep(Duration::from_secs(5)).await;
    let mut states = Vec::new();
    for node in nodes.values() {
        states.push(node.handle().read_local(()).await.unwrap());
    }
    states
}

#[tokio::test(start_paused = true)]
async fn acknowledged_write_survives_without_leader_restore() {
    let expected = vec!["opened", "acknowledged", "after"];
    assert_eq!(power_cut().await, vec![expected.clone(), expected.clone(), expected]);
}
