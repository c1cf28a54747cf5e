//! Compares sixbells with etcd and hiqlite, using the same load on the same machine.
//!
//! ```sh
//! cd benches/peers
//! cargo run --release -- --quick
//! cargo run --release --features hiqlite -- --rounds 3 --kills 3   # the published run
//! cargo run --release -- --rounds 3 --kills 20 --svg peers.svg
//! cargo run --release -- --memory    # also measure memory after a million writes
//! ```
//!
//! The benchmark is skipped unless `etcd` is on the `PATH`. On Debian, install the `etcd-server`
//! package. hiqlite is optional, because SQLite, TLS and its HTTP stack take minutes to build.
//!
//! The output ends with Markdown for `docs/performance.md`. Paste it there, and run
//! `docs/images/chart.py` to draw the chart from it.
//!
//! # Method
//!
//! Each system runs as three processes with default settings, except that hiqlite is configured to
//! fsync before acknowledging a write, like the others. Only one system runs at a time, and their
//! order rotates between rounds. The table shows the medians across rounds, and their ratios.
//!
//! Most rows use a closed loop, which drives each system as fast as it responds. The `steady` row
//! uses an open loop at the same rate for every system, and measures latency from each request's
//! scheduled start.
//!
//! Remote clients run in this process, share a few connections, and send their requests to the
//! leader. etcd is accessed through a minimal gRPC client, and hiqlite through its own client.
//!
//! sixbells and hiqlite are libraries, so they are also measured embedded, on the same cluster. The
//! callers then run inside the nodes' processes, divided evenly among the three nodes. A single
//! caller runs on the leader. CPU time per write includes embedded callers, but not remote clients.

#![expect(
    clippy::disallowed_methods,
    reason = "benchmarks use the real clock and runtime; `runtime` is for the library"
)]

mod comparison;
mod etcd;
mod grpc;
mod hardware;
#[cfg(feature = "hiqlite")]
mod hiqlite;
mod message;

use std::{path::PathBuf, time::Duration};

use clap::Parser;
use sixbells::{LogEngine, Mode};
use sixbells_gauge::{
    ConfigOverrides, Durations, Embedded, Keys, OpKind, Plan, Row, Setup, Sixbells, StopCondition,
    System, bare, failover, first_write, measure, measure_embedded, preload, quorum, serve,
    until_signal,
};
use tokio::time::Instant;

#[cfg(feature = "hiqlite")]
use crate::hiqlite::Hiqlite;
use crate::{
    comparison::{Column, Comparison, Library, STEADY},
    etcd::Etcd,
};

#[cfg(feature = "hiqlite")]
const SYSTEMS: [&str; 3] = ["hiqlite", "sixbells", "etcd"];
#[cfg(not(feature = "hiqlite"))]
const SYSTEMS: [&str; 2] = ["etcd", "sixbells"];

// The two concurrency levels that are always measured, because the table depends on them.
const FEW: usize = 1;
const MANY: usize = 256;

/// Writes per second in the open-loop row. If a system's `steady` row shows a lower rate, its
/// latency there measures a growing backlog.
const STEADY_RATE: f64 = 1_000.0;

/// The number of keys to overwrite repeatedly. The memory measurement uses a new key per write.
const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 128;

/// Writes every key once. The measurements are variations of this plan.
const WRITES: Plan = Plan {
    verb: OpKind::Write,
    clients: MANY,
    value_bytes: VALUE_BYTES,
    keys: Keys::below(KEYS),
    rate: None,
    until: StopCondition::Requests(KEYS),
};

/// Compare sixbells with etcd and, if built with `--features hiqlite`, with hiqlite.
#[derive(Parser)]
struct Arguments {
    /// Run one round of short measurements, with few leader kills.
    #[arg(long)]
    quick: bool,
    /// Number of rounds. Each round measures every system.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Leader kills per system, across all rounds. Default: 20, or 2 with `--quick`.
    #[arg(long)]
    kills: Option<usize>,
    /// Fresh cluster starts per system, across all rounds. Default: as many as leader kills.
    #[arg(long)]
    starts: Option<usize>,
    /// Seconds per measurement, after a third of that as warm-up. Default: 3, or 1 with `--quick`.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: Option<u64>,
    /// Client counts to measure in addition to 1 and 256.
    #[arg(long, value_delimiter = ',')]
    clients: Vec<u16>,
    /// Also measure memory per node, once, after writing many distinct keys.
    #[arg(long)]
    memory: bool,
    /// Number of keys to write for `--memory`.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    memory_writes: u64,
    /// Send etcd's load to all its nodes instead of only its leader.
    #[arg(long)]
    spread: bool,
    /// Write a chart of throughput against concurrency to this file.
    #[arg(long)]
    svg: Option<PathBuf>,
    #[arg(long, hide = true)]
    node: Option<String>,
    #[cfg(feature = "hiqlite")]
    #[arg(long, hide = true)]
    hiqlite_node: Option<String>,
}

