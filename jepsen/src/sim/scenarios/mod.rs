//! Scenarios: multi-step faults and admin procedures, each with its own checks.
//!
//! A plan selects most scenarios through a [`Fault`](super::Fault). Those that replace or split the
//! cluster come last in a run, because the Raft oracles assume a single cluster.

pub(crate) mod address_change;
pub(crate) mod careless;
pub(crate) mod careless_eventual;
pub(crate) mod clock_skew;
pub(crate) mod conflicting_removals;
pub(crate) mod decommission;
pub(crate) mod disk_faults;
pub(crate) mod disk_swap;
pub(crate) mod forced_recovery;
pub(crate) mod frequent_restarts;
pub(crate) mod join;
pub(crate) mod large_values;
pub(crate) mod lasting_faults;
pub(crate) mod operator_fuzz;
pub(crate) mod overload;
pub(crate) mod partial_network;
pub(crate) mod paused_timers;
pub(crate) mod restore;
pub(crate) mod rolling_upgrade;
pub(crate) mod slow_member;
pub(crate) mod split_brain;
pub(crate) mod volumes;
pub(crate) mod wrong_data_path;
