//! Verifies a linearization by replaying it, so that a bug in an algorithm cannot produce a false
//! pass.
//!
//! A valid linearization contains every completed call, repeats no call, respects real-time and
//! process order, and has only outputs that the model accepts. Verification takes `O(n)` steps.

use std::collections::BTreeMap;

use super::erased::{CallSpan, ErasedHistory};
use super::object::NEVER;
use super::register_op::{NO_VALUE, RegisterOp};
use crate::budget::{Budget, Exhausted};

/// Whether `order` contains all completed calls, has no duplicates, and respects real-time and
/// process order.
fn respects_precedence(
    order: &[u32],
    spans: impl Fn(u32) -> (u64, u64),
    completed: usize,
    tie_predecessors: &BTreeMap<u32, u32>,
    count: usize,
) -> bool {
    let mut visited = vec![false; count];
    let mut first_return = NEVER;
    let mut missing = completed;
    for &call in order.iter().rev() {
        let (invoked, returned) = spans(call);
        // We scan backwards, so a predecessor that was already visited is out of order.
        if tie_predecessors.get(&call).is_some_and(|predecessor| visited[*predecessor as usize]) {
            return false;
        }
        if invoked > first_return || std::mem::replace(&mut visited[call as usize], true) {
            return false;
        }
        first_return = first_return.min(returned);
        missing -= usize::from(returned != NEVER);
    }
    missing == 0
}

/// Whether `order` is a valid linearization of the register operations.
pub(super) fn register_order(
    order: &[u32],
    ops: &[RegisterOp],
    tie_predecessors: &BTreeMap<u32, u32>,
    initial: u64,
) -> bool {
    let mut state = initial;
    let outputs_match = order.iter().all(|call| {
        let RegisterOp { observes, writes, .. } = ops[*call as usize];
        let fits = observes == NO_VALUE || observes == state;
        if writes != NO_VALUE {
            state = writes;
        }
        fits
    });
    let completed = ops.iter().filter(|op| op.is_completed()).count();
    let span = |call: u32| (ops[call as usize].invoked, ops[call as usize].returned);
    outputs_match && respects_precedence(order, span, completed, tie_predecessors, ops.len())
}

/// Whether `order` is a valid linearization of `calls`. Fails at the deadline of `budget`.
pub(super) fn model_order(
    order: &[u32],
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Result<bool, Exhausted> {
    let completed = calls.iter().filter(|call| call.is_completed()).count();
    let span = |call: u32| (calls[call as usize].invoked, calls[call as usize].returned);
    Ok(history.accepts(calls, order, budget)?
        && respects_precedence(order, span, completed, tie_predecessors, calls.len()))
}
