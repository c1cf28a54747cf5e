//! The [`Scenario`](sixbells_jepsen::internal::scenarios::Scenario)s that test sixbells itself.
//! The [`registry`] lists those that a case can have.

pub(crate) mod callers;
pub(crate) mod clock_skew;
pub(crate) mod conflicting_removals;
pub(crate) mod decommission;
pub(crate) mod disk_faults;
pub(crate) mod disk_swap;
pub(crate) mod eventual;
pub(crate) mod frequent_restarts;
pub(crate) mod join;
pub(crate) mod key_replays;
pub(crate) mod large_values;
pub(crate) mod operator_fuzz;
pub(crate) mod overload;
pub(crate) mod panics;
pub(crate) mod partial_network;
pub(crate) mod paused_timers;
pub(crate) mod registry;
pub(crate) mod slow_member;
pub(crate) mod table_file;
pub(crate) mod triggered_fault;
pub(crate) mod volumes;
pub(crate) mod waiters;
pub(crate) mod wrong_data_path;
