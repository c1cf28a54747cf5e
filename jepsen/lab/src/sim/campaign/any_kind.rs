//! The names that `--nemesis` accepts.

use std::str::FromStr;

use sixbells_jepsen::internal::plan::Kind;

use crate::sim::{
    case::Case,
    scenarios::registry::{ScenarioKind, Selection},
};

/// A kind of fault, or a scenario that counts as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AnyKind {
    Fault(Kind),
    Scenario(ScenarioKind),
}

impl AnyKind {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let scenarios = ScenarioKind::ALL.iter().copied().filter_map(Self::from_scenario);
        Kind::ALL.iter().copied().map(Self::Fault).chain(scenarios)
    }

    /// Returns the kinds that `case` has, including duplicates.
    pub(crate) fn all_in(case: &Case) -> impl Iterator<Item = Self> {
        let scenarios = case.scenarios.iter().filter_map(|it| Self::from_scenario(it.kind()));
        case.plan.kinds().map(Self::Fault).chain(scenarios)
    }

    fn from_scenario(kind: ScenarioKind) -> Option<Self> {
        matches!(kind.selection(), Selection::Requestable(_)).then_some(Self::Scenario(kind))
    }

    /// Returns all names, separated by commas.
    pub(crate) fn names() -> String {
        Vec::from_iter(Self::all().map(Self::name)).join(", ")
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Fault(kind) => kind.name(),
            Self::Scenario(kind) => kind.name(),
        }
    }

    pub(crate) fn coverage_point(self) -> &'static str {
        match self {
            Self::Fault(kind) => kind.coverage_point(),
            Self::Scenario(kind) => kind.coverage_point(),
        }
    }
}

impl FromStr for AnyKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::all()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| format!("unknown fault {name:?}; expected one of: {}", Self::names()))
    }
}
