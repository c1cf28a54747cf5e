//! `run`: tests a cluster of real processes.
//!
//! The report goes to standard output and ends with the verdict; with `--json` it is a single JSON
//! object. Progress goes to standard error. The history, results, plots and logs are stored in the
//! run folder.
//!
//! Invariants:
//! - All random choices come from the seed, which the replay command always includes.
//! - Ctrl-C, SIGTERM and SIGHUP stop the nodes and write the history before exiting.
//! - The nodes' data directories are kept unless the run was valid.
//! - A run that is too short to inject each requested fault once is rejected before it starts.

use std::{
    collections::BTreeSet,
    fs::File,
    path::PathBuf,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context;
use clap::{Args, ValueEnum};
use sixbells::{LogEngine, Mode};
use sixbells_checker::{
    errln,
    history::{Clock, Event, pairing},
    junit,
    junit::Undecided,
    outln,
    page::Page,
    report::{Exit, Report},
    terminal::ColorChoice,
};
use sixbells_test::store::RunFolder;

use super::{BadArguments, shutdown_signal};
use crate::{
    charts::performance::Plots,
    processes::{
        client::load::{Pace, Reads},
        cluster::{Plan, Timeouts, tls},
        nemesis::Fault,
        trial::{Trial, TrialResult},
    },
    workload::Workload,
};

/// The time that a run must leave for its last fault to have an effect.
const LAST_FAULT_SECONDS: f64 = 1.0;

/// Test a cluster of real processes on this machine, with the faults given by --nemesis.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The operations that clients perform, and the checks on their history.
    #[arg(long, value_enum, default_value = "register")]
    workload: Workload,
    /// The consistency mode. strong: nodes agree on the order of commands before applying them, so
    /// the cluster is linearizable. eventual: nodes apply commands before agreeing on their order,
    /// so responses may be revoked.
    #[arg(long, value_name = "strong|eventual", default_value_t)]
    mode: Mode,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Number of clients. They are spread evenly over the nodes.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    concurrency: u64,
    /// Total operations per second across all clients.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Duration of the load and the faults, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    time_limit: u64,
    /// Faults to inject: any of kill, restart, pause, partition, delay, slow-disk, hung-disk,
    /// members, clock. slow-disk, hung-disk and members require strong mode. By default, no faults
    /// are injected.
    #[arg(long, value_delimiter = ',', value_name = "FAULT,..")]
    nemesis: Vec<Fault>,
    /// Seconds between nemesis steps, which alternately inject and heal a fault.
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0, value_parser = parse_interval)]
    nemesis_interval: f64,
    /// Seed for all random choices. Default: taken from the clock, and printed in the report.
    #[arg(long)]
    seed: Option<u64>,
    /// Storage engine of the nodes' logs: wal or sled.
    #[arg(long, default_value_t)]
    log: LogEngine,
    /// Use TLS on all connections, with a newly generated cluster secret.
    #[arg(long)]
    tls: bool,
    #[command(flatten)]
    timeouts: Timeouts,
    /// Directory for the results. Each run gets its own folder in it.
    #[arg(long, value_name = "DIR", default_value = "store")]
    store: PathBuf,
    /// Test a rolling upgrade: start the nodes with this older build of the lab, then restart
    /// them with the current build one at a time, under load.
    #[arg(long, value_name = "PROGRAM")]
    upgrade_from: Option<PathBuf>,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
    /// Inject a bug that the run must detect.
    #[arg(long, value_enum, hide = true)]
    plant: Option<InjectedBugArg>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum InjectedBugArg {
    /// Nodes serve reads from their local state, which may be stale.
    LocalReads,
}

