//! `run`: a test against real processes.
//!
//! The input is the workload, the faults and the times. The report goes to standard output, and its last line is the
//! verdict. With `--json`, the output is one line with one object. The run folder keeps everything for later.
//! Progress goes to standard error.
//!
//! Invariants:
//! - All random choices come from the seed. The replay command names the seed, even if `--seed` was not given.
//! - Ctrl-C, SIGTERM and SIGHUP end the run. Its processes end first, and its history is written.
//! - The nodes' data is kept, unless the run was valid.
//! - A run is refused before it begins if it is too short for each of its faults to fire once.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::cluster::{Plan, Timeouts, tls};
use crate::history::{Clock, Event, pairing};
use crate::junit::{self, Undecided};
use crate::load::{Pace, Reads};
use crate::nemesis::Fault;
use crate::page::Page;
use crate::report::{Exit, Report};
use crate::store::RunFolder;
use crate::terminal::Ink;
use crate::trial::{Trial, TrialResult};
use crate::workload::Workload;
use anyhow::Context;
use clap::{Args, ValueEnum};
use sixbells::{LogEngine, Mode};

use super::{BadArguments, interruption};

/// The time that a run must leave for its last fault to have an effect.
const LAST_FAULT_SECONDS: f64 = 1.0;

/// Test a cluster of real processes on this machine, and inject faults.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// What the clients do, and what must hold.
    #[arg(long, value_enum, default_value = "register")]
    workload: Workload,
    /// strong: nodes agree on the order of commands, then apply them, so the cluster is linearizable. eventual: nodes
    /// apply commands, then agree on their order, so answers may be revoked.
    #[arg(long, value_name = "strong|eventual", default_value_t)]
    mode: Mode,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Number of clients. They are spread evenly over the nodes.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    concurrency: u64,
    /// Operations per second of all clients together.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Duration of the load and the faults, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    time_limit: u64,
    /// Faults to inject: any of kill, restart, pause, partition, delay, slow-disk, hung-disk, members, clock. The disks and members
    /// need strong mode. Default: none.
    #[arg(long, value_delimiter = ',', value_name = "FAULT,..")]
    nemesis: Vec<Fault>,
    /// Seconds between two steps. Steps inject and heal a fault in turn.
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0, value_parser = parse_interval)]
    nemesis_interval: f64,
    /// Seed for all random choices. Default: taken from the clock, and printed in the report.
    #[arg(long)]
    seed: Option<u64>,
    /// Storage engine of the nodes' logs: wal or sled. Default: wal in strong mode, sled in eventual mode.
    #[arg(long)]
    log: Option<LogEngine>,
    /// Encrypt all connections, with a new secret.
    #[arg(long)]
    tls: bool,
    #[command(flatten)]
    timeouts: Timeouts,
    /// Directory for the results. Each run gets its own folder in it.
    #[arg(long, value_name = "DIR", default_value = "store")]
    store: PathBuf,
    /// Begin with nodes of an older build of this program, and restart one after the other with this one, under load.
    #[arg(long, value_name = "PROGRAM")]
    upgrade_from: Option<PathBuf>,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
    /// Plant a bug that the run must find.
    #[arg(long, value_enum, hide = true)]
    plant: Option<Plant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Plant {
    /// A node answers reads from its own state, which may be stale.
    LocalReads,
}

