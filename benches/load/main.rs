//! Measures throughput, latency and failover time, with real processes, disks and fsyncs.
//!
//! ```sh
//! cargo bench -p sixbells-gauge --bench load -- [OPTIONS]
//! ```
//!
//! | Example options | Effect |
//! |---|---|
//! | (none) | Three nodes, both log engines, and 1, 64 and 256 clients |
//! | `--quick` | Takes a third of the time |
//! | `--full` | Runs the whole matrix, which takes hours |
//! | `--only writes,failover --log sled --clients 1,16,1000` | Runs a subset |
//! | `--rate 5000 --only writes` | Uses an open loop |
//! | `--mode eventual --svg load.svg` | Measures eventual mode, and draws a chart |
//! | `--value 128,16384 --value-type string,vec,bytes` | Varies the value's size and Rust type |
//! | `--write-many` | Also measures one caller of `write_many` |
//! | `--embedded` | Runs the callers inside the nodes' processes |
//! | `--tls` | Encrypts connections |
//! | `--groups 1,4,8` | Measures only the overhead of sharding |
//! | `--cores` | Only finds the bottleneck on a multi-core machine |
//!
//! By default, the load is a closed loop: each client waits for a response before it sends its next
//! request. With `--rate`, requests follow a fixed schedule, and `--clients` limits how many are in
//! flight. Latency is then measured from the scheduled time, which avoids coordinated omission.
//!
//! Clients share cores with the nodes, so the results describe the whole machine.
//! Quote ratios and medians, and state the hardware and whether it was otherwise busy.
//!
//! # Output
//!
//! - `CPU us` (per request), `syncs/s` and `syncs/op` are summed over all nodes. With
//!   `--embedded`, `CPU us` includes the callers.
//! - `disk/B` is the number of bytes that all nodes wrote to disk per acknowledged command byte.
//! - `MiB` is the resident memory of the largest node.
//! - The `bare` row is a lower bound: one 4 KiB `fdatasync` and one loopback round trip.
//! - The `quorum` row is the raw I/O of a write to a leader and two followers.
//! - A `many` row is one caller of `write_many`, with `clients` commands per batch. Its latencies are
//!   per call.
//!
//! The last table relates the `writes` rows to other measurements of the same run:
//!
//! - `/smallest` and `/strong` divide writes/s by those of the smallest value and of strong mode.
//! - `MB/s` counts the bytes of acknowledged values once, however many nodes store them.
//! - `plain MB/s` is measured if `--value` is given. One plain writer per node appends `clients`
//!   values at a time to its own file, and fsyncs. The figure is the rate of one of these writers,
//!   and `/plain` divides `MB/s` by it.
//! - `many/writes` divides the throughput of the `many` row by that of the `writes` row.
//!
//! Eventual mode has no linearizable reads, so it omits the `reads` row, and `mix` reads locally.

#![expect(
    clippy::disallowed_methods,
    reason = "benchmarks use the real clock and runtime; `runtime` is for the library"
)]

mod arguments;
mod cores;
mod groups;
mod ratios;
mod write_many;

use std::{path::Path, time::Duration};

use bytes::Bytes;
use clap::Parser;
use sixbells::Mode;
use sixbells_gauge::{
    Blob, CpuLayout, Keys, Line, OpKind, Plan, Row, Setup, Sixbells, StopCondition, System, Value,
    ValueType, bare, failover, first_write, measure, measure_embedded, pin, plain_writers, preload,
    quorum, serve, svg, transfer, until_signal,
};

use crate::{
    arguments::Arguments,
    ratios::{Case, Throughput},
};

/// Large values use fewer keys, to keep the state within this size.
const STATE_BYTES_MAX: usize = 16 << 20;
const KEYS_MAX: usize = 10_000;

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.enable_all();
    if let Some(spec) = &arguments.node {
        return runtime.build()?.block_on(serve(spec));
    }
    if arguments.cores {
        let (layout, time) = (CpuLayout::detect()?, Duration::from_secs_f64(arguments.seconds()));
        pin(std::process::id(), &layout.clients)?;
        let runtime = runtime.worker_threads(layout.clients.len()).build()?;
        return runtime.block_on(until_signal(cores::run(&layout, time)));
    }
    runtime.build()?.block_on(until_signal(run(&arguments)))
}

async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let matrix = arguments.matrix();
    let seconds = arguments.seconds();
    if !arguments.groups.is_empty() {
        return groups::run(&arguments.groups, Duration::from_secs_f64(seconds)).await;
    }
    match arguments.rate {
        Some(rate) => println!("open loop at {rate} requests/s; latency from scheduled start"),
        None => println!("closed loop; latency from when each request was sent"),
    }
    println!("{seconds} s per row, plus a third of that as warm-up\n{}", Row::header());
    if arguments.is_selected("bare") {
        let time = Duration::from_secs_f64(seconds);
        for floor in [bare, quorum] {
            println!("{}", tokio::task::spawn_blocking(move || floor(time)).await??);
        }
    }
    let mut results = Results::default();
    for case in matrix.cases() {
        match case.value_type {
            ValueType::Blob => measure_case::<Blob>(arguments, case, &mut results).await?,
            ValueType::String => measure_case::<String>(arguments, case, &mut results).await?,
            ValueType::Vec => measure_case::<Vec<u8>>(arguments, case, &mut results).await?,
            ValueType::Bytes => measure_case::<Bytes>(arguments, case, &mut results).await?,
        }
    }
    if !results.writes.is_empty() {
        print!("\n{}", ratios::table(&results.writes));
    }
    match &arguments.svg {
        Some(file) => write_chart(file, &results.lines),
        None => Ok(()),
    }
}

