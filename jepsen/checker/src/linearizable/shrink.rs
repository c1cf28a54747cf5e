//! Shrinks a non-linearizable history to a small counterexample.
//!
//! The method is delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
//! Failure-Inducing Input", IEEE TSE 28(2), 2002). It removes halves, then quarters, and so on down
//! to single calls, and keeps each removal after which the history is still not linearizable. That
//! takes `O(n^2)` checks at worst, each with a step limit.
//!
//! Removing a call must never create a violation. A read can simply be dropped. A mutating call is
//! instead treated as crashed, so it may take effect at any time after its invocation, or never.
//! The counterexample therefore holds regardless of the outcomes of the other calls. If a check is
//! inconclusive, the calls in question are kept.

use std::collections::{BTreeMap, BTreeSet};

use super::erased::{CallSpan, ErasedHistory};
use super::general;
use super::machine::{collect_map, to_u32};
use super::object::NEVER;
use super::register::{self, RegisterResult};
use super::register_op::{NO_VALUE, RegisterOp};
use crate::budget::Budget;

/// The initial step limit for checking a subset. Limits are in steps rather than time, so that
/// explanations are deterministic.
const INITIAL_STEPS: u64 = 4_000_000;
/// Later limits are this multiple of the steps used by the last refutation. A smaller subset that
/// takes much longer is probably linearizable.
const STEPS_FACTOR: u64 = 4;
const STEPS_MIN: u64 = 20_000;
/// Shrinking gives up after this many steps without a removal. A violation that depends on how many
/// crashed writes were used up needs nearly the whole history, and would use up the time limit.
const FRUITLESS_STEPS_MAX: u64 = 3 * INITIAL_STEPS;

/// A zone counterexample larger than this is a compare-and-set chain, which cannot be shrunk.
const ZONE_COUNTEREXAMPLE_MAX: usize = 64;

/// Minimizes a counterexample from the zone algorithm. Removing a write also removes the calls that
/// observed it.
pub(super) fn zone_counterexample(
    ops: &[RegisterOp],
    initial: u64,
    counterexample: Vec<u32>,
) -> Vec<u32> {
    let mut kept = counterexample;
    let mut index = 0;
    if kept.len() > ZONE_COUNTEREXAMPLE_MAX {
        return kept;
    }

    let observed: BTreeSet<u64> = kept.iter().map(|call| ops[*call as usize].observes).collect();
    let written: BTreeSet<u64> =
        ops.iter().map(|op| op.writes).filter(|value| observed.contains(value)).collect();
    while index < kept.len() {
        let rest = remove_with_observers(ops, &kept, kept[index]);
        let mut subset: Vec<RegisterOp> = rest.iter().map(|call| ops[*call as usize]).collect();
        let subset_writes: BTreeSet<u64> = subset.iter().map(|op| op.writes).collect();
        for op in &mut subset {
            // The observed value was written outside this subset, so it must not count as never
            // written.
            if written.contains(&op.observes) && !subset_writes.contains(&op.observes) {
                op.observes = NO_VALUE;
            }
        }
        subset.retain(|op| op.observes != NO_VALUE || op.writes != NO_VALUE);

        let result = register::decide_unique(&subset, initial, &BTreeMap::new());
        if matches!(result, Some(RegisterResult::Contradiction(_))) {
            kept = rest;
            index = 0;
        } else {
            index += 1;
        }
    }
    kept
}

/// Returns `kept` without `removed` and without the calls that transitively observed its write.
fn remove_with_observers(ops: &[RegisterOp], kept: &[u32], removed: u32) -> Vec<u32> {
    let mut rest = kept.to_vec();
    let mut stack = vec![removed];
    while let Some(removed) = stack.pop() {
        rest.retain(|call| *call != removed);
        let written = ops[removed as usize].writes;
        stack.extend(
            rest.iter()
                .filter(|call| written != NO_VALUE && ops[**call as usize].observes == written),
        );
    }
    rest
}

