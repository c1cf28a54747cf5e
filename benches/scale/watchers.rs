//! The `watchers` scenario: write throughput with 10,000 watches whose results never change.
//!
//! It compares no watches, watches on one shared query, and watches on distinct queries. The cases
//! alternate, to average out changes in machine speed. One in-process node is enough, because each
//! node only evaluates its own watches.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use anyhow::Context;
use futures_util::future::join_all;
use sixbells::{Handle, Node};
use sixbells_gauge::{Store, Values};
use tokio::{task::JoinSet, time::timeout};

use crate::{
    arguments::Arguments,
    testbed::{BULK_CLIENTS, VALUE_BYTES},
};

const WATCHERS: u64 = 10_000;

/// The first watched key. The load never writes to keys this high.
const FIRST_WATCHED_KEY: u64 = 1 << 32;

/// The number of measurements per case.
const ROUNDS: usize = 3;

/// How watchers choose their queries.
#[derive(Clone, Copy)]
enum WatchMode {
    Disabled,
    SharedKey(u64),
    DistinctKeys,
}

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let count = arguments.scaled(WATCHERS).max(1);
    println!("\nwatchers: {BULK_CLIENTS} writers and {count} watchers on one in-process node");
    let dir = tempfile::tempdir()?;
    let node = Node::<Values>::builder(1).data_dir(dir.path()).peers([(1, "127.0.0.1:0")]);
    let node = node.start().await?;
    let kinds = [
        ("none", WatchMode::Disabled),
        ("one query", WatchMode::SharedKey(FIRST_WATCHED_KEY)),
        ("unique queries", WatchMode::DistinctKeys),
    ];
    let mut sums = [0.0; 3];
    for _ in 0..ROUNDS {
        for ((_, mode), sum) in kinds.iter().zip(&mut sums) {
            let watching = start_watches(&node.handle(), *mode, count).await?;
            *sum += measure_write_rate(&node.handle(), arguments.phase_duration()).await?;
            drop(watching);
        }
    }
    for ((name, _), sum) in kinds.iter().zip(sums) {
        let mean = sum / ROUNDS as f64;
        println!("{name:<14} {mean:>10.0} writes/s {:>6.2}x baseline", sum / sums[0]);
    }
    node.shutdown().await;
    Ok(())
}

/// Starts `count` watches, and waits for each one's initial result.
async fn start_watches(
    values: &Handle<Values>,
    mode: WatchMode,
    count: u64,
) -> anyhow::Result<JoinSet<()>> {
    let mut watching = JoinSet::new();
    for number in 0..count {
        let key = match mode {
            WatchMode::Disabled => break,
            WatchMode::SharedKey(key) => key,
            WatchMode::DistinctKeys => FIRST_WATCHED_KEY + number,
        };
        let mut watch = values.watch(Values::get_query(key));
        watch.next().await.context("a watch returned no initial result")?;
        watching.spawn(async move { while watch.next().await.is_ok() {} });
    }
    Ok(watching)
}

/// Returns the write throughput, in writes per second.
async fn measure_write_rate(values: &Handle<Values>, phase: Duration) -> anyhow::Result<f64> {
    let done = AtomicU64::new(0);
    let writers = (0..BULK_CLIENTS).map(async |writer| {
        loop {
            values.write(Values::put_command(writer as u64, vec![7; VALUE_BYTES].into())).await?;
            done.fetch_add(1, Ordering::Relaxed);
        }
    });
    match timeout(phase, join_all(writers)).await {
        Err(_elapsed) => Ok(done.into_inner() as f64 / phase.as_secs_f64()),
        Ok(results) => {
            let results: Vec<anyhow::Result<()>> = results;
            results.into_iter().collect::<anyhow::Result<()>>()?;
            anyhow::bail!("the writers stopped unexpectedly")
        }
    }
}
