//! Compares sixbells with etcd and hiqlite, using the same load on the same machine.
//!
//! ```sh
//! cd benches/peers
//! cargo run --release -- --quick
//! cargo run --release --features hiqlite -- --rounds 3 --kills 3
//! cargo run --release --features fsync-delay -- --quick --fsync-ms 5 --rtt-ms 80
//! cargo run --release -- --quick --systems sixbells --callers remote --rows writes-16,steady
//! cargo run --release -- --rounds 3 --kills 20 --svg peers.svg
//! cargo run --release -- --memory    # also measure memory after a million writes
//! cargo run --release -- case watches    # or `lock`, `feed` or `http`; see the module `cases`
//! ```
//!
//! `etcd` must be on the `PATH`, unless `--systems` omits it. On Debian, install `etcd-server`, and
//! `libseccomp-dev` for the `fsync-delay` feature. hiqlite is optional, because SQLite, TLS and its
//! HTTP stack take minutes to build.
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
//! Remote clients run in this process, and share a few connections. They are measured with each
//! [`Placement`]: at the leader, and spread over all nodes. A client that finds the leader by itself
//! cannot be spread, which leaves out hiqlite's, and sixbells' for writes. etcd is accessed through
//! a minimal gRPC client, and hiqlite through its own client.
//!
//! sixbells and hiqlite are libraries, so they are also measured embedded, on the same cluster. The
//! callers then run inside the nodes' processes, spread over all nodes, so they are compared with
//! etcd's spread clients. CPU time per write includes embedded callers, but not remote clients.
//!
//! `--fsync-ms` and `--rtt-ms` slow down every system by the same means: a seccomp filter, and a
//! proxy between the nodes ([`Link`]). Remote clients reach every node without delay, as if they ran
//! next to it. Where a system's manual advises longer timeouts for the link, it gets them.
//! Each row is printed with its physical [`limit`].

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "benchmarks use the real clock and runtime; `runtime` is for the library"
)]

mod arguments;
mod cases;
mod comparison;
mod etcd;
#[cfg(feature = "fsync-delay")]
mod fsync_delay;
mod grpc;
mod hardware;
#[cfg(feature = "hiqlite")]
mod hiqlite;
mod limit;
mod message;
mod placement;

use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use sixbells::{LogEngine, Mode};
use sixbells_gauge::{
    ConfigOverrides, Durations, Embedded, Keys, Link, OpKind, Plan, Row, Setup, Sixbells,
    StopCondition, System, bare, drive, failover, first_write, measure_embedded, quorum, serve,
    take_mean_overshoot, until_signal,
};
use tokio::time::Instant;

#[cfg(feature = "hiqlite")]
use crate::hiqlite::Hiqlite;
use crate::{
    arguments::{Arguments, Callers, Command, Measurement, SystemName},
    comparison::{Column, Comparison, Results},
    etcd::Etcd,
    limit::{Costs, Limit},
    placement::Placement,
};

// The concurrency levels at which the table shows latencies.
const FEW: usize = 1;
const MANY: usize = 256;

/// Writes per second in the open-loop row. If a system's `steady` row shows a lower rate, its
/// latency there measures a growing backlog.
const STEADY_RATE: f64 = 1_000.0;

/// The most requests in flight in the open-loop row, which allows for a latency of one second.
const STEADY_IN_FLIGHT: usize = 1_000;

/// How long to measure the raw disk and loopback.
const RAW_IO_TIME: Duration = Duration::from_millis(500);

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
    match &arguments.command {
        None => until_signal(run(&arguments)).await,
        Some(Command::Case(options)) => until_signal(cases::run(options)).await,
        Some(Command::CaseNode(spec)) => cases::node::serve(spec).await,
    }
}

