//! `contrast`: runs the same workload and faults in strong and in eventual mode.
//!
//! By default it runs a scripted partition. Any option that describes a random fault schedule
//! selects such a schedule instead. Both forms print a report and write a page.
//!
//! The exit code is 1 if a mode violated a guarantee, and 255 if an expected anomaly was missing.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::Context;
use clap::Args;
use sixbells::Mode;
use sixbells_checker::{errln, outln, report::Exit, terminal::ColorChoice};
use sixbells_jepsen::internal::{plan::Kind, seeds};
use sixbells_test::store::RunFolder;

use super::{BadArguments, shutdown_signal};
use crate::{
    contrast::{Contrast, Finding, Setting, page, processes, scenario, table},
    workload::Workload,
};

/// The simulator's faults that can also be injected into real processes in both modes.
const PROCESS_FAULTS: &[Kind] = &[Kind::Kill, Kind::Pause, Kind::Partition, Kind::Restart];

const SCHEDULE_HELP: &str = "\
Use a random fault schedule to look for anomalies, not to compare availability. Both modes get the
same faults and the default limits, and no packets are lost except through those faults. Workloads
and faults that require strong mode are rejected. Each of the six clients waits for a response
before its next request, and can fail over to any node, so an outage mostly shows as higher latency
and fewer operations. The page marks successful requests that took more than 500 ms.

In the table:
  - Two of the simulated clients are session clients. They switch from node to node, and in eventual
    mode wait until the new node has all the writes that their session has seen.
  - The load phase lasts from the end of set-up until the last fault is healed. A request counts as
    \"during faults\" if a fault was active when it was sent.
  - A node in eventual mode applies a command again when the order changes or becomes final. The
    last row gives the average.

A simulated schedule does not save its histories; repeat it with the `replay` command in its output.
With --processes, they are stored under store/contrast-strong and store/contrast-eventual.";

/// Compare strong and eventual consistency under the same workload and faults.
///
/// By default, one of three nodes is cut off for 10 seconds while a client on each side withdraws
/// from the same bank account. Two more runs measure writes with one node down, and over 50 ms
/// links.
#[derive(Debug, Args)]
#[command(after_long_help = SCHEDULE_HELP)]
pub(crate) struct ContrastArgs {
    /// Use real processes instead of the simulator, for the partition or the random faults.
    #[arg(long, conflicts_with = "seeds")]
    processes: bool,
    /// Directory for the results. Each run gets its own folder in it.
    #[arg(long, value_name = "DIR", default_value = "store")]
    store: PathBuf,
    #[command(flatten)]
    schedule: Option<ScheduleArgs>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Random fault schedule (selected by any of these options)")]
struct ScheduleArgs {
    /// The operations that clients perform.
    #[arg(long, value_enum, default_value = "bank")]
    workload: Workload,
    /// The seed, or the first seed with `--seeds`.
    #[arg(long, default_value_t = 3)]
    seed: u64,
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    seeds: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(2..=7))]
    nodes: u64,
    /// Faults to inject in both modes. With `--processes`, use kill, pause, partition or restart.
    #[arg(long, value_delimiter = ',', default_value = "partition")]
    nemesis: Vec<String>,
    /// Duration of the faults, in seconds. Without `--processes`, these are simulated seconds.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(2..=120))]
    time_limit: u64,
}

/// Runs the command.
pub(crate) fn run(args: &ContrastArgs) -> anyhow::Result<Exit> {
    errln!("running the workload in strong and in eventual mode; this can take a minute");
    match &args.schedule {
        Some(schedule) => run_schedule(args, schedule),
        None => run_scenario(args),
    }
}

fn run_scenario(args: &ContrastArgs) -> anyhow::Result<Exit> {
    let replay = args.replay_command(scenario::SEED);
    let runs = if args.processes {
        tokio::runtime::Runtime::new()?.block_on(async {
            let interrupted = shutdown_signal()?;
            tokio::select! {
                runs = scenario::testbed::run_processes(&args.store, &replay) => runs,
                () = interrupted => anyhow::bail!("the run was interrupted"),
            }
        })?
    } else {
        scenario::testbed::simulate()?
    };
    let comparison = runs.compare()?;
    outln!("{}", scenario::text::report(&comparison, ColorChoice::detect()));

    let folder = args.create_folder(scenario::SEED)?;
    scenario::files::write(&comparison, folder.path(), &replay)
        .context("cannot write the results")?;
    let history = folder.path().join("eventual.jsonl");
    outln!("recheck: cargo jepsen check --model cas-register {}", history.display());
    let exit = print_verdict(&comparison.outcome(), &folder, &replay);
    // After an unexpected result, the verdict is what matters, so it stays the last line.
    if exit == Exit::Valid {
        outln!("\n{}", scenario::text::ADVICE.join("\n"));
    }
    Ok(exit)
}

fn run_schedule(args: &ContrastArgs, schedule: &ScheduleArgs) -> anyhow::Result<Exit> {
    let setting = schedule.setting(args.processes)?;
    let contrasts = if args.processes {
        vec![(schedule.seed, run_on_processes(args, setting)?)]
    } else {
        let end = schedule.seed.checked_add(schedule.seeds);
        let end = end.ok_or_else(|| BadArguments("--seed is too large".to_owned()))?;
        let contrast = |seed| Setting { seed, ..setting.clone() }.run();
        seeds::each(schedule.seed..end, seeds::cores(), contrast, |_, _| false)
    };

    let Some((_, first)) = contrasts.first() else { return Ok(Exit::HarnessFailure) };
    // Report the first unexpected result, if there is one.
    let shown = contrasts.iter().find(|(_, c)| c.outcome() != Finding::AsExpected);
    let (seed, shown) = shown.map_or((schedule.seed, first), |(seed, contrast)| (*seed, contrast));
    if schedule.seeds > 1 {
        for (seed, contrast) in &contrasts {
            outln!("{}", summary_line(*seed, contrast));
        }
        outln!("");
    }

    let replay = args.replay_command(seed);
    let folder = args.create_folder(seed)?;
    fs::write(folder.path().join("contrast.html"), page::html(shown, &replay))?;
    outln!("{}", table::text(shown));
    outln!("in eventual mode: {}", shown.example());
    for note in shown.notes() {
        outln!("note: {note}");
    }
    Ok(print_verdict(&shown.outcome(), &folder, &replay))
}

