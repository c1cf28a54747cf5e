//! Command-line options, which are validated before any node starts.
//!
//! The flags have Maelstrom's names, so existing Maelstrom commands can be reused.

use std::path::PathBuf;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use sixbells_checker::command::BadArguments;
use sixbells_checker::transactions::Level;

use crate::nemesis::{Fault, faults_in_two_rounds};
use crate::network::LatencyDistribution;
use crate::workload::WorkloadKind;

/// The heading in `--help` for the options that do not apply to a service file.
const MAELSTROM_ONLY: &str = "Options for Maelstrom nodes only";

/// The neighbour graph that the `broadcast` workload suggests to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Topology {
    /// Each node has up to four neighbours.
    Grid,
    /// Each node is connected to the previous and the next node.
    Line,
    /// Each node is connected to every other node.
    Total,
    /// A tree with two children per node (three for tree3, four for tree4).
    Tree2,
    Tree3,
    Tree4,
}

/// Test a service, or nodes that speak Maelstrom's protocol, under fault injection.
///
/// Exit codes: 0 valid, 1 invalid, 2 unknown, 254 bad arguments, 255 other failures.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Options {
    /// A file that describes the service to test. To test Maelstrom nodes, use `--workload` and
    /// `--bin` instead.
    #[arg(value_name = "SERVICE.toml", conflicts_with_all = ["workload", "bin"])]
    pub(crate) service: Option<PathBuf>,
    /// The Maelstrom workload to run and check.
    #[arg(short, long = "workload", value_enum, required_unless_present = "service")]
    #[arg(help_heading = MAELSTROM_ONLY)]
    workload: Option<WorkloadKind>,
    /// The node executable.
    #[arg(long, value_name = "PROGRAM", required_unless_present = "service")]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) bin: Option<PathBuf>,
    /// Number of nodes.
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) node_count: u16,
    /// Requests per second, across all clients. Default: 5, or 100 for a service.
    #[arg(long, value_parser = parse_positive)]
    pub(crate) rate: Option<f64>,
    /// Duration of the workload.
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0, value_parser = parse_positive)]
    pub(crate) time_limit: f64,
    /// Number of clients, either in total (`10`) or per node (`2n`). Default: `1n`, or `2n` for
    /// lin-kv.
    #[arg(long, value_name = "COUNT|2n")]
    pub(crate) concurrency: Option<String>,
    /// Mean network latency between nodes, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 0.0, value_parser = parse_non_negative)]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) latency: f64,
    /// Distribution of the network latency.
    #[arg(long, value_enum, default_value = "constant")]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) latency_dist: LatencyDistribution,
    /// Faults to inject, separated by commas. Default: every fault that a service file supports, or
    /// none for Maelstrom nodes.
    #[arg(long, value_parser = fault_parser(), value_delimiter = ',', value_name = "FAULTS")]
    nemesis: Vec<Option<Fault>>,
    /// Time between injecting and healing faults. Default: 3 to 10, so that every node is isolated
    /// within the time limit, or less if needed to inject each kind of fault.
    #[arg(long, value_name = "SECONDS", value_parser = parse_positive)]
    nemesis_interval: Option<f64>,
    /// The topology that the `broadcast` workload suggests to the nodes.
    #[arg(long, value_enum, default_value = "grid")]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) topology: Topology,
    /// Consistency level for transactions, such as snapshot-isolation.
    #[arg(long, value_name = "LEVEL", default_value = "strict-serializable", value_parser = |name: &str| name.parse::<Level>())]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) consistency_models: Level,
    /// Fraction of requests that must succeed: `total`, or a number from 0 to 1. A rejected `cas`
    /// counts as a failed request.
    #[arg(long, value_name = "total|SHARE", value_parser = parse_fraction)]
    pub(crate) availability: Option<f64>,
    /// Show what nodes write to standard error.
    #[arg(long)]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) log_stderr: bool,
    /// Fast-forward time whenever all nodes are idle. Requires Linux, and nodes that only react to
    /// messages (no timers).
    #[arg(long)]
    #[arg(help_heading = MAELSTROM_ONLY)]
    pub(crate) simulated_time: bool,
    /// Random seed for requests, latencies and faults.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Directory for the results.
    #[arg(long, value_name = "FOLDER", default_value = "store")]
    pub(crate) store: PathBuf,
    /// Arguments for the node executable, after `--`.
    #[arg(last = true)]
    pub(crate) arguments: Vec<String>,
}

