//! What follows from a value having only one writer, even if other values repeat.
//!
//! A call that observes such a value must follow its writer. The initial value never qualifies,
//! because it can be observed without a write.

use super::machine::NO_ID;
use super::register_op::{NO_VALUE, RegisterOp};
use crate::collection::Map;

/// Maps each written value to its writer, or to [`NO_ID`] if the value has several sources.
fn writers(ops: &[RegisterOp], initial: u64) -> Map<u64, u32> {
    let mut writers = Map::default();
    for (index, op) in (0_u32..).zip(ops).filter(|(_, op)| !op.is_read()) {
        let writer = writers.entry(op.writes).or_insert(index);
        if *writer != index || op.writes == initial {
            *writer = NO_ID;
        }
    }
    writers
}

/// The initial value of the operations that [`relax_to_unique`] returns.
pub(super) const RELAXED_INITIAL: u64 = 0;

/// Gives every write its own value, and keeps only the observations whose source is certain.
///
/// Every linearization of `ops` is also one of the result, but not the other way round. The result
/// can therefore only be used to refute.
pub(super) fn relax_to_unique(ops: &[RegisterOp], initial: u64) -> Vec<RegisterOp> {
    let writers = writers(ops, initial);
    let value_of = |writer: u32| u64::from(writer) + 1;

    let mut relaxed = Vec::with_capacity(ops.len());
    for (index, op) in (0_u32..).zip(ops) {
        let observes = match writers.get(&op.observes) {
            None if op.observes == initial => RELAXED_INITIAL,
            None | Some(&NO_ID) => NO_VALUE,
            Some(&writer) => value_of(writer),
        };
        relaxed.push(match (op.is_read(), observes) {
            (true, NO_VALUE) => RegisterOp::NO_OP,
            (true, _) => RegisterOp { observes, ..*op },
            (false, _) => RegisterOp { observes, writes: value_of(index), ..*op },
        });
    }
    relaxed
}