impl Arguments {
    fn rounds(&self) -> usize {
        if self.quick { 1 } else { self.rounds.max(1) }
    }

    fn kills_per_round(&self) -> usize {
        let kills = self.kills.unwrap_or(if self.quick { 2 } else { 20 });
        kills.max(1).div_ceil(self.rounds())
    }

    fn starts_per_round(&self) -> usize {
        self.starts.map_or(self.kills_per_round(), |starts| starts.max(1).div_ceil(self.rounds()))
    }

    fn row_time(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(if self.quick { 1 } else { 3 }))
    }

    /// Returns the label and the plan of each measurement.
    fn workloads(&self) -> Vec<(String, Plan)> {
        let base = Plan { until: StopCondition::Time(self.row_time()), ..WRITES };
        let mut all = Vec::new();
        for verb in [OpKind::Write, OpKind::Read] {
            for clients in self.clients() {
                // Only the chart shows reads at other concurrency levels.
                if verb == OpKind::Write || clients == MANY || self.svg.is_some() {
                    all.push((verb.to_string(), Plan { verb, clients, ..base }));
                }
            }
        }
        all.push((STEADY.into(), Plan { rate: Some(STEADY_RATE), ..base }));
        all
    }

    fn clients(&self) -> Vec<usize> {
        let mut all: Vec<usize> = self.clients.iter().map(|n| usize::from(*n).max(1)).collect();
        all.extend([FEW, MANY]);
        all.sort_unstable();
        all.dedup();
        all
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    if let Some(spec) = &arguments.node {
        return serve(spec).await;
    }
    #[cfg(feature = "hiqlite")]
    if let Some(spec) = &arguments.hiqlite_node {
        return hiqlite::serve(spec).await;
    }
    until_signal(run(&arguments)).await
}

async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let Some(version) = etcd::version().await else {
        println!("skipped: there is no `etcd` on the PATH. {}", how_to_install());
        return Ok(());
    };
    let hardware = hardware::describe()?;
    println!("sixbells and etcd {version}, three processes each, {VALUE_BYTES}-byte values");
    #[cfg(feature = "hiqlite")]
    println!("and hiqlite {}, with fsync enabled", hiqlite::version());
    #[cfg(not(feature = "hiqlite"))]
    println!("skipping hiqlite: enable it with `--features hiqlite` (takes minutes to build)");
    println!("{}", Row::header());
    let time = arguments.row_time();
    let etcd = || Etcd::start(arguments.spread);
    for floor in [bare, quorum] {
        println!("{}", tokio::task::spawn_blocking(move || floor(time)).await??);
    }
    let mut comparison = Comparison {
        etcd_version: version,
        #[cfg(feature = "hiqlite")]
        hiqlite_version: hiqlite::version(),
        ..Comparison::default()
    };
    for round in 1..=arguments.rounds() {
        for offset in 0..SYSTEMS.len() {
            let name = SYSTEMS[(round + offset) % SYSTEMS.len()];
            println!("\nround {round}: {name}");
            match name {
                "sixbells" => library_round(sixbells, arguments, &mut comparison.sixbells).await?,
                "etcd" => server_round(etcd, arguments, &mut comparison.etcd).await?,
                #[cfg(feature = "hiqlite")]
                _ => hiqlite::in_own_runtime(async {
                    // hiqlite may not recover from a kill in time. Keep the other results.
                    let results = &mut comparison.hiqlite;
                    if let Err(error) = library_round(Hiqlite::start, arguments, results).await {
                        println!("aborted: {error:#}");
                        comparison.hiqlite_aborted_rounds.push(round);
                    }
                    Ok(())
                })?,
                #[cfg(not(feature = "hiqlite"))]
                _ => {}
            }
        }
    }
    if arguments.memory {
        let mut ours = sixbells()?;
        comparison.sixbells.remote.resident_mib = Some(fill(&mut ours, arguments).await?);
        let mut theirs = etcd()?;
        comparison.etcd.resident_mib = Some(fill(&mut theirs, arguments).await?);
        #[cfg(feature = "hiqlite")]
        hiqlite::in_own_runtime(async {
            let mut third = Hiqlite::start()?;
            comparison.hiqlite.remote.resident_mib = Some(fill(&mut third, arguments).await?);
            Ok(())
        })?;
    }
    println!("\nHardware: {hardware}.\n\n{}", comparison.markdown(&arguments.clients()));
    if let Some(file) = &arguments.svg {
        std::fs::write(file, comparison.plot()?)?;
        println!("plot: {}", file.display());
    }
    Ok(())
}