/// Shrinks a register history that a search refuted at time `until`.
pub(super) fn register_history(
    ops: &[RegisterOp],
    initial: u64,
    tie_predecessors: &BTreeMap<u32, u32>,
    until: u64,
    budget: &mut Budget,
) -> Vec<u32> {
    // A call invoked after `until` cannot affect the calls that had returned by then.
    let prefix = (0_u32..).zip(ops).filter(|(_, op)| op.invoked <= until);
    let prefix: Vec<u32> = prefix.map(|(index, _)| index).collect();
    let intact: BTreeSet<u32> =
        prefix.iter().copied().filter(|index| ops[*index as usize].returned <= until).collect();

    let mut refute = |intact: &BTreeSet<u32>, budget: &mut Budget| {
        let indexes: Vec<u32> = prefix
            .iter()
            .filter(|index| intact.contains(*index) || !ops[**index as usize].is_read())
            .copied()
            .collect();
        let subset: Vec<RegisterOp> = indexes
            .iter()
            .map(|index| {
                if intact.contains(index) {
                    ops[*index as usize]
                } else {
                    RegisterOp { returned: NEVER, ..ops[*index as usize] }
                }
            })
            .collect();
        let position = |index: &u32| indexes.binary_search(index).ok().map(to_u32);
        let pairs = tie_predecessors.iter().filter_map(|(second, first)| {
            intact.contains(first).then_some(())?;
            Some((position(second)?, position(first)?))
        });

        let result = register::decide(&subset, initial, &collect_map(pairs), budget);
        match result {
            Ok((RegisterResult::Contradiction(counterexample), _)) => {
                let counterexample =
                    counterexample.into_iter().map(|index| indexes[index as usize]);
                Some(counterexample.filter(|index| intact.contains(index)).collect())
            }
            Ok((RegisterResult::Refuted { .. }, _)) => Some(intact.clone()),
            _ => None,
        }
    };

    minimize(intact, &mut refute, budget)
}

fn without(calls: &BTreeSet<u32>, chunk: &[u32]) -> BTreeSet<u32> {
    // `chunk` is a chunk of a sorted set, so binary search applies.
    calls.iter().copied().filter(|index| chunk.binary_search(index).is_err()).collect()
}

/// Shrinks a history of any model that a search refuted at time `until`.
pub(super) fn model_history(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    until: u64,
    budget: &mut Budget,
) -> Vec<u32> {
    let all: Vec<u32> = (0..to_u32(calls.len())).collect();
    let intact: BTreeSet<u32> = all
        .iter()
        .copied()
        .filter(|index| {
            let call = &calls[*index as usize];
            call.invoked <= until && call.is_completed()
        })
        .collect();

    let mut refute = |intact: &BTreeSet<u32>, budget: &mut Budget| {
        let kept: Vec<u32> = all
            .iter()
            .copied()
            .filter(|index| intact.contains(index) || !history.is_read(calls[*index as usize].call))
            .collect();
        let position = |index: &u32| kept.binary_search(index).ok().map(to_u32);
        let subset: Vec<CallSpan> = kept
            .iter()
            .map(|index| {
                if intact.contains(index) {
                    calls[*index as usize]
                } else {
                    CallSpan { returned: NEVER, ..calls[*index as usize] }
                }
            })
            .collect();
        let tie_predecessors = tie_predecessors.iter().filter_map(|(second, first)| {
            intact.contains(first).then_some(())?;
            Some((position(second)?, position(first)?))
        });

        let result = general::search(history, &subset, &collect_map(tie_predecessors), budget);
        matches!(result, Ok((general::ModelResult::Refuted { .. }, _))).then(|| intact.clone())
    };

    minimize(intact, &mut refute, budget)
}

/// Checks a subset of the calls. If it proves a violation, returns the calls that the proof needs.
type RefuteFn<'a> = dyn FnMut(&BTreeSet<u32>, &mut Budget) -> Option<BTreeSet<u32>> + 'a;

/// Runs delta debugging until no single call can be removed or the budget runs out.
fn minimize(mut kept: BTreeSet<u32>, refute: &mut RefuteFn<'_>, budget: &Budget) -> Vec<u32> {
    let mut granularity = 2;
    let mut steps = INITIAL_STEPS;
    let mut fruitless_steps = 0;
    while kept.len() > 1 && fruitless_steps < FRUITLESS_STEPS_MAX && budget.check_deadline().is_ok()
    {
        let call_indexes: Vec<u32> = kept.iter().copied().collect();
        granularity = granularity.min(call_indexes.len());
        let size = call_indexes.len().div_ceil(granularity);
        let smaller = call_indexes.chunks(size).find_map(|chunk| {
            budget.check_deadline().ok()?;
            let rest = without(&kept, chunk);
            if rest.is_empty() || fruitless_steps >= FRUITLESS_STEPS_MAX {
                return None;
            }
            let mut sub_budget = budget.steps(steps);
            let Some(found) = refute(&rest, &mut sub_budget) else {
                fruitless_steps += sub_budget.steps_taken();
                return None;
            };
            fruitless_steps = 0;
            steps = sub_budget.steps_taken().saturating_mul(STEPS_FACTOR).max(STEPS_MIN);
            Some(found)
        });
        match smaller {
            Some(rest) => {
                kept = rest;
                granularity = granularity.saturating_sub(1).max(2);
            }
            None if size == 1 => break,
            None => granularity *= 2,
        }
    }
    kept.into_iter().collect()
}