/// Runs the command.
pub(crate) fn run(args: &RunArgs) -> anyhow::Result<Exit> {
    args.check_faults()?;
    args.check_length()?;
    super::check_workload(args.workload, args.mode)?;
    if let Some(older) = args.upgrade_from.as_ref().filter(|older| !older.is_file()) {
        let reason = format!("--upgrade-from {}: no such file", older.display());
        return Err(BadArguments(reason).into());
    }
    let config = args.timeouts.set_in(sixbells::Config::default());
    config.check().map_err(|error| BadArguments(error.to_string()))?;

    let seed = args.seed.unwrap_or_else(seed_from_clock);
    let script = args.workload.script(seed, args.concurrency);
    let replay = args.replay_command(seed);
    let name = format!("{}-{}", args.workload, args.mode);
    let folder = RunFolder::create(&args.store, &name, seed, &replay)
        .with_context(|| format!("cannot create a run folder in {}", args.store.display()))?;
    errln!("{}", folder.path().display());
    init_logging(&folder)?;

    if args.tls {
        tls::make_secret(&folder.secret())?;
    }
    let faults = args.nemesis.clone();
    if faults.iter().any(|fault| matches!(fault, Fault::SlowDisk | Fault::HungDisk)) {
        std::fs::create_dir(folder.slow_disks()).context("cannot set up disk faults")?;
    }

    let trial = Trial {
        script,
        plan: Plan { nodes: args.nodes, mode: args.mode, engine: args.log },
        pace: Pace { rate: f64::from(args.rate), concurrency: args.concurrency, seed },
        reads: match args.plant {
            Some(InjectedBugArg::LocalReads) => Reads::Local,
            None => Reads::Linearizable,
        },
        time_limit: Duration::from_secs(args.time_limit),
        faults,
        interval: Duration::from_secs_f64(args.nemesis_interval),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let TrialResult { report, events, load_phase, .. } = runtime.block_on(async {
        let interrupted = shutdown_signal()?;
        let older = args.upgrade_from.clone();
        trial.run_upgrading(older, args.timeouts, &folder, interrupted).await
    })?;

    let subject = folder.path().display().to_string();
    let report = Report { subject, seed: Some(seed), replay: Some(replay), ..report };
    let mut results = report.json();
    results["nemesis"] = args.nemesis.iter().map(|fault| fault.name()).collect();
    let plots = Plots::new(&events, load_phase.unwrap_or(0..u64::MAX));
    write_results(&folder, &report, &results, &events, &plots)
        .context("cannot write the results")?;
    errln!("wrote timeline.html, latency.svg and throughput.svg to {}", report.subject);
    if report.exit() == Exit::Valid {
        folder.remove_data().context("cannot remove the nodes' data")?;
    }

    if args.json {
        outln!("{results}");
    } else {
        outln!("{}", report.words_in(ColorChoice::detect()));
    }
    Ok(report.exit())
}

/// Writes the JSON and JUnit reports, the plots and the timeline page.
fn write_results(
    folder: &RunFolder,
    report: &Report,
    results: &serde_json::Value,
    events: &[Event],
    plots: &Plots,
) -> std::io::Result<()> {
    folder.write_results(results)?;
    folder.write_junit(&junit::xml(std::slice::from_ref(report), Undecided::Error))?;
    std::fs::write(folder.path().join("latency.svg"), plots.latency())?;
    std::fs::write(folder.path().join("throughput.svg"), plots.throughput())?;
    // A malformed history has already been reported. The page then shows only faults and nodes.
    let (clock, operations) = pairing::pair(events).unwrap_or((Clock::Nanoseconds, Vec::new()));
    folder.write_page(&Page::from_report(report, events, clock, &operations).html())
}

impl RunArgs {
    fn check_faults(&self) -> Result<(), BadArguments> {
        for fault in &self.nemesis {
            let requires_strong =
                matches!(fault, Fault::SlowDisk | Fault::HungDisk | Fault::Members);
            if requires_strong && self.mode == Mode::Eventual {
                return Err(BadArguments(format!("the fault `{fault}` requires strong mode")));
            }
            if matches!(fault, Fault::HungDisk | Fault::Members | Fault::Clock)
                && self.upgrade_from.is_some()
            {
                return Err(BadArguments(format!(
                    "--upgrade-from cannot be combined with the fault `{fault}`"
                )));
            }
            let min_nodes = match fault {
                Fault::Members => 2,
                Fault::Clock if self.workload == Workload::Lease => 3,
                _ => 1,
            };
            if self.nodes < min_nodes {
                return Err(BadArguments(format!(
                    "the fault `{fault}` requires at least {min_nodes} nodes with this workload"
                )));
            }
        }
        Ok(())
    }

    /// Steps alternately inject and heal, so the last of F faults is first injected at step 2F - 1.
    fn check_length(&self) -> Result<(), BadArguments> {
        let faults: BTreeSet<Fault> = self.nemesis.iter().copied().collect();
        let Some(last) = (2 * faults.len()).checked_sub(1) else { return Ok(()) };
        let count = faults.len();
        let limit = self.time_limit;
        let interval = self.nemesis_interval;
        let needed = (0..last).map(|_| interval).sum::<f64>() + LAST_FAULT_SECONDS;
        if Duration::from_secs(limit).as_secs_f64() > needed {
            return Ok(());
        }
        Err(BadArguments(format!(
            "--time-limit {limit} is too short for {count} kinds of fault when the nemesis injects \
             or heals one every {interval} s: set --time-limit above {needed:.1}, or shorten \
             --nemesis-interval"
        )))
    }

    /// The command that repeats this run. It spells out all defaults, because they may change.
    fn replay_command(&self, seed: u64) -> String {
        let mut command = format!(
            "cargo jepsen run --workload {} --mode {} --nodes {} --concurrency {} --rate {} \
             --time-limit {} --nemesis-interval {} --seed {seed} --log {}",
            self.workload,
            self.mode,
            self.nodes,
            self.concurrency,
            self.rate,
            self.time_limit,
            self.nemesis_interval,
            self.log,
        );

        if !self.nemesis.is_empty() {
            let faults: Vec<&str> = self.nemesis.iter().map(|fault| fault.name()).collect();
            command += &format!(" --nemesis {}", faults.join(","));
        }
        if self.tls {
            command += " --tls";
        }
        if let Some(older) = &self.upgrade_from {
            command += &format!(" --upgrade-from {}", older.display());
        }
        for option in self.timeouts.options() {
            command += &format!(" {option}");
        }
        if let Some(plant) = self.plant.and_then(|plant| plant.to_possible_value()) {
            command += &format!(" --plant {}", plant.get_name());
        }
        command
    }
}

fn parse_interval(text: &str) -> Result<f64, String> {
    let seconds: f64 = text.parse().map_err(|error| format!("{error}"))?;
    match (0.1..=3600.0).contains(&seconds) {
        true => Ok(seconds),
        false => Err(format!("{seconds} is not between 0.1 and 3600")),
    }
}

/// The seed of a run without `--seed`.
fn seed_from_clock() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_secs() << 20 | u64::from(since_epoch.subsec_micros())
}

