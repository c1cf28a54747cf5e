//! Compares strong and eventual consistency by running one workload in both modes.
//!
//! `cargo jepsen contrast` runs a scripted partition by default. This module implements the other
//! form of the command: a random fault schedule drawn from a seed. A [`Setting`] runs in the
//! simulator or on real processes and yields a [`Contrast`], which is shown as a table and a page.
//!
//! Both modes get the same state machine, clients, limits, faults and checkers. Strong mode must be
//! linearizable. Eventual mode must converge without losing or duplicating a write, and is expected
//! to violate linearizability. If it does not, the run showed no difference and does not pass
//! ([`Finding::Weak`]). The exception is `counter`, whose clients do not read until the replicas
//! have converged.

mod describe;
mod grid;
mod html;
mod measure;
mod mode_result;
pub(crate) mod page;
pub(crate) mod processes;
pub(crate) mod scenario;
pub(crate) mod table;

use std::{fmt, time::Duration};

use sixbells::{Config, Mode};
use sixbells_checker::{Verdict, report::Exit};
use sixbells_jepsen::internal::plan::{Kind, Limits, Plan, PlanConstraints};

pub use self::{measure::ClientStats, mode_result::Side};
use crate::{sim::case::simulate, workload::Workload};

/// The parameters of a comparison under a random fault schedule.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The operations that clients perform.
    pub workload: Workload,
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: u64,
    /// The kinds of fault to inject.
    pub faults: Vec<Kind>,
    /// How long the load and the faults last.
    pub active: Duration,
}

/// The results of running one [`Setting`] in both modes.
#[derive(Debug)]
pub struct Contrast {
    /// The parameters of both runs.
    pub setting: Setting,
    /// The run in strong mode.
    pub strong: Side,
    /// The run in eventual mode.
    pub eventual: Side,
}

/// The verdict of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// Both modes behaved as expected.
    AsExpected,
    /// This mode violated one of its guarantees, as the text describes.
    Broken(Mode, String),
    /// Eventual mode's history was linearizable, so the run showed no difference between the modes.
    Weak,
    /// The run was inconclusive, for this reason.
    Undecided(String),
}

impl Setting {
    /// The simulation plan for `mode`, with the default limits and no background faults.
    pub fn plan(&self, mode: Mode) -> Plan {
        let constraints = PlanConstraints {
            nodes: vec![self.nodes],
            faults: self.faults.clone(),
            active: self.active,
            uses_all_faults: true,
            roaming: true,
            ..PlanConstraints::of(mode)
        };
        let mut plan = Plan::draw(self.seed, &constraints);
        plan.clients = 6;
        plan.operations = 10_000;
        plan.think = Duration::from_millis(200);
        // The simulator draws extreme limits and lossy links in order to find bugs. Here they would
        // cause failures and delays that have nothing to do with the mode.
        plan.limits = default_limits();
        plan.links.loss = 0.0;
        plan.links.duplicate = 0.0;
        plan
    }

    /// Simulates both modes and checks their histories.
    pub fn run(self) -> Contrast {
        let side = |mode| {
            let plan = self.plan(mode);
            let suite = self.workload.suite();
            let record = simulate(&plan, self.workload);
            Side::from_simulation(&suite, mode, &record)
        };
        let strong = side(Mode::Strong);
        let eventual = side(Mode::Eventual);
        Contrast { setting: self, strong, eventual }
    }
}

fn default_limits() -> Limits {
    let config = Config::default();
    Limits {
        heartbeat: config.heartbeat,
        election_timeout: config.election_timeout,
        request_timeout: config.request_timeout,
        append_timeout: config.append_timeout,
        snapshot_entries: config.snapshot_entries,
        log_keep_entries: config.log_keep_entries,
        sessions_max: config.sessions_max,
        keys_max: config.keys_max,
        append_entries_max: config.append_entries_max,
        snapshot_chunk_bytes: config.snapshot_chunk_bytes,
        in_flight_max: config.in_flight_max,
    }
}

impl Contrast {
    /// The verdict.
    pub fn outcome(&self) -> Finding {
        for side in [&self.strong, &self.eventual] {
            if let Err(message) = &side.promises {
                return Finding::Broken(side.mode, message.clone());
            }
        }
        match &self.strong.linearizable {
            Verdict::Invalid { explanation } => {
                return Finding::Broken(Mode::Strong, explanation.sentence.clone());
            }
            Verdict::Unknown { why: reason } => return Finding::Undecided(reason.clone()),
            Verdict::Valid { .. } => {}
        }
        match (&self.eventual.linearizable, self.setting.workload.commutes()) {
            (Verdict::Unknown { why: reason }, _) => Finding::Undecided(reason.clone()),
            (Verdict::Invalid { explanation }, true) => {
                Finding::Broken(Mode::Eventual, explanation.sentence.clone())
            }
            (Verdict::Valid { .. }, false) => Finding::Weak,
            (Verdict::Valid { .. }, true) | (Verdict::Invalid { .. }, false) => Finding::AsExpected,
        }
    }

    /// Describes one anomaly from the run in eventual mode.
    pub fn example(&self) -> String {
        describe::example(&self.eventual)
    }

    /// Caveats that a reader needs in order to interpret the table.
    pub(crate) fn notes(&self) -> Vec<&'static str> {
        let mut notes = vec![
            "These clients wait for each response and fail over to any node, which hides most \
             outages. Run `cargo jepsen contrast` without arguments to compare availability.",
            "The number of responses in the whole run can exceed the number of operations in the \
             load phase, because it includes the writes that set up the workload and check \
             recovery.",
        ];
        if self.setting.workload.commutes() {
            notes.push(
                "`counter` passes in eventual mode only because no client reads until the replicas \
                 have converged. Commuting commands converge without revocations, but reads can \
                 still be stale: the commands of `--workload set` also commute, yet its history is \
                 not linearizable.",
            );
        }
        notes
    }
}

impl Finding {
    /// The exit code for this verdict.
    pub fn exit(&self) -> Exit {
        match self {
            Finding::AsExpected => Exit::Valid,
            Finding::Broken(..) => Exit::Invalid,
            Finding::Undecided(_) => Exit::Unknown,
            Finding::Weak => Exit::HarnessFailure,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::AsExpected => out.write_str("both modes behaved as expected"),
            Finding::Broken(mode, message) => {
                write!(out, "{mode} mode violated a guarantee: {message}")
            }
            Finding::Weak => out.write_str(
                "eventual mode was linearizable too, although this workload should expose \
                 anomalies; try another --seed or a longer --time-limit",
            ),
            Finding::Undecided(reason) => write!(out, "undecided: {reason}"),
        }
    }
}
