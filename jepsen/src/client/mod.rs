//! Clients of a cluster of real processes.
//!
//! [`load`] sends a workload's operations, [`journal`] records them in the state machine's own
//! types, and [`watcher`] verifies watches and change feeds.

pub(crate) mod journal;
pub(crate) mod load;
pub(crate) mod watcher;
