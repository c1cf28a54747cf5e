//! Checks the final order for durability and exactly-once execution.
//!
//! The order must contain every acknowledged command, no command twice, and no command that was
//! never submitted. Responses are not checked, because eventual mode may revoke them.

use std::collections::{BTreeMap, BTreeSet};

use sixbells::StateMachine;
use sixbells_jepsen::internal::replay::{Typed, debug_truncated};

/// The guarantee that all members reach the state that results from applying all commands.
pub(crate) const CONVERGENCE: &str = "convergence";
/// The guarantee that no acknowledged command is lost.
pub(crate) const DURABILITY: &str = "durability";
/// The guarantee that no command is applied twice, or without having been submitted.
pub(crate) const EXACTLY_ONCE: &str = "exactly once";

/// Checks the final `order` against `operations`, which must exclude definite failures.
///
/// # Errors
/// Returns the name of the first violated guarantee and a description of the violation.
pub(crate) fn settled<S: StateMachine>(
    operations: &[Typed<S>],
    order: &[u64],
) -> Result<(), (&'static str, String)> {
    let writes: BTreeMap<u64, &Typed<S>> =
        operations.iter().filter(|o| o.is_write()).map(|o| (o.number, o)).collect();
    let mut seen = BTreeSet::new();
    for number in order {
        let Some(write) = writes.get(number) else {
            let message = format!(
                "the replicas applied operation {number}, which no client submitted as a write, \
                 or which definitely failed"
            );
            return Err((EXACTLY_ONCE, message));
        };
        if !seen.insert(number) {
            return Err((EXACTLY_ONCE, format!("{} was applied twice", debug_truncated(write))));
        }
    }

    let lost =
        writes.iter().find(|(number, write)| write.returned.is_some() && !seen.contains(number));
    match lost {
        None => Ok(()),
        Some((_, write)) => {
            let message = format!(
                "{} was acknowledged, but is missing from the final state of every replica",
                debug_truncated(write)
            );
            Err((DURABILITY, message))
        }
    }
}
