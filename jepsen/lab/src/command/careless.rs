//! `sim --careless`, which lets a careless operator run a simulated cluster.
//!
//! A run is short, so a failure is reported with all of the operator's steps instead of being
//! shrunk.

use std::{collections::BTreeMap, ops::Range, time::Instant};

use sixbells::Mode;
use sixbells_checker::{outln, report::Exit};
use sixbells_jepsen::internal::{run::TraceLog, seeds};

use super::sim::styled_verdict;
use crate::sim::{careless, careless::Outcome, careless_eventual};

type Scenario = fn(u64, Option<TraceLog>) -> Outcome;

fn scenario(mode: Mode) -> Scenario {
    match mode {
        Mode::Strong => careless::run,
        Mode::Eventual => careless_eventual::run,
    }
}

/// Runs one seed, and prints the operator's steps and the trace hash.
pub(super) fn run_seed(mode: Mode, seed: u64, log: Option<TraceLog>) -> Exit {
    report(mode, seed, &scenario(mode)(seed, log))
}

/// Runs `range` until a seed fails, and prints how many seeds reached each state.
pub(super) fn run_seeds(mode: Mode, range: Range<u64>, jobs: usize) -> Exit {
    let run = scenario(mode);
    let started = Instant::now();
    let outcomes = seeds::each(range, jobs, |seed| run(seed, None), |_, it| it.violation.is_some());

    let mut reached = BTreeMap::<&str, u64>::new();
    for point in outcomes.iter().flat_map(|(_, outcome)| outcome.stats.reached.keys()) {
        *reached.entry(point).or_default() += 1;
    }
    for (point, seeds) in reached {
        outln!("{point:<60} {seeds:>7} seeds");
    }
    outln!("{} seeds in {:.1} s", outcomes.len(), started.elapsed().as_secs_f64());

    if let Some((seed, failed)) = outcomes.iter().find(|(_, it)| it.violation.is_some()) {
        return report(mode, *seed, failed);
    }
    outln!("{} seeds: {}", outcomes.len(), styled_verdict("valid"));
    Exit::Valid
}

fn report(mode: Mode, seed: u64, Outcome { steps, violation, stats }: &Outcome) -> Exit {
    for step in steps {
        outln!("{step}");
    }
    outln!("{:.1} simulated s; trace hash {:016x}", stats.simulated.as_secs_f64(), stats.hash);

    let Some(violation) = violation else {
        outln!("seed {seed}: {}", styled_verdict("valid"));
        return Exit::Valid;
    };
    outln!("{violation}");
    outln!("replay: cargo jepsen sim --careless --mode {mode} --seed {seed}");
    outln!("seed {seed}: {}", styled_verdict("invalid"));
    Exit::Invalid
}
