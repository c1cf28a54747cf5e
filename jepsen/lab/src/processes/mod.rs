//! Fault injection on clusters of real processes.
//!
//! A `trial` starts a `cluster`, lets each `client` send a workload's operations while the
//! [`nemesis`] injects faults, and then checks the history and the members' `convergence`.

pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod convergence;
pub mod nemesis;
pub(crate) mod trial;
