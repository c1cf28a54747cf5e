//! A precheck for stale and future reads in registers whose written values repeat.
//!
//! A call `r` cannot observe `v` if it returned before any write of `v` was invoked. Nor can it if
//! some call `c` wrote or read another value, every write of `v` precedes `c`, and `c` precedes
//! `r`. Most violations in real systems have one of these forms, and both are easy to explain. One
//! sweep over the sorted calls finds them in `O(n log n)`.
//!
//! The check is sound but incomplete: finding nothing does not prove linearizability.

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;

use super::object::NEVER;
use super::register_op::{NO_VALUE, RegisterOp};

/// The time span that covers all writes of a value.
#[derive(Clone, Copy, Debug)]
struct WriteSpan {
    first_invoked: u64,
    last_returned: u64,
}

/// A call that has returned: its invocation time, the value that it left, and its index.
type ReturnedCall = (u64, u64, u32);

/// Looks for a stale or future read. Returns the observing call, the writers of its value, and for
/// a stale read the call that shows that the value was overwritten.
pub(super) fn find_violation(ops: &[RegisterOp], initial: u64) -> Option<Vec<u32>> {
    let mut writers: HashMap<u64, WriteSpan, FxBuildHasher> = HashMap::default();
    writers.insert(initial, WriteSpan { first_invoked: 0, last_returned: 0 });
    for op in ops.iter().filter(|op| op.writes != NO_VALUE) {
        let first = WriteSpan { first_invoked: NEVER, last_returned: 0 };
        let writers = writers.entry(op.writes).or_insert(first);
        writers.first_invoked = writers.first_invoked.min(op.invoked);
        writers.last_returned = writers.last_returned.max(op.returned);
    }

    let completed = || (0_u32..).zip(ops).filter(|(_, op)| op.is_completed());
    let mut by_return: Vec<(u64, u32)> =
        completed().map(|(index, op)| (op.returned, index)).collect();
    by_return.sort_unstable();
    let mut observers: Vec<(u64, u32)> = completed()
        .filter(|(_, op)| op.observes != NO_VALUE)
        .map(|(index, op)| (op.invoked, index))
        .collect();
    observers.sort_unstable();

    let mut returned = by_return.into_iter().peekable();
    // Among the calls that have returned: the one invoked last, and the one invoked last with a
    // different value. At least one of the two differs from any observed value.
    let mut latest: [Option<ReturnedCall>; 2] = [None; 2];
    for (invoked, observer) in observers {
        while let Some((_, call)) = returned.next_if(|(returned, _)| *returned < invoked) {
            update_latest(&mut latest, call, &ops[call as usize]);
        }
        let RegisterOp { observes: value, returned: end, .. } = ops[observer as usize];
        let Some(span) = writers.get(&value) else { return Some(vec![observer]) };
        let overwriter = latest.iter().flatten().find(|(_, other, _)| *other != value);
        let witness = match overwriter {
            _ if end < span.first_invoked => None,
            Some((started, _, call)) if span.last_returned < *started => Some(*call),
            _ => continue,
        };

        let wrote = (0_u32..).zip(ops).filter(|(_, op)| op.writes == value).map(|(index, _)| index);
        let mut counterexample: Vec<u32> = wrote.chain(witness).chain([observer]).collect();
        counterexample.sort_unstable();
        counterexample.dedup();
        return Some(counterexample);
    }
    None
}

/// Updates the two most recently invoked calls with distinct values.
fn update_latest(latest: &mut [Option<ReturnedCall>; 2], call: u32, op: &RegisterOp) {
    let value = if op.writes == NO_VALUE { op.observes } else { op.writes };
    let entry = Some((op.invoked, value, call));
    let [first, second] = *latest;
    let invoked_at = |entry: Option<ReturnedCall>| entry.map_or(0, |(invoked_at, ..)| invoked_at);
    let value_of = |entry: Option<ReturnedCall>| entry.map(|(_, value, _)| value);
    *latest = match op.invoked {
        invoked if first.is_none() || invoked > invoked_at(first) => {
            if value_of(first) == Some(value) { [entry, second] } else { [entry, first] }
        }
        invoked if value_of(first) != Some(value) && invoked > invoked_at(second) => [first, entry],
        _ => [first, second],
    };
}
