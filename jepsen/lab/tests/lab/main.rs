//! Integration tests of `cargo jepsen`.
//!
//! - `closed_pipe`: exit codes when nobody reads the output.
//! - `contrast`: the comparison of strong and eventual mode.
//! - `deleted_guard`: a simulated operator deletes a guard, and then replaces the members.
//! - `nemesis`: fault schedules, against a fake cluster.
//! - `processes`: complete runs on real processes.
//! - `simulation`: determinism, detection of injected bugs, and shrinking.

#![cfg(test)]

mod closed_pipe;
mod contrast;
mod deleted_guard;
mod nemesis;
mod processes;
mod simulation;

/// The number of seeds to run: `few` by default, or `all` if `SIXBELLS_LONG` is 1.
fn seed_count(few: u64, all: u64) -> u64 {
    if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { all } else { few }
}