/// The input of the chart and the summary.
#[derive(Default)]
struct Results {
    lines: Vec<Line>,
    writes: Vec<Throughput>,
}

/// Starts a cluster, takes every selected measurement on it, and stops it.
async fn measure_case<V: Value>(
    arguments: &Arguments,
    case: Case,
    results: &mut Results,
) -> anyhow::Result<()> {
    let mut cluster = Sixbells::<V>::start_typed(case.setup)?;
    measure_workloads(&mut cluster, arguments, case, results).await?;
    // Leader changes always use 128-byte values, so measure them for only one value size.
    if arguments.matrix().values.first() == Some(&case.value_bytes) {
        measure_leader_changes(&mut cluster, arguments, case.setup).await?;
    }
    cluster.processes().kill_all().await?;
    drop(cluster);
    if !arguments.has_value_sizes() {
        return Ok(());
    }
    // Measure the baseline right after each cluster, because the disk's speed drifts.
    let time = Duration::from_secs_f64(arguments.seconds());
    for row in results.writes.iter_mut().filter(|row| row.case == case) {
        let batch_bytes = row.clients * case.value_bytes;
        let baseline = move || plain_writers(case.setup.nodes, batch_bytes, time);
        row.plain_bytes_per_second = Some(tokio::task::spawn_blocking(baseline).await??);
    }
    Ok(())
}

/// Measures every selected operation and concurrency level on one cluster.
async fn measure_workloads<V: Value>(
    cluster: &mut Sixbells<V>,
    arguments: &Arguments,
    case: Case,
    results: &mut Results,
) -> anyhow::Result<()> {
    let Case { setup, value_type, value_bytes } = case;
    let since_spawn = first_write(&cluster.connect_any().await?, cluster.spawned()).await?;
    println!("\n{setup}, {value_type}: first write {} ms after spawn", since_spawn.as_millis());
    let mut plan = Plan {
        verb: OpKind::Write,
        clients: 1,
        value_bytes,
        keys: Keys::below((STATE_BYTES_MAX / value_bytes.max(1)).clamp(1, KEYS_MAX) as u64),
        rate: arguments.rate,
        until: StopCondition::Time(Duration::from_secs_f64(arguments.seconds())),
    };
    let verbs: Vec<OpKind> = OpKind::ALL
        .into_iter()
        .filter(|verb| arguments.is_selected(&verb.to_string()))
        // Eventual mode has no linearizable reads, so that row would duplicate local reads.
        .filter(|verb| setup.mode == Mode::Strong || *verb != OpKind::Read)
        .collect();
    if !verbs.is_empty() {
        preload(cluster, &plan).await?;
    }
    for verb in verbs {
        let mut points = Vec::new();
        for clients in arguments.matrix().clients {
            plan = Plan { verb, clients, ..plan };
            let row = if arguments.embedded {
                measure_embedded(cluster, &plan).await?
            } else {
                measure(cluster, &plan).await?
            };
            println!("{row}");
            points.push((clients as f64, row.ops_per_second));
            if verb != OpKind::Write {
                continue;
            }
            let mut write_many_per_second = None;
            if arguments.write_many {
                let batched = write_many::measure(cluster, &plan).await?;
                println!("{batched}");
                write_many_per_second = Some(batched.ops_per_second);
            }
            results.writes.push(Throughput {
                case,
                clients,
                writes_per_second: row.ops_per_second,
                write_many_per_second,
                plain_bytes_per_second: None,
            });
        }
        let name = format!("{verb}, {setup}, {value_bytes} B {value_type}");
        results.lines.push(Line { name, points });
    }

    let mut peak_bytes = 0;
    for node_index in 0..setup.nodes {
        peak_bytes = peak_bytes.max(cluster.processes().memory(node_index)?.peak);
    }
    println!("peak memory of the largest node: {} MiB", peak_bytes >> 20);
    Ok(())
}

/// Measures leadership transfer and failover. Requires strong mode and at least three nodes.
async fn measure_leader_changes<V: Value>(
    cluster: &mut Sixbells<V>,
    arguments: &Arguments,
    setup: Setup,
) -> anyhow::Result<()> {
    if setup.mode == Mode::Eventual || setup.nodes < 3 {
        return Ok(());
    }
    let rounds = arguments.leader_changes();
    if arguments.is_selected("transfer") {
        let (transfer_time, max_latency) = transfer(cluster, setup.nodes, rounds).await?;
        println!("transfer x{rounds}: {transfer_time}; maximum write latency: {max_latency}");
    }
    if arguments.is_selected("failover") {
        let spread = failover(cluster, rounds).await?;
        println!(
            "failover x{rounds}, SIGKILL under load to the first acknowledged write: {spread}"
        );
    }
    Ok(())
}

fn write_chart(file: &Path, lines: &[Line]) -> anyhow::Result<()> {
    std::fs::write(file, svg("Throughput", "clients", "requests/s", lines)?)?;
    println!("\nplot: {}", file.display());
    Ok(())
}
