//! The `sim` subcommand, which runs deterministic simulations for one or many seeds.
//!
//! It prints a coverage table and a verdict. A failing run is shrunk and saved as a replayable
//! case. Within one build, the same seed and arguments always produce the same trace hash.
//!
//! A multi-seed run reports a harness failure (255) if a planned fault never fired or a required
//! state was never reached. A single-seed run prints its coverage without checking it.

use std::{
    fs,
    fs::File,
    io,
    io::{BufWriter, IsTerminal, Write},
    ops::Range,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::Args;
use sixbells::Mode;
use sixbells_checker::{errln, outln, output, report::Exit, terminal::ColorChoice};
use sixbells_jepsen::internal::{
    run::{RunResult, TraceLog},
    seeds,
};
use sixbells_test::store::RunFolder;

use super::{BadArguments, careless};
use crate::{
    sim::{
        bug,
        campaign::{AnyKind, Campaign, Sweep, THOROUGH_SEEDS_MIN},
        case::Case,
    },
    workload::Workload,
};

/// The maximum number of attempts to shrink a failing case.
const SHRINK_ATTEMPTS: u32 = 300;

/// How many plans are drawn, and how many of those are run, to see whether a fault can fire.
const PLANS_SEARCHED: u64 = 1_000;
const RUNS_SEARCHED: usize = 30;

/// Run a deterministic simulation of a cluster under faults.
#[derive(Debug, Args)]
pub(crate) struct SimArgs {
    /// Seed to run, or the first seed if `--seeds` is set. The same seed reproduces the same run.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Number of seeds to run. Default: run one seed and print its coverage and trace hash.
    #[arg(long)]
    seeds: Option<u64>,
    /// Generate every test plan from scratch. By default, most runs after the first 200 mutate an
    /// earlier plan that increased coverage.
    #[arg(long, requires = "seeds")]
    fresh: bool,
    /// Client workload. Default: rotate through the workloads by seed.
    #[arg(long, value_enum)]
    workload: Option<Workload>,
    /// Consistency mode: strong or eventual.
    #[arg(long, default_value_t)]
    mode: Mode,
    /// Comma-separated cluster sizes, of which each seed picks one. Default: 1 to 7, most often 3.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..=7))]
    nodes: Vec<u64>,
    #[arg(long, value_delimiter = ',', help = nemesis_help())]
    nemesis: Vec<AnyKind>,
    /// Run the nodes as replicas, and also wipe and remount their volumes. Leaves out the faults
    /// that need an operator or change an address.
    #[arg(long, conflicts_with_all = ["plant", "case"])]
    replicas: bool,
    /// Enable `catch_panics`, and let commands and timers panic or hang.
    #[arg(long, conflicts_with_all = ["plant", "case"])]
    panics: bool,
    /// Use job queues as the workload, with workers that wait for their turn, and with watches that
    /// commands wake.
    #[arg(long, conflicts_with_all = ["plant", "case", "workload"])]
    waiters: bool,
    /// Let a careless operator run the cluster, who restarts the nodes with any settings and on
    /// any volume.
    #[arg(
        long,
        conflicts_with_all = [
            "plant", "case", "workload", "nodes", "nemesis", "time_limit", "replicas", "panics",
            "waiters", "fresh",
        ]
    )]
    careless: bool,
    /// How long to inject faults, in simulated seconds.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=600))]
    time_limit: u64,
    /// Inject a known bug, as named by the `bugs` command. The bug determines the mode, the cluster
    /// size and the faults.
    #[arg(long, conflicts_with_all = ["mode", "nodes", "nemesis", "time_limit"])]
    plant: Option<String>,
    /// Number of threads. Default: one per core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Replay the `case.json` file saved by a failing run.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = [
            "seed", "seeds", "plant", "workload", "mode", "nodes", "nemesis", "time_limit",
        ]
    )]
    case: Option<PathBuf>,
    /// Write a trace of all events to this file. Requires a single seed or `--case`.
    #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
    trace: Option<PathBuf>,
    /// Directory where a failing run saves its case and its history.
    #[arg(long, value_name = "DIR", default_value = "store")]
    store: PathBuf,
}

