//! Measures how long `catch_panics` pauses writes after a panic and after an election.
//!
//! The pause is the CPU time of a copy, so the three nodes need no real disk or network.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::{collections::BTreeMap, time::Instant};

use serde::{Deserialize, Serialize};
use sixbells::{ErrorCode, MemoryCluster};

const VALUE_BYTES: usize = 128;
const KEYS: usize = (16 << 20) / VALUE_BYTES;
const ROUNDS: usize = 9;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store(BTreeMap<usize, String>);

#[sixbells::state_machine]
impl Store {
    pub(crate) fn fill(&mut self, keys: usize) {
        self.0.extend((0..keys).map(|key| (key, format!("{key:0VALUE_BYTES$}"))));
    }

    pub(crate) fn fail(&mut self) {
        std::panic::resume_unwind(Box::new("an intended panic"));
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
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

    for (event, mut pauses) in [("a panic", after_panic), ("an election", after_election)] {
        pauses.sort();
        println!("pause after {event}: median {:.0?} of {pauses:.0?}", pauses[ROUNDS / 2]);
    }
    Ok(())
}