impl Options {
    /// Returns the selected workload. Service tests have none, and use the defaults of `lin-kv`.
    pub(crate) fn workload(&self) -> WorkloadKind {
        self.workload.unwrap_or(WorkloadKind::LinKv)
    }

    pub(crate) fn rate_or(&self, default: f64) -> f64 {
        self.rate.unwrap_or(default)
    }

    /// Returns the faults in `--nemesis`, or `default` if the option is absent.
    pub(crate) fn faults_or(&self, default: Vec<Fault>) -> Result<Vec<Fault>, BadArguments> {
        match self.nemesis[..] {
            [] => Ok(default),
            [None] => Ok(Vec::new()),
            _ => self.nemesis.iter().copied().collect::<Option<_>>().ok_or_else(|| {
                BadArguments("--nemesis none cannot be combined with a fault".to_owned())
            }),
        }
    }

    /// Returns the time between nemesis steps for a cluster of `nodes` nodes, in seconds.
    pub(crate) fn nemesis_interval(&self, faults: &[Fault], nodes: usize) -> f64 {
        let to_fit = |faults: usize| {
            self.time_limit / (2.0 * f64::from(u32::try_from(faults).unwrap_or(u32::MAX).max(1)))
        };
        // A fault that is shorter than an election tests little.
        let preferred = to_fit(faults_in_two_rounds(faults, nodes)).clamp(3.0, 10.0);
        self.nemesis_interval.unwrap_or(preferred.min(to_fit(faults.len())))
    }

    /// Returns the number of clients for `--node-count` nodes.
    pub(crate) fn client_count(&self) -> Result<usize, BadArguments> {
        self.client_count_for(usize::from(self.node_count))
    }

    /// Returns the number of clients for a cluster of `nodes` nodes.
    pub(crate) fn client_count_for(&self, nodes: usize) -> Result<usize, BadArguments> {
        let Some(text) = &self.concurrency else {
            return Ok(nodes * self.workload().clients_per_node());
        };
        let (number, unit) =
            text.strip_suffix('n').map_or((text.as_str(), 1), |text| (text, nodes));
        let count = number.parse::<u16>().ok().map(|number| usize::from(number) * unit);
        count.filter(|count| (1..=100_000).contains(count)).ok_or_else(|| {
            BadArguments(format!(
                "invalid --concurrency {text}: expected a number such as 10, or 2n for two \
                 clients per node"
            ))
        })
    }

    /// Returns the topology as an adjacency list of node indexes.
    pub(crate) fn neighbours(&self) -> Vec<Vec<usize>> {
        let count = usize::from(self.node_count);
        let width = (1..=count).find(|width| width * width >= count).unwrap_or(1);
        let are_adjacent = |one: usize, other: usize| {
            let low = one.min(other);
            let high = one.max(other);
            let tree = |branches: usize| (high - 1) / branches == low;
            one != other
                && match self.topology {
                    Topology::Total => true,
                    Topology::Line => high - low == 1,
                    Topology::Grid => {
                        high - low == width || (high - low == 1 && low / width == high / width)
                    }
                    Topology::Tree2 => tree(2),
                    Topology::Tree3 => tree(3),
                    Topology::Tree4 => tree(4),
                }
        };
        (0..count)
            .map(|one| (0..count).filter(|other| are_adjacent(one, *other)).collect())
            .collect()
    }
}

