//! Detects a timestamp field with an unrecognized name, such as `t`.
//!
//! A history without timestamps is ordered by line, which can hide a stale read if the lines are
//! not chronological. We therefore reject the history if an unknown field behaves like a timestamp:
//!
//! - Every client event has it.
//! - It increases within each process, but decreases between some consecutive lines.
//! - It is not a sequence number for the events or operations of a process, or for all invocations.
//!
//! Candidates may be numbers, numeric strings or dates, and may be nested in maps. An invocation
//! field and a different completion field are also tried as a pair, unless the invocation field is
//! constant or a sequence number.
//!
//! A timestamp that agrees with the line order cannot hide a violation, and is ignored. The
//! detector stores one number per process for each remaining candidate.

use std::collections::BTreeSet;

use smol_str::SmolStr;

use crate::collection::Map;
use crate::history::events::parse_error::ParseError;
use crate::history::events::parsed_event::lookup_path_with;
use crate::history::events::timestamp::numeric_value;
use crate::history::events::value::Value;

/// The maximum number of nested candidates per field, and of candidate pairs.
const CANDIDATES_MAX: usize = 64;

/// Tracks the unknown fields that could still be timestamps.
#[derive(Clone, Debug, Default)]
pub(super) struct TimeFieldDetector {
    /// The remaining candidates, or `None` before the first event.
    candidates: Option<Vec<TimeCandidate>>,
    seen_completion: bool,
}

/// A client event with its unknown fields.
#[derive(Clone, Copy, Debug)]
pub(super) struct EventSample<'a> {
    pub(super) process: u64,
    pub(super) is_invocation: bool,
    pub(super) line: usize,
    pub(super) fields: &'a [(SmolStr, Value)],
}

/// A possible timestamp field, with statistics about its values.
#[derive(Clone, Debug, Default)]
struct TimeCandidate {
    name: SmolStr,
    /// The field's name in completions, if that differs from its name in invocations.
    completion_name: Option<SmolStr>,
    /// The latest value in each process.
    last_by_process: Map<u64, f64>,
    last: Option<f64>,
    last_invocation: Option<f64>,
    /// The first line on which the value was lower than in the previous event.
    first_decrease_line: Option<usize>,
    /// Whether the value ever decreased between consecutive invocations.
    invocations_decrease: bool,
    /// Deltas between consecutive invocations, across all processes.
    invocation_deltas: Deltas,
    /// Deltas from a completion to the next invocation of its process.
    idle_deltas: Deltas,
    /// Deltas from an invocation to its completion.
    latency_deltas: Deltas,
}

/// Records whether any delta differed from 0, and whether any differed from 1.
#[derive(Clone, Copy, Debug, Default)]
struct Deltas {
    not_zero: bool,
    not_one: bool,
}

impl TimeFieldDetector {
    /// Whether no candidates remain, so that further events need not be inspected.
    pub(super) fn is_done(&self) -> bool {
        self.candidates.as_ref().is_some_and(Vec::is_empty)
    }

    /// Stops detection, because the history has timestamps or the user passed `--time-field`.
    pub(super) fn disable(&mut self) {
        self.candidates = Some(Vec::new());
    }

    /// Updates the candidates with the next event.
    pub(super) fn push(&mut self, sample: EventSample<'_>) {
        let field = |name| TimeCandidate { name, ..TimeCandidate::default() };
        let candidates =
            self.candidates.get_or_insert_with(|| numeric_paths(sample).map(field).collect());
        // Pair each field that is new in the first completion with each invocation field.
        if !sample.is_invocation && !std::mem::replace(&mut self.seen_completion, true) {
            let known: BTreeSet<&SmolStr> = candidates.iter().map(|field| &field.name).collect();
            let completion_only = numeric_paths(sample).filter(|path| !known.contains(path));
            let pairs = completion_only.flat_map(|path| {
                candidates.iter().map(move |call| TimeCandidate {
                    completion_name: Some(path.clone()),
                    ..call.clone()
                })
            });
            let pairs: Vec<TimeCandidate> = pairs.take(CANDIDATES_MAX).collect();
            candidates.extend(pairs);
        }

        let by_name = sample.fields.iter().rev().map(|(name, value)| (name.as_str(), value));
        let by_name: Map<&str, &Value> = by_name.collect();
        candidates.retain_mut(|field| field.push(sample, &by_name).is_some());
    }