fn init_logging(folder: &RunFolder) -> anyhow::Result<()> {
    let file = File::create(folder.harness_log()).context("cannot create the harness log")?;
    super::init_logging(Mutex::new(file), "info")
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Debug, Parser)]
    struct RunCli {
        #[command(flatten)]
        run: RunArgs,
    }

    fn check_length(arguments: &str) -> Result<(), String> {
        let argv = ["run"].into_iter().chain(arguments.split_whitespace());
        RunCli::try_parse_from(argv).unwrap().run.check_length().map_err(|error| error.to_string())
    }

    #[test]
    fn a_run_too_short_for_its_faults_is_rejected_with_a_remedy() {
        for enough in [
            "",
            "--time-limit 1",
            "--nemesis kill,pause,partition --time-limit 60",
            "--nemesis kill,partition --time-limit 30",
            "--nemesis kill,partition --time-limit 20",
            "--nemesis kill,partition --time-limit 20 --nemesis-interval 2",
            "--nemesis kill,kill --time-limit 7",
            "--nemesis kill,pause,partition --time-limit 27",
        ] {
            assert_eq!(check_length(enough), Ok(()), "{enough}");
        }
        let error = check_length("--nemesis kill,pause,partition --time-limit 26").unwrap_err();
        assert!(error.contains("--time-limit above 26.0"), "{error}");
        assert!(check_length("--nemesis kill --time-limit 6").is_err());
        assert!(check_length("--nemesis partition --nemesis-interval 0.5 --time-limit 1").is_err());
    }

    /// The replay command of a run must not depend on what the defaults become.
    #[test]
    fn both_modes_default_to_the_wal_and_the_replay_command_names_it() {
        let replay = |arguments: &str| {
            let argv = ["run"].into_iter().chain(arguments.split_whitespace());
            RunCli::try_parse_from(argv).unwrap().run.replay_command(7)
        };
        let strong = replay("");
        assert!(strong.contains("--workload register --mode strong"), "{strong}");
        assert!(strong.contains("--log wal"), "{strong}");
        let eventual = replay("--mode eventual --workload bank");
        assert!(eventual.contains("--workload bank --mode eventual"), "{eventual}");
        assert!(eventual.contains("--log wal"), "{eventual}");
        assert!(replay("--mode eventual --log sled").contains("--log sled"));
        let help = RunCli::command().render_long_help().to_string();
        assert!(help.contains("responses may be revoked"), "{help}");
    }
}
