//! Measures how performance and recovery time change as the log, state and client count grow.
//!
//! ```sh
//! cargo bench -p sixbells-gauge --bench scale               # takes half an hour or more
//! cargo bench -p sixbells-gauge --bench scale -- --quick    # 1% of the full size
//! cargo bench -p sixbells-gauge --bench scale -- --only log,behind --scale 0.1
//! ```
//!
//! | Scenario | Size | Measures |
//! |---|---|---|
//! | `idle` | 8 shards without requests | CPU time, memory, threads and file descriptors |
//! | `log` | 10 million writes to 10,000 keys | Write cost over time |
//! | `state` | 10 million keys | Write latency while taking a snapshot or adding a node |
//! | `connections` | 9,900 idle connections | Effect on active clients, and memory use |
//! | `sessions` | 1 million sessions | Effect on writes, and memory use |
//! | `watchers` | 10,000 idle watches | Effect on writes |
//! | `restart` | 1 million entries, or a 1 GiB snapshot | Time to respond and to catch up |
//! | `memory` | 300 MB of state | Peak memory of startup, snapshot, catch-up and restore |
//! | `table` | State 10 times the memory limit | `Table` compared with `BTreeMap` |
//! | `behind` | 1 million missed writes | Catch-up time, and its effect on writes |
//!
//! Except for `watchers` and `table`, scenarios run three nodes in strong mode over loopback, with
//! real disks and fsyncs. Clients run in this process and share cores with the nodes. A scenario is
//! skipped, with a message, if the machine lacks the memory or disk space for it.
//!
//! The columns are those of the `load` benchmark, plus `disk MiB` (the largest data directory) and
//! `entries` (the leader's last log index). Under load, one entry holds many commands.
//!
//! Slow results do not fail the benchmark. Quote ratios, and state the hardware and whether it was
//! otherwise busy.

#![expect(
    clippy::disallowed_methods,
    reason = "benchmarks use the real clock and runtime; `runtime` is for the library"
)]

mod arguments;
mod catch_up;
mod connections;
mod idle;
mod log;
mod memory;
mod restart;
mod sessions;
mod state;
mod table;
mod testbed;
mod watchers;

use clap::Parser;
use sixbells_gauge::{serve, until_signal};

use crate::arguments::Arguments;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    if let Some(spec) = &arguments.node {
        return serve(spec).await;
    }
    if let Some(step) = &arguments.step {
        return memory::run_step(step).await;
    }
    until_signal(run(&arguments)).await
}

/// Runs the selected scenarios. A failure is reported, but does not stop the remaining ones.
async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    println!("scale {}; closed loop unless a rate is shown", arguments.scale_factor());
    let mut failed = Vec::new();
    for scenario in
        arguments::SCENARIOS.into_iter().filter(|scenario| arguments.is_selected(scenario))
    {
        let result = match scenario {
            "idle" => idle::run(arguments).await,
            "log" => log::run(arguments).await,
            "state" => state::run(arguments).await,
            "connections" => connections::run(arguments).await,
            "sessions" => sessions::run(arguments).await,
            "watchers" => watchers::run(arguments).await,
            "restart" => restart::run(arguments).await,
            "memory" => memory::run(arguments).await,
            "table" => table::run(arguments).await,
            _ => catch_up::run(arguments).await,
        };
        if let Err(error) = result {
            println!("{scenario}: FAILED: {error:#}");
            failed.push(scenario);
        }
    }
    anyhow::ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}
