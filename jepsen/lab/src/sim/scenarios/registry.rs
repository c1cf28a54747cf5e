//! The list of all scenarios that a [`Case`](crate::sim::case::Case) can have.
//!
//! To add one, implement [`Scenario`] and add a row to the table. A case draws and runs its
//! scenarios in the order of the rows.

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::{
    Mode,
    Mode::{Eventual, Strong},
};
use sixbells_jepsen::internal::{plan::Plan, scenarios::Scenario};

use self::Selection::{OnlyIfAdded, Random, Requestable};
use super::{
    callers::habits::Habits,
    clock_skew::WrongStart,
    conflicting_removals::RemoveBoth,
    decommission::Decommission,
    disk_faults::DiskFaults,
    disk_swap::{CopiedDisk, OlderDisk, ReturningDisk},
    frequent_restarts::FrequentRestarts,
    join::Join,
    key_replays::KeyReplays,
    large_values::LargeValues,
    operator_fuzz::OperatorActions,
    overload::Overload,
    panics::Panics,
    partial_network::PartialNetwork,
    paused_timers::PausedTimers,
    slow_member::SlowMember,
    triggered_fault::TriggeredFault,
    volumes::Volumes,
};
use crate::machine::{Workbench, jobs::Jobs};

/// Which campaigns have a scenario. The number is the share of their suitable plans that get it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Selection {
    /// Those without `--nemesis`.
    Random(f64),
    /// Like `Random`, but `--nemesis` can also request it for every plan. It must hit its
    /// [coverage point](ScenarioKind::coverage_point), or a sweep reports a gap.
    Requestable(f64),
    /// Only those that an option or an injected bug adds it to.
    OnlyIfAdded(f64),
}

macro_rules! scenarios {
    ($($scenario:ident $name:literal, $modes:expr, $selection:expr;)*) => {
        /// The kind of a scenario, without its parameters.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub(crate) enum ScenarioKind { $($scenario,)* }

        /// A scenario with its parameters.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub(crate) enum AnyScenario { $(#[serde(rename = $name)] $scenario($scenario),)* }

        impl ScenarioKind {
            pub(crate) const ALL: &[Self] = &[$(Self::$scenario,)*];

            /// Returns the name in a saved case, and on the command line.
            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$scenario => $name,)* }
            }

            pub(crate) fn coverage_point(self) -> &'static str {
                match self { $(Self::$scenario => concat!("fault: ", $name),)* }
            }

            pub(crate) fn supports(self, mode: Mode) -> bool {
                match self { $(Self::$scenario => $modes.contains(&mode),)* }
            }

            pub(crate) fn selection(self) -> Selection {
                match self { $(Self::$scenario => $selection,)* }
            }

            /// See [`Scenario::draw`].
            pub(crate) fn draw(self, plan: &mut Plan, rng: &mut SmallRng) -> Option<AnyScenario> {
                match self {
                    $(Self::$scenario => Scenario::<Workbench>::draw(plan, rng).map(AnyScenario::$scenario),)*
                }
            }
        }

        impl AnyScenario {
            pub(crate) fn kind(&self) -> ScenarioKind {
                match self { $(Self::$scenario(_) => ScenarioKind::$scenario,)* }
            }

            /// See [`Scenario::shrink`].
            pub(crate) fn shrink(&self) -> Vec<Self> {
                match self {
                    $(Self::$scenario(it) => Scenario::<Workbench>::shrink(it).into_iter().map(Self::$scenario).collect(),)*
                }
            }

            pub(crate) fn for_workbench(&self) -> &dyn Scenario<Workbench> {
                match self { $(Self::$scenario(it) => it,)* }
            }
        }
    };
}

// Each row has the type, its name, its modes, and which campaigns have it.
scenarios! {
    // This comes first, because it decides whether the cluster starts on the old version.
    OperatorActions "orders", [Strong], Requestable(1.0);

    Join "join", [Strong], Random(0.33);
    Habits "habits", [Strong, Eventual], Random(1.0);
    KeyReplays "key-replays", [Strong], Random(0.25);
    DiskFaults "disk-faults", [Strong, Eventual], Random(0.25);
    TriggeredFault "triggered-fault", [Strong], OnlyIfAdded(1.0);
    Panics "panics", [Strong], OnlyIfAdded(1.0);
    PausedTimers "paused-timers", [Strong], OnlyIfAdded(1.0);

    // These run before the faults. They are rarer, because each doubles the length of a run.
    FrequentRestarts "frequent-restarts", [Strong], OnlyIfAdded(0.125);
    SlowMember "slow-member", [Strong], Requestable(0.15);
    Overload "overload", [Strong], Requestable(0.1);
    LargeValues "large-values", [Eventual], Random(0.2);
    PartialNetwork "partial-network", [Eventual], Random(0.25);

    Volumes "volumes", [Strong], OnlyIfAdded(1.0);
    OlderDisk "older-disk", [Eventual], Requestable(0.3);
    CopiedDisk "copied-disk", [Eventual], Requestable(0.3);
    ReturningDisk "returning-disk", [Eventual], Requestable(0.3);
    RemoveBoth "remove-both", [Eventual], Requestable(0.3);
    WrongStart "wrong-start", [Eventual], Requestable(0.3);
    Decommission "decommission", [Eventual], Requestable(0.3);
}

impl AnyScenario {
    /// Returns `None` if the scenario cannot run beside the [`waiters`](super::waiters).
    pub(crate) fn for_jobs(&self) -> Option<&dyn Scenario<Jobs>> {
        match self {
            Self::OperatorActions(it) => Some(it),
            Self::Join(it) => Some(it),
            Self::Panics(it) => Some(it),
            Self::Volumes(it) => Some(it),
            _ => None,
        }
    }
}

/// Returns each list that results from removing one of `items`.
pub(crate) fn without_each<T: Clone>(items: &[T]) -> impl Iterator<Item = Vec<T>> {
    (0..items.len()).rev().map(|index| [&items[..index], &items[index + 1..]].concat())
}
