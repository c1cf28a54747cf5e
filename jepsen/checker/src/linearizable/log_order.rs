//! Checks whether the order of a replicated log is a valid linearization.
//!
//! If every completed call reports a log index, no search is needed: sort the calls by index and
//! replay them, in `O(n log n)` for any model. At each index, the write comes first, followed by
//! the reads of the resulting state in invocation order. A crashed call is included only if it has
//! an index.
//!
//! The indexes are only a hint, and cannot hide or cause a violation. If the replay fails, the
//! other algorithms check the history without them.

use std::collections::BTreeMap;

use super::erased::{CallSpan, ErasedHistory};
use super::verify;
use crate::budget::Budget;

/// Returns the calls in log order, if that proves to be a valid linearization before the deadline.
pub(super) fn decide(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Option<Vec<u32>> {
    let mut order = Vec::with_capacity(calls.len());
    for (position, span) in (0_u32..).zip(calls) {
        match history.meta(span.call).log_index {
            Some(index) => order.push((index, history.is_read(span.call), span.invoked, position)),
            None if span.is_completed() => return None,
            None => {}
        }
    }
    order.sort_unstable();
    let order: Vec<u32> = order.into_iter().map(|(_, _, _, position)| position).collect();
    verify::model_order(&order, history, calls, tie_predecessors, budget).ok()?.then_some(order)
}
