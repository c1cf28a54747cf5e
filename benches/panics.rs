//! Measures how long `catch_panics` pauses writes after a panic, an election and a table checkpoint.
//!
//! The pause is the CPU time of a copy, so the three nodes need no real disk or network. Only a
//! checkpoint needs files, so it is measured on a single node.
//!
//! The state is a `BTreeMap` or an `imbl::OrdMap` of 100,000 or a million entries. Arguments select
//! cases by name, as in `btree-100000 imbl-1000000`.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use sixbells::{ErrorCode, MemoryCluster, Node, Table};

const VALUE_BYTES: usize = 128;
const ROUNDS: usize = 5;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Map {
    BTree,
    Imbl,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    btree: BTreeMap<usize, String>,
    imbl: imbl::OrdMap<usize, String>,
    table: Table<u64, u64>,
}

#[sixbells::state_machine]
impl Store {
    pub(crate) fn fill(&mut self, map: Map, keys: usize) {
        self.table.insert(0, 0);
        let entries = (0..keys).map(|key| (key, format!("{key:0VALUE_BYTES$}")));
        match map {
            Map::BTree => self.btree.extend(entries),
            Map::Imbl => self.imbl.extend(entries),
        }
    }

    pub(crate) fn fail(&mut self) {
        std::panic::resume_unwind(Box::new("an intended panic"));
    }
}

async fn pauses_after_checkpoints(map: Map, keys: usize) -> anyhow::Result<Vec<Duration>> {
    let dir = tempfile::tempdir()?;
    let builder = Node::<Store>::builder(1).peers([(1, "127.0.0.1:0")]).data_dir(dir.path());
    let node = builder.start().await?;
    let store = StoreHandle::from(node.handle());
    store.fill(map, keys).await?;

    let mut pauses = Vec::new();
    for _ in 0..ROUNDS {
        node.snapshot().await?;
        let started = Instant::now();
        store.fill(map, 1).await?;
        pauses.push(started.elapsed());
    }
    node.shutdown().await;
    Ok(pauses)
}

async fn measure(map: Map, keys: usize) -> anyhow::Result<()> {
    let after_checkpoint = pauses_after_checkpoints(map, keys).await?;

    let cluster = MemoryCluster::<Store>::start().await?;
    let store = StoreHandle::from(cluster.client());
    store.fill(map, keys).await?;

    let mut after_panic = Vec::new();
    let mut after_election = Vec::new();
    for _ in 0..ROUNDS {
        // Each round has another leader, so that no leader sees a flood of panics.
        let leader = cluster.leader().await? % 3 + 1;
        cluster.node(leader).transfer_leadership(leader).await?;
        let store = StoreHandle::from(cluster.node(leader).handle());
        let started = Instant::now();
        store.fill(map, 1).await?;
        after_election.push(started.elapsed());

        let started = Instant::now();
        anyhow::ensure!(store.fail().await.is_err_and(|error| error.code() == ErrorCode::Panicked));
        store.fill(map, 1).await?;
        after_panic.push(started.elapsed());
    }

    for (event, mut pauses) in [
        ("a panic", after_panic),
        ("an election", after_election),
        ("a checkpoint", after_checkpoint),
    ] {
        pauses.sort();
        println!("  pause after {event}: median {:.2?} of {pauses:.2?}", pauses[ROUNDS / 2]);
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Cargo passes `--bench`.
    let wanted: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    for (name, map) in [("btree", Map::BTree), ("imbl", Map::Imbl)] {
        for keys in [100_000, 1_000_000] {
            let case = format!("{name}-{keys}");
            if wanted.is_empty() || wanted.contains(&case) {
                println!("{case}");
                measure(map, keys).await?;
            }
        }
    }
    Ok(())
}
