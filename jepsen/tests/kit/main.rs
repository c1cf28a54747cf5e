//! Integration tests of the test kit, through its public API.
//!
//! - `commutes`: the check of commutativity declarations.
//! - `hints`: what the quick run reports about `wake` and `waits_for`.
//! - `legacy_schema`: schema files in the earliest format.
//! - `random`: tests without a generator.
//! - `rules`: the check for a rule that has changed without a guard.
//! - `simulation`: what `Test` finds on a simulated cluster.

#[cfg(test)]
mod commutes;
#[cfg(test)]
mod hints;
#[cfg(test)]
mod legacy_schema;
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
