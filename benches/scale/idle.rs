//! The `idle` scenario: what a node and a shard cost while they serve no requests.
//!
//! A node is a whole process, including its tokio runtime and a Prometheus recorder. For a shard,
//! the scenario starts the nodes of further shards in this process, and divides the growth by their
//! number. A third of those nodes are leaders.

use std::{array, process, time::Duration};

use futures_util::future::{join_all, try_join_all};
use sixbells::Node;
use sixbells_gauge::{ConfigOverrides, Footprint, System, Values, free_addrs, temp_data_dir};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::{
    arguments::Arguments,
    testbed::{NODES, Testbed, mib},
};

const SHARDS: u32 = 8;

/// Long enough for tokio to end the blocking threads that served the startup.
const SETTLING_TIME: Duration = Duration::from_secs(12);

const COLUMNS: [&str; 4] = ["% of a core", "memory MiB", "threads", "descriptors"];

/// A value for each of the [`COLUMNS`].
type Cost = [f64; COLUMNS.len()];

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    // At full scale, this covers the work that a node does once a minute.
    let time = 6 * arguments.phase_duration();
    println!("\nidle: three nodes with default settings and no requests, for {time:?}");
    let mut testbed = Testbed::start(ConfigOverrides::default()).await?;
    let pids = testbed.cluster.processes().pids();
    let dir = temp_data_dir()?;

    // The first shard pays for what all shards share, such as the pages of the program.
    let mut nodes = start_shard(&dir, 0).await?;
    let (leader, follower, one_shard) = tokio::try_join!(
        cost(pids[testbed.leader], time),
        cost(pids[testbed.follower()], time),
        cost(process::id(), time),
    )?;
    testbed.shutdown().await?;

    for shard in 1..SHARDS {
        nodes.extend(start_shard(&dir, shard).await?);
    }
    let all_shards = cost(process::id(), time).await?;
    let added_nodes = (nodes.len() - NODES) as f64;
    let shard = array::from_fn(|column| (all_shards[column] - one_shard[column]) / added_nodes);
    join_all(nodes.iter().map(Node::shutdown)).await;

    println!("{:<24}{}", "", COLUMNS.map(|name| format!("{name:>13}")).concat());
    for (name, cost) in
        [("leader", leader), ("follower", follower), ("node of another shard", shard)]
    {
        println!("{name:<24}{}", cost.map(|value| format!("{value:>13.1}")).concat());
    }
    Ok(())
}

/// Starts all the nodes of a shard in this process.
async fn start_shard(dir: &TempDir, shard: u32) -> anyhow::Result<Vec<Node<Values>>> {
    let peers: Vec<(u64, String)> = (1..).zip(free_addrs(NODES)?).collect();
    let nodes = try_join_all(peers.iter().map(|(id, _)| {
        let data_dir = dir.path().join(format!("{shard}-{id}"));
        Node::<Values>::builder(*id)
            .group(shard, SHARDS)
            .data_dir(data_dir)
            .peers(peers.clone())
            .start()
    }))
    .await?;
    for node in &nodes {
        node.handle().read_with(|_| ()).await?;
    }
    Ok(nodes)
}

async fn cost(pid: u32, time: Duration) -> anyhow::Result<Cost> {
    sleep(SETTLING_TIME).await;
    let started = Instant::now();
    let before = Footprint::of(pid)?;
    sleep(time).await;
    let after = Footprint::of(pid)?;

    let cores = (after.cpu_seconds - before.cpu_seconds) / started.elapsed().as_secs_f64();
    Ok([100.0 * cores, mib(after.resident_bytes), after.threads as f64, after.open_files as f64])
}
