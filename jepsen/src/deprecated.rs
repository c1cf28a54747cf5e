//! Former names of public items, kept so that released programs compile.
//!
//! Each module here is named after the module that re-exports its contents with a hidden glob.
//! Types are renamed with `pub use` if callers may import their variants or use them as values,
//! which a type alias would not allow. `tests/compat/api` imports every name by its old paths.

#![doc(hidden)]

use sixbells::StateMachine;

use crate::sim::{Host, bug::Bug, client::history::Record, cluster::Cluster};

/// Defines a deprecated function or method that calls its replacement.
macro_rules! forward {
    ($old:ident $(<$generic:ident: $bound:ident>)? ($($arg:ident: $type:ty),*)
        $(-> $output:ty)? => $new:path) => {
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub fn $old $(<$generic: $bound>)? ($($arg: $type),*) $(-> $output)? {
            $new($($arg),*)
        }
    };
}

pub(crate) mod root {
    pub use crate::{
        checker::{convergence as replicas, eventual::analysis as eventual},
        client::{journal, load, watcher as mirror},
        cluster::status_poller as observer,
        generator as suite,
        machine::{bank, instrumented as subject},
        nemesis::{corruption as damage, proxy},
    };
}

pub(crate) mod checker {
    pub use sixbells_checker::time_format as moment;
}

pub(crate) mod contrast {
    pub use crate::contrast::{ClientStats as Bill, Finding as Outcome};
}

pub(crate) mod convergence {
    pub use crate::checker::convergence::Convergence as Rest;
}

pub(crate) mod corruption {
    pub use crate::nemesis::corruption::RecoveredState as Held;
}

pub(crate) mod eventual {
    pub use crate::checker::eventual::{SessionViolation as Lapse, Visibility as Sight};
}

pub(crate) mod generator {
    pub use crate::generator::OpResult as Told;
}

pub(crate) mod trial {
    #[deprecated = "renamed to `TrialResult`"]
    pub type Outcome = crate::trial::TrialResult;
}

pub(crate) mod workload {
    pub use crate::workload::SuiteScript as Suited;
}

// `sim` and its submodules.

pub(crate) mod sim {
    pub use crate::sim::{
        LoggedEntry as Logged, MessageFault as Mishap, OpOutcome as End, OpResult as Told,
        campaign::{corpus, seeds},
        client::history as record,
        cluster::{backups, observer as witness, process, upgrade},
        invariants::oracle,
        plan::{fault, shrink, variation},
        scenarios::operator_fuzz as orders,
        world::{clock, disk, log, network, observation, pair_coverage as pairs, runtime},
    };
}

pub(crate) mod backups {
    pub use crate::sim::cluster::backups::BackupFile as Taken;
}

pub(crate) mod bug {
    pub use crate::sim::bug::BugSpec as Planted;
}

pub(crate) mod diagnosis {
    use crate::sim::diagnosis::run_case;
    pub use crate::sim::diagnosis::{CaseResult as Course, DiagnosisCase as Ailment};

    forward!(treat(seed: u64, case: Ailment) -> Result<Course, String> => run_case);
}

pub(crate) mod fault {
    pub use crate::sim::plan::fault::{FaultTarget as Whom, PartitionShape as Cut};
}

pub(crate) mod nemesis {
    pub use crate::sim::nemesis::{Attempt as Outcome, FiredFault as Episode};
}

pub(crate) mod network {
    pub use crate::sim::world::network::MessageFault as Mishap;
}

pub(crate) mod observation {
    pub use crate::sim::world::observation::{LoggedEntry as Logged, OpOutcome as End};
}

pub(crate) mod observer {
    pub use crate::sim::cluster::observer::SimObserver as InWorld;
}

pub(crate) mod operator_fuzz {
    pub use crate::sim::plan::operator_action::OperatorAction as Order;
}

pub(crate) mod oracle {
    pub use crate::sim::invariants::oracle::{
        AppliedOrder as Order, ClusterModel as Ledger, CommittedEntry as Settled,
        EntrySummary as Held, LogImage as Image, NodeModel as Account, OracleSet as Panel,
    };
}

pub(crate) mod plan {
    pub use crate::sim::plan::{PlanConstraints as Frame, RoutingPolicy as Manner};
}

pub(crate) mod process {
    pub use crate::sim::cluster::process::RunningNode as Running;
}

pub(crate) mod run {
    use sixbells::{Mode, StateMachine};

    pub use crate::sim::run::RunRecord as Story;
    use crate::sim::run::{RunResult, check_guarantees, simulate};
    use crate::{checker::replay::Typed, generator::Suite, sim::Plan, sim::bug::Bug};

    #[deprecated = "renamed to `RunResult`"]
    pub type Outcome = RunResult;

    forward!(kept<S: StateMachine>(
        suite: &Suite<S>, mode: Mode, run_record: &Story<S>, operations: &[Typed<S>]
    ) -> Result<(), String> => check_guarantees);
    forward!(tell<S: StateMachine>(
        plan: &Plan, suite: &Suite<S>, bug: Option<Bug>, log: Option<Box<dyn FnMut(String)>>
    ) -> Story<S> => simulate);
}

pub(crate) mod upgrade {
    pub use crate::sim::cluster::upgrade::OldVersion as Older;
}

pub(crate) mod world {
    use std::time::Duration;

    pub use crate::sim::world::RunStats as Traces;
    use crate::sim::{Host, bug::Bug, world};

    forward!(date(host: Host) -> Duration => world::wall_clock_skew);
    forward!(here() -> Host => world::current_host);
    forward!(planted() -> Option<Bug> => world::injected_bug);
    forward!(set_date(host: Host, ahead: Duration) => world::set_wall_clock_skew);
}

impl Bug {
    forward!(plant(bug: Option<Bug>) => Bug::inject);
}

impl<S: StateMachine> Cluster<S> {
    forward!(excuse(self: &Self, node: Host) => Cluster::expect_exit);
    forward!(rotten(self: &Self, node: Host, file: String) => Cluster::mark_corrupt);
    forward!(wanted(self: &Self) -> Vec<Host> => Cluster::active_nodes);
}

impl<S: StateMachine> Record<S> {
    forward!(under_way(self: &Self) -> usize => Record::in_flight);
}

/// Translates the former name of an injected bug, as commands and saved cases may have it.
pub(crate) fn current_bug_name(name: &str) -> &str {
    match name {
        "damage-cut" => "corruption-truncated",
        "truncate-forgets" => "truncation-not-durable",
        "reply-passes-for-fresh" => "stale-heartbeat-confirms",
        "fresh-retry" => "retry-renumbered",
        "floor-ignored" => "late-duplicate-applied",
        "cut-before-kept" => "truncate-before-snapshot",
        "duty-goes-on" => "task-outlives-leadership",
        "own-time" => "entry-time-from-local-clock",
        "survivor-forgets" => "recovery-drops-log",
        "schism-unnoticed" => "split-brain-undetected",
        "refusal-is-loss" => "refused-peer-counted-lost",
        "data-forgotten" => "wiped-node-serves-alone",
        "rival-untold" => "fork-not-notified",
        "same-index" => "restore-reuses-indexes",
        "token-falls" => "restore-lowers-token",
        "late-applied" => "late-operation-not-replayed",
        "promise-too-early" => "final-too-early",
        "retired-returns" => "retired-disk-rejoins",
        "answers-forgotten" => "restart-drops-notices",
        "one-sided-list" => "minority-removes-members",
        "no-heir" => "notices-not-inherited",
        "letter-twice" => "duplicate-notice",
        _ => name,
    }
}