async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let mut comparison = Comparison {
        #[cfg(feature = "hiqlite")]
        hiqlite_version: hiqlite::version(),
        ..Comparison::default()
    };
    let systems = &arguments.systems;
    if systems.contains(&SystemName::Etcd) {
        comparison.etcd_version = require_etcd().await?;
    }
    if arguments.fsync_ms > 0 {
        #[cfg(feature = "fsync-delay")]
        fsync_delay::install(Duration::from_millis(arguments.fsync_ms.into()))?;
        #[cfg(not(feature = "fsync-delay"))]
        anyhow::bail!(
            "`--fsync-ms` needs a build with `--features fsync-delay` and libseccomp-dev"
        );
    }

    let hardware = hardware::describe()?;
    let setting = arguments.setting();
    println!("three processes per system, {VALUE_BYTES}-byte values, {setting}");
    #[cfg(not(feature = "hiqlite"))]
    println!("skipping hiqlite: enable it with `--features hiqlite` (takes minutes to build)");
    println!("{}{:>10}{:>9}", Row::header(), "floor ms", "limit/s");
    let costs = measure_costs(arguments).await?;

    let link = arguments.link();
    for round in 1..=arguments.rounds() {
        for offset in 0..systems.len() {
            let name = systems[(round - 1 + offset) % systems.len()];
            println!("\nround {round}: {name}");
            match name {
                SystemName::Sixbells => {
                    let results = &mut comparison.sixbells;
                    library_round(|| sixbells(link), &[OpKind::Read], arguments, costs, results)
                        .await?;
                }
                SystemName::Etcd => {
                    let spread = &[OpKind::Read, OpKind::Write];
                    let results = &mut comparison.etcd;
                    server_round(|| Etcd::start(link), spread, arguments, costs, results).await?;
                }
                #[cfg(feature = "hiqlite")]
                SystemName::Hiqlite => hiqlite_round(round, arguments, costs, &mut comparison)?,
            }
            print_overshoot();
        }
    }
    if arguments.memory {
        measure_memory(arguments, &mut comparison).await?;
    }

    println!("\nHardware: {hardware}.\n\nSetting: {setting}.\n");
    println!("{}", comparison.markdown(&arguments.clients()));
    if let Some(file) = &arguments.svg {
        std::fs::write(file, comparison.plot()?)?;
        println!("plot: {}", file.display());
    }
    Ok(())
}

/// Measures and prints the raw I/O times, from which the physical limits follow.
async fn measure_costs(arguments: &Arguments) -> anyhow::Result<Costs> {
    let one_fsync = tokio::task::spawn_blocking(|| bare(RAW_IO_TIME)).await??;
    println!("{one_fsync}");
    // The messages of this baseline do not cross the link.
    if arguments.rtt_ms == 0 {
        println!("{}", tokio::task::spawn_blocking(|| quorum(RAW_IO_TIME)).await??);
    }
    print_overshoot();
    Ok(Costs { fsync_ms: one_fsync.p50_ms, rtt_ms: arguments.rtt_ms.into() })
}

fn print_overshoot() {
    if let Some(overshoot) = take_mean_overshoot() {
        println!("added delays ended {overshoot:?} late on average");
    }
}

async fn measure_memory(arguments: &Arguments, comparison: &mut Comparison) -> anyhow::Result<()> {
    for name in &arguments.systems {
        match name {
            SystemName::Sixbells => {
                let mut system = sixbells(arguments.link())?;
                comparison.sixbells.leader.resident_mib = Some(fill(&mut system, arguments).await?);
            }
            SystemName::Etcd => {
                let mut system = Etcd::start(arguments.link())?;
                comparison.etcd.leader.resident_mib = Some(fill(&mut system, arguments).await?);
            }
            #[cfg(feature = "hiqlite")]
            SystemName::Hiqlite => hiqlite::in_own_runtime(async {
                let mut system = Hiqlite::start(arguments.link())?;
                comparison.hiqlite.leader.resident_mib = Some(fill(&mut system, arguments).await?);
                Ok(())
            })?,
        }
    }
    Ok(())
}

