//! Shortcuts for a key with refusals or versions, which the register algorithms cannot decide.
//!
//! They apply to any model that describes its calls with a [`ValueAccess`].

use std::collections::BTreeMap;

use super::erased::{CallSpan, ErasedHistory};
use super::register::{self, RegisterResult};
use super::register_op::RegisterOp;
use super::zones::buffers::ZoneBuffers;
use super::{Method, precheck, shrink};
use crate::collection::Map;
use crate::model::{AccessKind, ValueAccess};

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