/// Parses the name of a fault, or `none`.
fn fault_parser() -> impl TypedValueParser<Value = Option<Fault>> {
    let faults = Fault::value_variants().iter().filter_map(Fault::to_possible_value);
    let names = faults.chain([PossibleValue::new("none").help("Inject no faults")]);
    PossibleValuesParser::new(names).map(|name| Fault::from_str(&name, false).ok())
}

fn parse_number(text: &str) -> Result<f64, String> {
    text.parse::<f64>().map_err(|error| error.to_string())
}

fn parse_positive(text: &str) -> Result<f64, String> {
    let number = parse_number(text)?;
    if number > 0.0 && number <= 1e9 {
        Ok(number)
    } else {
        Err("must be greater than 0 and at most 1e9".to_owned())
    }
}

fn parse_non_negative(text: &str) -> Result<f64, String> {
    if parse_number(text)? == 0.0 { Ok(0.0) } else { parse_positive(text) }
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    match text {
        "total" => Ok(1.0),
        _ => parse_number(text)
            .ok()
            .filter(|ratio| (0.0..=1.0).contains(ratio))
            .ok_or_else(|| "expected `total` or a number from 0 to 1".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        options: Options,
    }

    fn options(args: &str) -> Options {
        let args = ["test", "--bin", "x"].into_iter().chain(args.split_whitespace());
        TestCli::try_parse_from(args).unwrap().options
    }

    #[test]
    fn client_count_scales_with_node_count() {
        let count = |args: &str| options(args).client_count().map_err(|error| error.0);
        assert_eq!(count("-w echo --node-count 3"), Ok(3));
        assert_eq!(count("-w lin-kv --node-count 3"), Ok(6));
        assert_eq!(count("-w echo --node-count 3 --concurrency 4n"), Ok(12));
        assert!(count("-w echo --concurrency many").unwrap_err().contains("2n"));
    }

    #[test]
    fn default_nemesis_interval_fits_every_fault() {
        let interval = |args: &str| {
            let options = options(&format!("-w echo {args}"));
            options.nemesis_interval(&options.faults_or(Vec::new()).unwrap(), 3).to_string()
        };
        assert_eq!(interval("--nemesis kill,partition --time-limit 10"), "2.5");
        assert_eq!(interval("--nemesis kill,partition --time-limit 20"), "3");
        assert_eq!(interval("--nemesis kill,partition --time-limit 70"), "5");
        assert_eq!(interval("--nemesis kill,partition --time-limit 600"), "10");
        assert_eq!(interval("--nemesis kill --time-limit 10 --nemesis-interval 7"), "7");
    }

    #[test]
    fn listed_faults_replace_the_default() {
        let faults = |args| options(&format!("-w echo {args}")).faults_or(vec![Fault::Kill]).ok();
        assert_eq!(faults(""), Some(vec![Fault::Kill]));
        assert_eq!(faults("--nemesis pause,delay"), Some(vec![Fault::Pause, Fault::Delay]));
        assert_eq!(faults("--nemesis none"), Some(Vec::new()));
        assert_eq!(faults("--nemesis none,kill"), None);
    }

    #[test]
    fn topologies_are_symmetric_and_connected() {
        for topology in ["grid", "line", "total", "tree2", "tree3", "tree4"] {
            for count in [1, 2, 5, 25] {
                let args = format!("-w broadcast --topology {topology} --node-count {count}");
                let neighbours = options(&args).neighbours();
                let mut reached = vec![0];
                let mut next = 0;
                while next < reached.len() {
                    for other in &neighbours[reached[next]] {
                        assert!(neighbours[*other].contains(&reached[next]), "{args}");
                        if !reached.contains(other) {
                            reached.push(*other);
                        }
                    }
                    next += 1;
                }
                assert_eq!(reached.len(), count, "{args}");
            }
        }
    }
}
