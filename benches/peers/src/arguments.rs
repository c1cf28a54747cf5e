//! The command line, and the measurements that it selects.

use std::{fmt, num::NonZeroU16, path::PathBuf, str::FromStr, time::Duration};

use clap::{Parser, Subcommand, ValueEnum};
use sixbells_gauge::{Link, OpKind, Plan, StopCondition};

use crate::{MANY, STEADY_IN_FLIGHT, STEADY_RATE, WRITES, cases, comparison::STEADY};

const DEFAULT_ROWS: &str = "writes-1,writes-16,writes-256,reads,steady,failover,startup";

/// On slower links, a failover would outlast the systems' default request timeouts.
const RTT_MS_MAX: i64 = 300;

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum SystemName {
    Sixbells,
    Etcd,
    #[cfg(feature = "hiqlite")]
    Hiqlite,
}

impl fmt::Display for SystemName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Callers {
    Remote,
    Embedded,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Measurement {
    Writes { clients: NonZeroU16 },
    Reads,
    Steady,
    Failover,
    Startup,
}

impl FromStr for Measurement {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(Ok(clients)) = text.strip_prefix("writes-").map(str::parse) {
            return Ok(Self::Writes { clients });
        }
        match text {
            "reads" => Ok(Self::Reads),
            "steady" => Ok(Self::Steady),
            "failover" => Ok(Self::Failover),
            "startup" => Ok(Self::Startup),
            _ => {
                Err("expected writes-N with 1 to 65535 clients, reads, steady, failover or startup")
            }
        }
    }
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Compare watches, a contended lock, the change feed or the HTTP API with etcd's.
    Case(cases::Options),
    #[command(hide = true)]
    CaseNode(cases::node::Spec),
}

/// Compare sixbells with etcd and, if built with `--features hiqlite`, with hiqlite.
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Milliseconds to add to every fsync. Needs `--features fsync-delay`.
    #[arg(long, default_value_t = 0)]
    pub(crate) fsync_ms: u8,
    /// Milliseconds to add to every round trip between nodes.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=RTT_MS_MAX))]
    pub(crate) rtt_ms: u16,
    /// Systems to measure.
    #[arg(long, value_delimiter = ',', default_values_t = SystemName::value_variants().to_vec())]
    pub(crate) systems: Vec<SystemName>,
    /// Where the load comes from. etcd has only remote clients.
    #[arg(long, value_delimiter = ',', default_value = "remote,embedded")]
    pub(crate) callers: Vec<Callers>,
    /// Measurements to run. `writes-N` has N clients, and `steady` sends 1,000 writes/s.
    #[arg(long, value_delimiter = ',', default_value = DEFAULT_ROWS)]
    pub(crate) rows: Vec<Measurement>,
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
    /// Client counts to measure in addition to those in `--rows`.
    #[arg(long, value_delimiter = ',')]
    clients: Vec<u16>,
    /// Also measure memory per node, once, after writing many distinct keys.
    #[arg(long)]
    pub(crate) memory: bool,
    /// Number of keys to write for `--memory`.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) memory_writes: u64,
    /// Ignored, because both placements are always measured.
    #[arg(long = "spread", hide = true)]
    _spread: bool,
    /// Write a chart of throughput against concurrency to this file.
    #[arg(long)]
    pub(crate) svg: Option<PathBuf>,
    #[arg(long, hide = true)]
    pub(crate) node: Option<String>,
    #[cfg(feature = "hiqlite")]
    #[arg(long, hide = true)]
    pub(crate) hiqlite_node: Option<String>,
}

impl Arguments {
    pub(crate) fn link(&self) -> Link {
        Link { rtt: Duration::from_millis(self.rtt_ms.into()) }
    }

    pub(crate) fn setting(&self) -> String {
        let Self { fsync_ms, rtt_ms, .. } = self;
        format!("{fsync_ms} ms added to each fsync, and {rtt_ms} ms to each round trip")
    }

    pub(crate) fn rounds(&self) -> usize {
        if self.quick { 1 } else { self.rounds.max(1) }
    }

    pub(crate) fn kills_per_round(&self) -> usize {
        let kills = self.kills.unwrap_or(if self.quick { 2 } else { 20 });
        kills.max(1).div_ceil(self.rounds())
    }

    pub(crate) fn starts_per_round(&self) -> usize {
        self.starts.map_or(self.kills_per_round(), |starts| starts.max(1).div_ceil(self.rounds()))
    }

    fn row_time(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(if self.quick { 1 } else { 3 }))
    }

    /// Returns the label and the plan of each measurement.
    pub(crate) fn workloads(&self) -> Vec<(String, Plan)> {
        let base = Plan { until: StopCondition::Time(self.row_time()), ..WRITES };
        let mut all = Vec::new();
        let mut add =
            |verb: OpKind, clients| all.push((verb.to_string(), Plan { verb, clients, ..base }));

        for clients in self.clients() {
            add(OpKind::Write, clients);
        }
        if self.rows.contains(&Measurement::Reads) {
            // Only the chart shows reads at other concurrency levels.
            if self.svg.is_some() {
                for clients in self.clients().into_iter().filter(|clients| *clients != MANY) {
                    add(OpKind::Read, clients);
                }
            }
            add(OpKind::Read, MANY);
        }
        if self.rows.contains(&Measurement::Steady) {
            let plan = Plan { rate: Some(STEADY_RATE), clients: STEADY_IN_FLIGHT, ..base };
            all.push((STEADY.into(), plan));
        }
        all
    }

    pub(crate) fn clients(&self) -> Vec<usize> {
        let mut all: Vec<usize> = self.clients.iter().map(|n| usize::from(*n).max(1)).collect();
        for row in &self.rows {
            if let Measurement::Writes { clients } = row {
                all.push(clients.get().into());
            }
        }
        all.sort_unstable();
        all.dedup();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workloads(flags: &str) -> Result<String, clap::Error> {
        let arguments = Arguments::try_parse_from(format!("peers {flags}").split_whitespace())?;
        let all = arguments.workloads().into_iter();
        Ok(all
            .map(|(label, plan)| format!("{label}-{}", plan.clients))
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn rows_select_the_workloads() {
        assert_eq!(workloads("").unwrap(), "writes-1 writes-16 writes-256 reads-256 steady-1000");
        assert_eq!(workloads("--rows reads,failover").unwrap(), "reads-256");
        assert_eq!(workloads("--rows writes-16 --clients 4,16").unwrap(), "writes-4 writes-16");
        assert_eq!(
            workloads("--rows writes-4,reads --svg x").unwrap(),
            "writes-4 reads-4 reads-256"
        );
    }

    #[test]
    fn invalid_selections_are_rejected() {
        for flags in ["--rows writes-0", "--rows writes", "--systems other", "--rtt-ms 301"] {
            assert!(workloads(flags).is_err(), "{flags}");
        }
    }
}
