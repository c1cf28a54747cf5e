//! Checks that catch mistakes in the application's state machine, in both modes.

pub(crate) mod divergence;
mod memory_monitor;
pub(crate) mod replay_check;
pub(crate) mod state_hash;
pub(crate) mod state_monitor;
pub(crate) mod timed_hashes;
