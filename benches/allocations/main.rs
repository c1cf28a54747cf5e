//! Counts the allocations per remote write in the client, the leader and a follower.
//!
//! ```sh
//! cargo bench -p sixbells-gauge --bench allocations
//! ```
//!
//! The nodes are real processes with real disks, and reallocations count too. The counts include
//! the application's own: creating each value in the client, and decoding it on every node. Under
//! load, many writes share the cost of a log entry, so run this on an idle machine.
//!
//! This is a separate program, because counting would slow down the other benchmarks.

use std::alloc::System as SystemAllocator;

use anyhow::{bail, ensure};
use clap::Parser;
use sixbells::{LogEngine, Mode};
use sixbells_gauge::{
    ConfigOverrides, Keys, OpKind, Plan, Setup, Sixbells, StopCondition, System, allocation_count,
    drive, first_write, preload, serve, until_signal,
};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<SystemAllocator> = &INSTRUMENTED_SYSTEM;

const NODES: usize = 3;

/// Count the allocations per remote write.
#[derive(Parser)]
struct Arguments {
    #[arg(long, hide = true)]
    node: Option<String>,
    /// Ignored. Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    match Arguments::parse().node {
        Some(spec) => serve(&spec).await,
        None => until_signal(run()).await,
    }
}

async fn run() -> anyhow::Result<()> {
    let limits = ConfigOverrides::default();
    let setup =
        Setup { nodes: NODES, mode: Mode::Strong, engine: LogEngine::Wal, limits, tls: false };
    let mut cluster = Sixbells::start(setup)?;
    first_write(&cluster.connect_any().await?, cluster.spawned()).await?;
    let leader = cluster.leader().await?;

    println!("allocations per write, with three nodes and 128-byte values");
    println!("callers    client    leader  follower");
    for (clients, writes) in [(1, 2_000), (256, 200_000)] {
        let keys = Keys::below(10_000);
        let until = StopCondition::Requests(writes);
        let plan = Plan { verb: OpKind::Write, clients, value_bytes: 128, keys, rate: None, until };
        preload(&cluster, &plan).await?;

        let before = counts(&mut cluster, leader).await?;
        if let Some(error) = drive(&cluster, &plan).await?.first_error {
            bail!("a write failed: {error}");
        }
        let after = counts(&mut cluster, leader).await?;

        print!("{clients:>7}");
        for (before, after) in before.into_iter().zip(after) {
            print!("{:>10.1}", (after - before) as f64 / writes as f64);
        }
        println!();
    }
    cluster.processes().kill_all().await
}

/// Returns the allocations so far of the client, the leader and a follower.
async fn counts(cluster: &mut Sixbells, leader: usize) -> anyhow::Result<[usize; 3]> {
    cluster.wait_for_replication().await?;
    ensure!(cluster.leader().await? == leader, "the leader changed; retry on an idle machine");
    Ok([
        allocation_count(),
        cluster.allocation_count(leader).await?,
        cluster.allocation_count((leader + 1) % NODES).await?,
    ])
}
