//! Background workloads, which test library features alongside the clients' operations.
//!
//! They work with any state machine, and run if a plan is [`watched`](super::plan::Plan::watched).

pub(crate) mod change_feed;
pub(crate) mod embedded_reads;
pub mod leader_tasks;
pub mod stale_reads;