/// Returns installation instructions for etcd. The benchmark never installs anything itself.
fn how_to_install() -> &'static str {
    let apt = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join("apt-get").exists()));
    if apt {
        "As root: apt-get install etcd-server"
    } else {
        "Download it from github.com/etcd-io/etcd"
    }
}

fn sixbells() -> anyhow::Result<Sixbells> {
    let (mode, engine, limits) = (Mode::Strong, LogEngine::Wal, ConfigOverrides::default());
    Sixbells::start(Setup { nodes: 3, mode, engine, limits, tls: false })
}

/// Runs one round of measurements with remote clients, then stops the system's processes.
async fn server_round<S: System>(
    start: impl Fn() -> anyhow::Result<S>,
    arguments: &Arguments,
    column: &mut Column,
) -> anyhow::Result<()> {
    let mut system = first_writes(start, arguments, column).await?;
    remote_loads(&mut system, arguments, column).await?;
    failovers(&mut system, arguments, column).await?;
    system.processes().kill_all().await
}

/// Like [`server_round`], but also measures embedded callers.
async fn library_round<S: Embedded>(
    start: impl Fn() -> anyhow::Result<S>,
    arguments: &Arguments,
    results: &mut Library,
) -> anyhow::Result<()> {
    let mut system = first_writes(start, arguments, &mut results.remote).await?;
    remote_loads(&mut system, arguments, &mut results.remote).await?;
    println!("embedded:");
    system.wait_for_replication().await?;
    for (label, plan) in arguments.workloads() {
        record(&mut results.embedded, label, measure_embedded(&mut system, &plan).await?)?;
    }
    failovers(&mut system, arguments, &mut results.remote).await?;
    system.processes().kill_all().await
}

/// Records each failover at once, so that a later failure does not discard it.
async fn failovers<S: System>(
    system: &mut S,
    arguments: &Arguments,
    column: &mut Column,
) -> anyhow::Result<()> {
    for _ in 0..arguments.kills_per_round() {
        let time = failover(system, 1).await?;
        println!("failover: {:.0} ms", time.median_ms());
        column.failovers.extend(time.times());
    }
    Ok(())
}

/// Measures the time from spawn to first write. Repeats this, because elections are randomized, and
/// returns the last cluster for the remaining measurements.
async fn first_writes<S: System>(
    start: impl Fn() -> anyhow::Result<S>,
    arguments: &Arguments,
    column: &mut Column,
) -> anyhow::Result<S> {
    let mut times = Vec::new();
    loop {
        let mut system = start()?;
        times.push(first_write(&system.connect_any().await?, system.spawned()).await?);
        if times.len() == arguments.starts_per_round() {
            println!("spawn to first write: {}", Durations::new(times.clone())?);
            column.starts.extend(times);
            return Ok(system);
        }
        system.processes().kill_all().await?;
    }
}

/// Writes every key, then measures each workload with remote clients.
async fn remote_loads<S: System>(
    system: &mut S,
    arguments: &Arguments,
    column: &mut Column,
) -> anyhow::Result<()> {
    system.wait_for_replication().await?;
    preload(system, &WRITES).await?;
    for (label, plan) in arguments.workloads() {
        record(column, label, measure(system, &plan).await?)?;
    }
    Ok(())
}

/// Prints and stores a row. Any failed request invalidates the row, because it lightens the load.
fn record(column: &mut Column, label: String, row: Row) -> anyhow::Result<()> {
    let row = Row { what: label, ..row };
    println!("{row}");
    anyhow::ensure!(row.errors == 0, "requests failed, so this measurement is invalid");
    column.rows.push(row);
    Ok(())
}

/// Writes many distinct keys, and returns the resident memory of the largest node in MiB.
async fn fill<S: System>(system: &mut S, arguments: &Arguments) -> anyhow::Result<f64> {
    first_write(&system.connect_any().await?, Instant::now()).await?;
    system.wait_for_replication().await?;
    let plan = Plan {
        verb: OpKind::Write,
        clients: MANY,
        value_bytes: VALUE_BYTES,
        keys: Keys::below(arguments.memory_writes),
        rate: None,
        until: StopCondition::Requests(arguments.memory_writes),
    };
    let row = measure(system, &plan).await?;
    println!("{}, {} writes of distinct keys:\n{row}", system.name(), arguments.memory_writes);
    system.processes().kill_all().await?;
    Ok(row.resident_mib)
}