    /// Fails if a candidate still looks like a timestamp at the end of the history.
    pub(super) fn finish(&self) -> Result<(), ParseError> {
        let times = self.candidates.iter().flatten().filter(|field| field.looks_like_time());
        // Rank a field last if completions only echo it, because it gives no return times.
        let ranked = |field: &TimeCandidate| {
            Some((!field.latency_deltas.not_zero, field.first_decrease_line?, field.to_argument()))
        };
        let Some((_, line, name)) = times.filter_map(ranked).min() else { return Ok(()) };
        let reason = format!(
            "no event has a time field, but {name} looks like a timestamp and is out of order on \
             this line: pass `--time-field {name}` to use it, or `--time-field none` to order \
             events by line"
        );
        Err(ParseError { line, reason })
    }
}

/// Returns the dotted paths of an event's numeric fields.
fn numeric_paths(sample: EventSample<'_>) -> impl Iterator<Item = SmolStr> {
    fn collect_paths(path: &str, value: &Value, paths: &mut Vec<SmolStr>) {
        match value.untagged() {
            _ if paths.len() >= CANDIDATES_MAX => {}
            Value::Map(entries) => {
                for (name, value) in entries {
                    collect_paths(&format!("{path}.{}", name.to_name()), value, paths);
                }
            }
            value => paths.extend(numeric_value(value).map(|_| path.into())),
        }
    }
    sample.fields.iter().flat_map(|(name, value)| {
        let mut paths = Vec::new();
        collect_paths(name, value, &mut paths);
        paths
    })
}

impl Deltas {
    fn push(&mut self, before: f64, number: f64) {
        self.not_zero |= number != before;
        self.not_one |= number != before + 1.0;
    }
}

impl TimeCandidate {
    /// Formats the candidate as an argument for `--time-field`.
    fn to_argument(&self) -> String {
        let suffix = self.completion_name.as_ref().map(|name| format!(",{name}"));
        format!("{}{}", self.name, suffix.unwrap_or_default())
    }

    /// Updates the statistics. Returns `None` if the event rules out this candidate.
    fn push(
        &mut self,
        EventSample { process, is_invocation, line, .. }: EventSample<'_>,
        fields: &Map<&str, &Value>,
    ) -> Option<()> {
        let number_in =
            |path: &str| numeric_value(lookup_path_with(|name| fields.get(name).copied(), path)?);
        let number = match &self.completion_name {
            Some(name) if !is_invocation => {
                // A completion may echo the invocation time. If it has a different value in that
                // field, the field is a timestamp by itself and not half of a pair.
                let invoked = self.last_by_process.get(&process);
                number_in(&self.name).is_none_or(|echoed| invoked == Some(&echoed)).then_some(())?;
                number_in(name)?
            }
            _ => number_in(&self.name)?,
        };

        if let Some(before) = self.last_by_process.insert(process, number) {
            (before <= number).then_some(())?;
            let deltas =
                if is_invocation { &mut self.idle_deltas } else { &mut self.latency_deltas };
            deltas.push(before, number);
        }

        if self.last.replace(number).is_some_and(|last| number < last) {
            self.first_decrease_line.get_or_insert(line);
        }
        if is_invocation && let Some(last) = self.last_invocation.replace(number) {
            self.invocations_decrease |= number < last;
            self.invocation_deltas.push(last, number);
        }
        Some(())
    }

    fn looks_like_time(&self) -> bool {
        let Self { idle_deltas, latency_deltas, invocation_deltas, invocations_decrease, .. } =
            self;
        let is_event_counter = !idle_deltas.not_one && !latency_deltas.not_one;
        // An operation ID is assigned in sequence, and echoed by the completion.
        let is_operation_id =
            !latency_deltas.not_zero && (!idle_deltas.not_one || !invocations_decrease);
        let grows = idle_deltas.not_zero || latency_deltas.not_zero;
        let is_plausible_pair = self.completion_name.is_none()
            || invocation_deltas.not_zero && invocation_deltas.not_one;
        grows && is_plausible_pair && !is_event_counter && !is_operation_id
    }
}
