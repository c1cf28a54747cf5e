//! The `bugs` subcommand, which verifies that the simulator catches every injected bug.
//!
//! For each bug, it prints the oracle that caught it and the seeds and time that this took. It then
//! reruns the same seeds without the bug, as a control.
//!
//! The command reports a harness failure (255) if too few seeds of a bug's budget catch it, or if a
//! control run fails.

use std::time::{Duration, Instant};

use clap::Args;
use sixbells_checker::{outln, report::Exit};
use sixbells_jepsen::internal::{invariants::oracle::Violation, seeds};

use crate::sim::{
    bug::{BugSpec, catalogue},
    campaign::Campaign,
};

/// Inject each known bug in turn and verify that the simulator catches it.
#[derive(Debug, Args)]
pub(crate) struct BugsArgs {
    /// Names of the bugs to inject. Default: all.
    bugs: Vec<String>,
    /// Number of threads. Default: one per core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Check fewer seeds for false alarms. By default, every seed that was tried is rerun with the
    /// bug disabled. With this flag, only the last seed that caught the bug is rerun.
    #[arg(long)]
    quick: bool,
    /// Number of seeds within its budget that must catch each bug. A bug that only one seed catches
    /// is likely to be missed after the next change to the schedule.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    catches: u64,
}

/// The result of searching for one injected bug.
struct BugSearch {
    /// The last of the required catches, if the search found them all.
    caught: Option<(Violation, Duration)>,
    catches: u64,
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
        let search = search_for_bug(bug, jobs_per_bug, args);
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

fn search_for_bug(bug: &'static BugSpec, jobs: usize, args: &BugsArgs) -> BugSearch {
    let started = Instant::now();
    let mut campaign = Campaign::new(sixbells::Mode::Strong);
    campaign.bug = Some(bug);
    let mut caught = None;
    let mut catches = 0;
    let mut seeds_tried = 0;
    while catches < args.catches {
        let Some((case, outcome)) = campaign.sweep(seeds_tried..bug.budget, jobs).failed else {
            caught = None;
            seeds_tried = bug.budget;
            break;
        };
        caught = outcome.violation.map(|violation| (violation, outcome.stats.simulated));
        catches += 1;
        seeds_tried = case.plan.seed + 1;
    }
    let elapsed = started.elapsed();

    let control_run = |seed: u64| campaign.case(seed).without_bug().run(None).violation;
    let first = if args.quick { seeds_tried - 1 } else { 0 };
    let results =
        seeds::each(first..seeds_tried, jobs, control_run, |_, violation| violation.is_some());
    let false_alarm = results.into_iter().find_map(|(seed, violation)| Some((seed, violation?)));
    BugSearch { caught, catches, seeds_tried, elapsed, false_alarm }
}

fn format_row(bug: &BugSpec, search: &BugSearch) -> String {
    let BugSpec { name, budget, about, .. } = bug;
    let seeds = search.seeds_tried;
    let elapsed = search.elapsed.as_secs_f64();
    let (verdict, simulated) = match (&search.caught, search.catches) {
        (Some((violation, simulated)), _) => {
            (violation.oracle.to_owned(), format!("{:.1} s", simulated.as_secs_f64()))
        }
        (None, 0) => ("NOT CAUGHT".to_owned(), "-".to_owned()),
        (None, catches) => (format!("TOO FEW SEEDS ({catches})"), "-".to_owned()),
    };
    format!(
        "{name:<28} {seeds:>6} {budget:>7}  {verdict:<22} {simulated:>10} {elapsed:>6.1} s  {about}"
    )
}