fn nemesis_help() -> String {
    format!(
        "Comma-separated faults to inject: any of {}. Default: a random subset for each seed",
        AnyKind::names()
    )
}

/// Runs the command.
pub(crate) fn run(args: &SimArgs) -> anyhow::Result<Exit> {
    if args.careless {
        let log = args.trace.as_deref().map(trace_writer).transpose()?;
        let jobs = args.jobs.unwrap_or_else(seeds::cores);
        return Ok(match args.seeds {
            None => careless::run_seed(args.mode, args.seed, log),
            Some(count) => careless::run_seeds(args.mode, seed_range(args.seed, count)?, jobs),
        });
    }

    let campaign = build_campaign(args)?;
    if let Some(path) = &args.case {
        let bytes = fs::read(path).with_context(|| path.display().to_string());
        let case = bytes.and_then(|bytes| Ok(serde_json::from_slice::<Case>(&bytes)?));
        let case = case.map_err(|e| BadArguments(format!("{}: {e:#}", path.display())))?;
        lookup_bug(case.bug.as_deref())?;
        case.plan.check().map_err(|e| BadArguments(format!("{}: {e}", path.display())))?;
        return run_case(args, &case, |_| None);
    }
    match args.seeds {
        None => run_seed(args, &campaign),
        Some(count) => run_seeds(args, &campaign, count),
    }
}

fn seed_range(first: u64, count: u64) -> Result<Range<u64>, BadArguments> {
    if count == 0 {
        return Err(BadArguments("--seeds must be at least 1".to_owned()));
    }
    let end = first.checked_add(count);
    Ok(first..end.ok_or_else(|| BadArguments("--seed is too large".to_owned()))?)
}

pub(super) fn lookup_bug(name: Option<&str>) -> anyhow::Result<Option<&'static bug::BugSpec>> {
    let Some(name) = name else { return Ok(None) };
    let found = bug::BugSpec::named(name);
    Ok(Some(found.ok_or_else(|| {
        let names: Vec<_> = bug::catalogue().map(|bug| bug.name).collect();
        BadArguments(format!("unknown bug {name:?}; this build can inject: {}", names.join(", ")))
    })?))
}

fn build_campaign(args: &SimArgs) -> anyhow::Result<Campaign> {
    args.workload.map_or(Ok(()), |workload| super::check_workload(workload, args.mode))?;
    if args.mode == Mode::Eventual && (args.replicas || args.panics || args.waiters) {
        return Err(
            BadArguments("--replicas, --panics and --waiters need strong mode".into()).into()
        );
    }
    if args.replicas && args.nodes.iter().any(|nodes| *nodes < 3) {
        return Err(BadArguments("--replicas needs three nodes".into()).into());
    }

    let mut campaign = Campaign::new(args.mode);
    campaign.workload = args.workload;
    campaign.bug = lookup_bug(args.plant.as_deref())?;
    campaign.constraints.active = Duration::from_secs(args.time_limit);
    if !args.nodes.is_empty() {
        campaign.constraints.nodes.clone_from(&args.nodes);
    }

    if args.replicas {
        campaign = campaign.with_replicas();
    }
    if args.panics {
        campaign = campaign.with_panics();
    } else if args.replicas {
        campaign = campaign.without_slow_members();
    }
    if args.waiters {
        campaign = campaign.with_waiters();
    }

    let supported = Vec::from_iter(campaign.faults());
    if let Some(fault) = args.nemesis.iter().find(|fault| !supported.contains(fault)) {
        let names = Vec::from_iter(supported.iter().map(|kind| kind.name())).join(", ");
        let reason = format!(
            "the {} fault does not suit this mode and these options; use: {names}",
            fault.name()
        );
        return Err(BadArguments(reason).into());
    }
    Ok(if args.nemesis.is_empty() { campaign } else { campaign.with_only(&args.nemesis) })
}

fn has_fired(fault: AnyKind, outcome: &RunResult) -> bool {
    outcome.stats.reached.contains_key(fault.coverage_point())
}

