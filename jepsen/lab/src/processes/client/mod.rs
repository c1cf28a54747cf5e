//! Clients of a cluster of real processes.
//!
//! [`load`] sends a workload's operations, and [`journal`] records them in the state machine's own
//! types.

pub(crate) mod journal;
pub(crate) mod load;
