//! Scenarios: multi-step faults and admin procedures, each with its own checks.
//!
//! Those that replace or split the cluster come last in a run, because the Raft oracles assume a
//! single cluster.

pub(crate) mod address_change;
pub(crate) mod callers;
pub(crate) mod careless;
pub(crate) mod careless_eventual;
pub(crate) mod clock_skew;
pub(crate) mod conflicting_removals;
pub(crate) mod decommission;
pub(crate) mod disk_faults;
pub(crate) mod disk_swap;
pub(crate) mod ending;
pub(crate) mod eventual;
pub(crate) mod forced_recovery;
pub(crate) mod frequent_restarts;
pub(crate) mod join;
pub(crate) mod key_replays;
pub(crate) mod large_values;
pub(crate) mod lasting_faults;
pub(crate) mod operator_fuzz;
pub(crate) mod overload;
pub(crate) mod panics;
pub(crate) mod partial_network;
pub(crate) mod paused_timers;
pub(crate) mod registry;
pub(crate) mod restore;
pub(crate) mod rolling_upgrade;
mod scenario;
pub(crate) mod slow_member;
pub(crate) mod split_brain;
pub(crate) mod table_file;
pub(crate) mod triggered_fault;
pub(crate) mod upgrade_under_load;
pub(crate) mod volumes;
pub(crate) mod waiters;
pub(crate) mod wrong_data_path;

pub(crate) use self::scenario::FinalState;
pub(crate) use self::scenario::{CheckCounts, Failure, FinishedRun, Run, Scenario, Steps};
