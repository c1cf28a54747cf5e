//! The `bugs` subcommand, which verifies that the simulator catches every injected bug.
//!
//! For each bug, it prints the oracle that caught it and the seeds and time that this took. It then
//! reruns the same seeds without the bug, as a control.
//!
//! The command reports a harness failure (255) if a bug survives its seed budget or a control run
//! fails.

use std::time::{Duration, Instant};

use crate::{
    outln,
    report::Exit,
    sim::{
        bug::{BugSpec, catalogue},
        campaign::{Campaign, Case, seeds},
        invariants::oracle::Violation,
    },
};
use clap::Args;

/// Inject each known bug in turn and verify that the simulator catches it.
#[derive(Debug, Args)]
pub(crate) struct BugsArgs {
    /// Names of the bugs to inject. Default: all.
    bugs: Vec<String>,
    /// Number of threads. Default: one per core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Check fewer seeds for false alarms. By default, every seed that was tried is rerun with the
    /// bug disabled. With this flag, only the seed that caught the bug is rerun.
    #[arg(long)]
    quick: bool,
}

/// The result of searching for one injected bug.
struct BugSearch {
    caught: Option<(Case, Violation, Duration)>,
    seeds_tried: u64,
    elapsed: Duration,
    /// A seed that fails without the bug, and the violation.
    false_alarm: Option<(u64, Violation)>,
}

/// Runs the command.
pub(crate) fn run(args: &BugsArgs) -> anyhow::Result<Exit> {
    for name in &args.bugs {
        super::sim::lookup_bug(Some(name))?;
    }

    let jobs = args.jobs.unwrap_or_else(seeds::cores);
    let started = Instant::now();
    outln!(
        "{:<28} {:>6} {:>7}  {:<22} {:>10} {:>8}  description",
        "bug",
        "seeds",
        "budget",
        "caught by",
        "simulated",
        "real"
    );

    let wanted: Vec<_> = catalogue()
        .filter(|bug| args.bugs.is_empty() || args.bugs.iter().any(|name| name == bug.name))
        .collect();
    // Most bugs are caught by their first seed, so parallelize over bugs rather than seeds.
    let (parallel_bugs, jobs_per_bug) = if wanted.len() > 1 { (jobs, 1) } else { (1, jobs) };
    let test_bug = |index: u64| {
        let bug = wanted[usize::try_from(index).unwrap_or(usize::MAX)];
        let search = search_for_bug(bug, jobs_per_bug, args.quick);
        let mut lines = format_row(bug, &search);
        if let Some((seed, violation)) = &search.false_alarm {
            lines += &format!("\n    seed {seed} fails without the bug: {violation}");
        }
        outln!("{lines}");
        (search.caught.is_some(), search.false_alarm.is_some())
    };
    let results = seeds::each(0..wanted.len() as u64, parallel_bugs, test_bug, |_, _| false);

    let all = results.len();
    let caught = results.iter().filter(|(_, (caught, _))| *caught).count();
    let false_alarms = results.iter().filter(|(_, (_, false_alarms))| *false_alarms).count();
    let elapsed = started.elapsed().as_secs_f64();
    outln!("{caught} of {all} bugs caught, {false_alarms} false alarms, in {elapsed:.0} s");
    Ok(if caught == all && false_alarms == 0 { Exit::Valid } else { Exit::HarnessFailure })
}

fn search_for_bug(bug: &'static BugSpec, jobs: usize, quick: bool) -> BugSearch {
    let started = Instant::now();
    let campaign = Campaign { planted: Some(bug), ..Campaign::default() };
    let sweep = campaign.sweep(0..bug.budget, jobs, |_| {});
    let elapsed = started.elapsed();
    let seeds_tried = sweep.seeds;
    let caught = sweep
        .failed
        .and_then(|(case, outcome)| Some((case, outcome.violation?, outcome.traces.simulated)));
    let last = caught.as_ref().map_or(bug.budget, |(case, ..)| case.plan.seed + 1);
    let control_run =
        |seed: u64| campaign.extended_case(seed, &[]).without_bug().run(None).violation;
    let first = if quick { last - 1 } else { 0 };
    let results = seeds::each(first..last, jobs, control_run, |_, violation| violation.is_some());
    let false_alarm = results.into_iter().find_map(|(seed, violation)| Some((seed, violation?)));
    BugSearch { caught, seeds_tried, elapsed, false_alarm }
}

fn format_row(bug: &BugSpec, search: &BugSearch) -> String {
    let BugSpec { name, budget, about, .. } = bug;
    let elapsed = search.elapsed.as_secs_f64();
    match &search.caught {
        Some((case, violation, simulated)) => format!(
            "{name:<28} {:>6} {budget:>7}  {:<22} {:>8.1} s {elapsed:>6.1} s  {about}",
            case.plan.seed + 1,
            violation.oracle,
            simulated.as_secs_f64(),
        ),
        None => format!(
            "{name:<28} {:>6} {budget:>7}  {:<22} {:>10} {elapsed:>6.1} s  {about}",
            search.seeds_tried, "NOT CAUGHT", "-"
        ),
    }
}
