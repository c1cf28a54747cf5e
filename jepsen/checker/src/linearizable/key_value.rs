//! Shortcuts for a key with refusals or versions, which the register algorithms cannot decide.
//!
//! They apply to any model that describes its calls with a [`ValueAccess`](crate::model::ValueAccess).

use std::collections::BTreeMap;

use super::erased::{CallSpan, ErasedHistory};
use super::general::{self, ModelResult};
use super::machine::{collect_map, to_u32};
use super::register::{self, RegisterResult};
use super::register_op::RegisterOp;
use super::sole_writer::{self, RELAXED_INITIAL};
use super::{Method, precheck, shrink};
use crate::budget::Budget;
use crate::collection::{Map, sort_by_u64_key};
use crate::model::{AccessKind, Distinctions};

/// The number of reads and refusals before a violation that are tested for relevance.
const TESTED_READS_MAX: usize = 12;
/// The number of updates before a violation that are shown with it.
const SHOWN_UPDATES_MAX: usize = 3;
/// The step limit for testing one read is this base plus an allowance per call.
const BASE_STEPS: u64 = 1_000_000;
const STEPS_PER_CALL: u64 = 1_000;

/// Looks for a counterexample in the values alone, without a search. Ignoring refusals and versions
/// only removes constraints, so such a counterexample also holds with them.
pub(super) fn find_value_violation(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
) -> Option<(Vec<u32>, Method)> {
    let ops = value_ops(history, calls)?;
    let initial = history.initial_value().bits();
    match register::decide_unique(&ops, initial, &BTreeMap::new()) {
        Some(RegisterResult::Contradiction(found)) => {
            return Some((shrink::zone_counterexample(&ops, initial, found), Method::Zones));
        }
        Some(_) => return None,
        None => {}
    }
    if let Some(found) = precheck::find_violation(&ops, initial) {
        return Some((found, Method::Obvious));
    }

    // Deletes repeat the initial value, but the other values are usually unique.
    let ops = sole_writer::relax_to_unique(&ops, initial);
    match register::decide_unique(&ops, RELAXED_INITIAL, &BTreeMap::new())? {
        RegisterResult::Contradiction(found) => {
            Some((shrink::zone_counterexample(&ops, RELAXED_INITIAL, found), Method::Zones))
        }
        RegisterResult::Order(_) | RegisterResult::Refuted { .. } => None,
    }
}

/// Reduces each call to the values that it observes and writes. Returns `None` for other models.
fn value_ops(history: &dyn ErasedHistory, calls: &[CallSpan]) -> Option<Vec<RegisterOp>> {
    let mut ops = Vec::new();
    for span in calls {
        let effect = history.value_access(span.call)?.effect;
        let returned = span.is_completed().then_some(span.returned);
        ops.push(RegisterOp::new(effect, span.invoked, returned).unwrap_or(RegisterOp::NO_OP));
    }
    Some(ops)
}

/// Returns the values and versions that `calls` can tell apart, or `None` for other models.
pub(super) fn distinctions(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
) -> Option<Distinctions> {
    let mut observed = Map::default();
    let mut written = Vec::new();
    let mut highest_version = 0;
    for span in calls {
        let access = history.value_access(span.call)?;
        observed.extend(access.named_value().map(|value| (value, ())));
        written.extend(access.effect.writes);
        let version = access.expected_version.max(access.returned_version);
        highest_version = highest_version.max(version.unwrap_or(0));
    }

    // No linearization reaches a version above the number of writes, whatever a call claims.
    let version_max = highest_version.min(written.len() as u64) + 1;
    let unobserved = written.into_iter().find(|value| !observed.contains_key(value));
    Some(Distinctions { observed, unobserved, version_max })
}

/// Makes puts identical if they differ only in values that no call reads or compares with.
///
/// Such puts cannot be dropped even if they crashed, because they may explain a refusal or a
/// version. Once they are identical, a search only counts how many took effect, instead of trying
/// every subset.
pub(super) fn merge_unobserved_puts(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    distinctions: &Distinctions,
) -> Vec<CallSpan> {
    let mut merged = calls.to_vec();
    let mut first_of_kind = Map::default();
    for span in &mut merged {
        let Some(access) = history.value_access(span.call) else { continue };
        let is_observed =
            access.effect.writes.is_some_and(|value| distinctions.observed.contains_key(&value));
        if access.kind == AccessKind::Put && !is_observed {
            let result = span.is_completed().then_some(access.returned_version);
            let kind = (access.effect.observes, access.expected_version, result);
            span.call = *first_of_kind.entry(kind).or_insert(span.call);
        }
    }
    merged
}

/// Selects the calls to show if a search got stuck at time `until`: the last updates, and those of
/// the last reads and refusals without which it gets further. Returns `None` for other models.
///
/// This replaces [`shrink`], which treats updates as crashed. Any crashed put can explain a refusal
/// or a version, so a self-contained counterexample would need nearly all earlier updates.
pub(super) fn select_culprits(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    until: u64,
    budget: &Budget,
) -> Option<Vec<u32>> {
    history.value_access(calls.first()?.call)?;
    let span = |index: &u32| calls[*index as usize];
    let mut kept: Vec<u32> =
        (0..to_u32(calls.len())).filter(|index| span(index).invoked <= until).collect();
    let mut ended: Vec<u32> =
        kept.iter().copied().filter(|index| span(index).returned <= until).collect();
    sort_by_u64_key(&mut ended, |index| span(index).returned);
    let (reads, mut culprits): (Vec<u32>, Vec<u32>) =
        ended.iter().rev().partition(|index| history.is_read(span(index).call));
    culprits.truncate(SHOWN_UPDATES_MAX);

    // Usually only the last read matters, so try to drop all the others at once.
    let tested = &reads[..reads.len().min(TESTED_READS_MAX)];
    let (last, others) = tested.split_at(tested.len().min(1));
    let mut untested = vec![others, last];
    untested.retain(|group| !group.is_empty());
    while let Some(group) = untested.pop() {
        let rest: Vec<u32> = kept.iter().copied().filter(|index| !group.contains(index)).collect();
        let position = |index: &u32| rest.binary_search(index).ok().map(to_u32);
        let ties = tie_predecessors
            .iter()
            .filter_map(|(second, first)| Some((position(second)?, position(first)?)));
        let spans: Vec<CallSpan> = rest.iter().map(span).collect();
        let budget = &mut budget.steps(BASE_STEPS + STEPS_PER_CALL * spans.len() as u64);
        match general::search(history, &spans, &collect_map(ties), budget) {
            Ok((ModelResult::Refuted { until: stuck }, _)) if stuck <= until => kept = rest,
            Ok(_) if group.len() == 1 => culprits.extend(group),
            Ok(_) => untested.extend(group.chunks(1).rev()),
            Err(_) => break,
        }
    }

    if !culprits.iter().any(|index| span(index).returned == until) {
        culprits.extend(ended.last());
    }
    Some(culprits)
}
