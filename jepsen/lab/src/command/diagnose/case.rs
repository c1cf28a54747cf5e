//! The faults that `diagnose` can inject.

use std::fmt;

use sixbells::why::Cause;

use crate::sim::{
    diagnosis,
    diagnosis::{DiagnosisCase, DiagnosisVerdict},
    scenarios::slow_member::SlowMember,
};

/// Extends the exhaustive [`DiagnosisCase`] with the slow-member cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AnyCase {
    Basic(DiagnosisCase),
    Slow(SlowMember),
}

impl AnyCase {
    /// Returns all cases that can be simulated. Seeds index into this list.
    pub(super) fn simulated() -> Vec<Self> {
        let slow = SlowMember::ALL.map(Self::Slow);
        DiagnosisCase::ALL.into_iter().map(Self::Basic).chain(slow).collect()
    }

    pub(super) fn simulate(self, seed: u64) -> Result<DiagnosisVerdict, String> {
        match self {
            Self::Basic(case) => diagnosis::run_and_check(seed, case),
            Self::Slow(scenario) => diagnosis::slow_member::run_and_check(seed, scenario),
        }
    }

    /// Returns the cause that `why` must list first, or `None` if it must report no problem.
    pub(super) fn cause(self) -> Option<Cause> {
        match self {
            Self::Basic(case) => case.cause(),
            Self::Slow(scenario) => Some(scenario.cause()),
        }
    }
}

impl fmt::Display for AnyCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Basic(case) => case.fmt(f),
            Self::Slow(scenario) => scenario.fmt(f),
        }
    }
}