fn print_verdict(outcome: &Finding, folder: &RunFolder, replay: &str) -> Exit {
    outln!("page: {}", folder.path().join("contrast.html").display());
    outln!("replay: {replay}");
    let exit = outcome.exit();
    let word = match exit {
        Exit::Valid => "valid",
        Exit::Invalid => "invalid",
        Exit::Unknown => "unknown",
        Exit::BadArguments | Exit::HarnessFailure => "not evidence",
    };
    // The report has usually just shown a history that is not linearizable.
    let note = if exit == Exit::Valid { "; only strong mode promises linearizability" } else { "" };
    outln!("{}: {outcome}{note}", ColorChoice::detect().verdict(word));
    exit
}

fn run_on_processes(args: &ContrastArgs, setting: Setting) -> anyhow::Result<Contrast> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let replay = args.replay_command(setting.seed);
        processes::run(setting, &args.store, &replay, shutdown_signal()?).await
    })
}

fn summary_line(seed: u64, contrast: &Contrast) -> String {
    let Contrast { eventual, .. } = contrast;
    format!(
        "seed {seed}: {}; eventual mode revoked {} of {} responses and had {} stale reads",
        contrast.outcome(),
        eventual.revoked.len(),
        eventual.acknowledged(),
        eventual.staleness.stale()
    )
}

/// Looks up a fault among those that both modes support. Clap cannot do this, because the choices
/// depend on `--processes`.
fn parse_fault(name: &str, processes: bool) -> Result<Kind, BadArguments> {
    let (command, kinds) =
        if processes { ("contrast --processes", PROCESS_FAULTS) } else { ("contrast", Kind::ALL) };
    // Only the faults that both modes get during the load are comparable. There is no old version
    // to upgrade from.
    let is_comparable =
        |kind: &Kind| kind.phase(Mode::Eventual).is_timed() && *kind != Kind::Upgrade;
    let supported = || kinds.iter().copied().filter(is_comparable);
    supported().find(|kind| kind.name() == name).ok_or_else(|| {
        let names = supported().map(Kind::name).collect::<Vec<_>>().join(", ");
        BadArguments(format!("`{command}` does not support the fault `{name}`; use: {names}"))
    })
}

impl ScheduleArgs {
    /// Validates the options, and returns the setting for the first seed.
    fn setting(&self, processes: bool) -> Result<Setting, BadArguments> {
        let workload = self.workload;
        if !workload.is_for(Mode::Eventual) {
            return Err(BadArguments(format!(
                "the `{workload}` workload requires strong mode, so it cannot be compared; \
                 test it with `run` or `sim`"
            )));
        }
        let faults = self.nemesis.iter().map(|name| parse_fault(name, processes));
        Ok(Setting {
            workload,
            seed: self.seed,
            nodes: self.nodes,
            faults: faults.collect::<Result<_, _>>()?,
            active: Duration::from_secs(self.time_limit),
        })
    }
}

impl ContrastArgs {
    fn create_folder(&self, seed: u64) -> anyhow::Result<RunFolder> {
        RunFolder::create(&self.store, "contrast", seed, &self.replay_command(seed))
            .with_context(|| format!("cannot create a run folder in {}", self.store.display()))
    }

    /// The command that repeats the run of one seed.
    fn replay_command(&self, seed: u64) -> String {
        let mut command = "cargo jepsen contrast".to_owned();
        if let Some(ScheduleArgs { workload, nodes, nemesis, time_limit, .. }) = &self.schedule {
            command += &format!(
                " --workload {workload} --seed {seed} --nodes {nodes} --nemesis {} \
                 --time-limit {time_limit}",
                nemesis.join(",")
            );
        }
        if self.processes {
            command += " --processes";
        }
        command
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn only_supported_faults_are_suggested() {
        let error = |processes| parse_fault("clock", processes).unwrap_err().to_string();
        assert!(error(true).ends_with("use: kill, pause, partition, restart"));
        assert!(error(false).contains("clock-jump") && !error(false).contains("transfer"));
        assert!(parse_fault("slow-disk", true).is_err());
    }

    #[test]
    fn any_schedule_option_selects_the_random_schedule_with_its_defaults() {
        let replay = |option: &str| {
            let command = ContrastArgs::augment_args(Command::new("contrast"));
            let matches = command.try_get_matches_from(["contrast", option]).unwrap();
            let args = ContrastArgs::from_arg_matches(&matches).unwrap();
            args.replay_command(args.schedule.as_ref().map_or(0, |schedule| schedule.seed))
        };
        assert_eq!(replay("--store=elsewhere"), "cargo jepsen contrast");
        assert_eq!(replay("--processes"), "cargo jepsen contrast --processes");
        let defaults = "--workload=bank --seed=3 --nodes=3 --nemesis=partition --time-limit=15";
        let expected = format!("cargo jepsen contrast {}", defaults.replace('=', " "));
        for option in defaults.split(' ').chain(["--seeds=1"]) {
            assert_eq!(replay(option), expected);
        }
    }
}
