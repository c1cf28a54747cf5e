//! Command-line options, and the matrix of configurations that they select.
//!
//! A dimension without an explicit option uses a small default set, or all values with `--full`.

use std::path::PathBuf;

use clap::Parser;
use sixbells::{LogEngine, Mode};
use sixbells_gauge::{ConfigOverrides, Setup, ValueType};

use crate::ratios::Case;

/// Measure the throughput, latency and failover time of a cluster of real processes.
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Run each measurement for 1 s instead of 3 s, with fewer leader changes.
    #[arg(long)]
    quick: bool,
    /// Seconds per measurement, after a third of that as warm-up.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=3_600))]
    seconds: Option<u16>,
    /// Use all values for each dimension that is not specified. Takes hours.
    #[arg(long)]
    full: bool,
    /// Run only these measurements. `bare` includes the `quorum` row.
    #[arg(long, value_delimiter = ',', value_parser = ["bare", "writes", "reads", "local", "mix", "transfer", "failover"])]
    only: Vec<String>,
    /// Log engines: wal, sled.
    #[arg(long, value_delimiter = ',')]
    log: Vec<LogEngine>,
    /// Modes: strong, eventual.
    #[arg(long, value_delimiter = ',')]
    mode: Vec<Mode>,
    /// Encrypt all connections.
    #[arg(long)]
    tls: bool,
    /// Cluster sizes.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Vec<u16>,
    /// Shard counts. Runs only a comparison of their write throughput.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=32))]
    pub(crate) groups: Vec<u32>,
    /// Pin the nodes and clients to separate cores, and report the bottleneck. Can only be combined
    /// with `--quick` and `--seconds`.
    #[arg(long, conflicts_with_all = ["full", "only", "log", "mode", "tls", "nodes", "groups", "value", "value_type", "write_many", "embedded", "clients", "rate", "kills", "svg"])]
    pub(crate) cores: bool,
    /// Value sizes, in bytes. Also compares the write throughput with that of plain writers.
    #[arg(long, value_delimiter = ',')]
    value: Vec<usize>,
    /// Rust types of the value: blob (an `Arc<[u8]>` that is encoded as bytes), string, vec, bytes.
    #[arg(long, value_delimiter = ',', default_value = "blob")]
    value_type: Vec<ValueType>,
    /// After each `writes` row, measure one caller of `write_many` with as many commands per batch as
    /// that row has clients.
    #[arg(long, conflicts_with = "rate")]
    pub(crate) write_many: bool,
    /// Run the callers inside the nodes' processes, spread evenly, instead of using remote clients.
    #[arg(long, conflicts_with_all = ["groups", "write_many"])]
    pub(crate) embedded: bool,
    /// Numbers of concurrent requests. With `--rate`, these are upper limits.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=4_096))]
    clients: Vec<u16>,
    /// Send this many requests per second, without waiting for responses (open loop).
    #[arg(long, value_parser = parse_rate)]
    pub(crate) rate: Option<f64>,
    /// Number of leader kills, and of leadership transfers.
    #[arg(long)]
    kills: Option<usize>,
    /// Write a chart of throughput against concurrency to this file.
    #[arg(long)]
    pub(crate) svg: Option<PathBuf>,
    #[arg(long, hide = true)]
    pub(crate) node: Option<String>,
    /// Ignored. Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate: f64 = text.parse().map_err(|error| format!("{error}"))?;
    let sane = (0.1..=10_000_000.0).contains(&rate);
    sane.then_some(rate).ok_or_else(|| "must be between 0.1 and 10,000,000".into())
}

/// The values of each dimension. Every combination is measured.
pub(crate) struct Matrix {
    modes: Vec<Mode>,
    engines: Vec<LogEngine>,
    nodes: Vec<usize>,
    tls: bool,
    value_types: Vec<ValueType>,
    pub(crate) values: Vec<usize>,
    pub(crate) clients: Vec<usize>,
}

impl Arguments {
    pub(crate) fn is_selected(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == name)
    }

    pub(crate) fn has_value_sizes(&self) -> bool {
        !self.value.is_empty()
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.seconds.unwrap_or(if self.quick { 1 } else { 3 }).into()
    }

    pub(crate) fn leader_changes(&self) -> usize {
        self.kills.unwrap_or(if self.quick { 3 } else { 10 }).max(1)
    }

    pub(crate) fn matrix(&self) -> Matrix {
        let sizes = |given: &[u16]| given.iter().map(|n| usize::from(*n)).collect::<Vec<_>>();
        Matrix {
            modes: self.given_or_default(
                &self.mode,
                &[Mode::Strong],
                &[Mode::Strong, Mode::Eventual],
            ),
            engines: self.given_or_default(&self.log, &BOTH_LOGS, &BOTH_LOGS),
            tls: self.tls,
            value_types: self.value_type.clone(),
            nodes: self.given_or_default(&sizes(&self.nodes), &[3], &[1, 3, 5, 7]),
            values: self.given_or_default(&self.value, &[128], &[16, 128, 1_024, 16_384]),
            clients: self.given_or_default(
                &sizes(&self.clients),
                &[1, 64, 256],
                &[1, 16, 64, 256, 1_000],
            ),
        }
    }

    fn given_or_default<T: Clone>(&self, given: &[T], small: &[T], full: &[T]) -> Vec<T> {
        match (given.is_empty(), self.full) {
            (false, _) => given.to_vec(),
            (true, false) => small.to_vec(),
            (true, true) => full.to_vec(),
        }
    }
}

const BOTH_LOGS: [LogEngine; 2] = [LogEngine::Wal, LogEngine::Sled];

impl Matrix {
    /// Returns every combination of cluster settings, value type and value size.
    pub(crate) fn cases(&self) -> Vec<Case> {
        let mut all = Vec::new();
        for setup in self.setups() {
            for &value_type in &self.value_types {
                let case = |&value_bytes| Case { setup, value_type, value_bytes };
                all.extend(self.values.iter().map(case));
            }
        }
        all
    }

    /// Returns every combination of mode, log engine and cluster size.
    fn setups(&self) -> Vec<Setup> {
        let mut all = Vec::new();
        for mode in &self.modes {
            for engine in &self.engines {
                for nodes in &self.nodes {
                    let (nodes, mode, engine) = (*nodes, *mode, *engine);
                    all.push(Setup {
                        nodes,
                        mode,
                        engine,
                        limits: ConfigOverrides::default(),
                        tls: self.tls,
                    });
                }
            }
        }
        all
    }
}
