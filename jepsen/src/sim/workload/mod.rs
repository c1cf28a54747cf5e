//! Background workloads, which test library features alongside the clients' operations.
//!
//! All but `callers` and `waiters` work with any state machine. The workloads that `--workload`
//! selects are in [`crate::workload`].

pub(crate) mod callers;
pub(crate) mod change_feed;
pub(crate) mod embedded_reads;
pub(crate) mod key_replays;
pub(crate) mod leader_tasks;
pub(crate) mod stale_reads;
pub(crate) mod waiters;
