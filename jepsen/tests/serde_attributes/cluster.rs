//! Runs the table row cases on three nodes that flush at different times.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use sixbells::{
    Config, Environment, Node,
    runtime::TokioRuntime,
    storage::{MemoryLog, OsDisk},
    transport::memory::MemoryNetwork,
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    Outcome::{self, Preserved, Refused, Silent, Simulated},
    TABLE, judge,
    node::capture_log,
    registry::{
        Case,
        old::{Command, Registry},
    },
    strong_case,
};

const HASH_ENTRIES: u64 = 5;

fn addr(id: u64) -> String {
    format!("node-{id}:1")
}

struct Cluster {
    nodes: BTreeMap<u64, Node<Registry>>,
    logs: BTreeMap<u64, MemoryLog>,
    network: MemoryNetwork,
    dir: TempDir,
}

impl Cluster {
    async fn new() -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            logs: BTreeMap::new(),
            network: MemoryNetwork::default(),
            dir: tempfile::tempdir().unwrap(),
        };
        for id in 1..=3 {
            cluster.start(id).await;
        }
        cluster
    }

    async fn start(&mut self, id: u64) {
        let log = self.logs.entry(id).and_modify(|log| *log = log.copy()).or_default();
        let network = self.network.clone();
        let environment = Environment {
            disk: Arc::new(OsDisk::open(&self.dir.path().join(id.to_string())).unwrap()),
            log: Arc::new(log.clone()),
            transport: Box::new(move |identity| network.node::<TokioRuntime>(addr(id), identity)),
        };

        let config =
            Config { state_hash_entries: HASH_ENTRIES, log_keep_entries: 1, ..Config::default() };
        let mut builder = Node::builder(id).config(config);
        if id <= 3 {
            builder = builder.peers((1..=3).map(|id| (id, addr(id))));
        }
        self.nodes.insert(id, builder.start_on(environment).await.unwrap());
    }

    async fn write(&self, command: Command) {
        self.nodes[&1].handle().write(command).await.unwrap();
    }

    /// Waits until all nodes have matched a new state hash, and returns the row of each.
    async fn rows(&self) -> Vec<String> {
        let last = self.nodes.values().filter_map(|node| node.status().last_log_index).max();
        let mut writes = 0;
        while let Some(node) = self.nodes.values().find(|node| node.status().agreed <= last) {
            assert!(writes < 20 * HASH_ENTRIES, "{:?}", node.status());
            self.write(Command::Ping).await;
            writes += 1;
            sleep(Duration::from_millis(20)).await;
        }

        let mut rows = Vec::new();
        for node in self.nodes.values() {
            rows.push(node.handle().read(()).await.unwrap());
        }
        rows
    }
}

async fn row_outcome(case: &Case) -> Outcome {
    let mut cluster = Cluster::new().await;
    cluster.write(Command::Insert(case.clone())).await;
    let mut rows = cluster.rows().await;

    // Overwrite the row while only node 3 has it on disk.
    let is_saved = cluster.nodes[&3].snapshot().await.is_ok();
    rows.extend(cluster.rows().await);
    cluster.write(Command::Insert(case.clone())).await;
    rows.extend(cluster.rows().await);

    assert_eq!(cluster.nodes[&2].snapshot().await.is_ok(), is_saved);
    cluster.nodes.remove(&2).unwrap().shutdown().await;
    cluster.start(2).await;
    rows.extend(cluster.rows().await);

    assert_eq!(cluster.nodes[&1].snapshot().await.is_ok(), is_saved);
    cluster.start(4).await;
    let added = cluster.nodes[&1].add(4, addr(4)).await;
    assert_eq!(added.is_ok(), is_saved, "a new member needs a snapshot: {added:?}");
    if let Err(error) = added {
        assert!(error.is_definite() && error.to_string().contains("cannot be saved"), "{error}");
        cluster.nodes.remove(&4).unwrap().shutdown().await;
    }
    rows.extend(cluster.rows().await);

    for node in cluster.nodes.values() {
        node.shutdown().await;
    }
    rows.dedup();
    let [row] = &rows[..] else { return Silent };
    match judge(case, "table row", row) {
        Preserved if !is_saved => Refused,
        outcome => outcome,
    }
}

#[tokio::test(start_paused = true)]
async fn rows_do_not_depend_on_when_a_node_flushes() {
    capture_log();
    for (name, [.., row, _]) in TABLE {
        println!("case {name}");
        // No node can see a change that only a simulation finds, but none may stop over it.
        let expected = if row == Simulated { Silent } else { row };
        assert_eq!(row_outcome(&strong_case(name)).await, expected, "{name}");
    }
}
