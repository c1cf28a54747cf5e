//! Measures how long `catch_panics` pauses writes after a panic, an election and a table checkpoint.
//!
//! The pause is the CPU time of a copy, so the three nodes need no real disk or network. Only a
//! checkpoint needs files, so it is measured on a single node.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use sixbells::{ErrorCode, MemoryCluster, Node, Table};

const VALUE_BYTES: usize = 128;
const KEYS: usize = (16 << 20) / VALUE_BYTES;
const ROUNDS: usize = 9;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    map: BTreeMap<usize, String>,
    table: Table<u64, u64>,
}

#[sixbells::state_machine]
impl Store {
    pub(crate) fn fill(&mut self, keys: usize) {
        self.table.insert(0, 0);
        self.map.extend((0..keys).map(|key| (key, format!("{key:0VALUE_BYTES$}"))));
    }

    pub(crate) fn fail(&mut self) {
        std::panic::resume_unwind(Box::new("an intended panic"));
    }
}

async fn pauses_after_checkpoints() -> anyhow::Result<Vec<Duration>> {
    let dir = tempfile::tempdir()?;
    let builder = Node::<Store>::builder(1).peers([(1, "127.0.0.1:0")]).data_dir(dir.path());
    let node = builder.catch_panics(true).start().await?;
    let store = StoreHandle::from(node.handle());
    store.fill(KEYS).await?;

    let mut pauses = Vec::new();
    for _ in 0..ROUNDS {
        node.snapshot().await?;
        let started = Instant::now();
        store.fill(1).await?;
        pauses.push(started.elapsed());
    }
    node.shutdown().await;
    Ok(pauses)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let after_checkpoint = pauses_after_checkpoints().await?;

    let cluster = MemoryCluster::<Store>::start_with(|node| node.catch_panics(true)).await?;
    let store = StoreHandle::from(cluster.client());
    store.fill(KEYS).await?;

    let mut after_panic = Vec::new();
    let mut after_election = Vec::new();
    for _ in 0..ROUNDS {
        // Each round has another leader, so that no leader sees a flood of panics.
        let leader = cluster.leader().await? % 3 + 1;
        cluster.node(leader).transfer_leadership(leader).await?;
        let store = StoreHandle::from(cluster.node(leader).handle());
        let started = Instant::now();
        store.fill(1).await?;
        after_election.push(started.elapsed());

        let started = Instant::now();
        anyhow::ensure!(store.fail().await.is_err_and(|error| error.code() == ErrorCode::Panicked));
        store.fill(1).await?;
        after_panic.push(started.elapsed());
    }

    for (event, mut pauses) in [
        ("a panic", after_panic),
        ("an election", after_election),
        ("a checkpoint", after_checkpoint),
    ] {
        pauses.sort();
        println!("pause after {event}: median {:.0?} of {pauses:.0?}", pauses[ROUNDS / 2]);
    }
    Ok(())
}
