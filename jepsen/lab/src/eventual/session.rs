//! Checks the session guarantees read-your-writes and monotonic reads.
//!
//! A read violates them if it misses a write that its own process made, or one that the process had
//! already observed. The terms follow Terry et al., "Session Guarantees for Weakly Consistent
//! Replicated Data" (PDIS 1994).
//!
//! The guarantees concern which writes a state contains, not which value a read returns. None of
//! the following is therefore a violation:
//!
//! - A process's write to a register is overwritten by a write that comes later in the order.
//! - A conditional write is not visible, because a tentative order may have rejected it.
//! - A write is overwritten by an earlier one that its client retried on another node. Until the
//!   members learn of the first attempt, the retry occupies a later position in the order.
//!
//! Only clients that use a session token have these guarantees, so the caller selects the processes
//! to check.

use std::collections::BTreeMap;

use sixbells_jepsen::internal::replay::Typed;

use super::{
    Visibility,
    visibility::{ObjectKey, ObservedWrites},
};
use crate::machine::Workbench;

/// A read that violated a session guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionViolation {
    /// The index of the read in the history.
    pub read: usize,
    /// The index of the write that the read missed.
    pub write: usize,
    /// True for a violation of read-your-writes, false for a violation of monotonic reads.
    pub own: bool,
}

/// The result of checking session guarantees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guarantees {
    /// The number of reads that were required to observe at least one write.
    pub judged: usize,
    /// The violations, at most one per read.
    pub lapses: Vec<SessionViolation>,
}

/// Checks the session guarantees of the reads for which `includes` returns true.
pub(crate) fn guarantees(
    visibility: &Visibility<'_>,
    includes: impl Fn(&Typed<Workbench>) -> bool,
) -> Guarantees {
    let mut outcome = Guarantees::default();
    // The writes that each process must observe on each object, keyed by position in the final
    // order. The value is the write's operation index and whether the process made the write.
    let mut required_by_session: BTreeMap<(u64, ObjectKey), BTreeMap<usize, (usize, bool)>> =
        BTreeMap::new();
    let mut reads: Vec<_> = visibility.reads().collect();
    reads.sort_by_key(|(read, ..)| visibility.operations[*read].invoked);
    for (read, object, observed) in reads {
        let Typed { process, invoked, .. } = visibility.operations[read];
        if !includes(&visibility.operations[read]) {
            continue;
        }

        let required = required_by_session.entry((process, object)).or_default();
        for effect in visibility.acknowledged_before(object, invoked) {
            let own = visibility.operations[effect.operation].process == process;
            if own && !effect.conditional {
                required.insert(effect.position, (effect.operation, true));
            }
        }
        outcome.judged += usize::from(!required.is_empty());

        let last = match observed {
            ObservedWrites::Prefix(Some(last)) => {
                visibility.writes_to(object).find(|effect| effect.position == last)
            }
            _ => None,
        };
        // The observed write may have been retried at any time until it was acknowledged, and such
        // a retry may temporarily overwrite `write`.
        let hidden_by_retry = |write: usize| {
            let invoked = visibility.operations[write].invoked;
            last.is_some_and(|last| last.returned.is_none_or(|returned| returned > invoked))
        };
        let missed = required.iter().find(|(position, (write, _))| {
            !observed.may_contain(**position) && !hidden_by_retry(*write)
        });
        outcome.lapses.extend(missed.map(|(_, (write, own))| SessionViolation {
            read,
            write: *write,
            own: *own,
        }));

        for effect in visibility.writes_to(object) {
            // A read of a revoked value does not reveal which other writes the state contained.
            if observed.definitely_contains(effect.position) && !effect.conditional {
                required.entry(effect.position).or_insert((effect.operation, false));
            }
        }
    }
    outcome
}
