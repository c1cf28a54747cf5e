//! Checks one register, meaning any object whose state is a single value.
//!
//! 1. If the written values are unique, the [zone algorithm](zones) decides in `O(n log n)`.
//! 2. Otherwise, [`precheck`] looks for stale and future reads, also in `O(n log n)`.
//! 3. If it finds none, the two general searches [`race`], which can take exponential time. Crashed
//!    writes whose value no call observes are dropped first, because any linearization remains
//!    valid without them.
//!
//! Every linearization is verified by replay.

use std::collections::BTreeMap;
use std::iter::successors;

use super::frontier::SearchResult;
use super::machine::{self, ClassifiedCalls, Machine, collect_map, to_u32};
use super::register_op::{NO_VALUE, RegisterOp};
use super::zones::{self, ZoneResult};
use super::{Method, precheck, race, verify};
use crate::budget::{Budget, Exhausted};
use crate::collection::Map;

/// The result for a register. Operations are identified by their index in the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RegisterResult {
    /// A valid linearization.
    Order(Vec<u32>),
    /// Operations that cannot be linearized, given the writers of their values.
    Contradiction(Vec<u32>),
    /// The operations invoked at or before time `until` cannot be linearized.
    Refuted { until: u64 },
}

/// Runs the zone algorithm. Returns `None` if the written values are not unique.
pub(super) fn decide_unique(
    ops: &[RegisterOp],
    initial: u64,
    tie_predecessors: &BTreeMap<u32, u32>,
) -> Option<RegisterResult> {
    match zones::decide(ops, initial, tie_predecessors) {
        ZoneResult::Order(order) => {
            let is_valid = verify::register_order(&order, ops, tie_predecessors, initial);
            debug_assert!(is_valid, "zones returned an invalid linearization: {order:?}");
            is_valid.then_some(RegisterResult::Order(order))
        }
        ZoneResult::Contradiction(calls) => Some(RegisterResult::Contradiction(calls)),
        ZoneResult::NotApplicable => None,
    }
}

/// Runs the precheck and then the searches. `tie_predecessors` maps each tied call to its
/// predecessor in the same process.
pub(super) fn decide_repeated(
    ops: &[RegisterOp],
    initial: u64,
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &mut Budget,
) -> Result<(RegisterResult, Method), Exhausted> {
    if let Some(counterexample) = precheck::find_violation(ops, initial) {
        return Ok((RegisterResult::Contradiction(counterexample), Method::Obvious));
    }

    let kept = relevant_ops(ops);
    let kept_ops: Vec<RegisterOp> = kept.iter().map(|index| ops[*index as usize]).collect();
    let position = |index: &u32| kept.binary_search(index).ok().map(to_u32);
    // A dropped call, such as a read of an unknown value, still orders its neighbours.
    let kept_predecessor =
        |first| successors(Some(first), |call| tie_predecessors.get(*call)).find_map(position);
    let pairs = tie_predecessors
        .iter()
        .filter_map(|(second, first)| Some((position(second)?, kept_predecessor(first)?)));
    let tie_predecessors = collect_map(pairs);

    let ClassifiedCalls { effects, calls } = machine::classify_register_ops(&kept_ops, initial);
    let dfs = Machine::for_register(effects.clone());
    let bfs = Machine::for_register(effects);
    let is_valid =
        |order: &[u32]| verify::register_order(order, &kept_ops, &tie_predecessors, initial);
    let (outcome, method) = race::run(dfs, bfs, &calls, &tie_predecessors, &is_valid, budget)?;

    let result = match outcome {
        SearchResult::Order(order) => {
            RegisterResult::Order(order.into_iter().map(|index| kept[index as usize]).collect())
        }
        SearchResult::Refuted { until } => RegisterResult::Refuted { until },
        SearchResult::Unfinished | SearchResult::OverCapacity => return Err(Exhausted::Room),
    };
    Ok((result, method))
}

/// Checks a register with the fastest algorithm that applies.
pub(super) fn decide(
    ops: &[RegisterOp],
    initial: u64,
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &mut Budget,
) -> Result<(RegisterResult, Method), Exhausted> {
    match decide_unique(ops, initial, tie_predecessors) {
        Some(found) => Ok((found, Method::Zones)),
        None => decide_repeated(ops, initial, tie_predecessors, budget),
    }
}

/// Returns the completed operations, plus the crashed ones whose value a completed operation
/// observes, either directly or through a chain of crashed compare-and-sets.
fn relevant_ops(ops: &[RegisterOp]) -> Vec<u32> {
    let (completed, crashed): (Vec<&RegisterOp>, Vec<&RegisterOp>) =
        ops.iter().filter(|op| op.observes != NO_VALUE).partition(|op| op.is_completed());
    let mut consumed_by: Map<u64, Vec<u64>> = Map::default();
    for op in crashed {
        consumed_by.entry(op.writes).or_default().push(op.observes);
    }
    let mut seen: Map<u64, ()> = Map::default();
    let mut stack: Vec<u64> = completed.iter().map(|op| op.observes).collect();
    while let Some(value) = stack.pop() {
        if seen.insert(value, ()).is_none() {
            stack.extend(consumed_by.remove(&value).unwrap_or_default());
        }
    }
    let is_relevant = |op: &RegisterOp| op.is_completed() || seen.contains_key(&op.writes);
    (0_u32..).zip(ops).filter(|(_, op)| is_relevant(op)).map(|(index, _)| index).collect()
}