/// Runs the command.
pub(crate) fn run(args: &RunArgs) -> anyhow::Result<Exit> {
    args.check_faults()?;
    args.check_length()?;
    super::check_workload(args.workload, args.mode)?;
    if args.tls {
        tls::provide()?;
    }
    if let Some(older) = args.upgrade_from.as_ref().filter(|older| !older.is_file()) {
        let reason = format!("--upgrade-from {}: there is no such program", older.display());
        return Err(BadArguments(reason).into());
    }
    let config = args.timeouts.set_in(sixbells::Config::default());
    config.check().map_err(|error| BadArguments(error.to_string()))?;
    let seed = args.seed.unwrap_or_else(seed_of_the_clock);
    let script = args.workload.script(seed, args.concurrency);
    let replay = args.replay(seed);
    let name = format!("{}-{}", args.workload, args.mode);
    let folder = RunFolder::create(&args.store, &name, seed, &replay)
        .with_context(|| format!("cannot make a run folder in {}", args.store.display()))?;
    eprintln!("{}", folder.path().display());
    log_in(&folder)?;
    if args.tls {
        tls::make_secret(&folder.secret())?;
    }
    let faults = args.nemesis.clone();
    if faults.iter().any(|fault| matches!(fault, Fault::SlowDisk | Fault::HungDisk)) {
        std::fs::create_dir(folder.slow_disks()).context("cannot make disks slow")?;
    }
    let trial = Trial {
        script,
        plan: Plan { nodes: args.nodes, mode: args.mode, engine: args.log() },
        pace: Pace { rate: f64::from(args.rate), concurrency: args.concurrency, seed },
        reads: match args.plant {
            Some(Plant::LocalReads) => Reads::Local,
            None => Reads::Linearizable,
        },
        time_limit: Duration::from_secs(args.time_limit),
        faults,
        interval: Duration::from_secs_f64(args.nemesis_interval),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let TrialResult { report, events, .. } = runtime.block_on(async {
        let interrupted = interruption()?;
        let older = args.upgrade_from.clone();
        trial.run_upgrading(older, args.timeouts, &folder, interrupted).await
    })?;
    let subject = folder.path().display().to_string();
    let report = Report { subject, seed: Some(seed), replay: Some(replay), ..report };
    leave(&folder, &report, &events).context("cannot write the results")?;
    if report.exit() == Exit::Valid {
        folder.remove_data().context("cannot remove the nodes' data")?;
    }
    match args.json {
        true => println!("{}", report.json()),
        false => println!("{}", report.words_in(Ink::of_stdout())),
    }
    Ok(report.exit())
}

/// Writes the report into the folder: a page for people, JSON for programs, JUnit XML for build servers.
fn leave(folder: &RunFolder, report: &Report, events: &[Event]) -> std::io::Result<()> {
    folder.write_results(&report.json())?;
    folder.write_junit(&junit::xml(std::slice::from_ref(report), Undecided::Error))?;
    // If the events do not pair, the report already says so. The page then shows only faults and nodes.
    let (clock, operations) = pairing::pair(events).unwrap_or((Clock::Nanoseconds, Vec::new()));
    folder.write_page(&Page::of(report, events, clock, &operations).html())
}

impl RunArgs {
    fn check_faults(&self) -> Result<(), BadArguments> {
        for fault in &self.nemesis {
            let is_strong = matches!(fault, Fault::SlowDisk | Fault::HungDisk | Fault::Members);
            if is_strong && self.mode == Mode::Eventual {
                return Err(BadArguments(format!("the fault `{fault}` needs strong mode")));
            }
            if matches!(fault, Fault::HungDisk | Fault::Members | Fault::Clock)
                && self.upgrade_from.is_some()
            {
                return Err(BadArguments(format!(
                    "--upgrade-from does not go with the fault {fault}"
                )));
            }
            let least = match fault {
                Fault::Members => 2,
                Fault::Clock if self.workload == Workload::Lease => 3,
                _ => 1,
            };
            if self.nodes < least {
                return Err(BadArguments(format!("the fault {fault} needs {least} nodes here")));
            }
            if *fault == Fault::Clock {
                super::needs_plant("the fault clock")?;
            }
        }
        Ok(())
    }

    /// Steps install and heal in turn. So the last of F faults is first installed at step 2F - 1.
    fn check_length(&self) -> Result<(), BadArguments> {
        let faults: BTreeSet<Fault> = self.nemesis.iter().copied().collect();
        let Some(last) = (2 * faults.len()).checked_sub(1) else { return Ok(()) };
        let (count, limit, interval) = (faults.len(), self.time_limit, self.nemesis_interval);
        let seconds = |time: u64| Duration::from_secs(time).as_secs_f64();
        let needed = (0..last).map(|_| interval).sum::<f64>() + LAST_FAULT_SECONDS;
        if seconds(limit) > needed {
            return Ok(());
        }
        Err(BadArguments(format!(
            "--time-limit {limit} is too short for {count} kinds of fault with one step every \
             {interval} s: set --time-limit above {needed:.1}, or shorten --nemesis-interval"
        )))
    }

    fn log(&self) -> LogEngine {
        self.log.unwrap_or(match self.mode {
            Mode::Strong => LogEngine::default(),
            Mode::Eventual => LogEngine::Sled,
        })
    }

    /// The command that repeats this run. It names all defaults, because they may change.
    fn replay(&self, seed: u64) -> String {
        let word = |value: &dyn Fn() -> Option<clap::builder::PossibleValue>| {
            value().map(|value| value.get_name().to_owned()).unwrap_or_default()
        };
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
            self.log(),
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
        if let Some(plant) = self.plant {
            command += &format!(" --plant {}", word(&|| plant.to_possible_value()));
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
fn seed_of_the_clock() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_secs() << 20 | u64::from(since.subsec_micros())
}

fn log_in(folder: &RunFolder) -> anyhow::Result<()> {
    let file = File::create(folder.harness_log()).context("cannot make the harness' log")?;
    super::log_to(Mutex::new(file), "info")
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Debug, Parser)]
    struct Alone {
        #[command(flatten)]
        run: RunArgs,
    }

    fn check_length(arguments: &str) -> Result<(), String> {
        let words = ["run"].into_iter().chain(arguments.split_whitespace());
        Alone::try_parse_from(words).unwrap().run.check_length().map_err(|error| error.to_string())
    }

    #[test]
    fn a_run_too_short_for_its_faults_is_told_what_to_set() {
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
    fn each_mode_has_its_own_log_and_the_replay_says_which() {
        let replay = |arguments: &str| {
            let words = ["run"].into_iter().chain(arguments.split_whitespace());
            Alone::try_parse_from(words).unwrap().run.replay(7)
        };
        let strong = replay("");
        assert!(strong.contains("--workload register --mode strong"), "{strong}");
        assert!(strong.contains("--log wal"), "{strong}");
        let eventual = replay("--mode eventual --workload bank");
        assert!(eventual.contains("--workload bank --mode eventual"), "{eventual}");
        assert!(eventual.contains("--log sled"), "{eventual}");
        assert!(replay("--mode eventual --log wal").contains("--log wal"));
        let help = Alone::command().render_long_help().to_string();
        assert!(help.contains("answers may be revoked"), "{help}");
    }
}