/// Runs one seed. A requested fault need not fire in it, so that any seed of a passing sweep can be
/// replayed, but it must fire in some seed with these options.
fn run_seed(args: &SimArgs, campaign: &Campaign) -> anyhow::Result<Exit> {
    run_case(args, &campaign.case(args.seed), |outcome| {
        args.nemesis.iter().filter(|fault| !has_fired(**fault, outcome)).find_map(|fault| {
            let name = fault.name();
            outln!("{name} did not fire in this seed; trying whether it can in others");
            let cases = (0..PLANS_SEARCHED).map(|seed| campaign.case(seed));
            let mut cases = cases
                .filter(|case| AnyKind::all_in(case).any(|kind| kind == *fault))
                .take(RUNS_SEARCHED);
            let can_fire = cases.any(|case| has_fired(*fault, &case.run(None)));
            (!can_fire).then(|| format!("{name} never fires with these options"))
        })
    })
}

/// Runs one case, and prints its trace hash. `find_gap` may reject a run without a violation.
fn run_case(
    args: &SimArgs,
    case: &Case,
    find_gap: impl FnOnce(&RunResult) -> Option<String>,
) -> anyhow::Result<Exit> {
    let log = args.trace.as_deref().map(trace_writer).transpose()?;
    let outcome = case.run(log);
    for (what, count) in &outcome.stats.reached {
        outln!("{what:<42} {count:>9}");
    }
    let stats = &outcome.stats;
    outln!(
        "{:.1} simulated s, {} steps; trace hash {:016x}",
        stats.simulated.as_secs_f64(),
        stats.steps,
        stats.hash
    );
    let seed = case.plan.seed;
    match &outcome.violation {
        Some(_) if args.case.is_some() => report_failure(case, &outcome, None),
        Some(_) => report_failure(case, &outcome, Some(args)),
        None if let Some(gap) = find_gap(&outcome) => {
            outln!("seed {seed}: {}: {gap}", styled_verdict("not evidence"));
            Ok(Exit::HarnessFailure)
        }
        None => {
            outln!("seed {seed}, {}: {}", case.workload_name(), styled_verdict("valid"));
            Ok(Exit::Valid)
        }
    }
}

fn trace_writer(path: &Path) -> anyhow::Result<TraceLog> {
    let file = File::create(path).with_context(|| path.display().to_string())?;
    let mut file = BufWriter::new(file);
    let mut broken = false;
    Ok(Box::new(move |line| {
        if let Err(error) = writeln!(file, "{line}")
            && !std::mem::replace(&mut broken, true)
        {
            errln!("cannot write the trace: {error}");
        }
    }))
}

fn run_seeds(args: &SimArgs, campaign: &Campaign, count: u64) -> anyhow::Result<Exit> {
    let started = Instant::now();
    let is_terminal = io::stderr().is_terminal();
    let last_report = AtomicU64::new(0);
    let progress = |done: u64| {
        let elapsed = started.elapsed();
        let interval_s = if is_terminal { 1 } else { 30 };
        let period = elapsed.as_secs() / interval_s;
        if last_report.fetch_max(period, Ordering::Relaxed) < period {
            let line = format!(
                "{done} of {count} seeds, {:.0} per minute",
                seeds_per_minute(done, elapsed)
            );
            if is_terminal {
                output::to_stderr(format_args!("\r{line} "));
            } else {
                errln!("{line}");
            }
        }
    };

    let jobs = args.jobs.unwrap_or_else(seeds::cores);
    let range = seed_range(args.seed, count)?;
    let mutate_after =
        if args.fresh || campaign.bug.is_some() { u64::MAX } else { THOROUGH_SEEDS_MIN };
    let sweep = campaign.run_batches(range, mutate_after, jobs, &progress);
    if is_terminal {
        errln!("");
    }

    let elapsed = started.elapsed();
    outln!("{}", sweep.table(campaign));
    outln!(
        "{} seeds, {:.0} simulated s in {:.1} s on {jobs} threads: {:.0} seeds per minute",
        sweep.seeds,
        sweep.simulated.as_secs_f64(),
        elapsed.as_secs_f64(),
        seeds_per_minute(sweep.seeds, elapsed)
    );

    if let Some((case, outcome)) = &sweep.failed {
        return report_failure(case, outcome, Some(args));
    }
    report_coverage(campaign, &sweep)
}

fn seeds_per_minute(seeds: u64, elapsed: Duration) -> f64 {
    60.0 * seeds as f64 / elapsed.as_secs_f64().max(0.001)
}

