//! The [`Scenario`] trait, and the multi-step procedures that a [`Test`](super::Test) can run.
//!
//! Those that replace or split the cluster come last in a run, because the Raft oracles assume a
//! single cluster.

pub(crate) mod address_change;
pub mod ending;
pub(crate) mod forced_recovery;
pub(crate) mod lasting_faults;
pub mod restore;
pub mod rolling_upgrade;
mod scenario;
pub mod split_brain;
pub(crate) mod upgrade_under_load;

pub use self::scenario::{CheckCounts, Failure, FinalState, FinishedRun, Run, Scenario, Steps};
