//! Shortcuts for a key with refusals or versions, which the register algorithms cannot decide.
//!
//! They apply to any model that describes its calls with a [`ValueAccess`].

use std::collections::BTreeMap;

use super::erased::{CallSpan, ErasedHistory};
use super::general::{self, ModelResult};
use super::machine::{collect_map, to_u32};
use super::register::{self, RegisterResult};
use super::register_op::RegisterOp;
use super::zones::buffers::ZoneBuffers;
use super::{Method, precheck, shrink};
use crate::budget::Budget;
use crate::collection::{Map, sort_by_u64_key};
use crate::model::{AccessKind, ValueAccess};

/// The number of reads and refusals before a violation that are tested for relevance.
const TESTED_READS_MAX: usize = 12;
/// The number of updates before a violation that are shown with it.
const SHOWN_UPDATES_MAX: usize = 3;

/// Looks for a counterexample in the values alone, without a search. Ignoring refusals and versions
/// only removes constraints, so such a counterexample also holds with them.
pub(super) fn find_value_violation(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    buffers: &mut ZoneBuffers,
) -> Option<(Vec<u32>, Method)> {
    let mut ops = Vec::new();
    for span in calls {
        let effect = history.value_access(span.call)?.effect;
        let returned = span.is_completed().then_some(span.returned);
        ops.push(RegisterOp::new(effect, span.invoked, returned).unwrap_or(RegisterOp::NO_OP));
    }

    let initial = history.initial_value().bits();
    match register::decide_unique(&ops, initial, &BTreeMap::new(), buffers) {
        Some(RegisterResult::Contradiction(found)) => {
            Some((shrink::zone_counterexample(&ops, initial, found), Method::Zones))
        }
        Some(_) => None,
        None => Some((precheck::find_violation(&ops, initial)?, Method::Obvious)),
    }
}

/// Makes crashed puts identical if they differ only in values that no call reads or compares with.
/// Returns `None` if this does not apply.
///
/// Such puts cannot be dropped, because they may explain a refusal or a version. Once they are
/// identical, a search only counts how many took effect, instead of trying every subset.
pub(super) fn merge_unobserved_puts(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
) -> Option<Vec<CallSpan>> {
    if calls.iter().all(CallSpan::is_completed) {
        return None;
    }

    let mut observed = Map::default();
    for span in calls {
        let value = match history.value_access(span.call)? {
            ValueAccess { kind: AccessKind::Refusal { expected }, .. } => expected,
            access => access.effect.observes,
        };
        observed.insert(value, ());
    }

    let mut merged = calls.to_vec();
    let mut first_by_condition = Map::default();
    for span in merged.iter_mut().filter(|span| !span.is_completed()) {
        let ValueAccess { effect, kind, expected_version, .. } = history.value_access(span.call)?;
        if kind == AccessKind::Put && !observed.contains_key(&effect.writes) {
            let condition = (effect.observes, expected_version);
            span.call = *first_by_condition.entry(condition).or_insert(span.call);
        }
    }
    Some(merged)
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
    budget: &mut Budget,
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

    for read in reads.into_iter().take(TESTED_READS_MAX) {
        let rest: Vec<u32> = kept.iter().copied().filter(|index| *index != read).collect();
        let position = |index: &u32| rest.binary_search(index).ok().map(to_u32);
        let ties = tie_predecessors
            .iter()
            .filter_map(|(second, first)| Some((position(second)?, position(first)?)));
        let spans: Vec<CallSpan> = rest.iter().map(span).collect();
        match general::search(history, &spans, &collect_map(ties), budget) {
            Ok((ModelResult::Refuted { until: stuck }, _)) if stuck <= until => kept = rest,
            Ok(_) => culprits.push(read),
            Err(_) => break,
        }
    }

    if !culprits.iter().any(|index| span(index).returned == until) {
        culprits.extend(ended.last());
    }
    Some(culprits)
}
