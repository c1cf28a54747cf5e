//! Injected bugs, which demonstrate that the simulation's checks can fail.
//!
//! A [`Bug`] is injected into the library, the simulated log or the state machine. For each bug,
//! the [`catalogue`] defines plans that expose it and the number of seeds within which it must be
//! caught. These are ordinary plans, and all of them must pass without the bug.

use std::time::Duration;

use sixbells::Mode;
use sixbells_jepsen::internal::{
    plan::{Fault, Kind, Plan, PlanConstraints, Step},
    world::bug_kind::{Bug, LogBug},
};

use crate::{sim::case::Case, workload::Workload};

macro_rules! bugs {
    ($list:ident $mode:ident: $($name:literal $bug:expr, $budget:literal, $nodes:expr, $faults:expr, $tune_plan:expr,
        $about:literal $(, $tune_case:expr)*;)*) => {
        pub(crate) const $list: &[BugSpec] = &[$(BugSpec {
            name: $name, about: $about, bug: $bug, budget: $budget, faults: $faults, nodes: $nodes,
            tune_plan: $tune_plan, tune_case: &[$($tune_case),*], mode: sixbells::Mode::$mode,
        }),*];
    };
}

// Declared after the `bugs!` macro, which it uses.
mod library;

/// A catalogue entry: an injectable bug and the plans that expose it.
#[derive(Clone, Debug)]
pub struct BugSpec {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-line description of the bug.
    pub about: &'static str,
    /// The bug to inject.
    pub bug: Bug,
    /// The number of seeds within which the bug must be caught.
    pub budget: u64,
    /// The fault kinds that can expose the bug.
    faults: &'static [Kind],
    nodes: &'static [u64],
    /// The consistency mode in which the bug occurs.
    mode: Mode,
    /// Adjusts each generated plan to make the bug more likely to show.
    tune_plan: fn(&mut Plan),
    /// Adds the scenarios, or selects the workload, that the bug needs.
    tune_case: &'static [fn(&mut Case)],
}

impl BugSpec {
    /// Generates the case for `seed`, tuned to expose this bug.
    pub(crate) fn case(&self, seed: u64) -> Case {
        let constraints = PlanConstraints {
            nodes: self.nodes.to_vec(),
            faults: self.faults.to_vec(),
            uses_all_faults: true,
            ..PlanConstraints::of(self.mode)
        };
        // A cancelled call has no result that could reveal the bug.
        let mut plan = Plan { cancels: false, ..Plan::draw(seed, &constraints) };
        (self.tune_plan)(&mut plan);

        let mut case =
            Case { bug: Some(self.name.to_owned()), ..Case::new(Workload::Register, plan) };
        for tune in self.tune_case {
            tune(&mut case);
        }
        case
    }

    /// Looks up a bug by its command-line name.
    pub fn named(name: &str) -> Option<&'static BugSpec> {
        catalogue().find(|entry| entry.name == name)
    }
}

const CRASHES: &[Kind] = &[Kind::Power, Kind::Blackout, Kind::Kill, Kind::Partition];

/// Raises the load, with more clients, more operations and shorter think times.
fn high_load(plan: &mut Plan) {
    plan.think = Duration::from_millis(30);
    plan.operations = 200;
    plan.clients = 6;
}

fn slow_fsyncs(plan: &mut Plan) {
    high_load(plan);
    plan.sync = Duration::from_millis(5)..Duration::from_millis(60);
}

/// Repeatedly transfers the leadership, and cuts all power a little later each time.
fn blackouts_during_elections(plan: &mut Plan) {
    slow_fsyncs(plan);
    let round = |n| [step(n * 2_000, 10, Fault::Transfer(n)), step(n * 2_030, 50, Fault::Blackout)];
    plan.steps = (1..=6).flat_map(round).collect();
}

/// Creates a step from a start time and a duration in milliseconds.
fn step(at: u64, duration: u64, fault: Fault) -> Step {
    let at = Duration::from_millis(at);
    let duration = Duration::from_millis(duration);
    Step { at, lasting: duration, fault }
}

// The header of `library.rs` explains the columns.
bugs! { SIMULATOR_BUGS Strong:
    "unsynced-log" Bug::Log(LogBug::UnsyncedLog), 20, &[3], CRASHES, slow_fsyncs,
        "log entries are acknowledged before fsync";
    "unsynced-vote" Bug::Log(LogBug::UnsyncedVote), 20, &[3], CRASHES, blackouts_during_elections,
        "votes are acknowledged before fsync";
    "sync-error-ignored" Bug::Log(LogBug::SyncErrorIgnored), 40, &[3],
        &[Kind::SyncFails, Kind::Power, Kind::Blackout], high_load,
        "a failed fsync is reported as successful";
    "enospc-swallowed" Bug::Log(LogBug::EnospcSwallowed), 40, &[3],
        &[Kind::DiskFull, Kind::Power, Kind::Kill], high_load,
        "a write to a full disk is reported as successful";
    "nondeterministic-apply" Bug::NondeterministicApply, 10, &[3], &[Kind::Kill], high_load,
        "one node applies a command differently from the others";
}

/// Returns all bugs that can be injected.
pub fn catalogue() -> impl Iterator<Item = &'static BugSpec> {
    SIMULATOR_BUGS.iter().chain(library::STRONG).chain(library::EVENTUAL)
}