/// Returns the version of the installed etcd.
async fn require_etcd() -> anyhow::Result<String> {
    let missing = || format!("there is no `etcd` on the PATH. {}", how_to_install());
    etcd::version().await.with_context(missing)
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

fn sixbells(link: Link) -> anyhow::Result<Sixbells> {
    let (mode, engine, limits) = (Mode::Strong, LogEngine::Wal, ConfigOverrides::default());
    Sixbells::start_with_link(Setup { nodes: 3, mode, engine, limits, tls: false }, link)
}

/// Runs one round of measurements with remote clients, then stops the system's processes. `spread`
/// lists the kinds of request that the system's client can send to any node.
async fn server_round<S: System>(
    start: impl Fn() -> anyhow::Result<S>,
    spread: &[OpKind],
    arguments: &Arguments,
    costs: Costs,
    results: &mut Results,
) -> anyhow::Result<()> {
    let mut system = first_writes(start, arguments, &mut results.leader).await?;
    remote_loads(&mut system, spread, arguments, costs, results).await?;
    failovers(&mut system, arguments, &mut results.leader).await?;
    system.processes().kill_all().await
}

/// Like [`server_round`], but also measures embedded callers.
async fn library_round<S: Embedded>(
    start: impl Fn() -> anyhow::Result<S>,
    spread: &[OpKind],
    arguments: &Arguments,
    costs: Costs,
    results: &mut Results,
) -> anyhow::Result<()> {
    let mut system = first_writes(start, arguments, &mut results.leader).await?;
    remote_loads(&mut system, spread, arguments, costs, results).await?;

    if arguments.callers.contains(&Callers::Embedded) {
        println!("embedded:");
        system.wait_for_replication().await?;
        for (label, plan) in arguments.workloads() {
            let row = measure_embedded(&mut system, &plan).await?;
            record(&mut results.embedded, label, row, costs.limit(&plan, Placement::Spread))?;
        }
    }

    failovers(&mut system, arguments, &mut results.leader).await?;
    system.processes().kill_all().await
}

/// hiqlite may not recover from a kill in time. If its round fails, this keeps the other results.
#[cfg(feature = "hiqlite")]
fn hiqlite_round(
    round: usize,
    arguments: &Arguments,
    costs: Costs,
    comparison: &mut Comparison,
) -> anyhow::Result<()> {
    hiqlite::in_own_runtime(async {
        let start = || Hiqlite::start(arguments.link());
        let outcome = if arguments.rtt_ms == 0 {
            library_round(start, &[], arguments, costs, &mut comparison.hiqlite).await
        } else {
            println!("skipping embedded callers, whose forwarded requests would not be delayed");
            server_round(start, &[], arguments, costs, &mut comparison.hiqlite).await
        };

        if let Err(error) = outcome {
            println!("aborted: {error:#}");
            comparison.hiqlite_aborted_rounds.push(round);
        }
        Ok(())
    })
}

/// Records each failover at once, so that a later failure does not discard it.
async fn failovers<S: System>(
    system: &mut S,
    arguments: &Arguments,
    column: &mut Column,
) -> anyhow::Result<()> {
    if !arguments.rows.contains(&Measurement::Failover) {
        return Ok(());
    }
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
        if !arguments.rows.contains(&Measurement::Startup) {
            return Ok(system);
        }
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
    spread: &[OpKind],
    arguments: &Arguments,
    costs: Costs,
    results: &mut Results,
) -> anyhow::Result<()> {
    system.wait_for_replication().await?;
    if let Some(error) = drive(system, &WRITES).await?.first_error {
        anyhow::bail!("cannot preload the keys: {error}");
    }

    if !arguments.callers.contains(&Callers::Remote) {
        return Ok(());
    }

    for (heading, placement, column) in [
        ("at leader:", Placement::Leader, &mut results.leader),
        ("spread:", Placement::Spread, &mut results.spread),
    ] {
        println!("{heading}");
        for (label, plan) in arguments.workloads() {
            if placement == Placement::Leader || spread.contains(&plan.verb) {
                let row = placement.measure(system, &plan).await?;
                record(column, label, row, costs.limit(&plan, placement))?;
            }
        }
    }
    Ok(())
}

/// Prints and stores a row. Any failed request invalidates the row, because it lightens the load.
fn record(
    column: &mut Column,
    label: String,
    row: Row,
    limit: Option<Limit>,
) -> anyhow::Result<()> {
    let row = Row { what: label, ..row };
    if let Some(Limit { p50_ms, p99_ms, ops_per_second }) = limit {
        println!("{row}{p50_ms:>10.2}{ops_per_second:>9.0}");
        column.limits.push(Row {
            p50_ms,
            p99_ms,
            ops_per_second,
            cpu_us_per_op: f64::NAN,
            ..row.clone()
        });
    } else {
        println!("{row}{:>10}{:>9}", "-", "-");
    }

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
    let row = Placement::Leader.measure(system, &plan).await?;
    println!("{}, {} writes of distinct keys:\n{row}", system.name(), arguments.memory_writes);
    system.processes().kill_all().await?;
    Ok(row.resident_mib)
}