fn report_coverage(campaign: &Campaign, sweep: &Sweep) -> anyhow::Result<Exit> {
    if let Some(bug) = campaign.bug {
        outln!("{} was not caught in {} seeds", bug.name, sweep.seeds);
        return Ok(Exit::Valid);
    }
    let gaps = sweep.gaps(campaign);
    for gap in &gaps {
        outln!("coverage gap: {gap}");
    }
    if gaps.is_empty() {
        outln!("{} seeds: {}", sweep.seeds, styled_verdict("valid"));
        return Ok(Exit::Valid);
    }
    outln!("{} seeds: {}: {}", sweep.seeds, styled_verdict("not evidence"), gaps[0]);
    Ok(Exit::HarnessFailure)
}

/// Colours a verdict if standard output is a terminal.
pub(super) fn styled_verdict(verdict: &str) -> String {
    ColorChoice::detect().verdict(verdict)
}

/// Prints the violation. If `store` is set, also shrinks and saves the case, and prints how to
/// replay it.
fn report_failure(
    case: &Case,
    outcome: &RunResult,
    store: Option<&SimArgs>,
) -> anyhow::Result<Exit> {
    let Some(violation) = &outcome.violation else { return Ok(Exit::Valid) };
    let seed = case.plan.seed;
    let Some(args) = store else {
        outln!("{violation}");
        outln!(
            "seed {seed}, {}: {}, {}",
            case.workload_name(),
            styled_verdict("invalid"),
            violation.oracle
        );
        return Ok(Exit::Invalid);
    };

    let replay = replay_command(case, args);
    errln!("seed {seed} failed: {violation}\nshrinking the test case");
    let shrunk = case.shrink(violation.oracle, SHRINK_ATTEMPTS);
    let outcome = shrunk.run(None);
    let folder = RunFolder::create(&args.store, "sim", seed, &replay)?;
    let path = folder.path().join("case.json");
    fs::write(&path, serde_json::to_vec_pretty(&shrunk)?)?;
    folder.write_history(&outcome.history)?;

    outln!("{}", outcome.violation.as_ref().unwrap_or(violation));
    let plan = &shrunk.plan;
    outln!(
        "minimized case: {} nodes, {} clients with at most {} operations, {} faults",
        plan.nodes,
        plan.clients,
        plan.operations,
        plan.steps.len()
    );
    for step in &plan.steps {
        outln!(
            "  {:>7.3} s, for {:.3} s: {:?}",
            step.at.as_secs_f64(),
            step.lasting.as_secs_f64(),
            step.fault
        );
    }
    for fault in plan.after_healing.iter().chain(&plan.ending) {
        outln!("  then: {fault:?}");
    }
    for scenario in &shrunk.scenarios {
        outln!("  with: {scenario:?}");
    }

    outln!("replay: cargo jepsen sim --case {}", path.display());
    outln!("replay: {replay}");
    outln!(
        "seed {seed}, {}: {}, {}",
        case.workload_name(),
        styled_verdict("invalid"),
        violation.oracle
    );
    Ok(Exit::Invalid)
}

/// Returns the command line that reruns this seed without shrinking.
fn replay_command(case: &Case, args: &SimArgs) -> String {
    let mut command = format!("cargo jepsen sim --seed {}", case.plan.seed);
    if args.waiters {
        command += " --waiters";
    } else {
        command += &format!(" --workload {}", case.workload);
    }
    let joined = |words: Vec<String>| words.join(",");
    if let Some(bug) = &case.bug {
        // The injected bug determines the mode and the remaining options.
        return command + &format!(" --plant {bug}");
    }
    command += &format!(" --mode {}", case.plan.mode);
    if !args.nodes.is_empty() {
        let nodes = args.nodes.iter().map(ToString::to_string).collect();
        command += &format!(" --nodes {}", joined(nodes));
    }
    if !args.nemesis.is_empty() {
        let faults = args.nemesis.iter().map(|kind| kind.name().to_owned()).collect();
        command += &format!(" --nemesis {}", joined(faults));
    }
    if args.replicas {
        command += " --replicas";
    }
    if args.panics {
        command += " --panics";
    }
    command + &format!(" --time-limit {}", args.time_limit)
}
