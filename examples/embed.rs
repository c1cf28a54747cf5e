//! A replicated counter on one node: `cargo run --example embed`.
//!
//! A three-node cluster uses the same API: list three peers, and run one process for each.

use serde::{Deserialize, Serialize};
use sixbells::Node;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

#[sixbells::state_machine]
impl Counter {
    pub fn add(&mut self, n: u64) -> u64 {
        self.0 = self.0.saturating_add(n);
        self.0
    }

    pub fn get(&self) -> u64 {
        self.0
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let node = Node::<Counter>::replica(["127.0.0.1:7001"]).data_dir("data/embed").start().await?;
    let counter = CounterHandle::from(node.handle());

    println!("write -> {}", counter.add(3).await?);
    println!("read  -> {}", counter.get().await?);

    node.shutdown().await;
    Ok(())
}
