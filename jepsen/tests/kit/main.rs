//! Integration tests of the test kit, through its public API and its command line.
//!
//! - `closed_pipe`: exit codes when nobody reads the output.
//! - `commutes`: the check of commutativity declarations.
//! - `contrast`: the comparison of strong and eventual mode.
//! - `deleted_guard`: a simulated operator deletes a guard, and then replaces the members.
//! - `hints`: what the quick run reports about `wake` and `waits_for`.
//! - `legacy_schema`: schema files in the earliest format.
//! - `nemesis`: fault schedules, against a fake cluster.
//! - `processes`: complete runs on real processes.
//! - `random`: tests without a generator.
//! - `rules`: the check for a rule that has changed without a guard.
//! - `simulation`: determinism, detection of injected bugs, and the `Test` API.

#[cfg(test)]
mod closed_pipe;
#[cfg(test)]
mod commutes;
#[cfg(test)]
mod contrast;
#[cfg(test)]
mod deleted_guard;
#[cfg(test)]
mod hints;
#[cfg(test)]
mod legacy_schema;
#[cfg(test)]
mod nemesis;
#[cfg(test)]
mod processes;
#[cfg(test)]
mod random;
mod random_reach;
#[cfg(test)]
mod rules;
#[cfg(test)]
mod simulation;

/// The number of seeds to run: `few` by default, or `all` if `SIXBELLS_LONG` is 1.
fn seed_count(few: u64, all: u64) -> u64 {
    if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { all } else { few }
}
