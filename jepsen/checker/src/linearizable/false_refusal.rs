//! Finds refusals that are false whatever the other calls did, without a search.
//!
//! Some states cannot come back once the key has left them: a value that only one call writes, and
//! a version of a key that is never deleted. If calls before and after a refusal both show such a
//! state, the key had it throughout. The refusal is then false if it expected nothing else.

use super::erased::{CallSpan, ErasedHistory};
use super::object::{Contradiction, Piece};
use super::{Anomaly, machine::to_u32};
use crate::collection::Map;
use crate::datum::Datum;
use crate::model::{AccessKind, ValueAccess};

/// The part of a key's state that a refusal expected.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Expected {
    Value(Datum),
    Version(u64),
}

/// The completed calls that show one value or version.
#[derive(Default)]
struct Witnesses {
    /// The return time and index of the first call to return that left the key in this state.
    first: Option<(u64, u32)>,
    /// The invocation time and index of the last call to begin that found the key in this state.
    last: Option<(u64, u32)>,
    writers: usize,
}

/// Returns the first refusal that lies between two calls that show the state that it expected.
pub(super) fn find(history: &dyn ErasedHistory, calls: &[CallSpan]) -> Option<Contradiction> {
    let accesses = calls.iter().map(|span| history.value_access(span.call));
    let accesses: Vec<ValueAccess> = accesses.collect::<Option<_>>()?;
    let has_deletes = accesses.iter().any(|access| access.kind == AccessKind::Delete);
    let witnesses = collect_witnesses(calls, &accesses);

    calls.iter().zip(&accesses).enumerate().find_map(|(index, (span, access))| {
        let AccessKind::Refusal { expected } = access.kind else { return None };
        let expected = match (expected, access.expected_version) {
            (Some(value), None) if value != history.initial_value() => Expected::Value(value),
            (None, Some(version)) if !has_deletes => Expected::Version(version),
            _ => return None,
        };

        let Witnesses { first, last, writers } = witnesses.get(&expected)?;
        let (shown_since, before) = (*first)?;
        let (shown_until, after) = (*last)?;
        let is_false = *writers <= 1 && shown_since < span.invoked && span.returned < shown_until;
        is_false.then(|| explain(expected, before, to_u32(index), after))
    })
}

fn collect_witnesses(calls: &[CallSpan], accesses: &[ValueAccess]) -> Map<Expected, Witnesses> {
    let mut witnesses: Map<Expected, Witnesses> = Map::default();
    for (index, (span, access)) in (0_u32..).zip(calls.iter().zip(accesses)) {
        let effect = access.effect;
        if let Some(value) = effect.writes {
            witnesses.entry(Expected::Value(value)).or_default().writers += 1;
        }
        if !span.is_completed() {
            continue;
        }

        let value_after = effect.writes.or(effect.observes);
        let left =
            [value_after.map(Expected::Value), access.version_after().map(Expected::Version)];
        for state in left.into_iter().flatten() {
            let first = &mut witnesses.entry(state).or_default().first;
            if first.is_none_or(|(returned, _)| span.returned < returned) {
                *first = Some((span.returned, index));
            }
        }

        let version_before = access.version_before();
        let found = [effect.observes.map(Expected::Value), version_before.map(Expected::Version)];
        for state in found.into_iter().flatten() {
            let last = &mut witnesses.entry(state).or_default().last;
            *last = (*last).max(Some((span.invoked, index)));
        }
    }
    witnesses
}

fn explain(expected: Expected, before: u32, refusal: u32, after: u32) -> Contradiction {
    let (state, reason) = match expected {
        Expected::Value(_) => ("the expected value".to_owned(), "that value was written only once"),
        Expected::Version(version) => (format!("version {version}"), "the key was not deleted"),
    };
    let argument = vec![
        Anomaly::FalseRefusal.heading(),
        Piece::Subject(refusal),
        ", but ".into(),
        Piece::Noun(before),
        " had finished ".into(),
        Piece::Gap(before, refusal),
        " before it began, and ".into(),
        Piece::Noun(after),
        format!(" still found {state} ").into(),
        Piece::Gap(refusal, after),
        format!(" after it ended; {reason}").into(),
    ];
    Contradiction { calls: vec![before, refusal, after], argument }
}
