//! Injected bugs, which demonstrate that the simulation's checks can fail.
//!
//! A [`Bug`] is injected into the library, the simulated log or the state machine. For each bug,
//! the [`catalogue`] defines plans that expose it and the number of seeds within which it must be
//! caught. These are ordinary plans, and all of them must pass without the bug.
//!
//! Library bugs are compiled in only with the `plant` feature, which `cargo jepsen` enables.

use std::time::Duration;

use sixbells::Mode;

use super::plan::{Fault, Kind, Plan, PlanConstraints, SlowMember, Step, trigger::TriggeredFault};
pub use super::world::bug_kind::{Bug, LogBug};
use crate::workload::Workload;

macro_rules! bugs {
    ($list:ident $mode:ident: $($name:literal $bug:expr, $budget:literal, $nodes:expr, $faults:expr, $tune_plan:expr,
        $about:literal;)*) => {
        pub(crate) const $list: &[BugSpec] = &[$(BugSpec {
            name: $name, about: $about, bug: $bug, budget: $budget, faults: $faults, nodes: $nodes,
            tune_plan: $tune_plan, mode: sixbells::Mode::$mode,
        }),*];
    };
}

// Declared after the `bugs!` macro, which it uses.
#[cfg(feature = "plant")]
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
}

impl BugSpec {
    /// Generates the plan for `seed`, tuned to expose this bug.
    pub fn plan(&self, seed: u64) -> Plan {
        let constraints = PlanConstraints {
            nodes: self.nodes.to_vec(),
            faults: self.faults.to_vec(),
            uses_all_faults: true,
            ..PlanConstraints::of(self.mode)
        };
        // A cancelled call has no result that could reveal the bug.
        let mut plan = Plan { cancels: false, ..Plan::draw(seed, &constraints) };
        (self.tune_plan)(&mut plan);
        plan
    }

    /// Returns a workload that can expose this bug.
    pub(crate) fn workload(&self) -> Workload {
        #[cfg(feature = "plant")]
        {
            use sixbells::plant::Bug::{SaveAheadOfLog, SaveUnsynced, TablesTooOld};
            if let Bug::Library(SaveAheadOfLog | SaveUnsynced | TablesTooOld) = self.bug {
                return Workload::Table;
            }
        }
        Workload::Register
    }

    /// Returns the slow-member scenario that exposes this bug, if it needs one.
    pub(crate) fn slow_member(&self) -> Option<SlowMember> {
        #[cfg(feature = "plant")]
        {
            use sixbells::plant::Bug::{FixedAppendSize, IgnoreApplyBacklog, NoStalledHandover};
            match self.bug {
                Bug::Library(FixedAppendSize) => return Some(SlowMember::LowBandwidth),
                Bug::Library(IgnoreApplyBacklog) => return Some(SlowMember::SlowFollower),
                Bug::Library(NoStalledHandover) => return Some(SlowMember::BlockedLeader),
                _ => {}
            }
        }
        None
    }

    /// Returns the fault that must follow each step of the plan, if this bug needs one.
    pub(crate) fn triggered_fault(&self) -> Option<TriggeredFault> {
        #[cfg(feature = "plant")]
        if let Bug::Library(bug) = self.bug {
            return library::triggered_fault(bug);
        }
        None
    }

    /// Returns whether only the partial-network scenario exposes this bug.
    pub(crate) fn needs_partial_network(&self) -> bool {
        #[cfg(feature = "plant")]
        if let Bug::Library(sixbells::plant::Bug::NoRelay) = self.bug {
            return true;
        }
        false
    }

    /// Returns whether only the habits of an application expose this bug.
    pub(crate) fn needs_habits(&self) -> bool {
        #[cfg(feature = "plant")]
        if let Bug::Library(sixbells::plant::Bug::JoinByRequestId) = self.bug {
            return true;
        }
        self.needs_panics()
    }

    /// Returns whether only commands that panic expose this bug.
    pub(crate) fn needs_panics(&self) -> bool {
        #[cfg(feature = "plant")]
        if let Bug::Library(sixbells::plant::Bug::RefusedBatchLogged) = self.bug {
            return true;
        }
        false
    }

    /// Returns whether the nodes must be replicas.
    pub(crate) fn needs_replicas(&self) -> bool {
        cfg_select! {
            feature = "plant" => library::REPLICAS.iter().any(|entry| entry.name == self.name),
            _ => false,
        }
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

/// Returns all bugs that can be injected in this build.
pub fn catalogue() -> impl Iterator<Item = &'static BugSpec> {
    #[cfg(feature = "plant")]
    let library = library::STRONG.iter().chain(library::REPLICAS).chain(library::EVENTUAL);
    #[cfg(not(feature = "plant"))]
    let library: &[BugSpec] = &[];
    SIMULATOR_BUGS.iter().chain(library)
}
