//! Merges independently parsed chunks into one history.
//!
//! [`ChunkMerger`] takes [`Batch`]es in input order, and resolves everything that depends on
//! earlier chunks. The resulting events and the first error do not depend on where the input was
//! split.
//!
//! - **Positions** and line numbers become absolute.
//! - **Named processes** get global IDs. One that only logs `:info` events, like Jepsen's setup, is
//!   not a client. Its events are counted and dropped, which cannot hide a violation because they
//!   are not operations.
//! - **Explicit keys** move into the value, as `[key value]`. A completion inherits the key of its
//!   invocation. Either all operations have a key or none does, because an operation without one
//!   could not be assigned to an object.
//! - **Timestamps** are shifted if any is negative, and integers take the unit of fractions. The
//!   first chunk with timestamps fixes the offset and unit. If a later chunk contradicts them, the
//!   merge fails and the input must be parsed as a single chunk.
//!
//! Finally, [`ChunkMerger::finish`] rejects the history if an unknown field looks like its
//! timestamp.

use std::mem::take;

use hashbrown::{HashMap, HashSet};
use rustc_hash::FxBuildHasher;
use smol_str::SmolStr;

use super::time_detector::{EventSample, TimeFieldDetector};
use crate::history::events::batch::{Batch, TimeField, fields_at};
use crate::history::events::parse_error::ParseError;
use crate::history::events::process_names::ProcessNames;
use crate::history::events::timestamp::NANOS_PER_SECOND;
use crate::history::events::value::Value;
use crate::history::{Event, EventType, InputHints, Process};

/// The state carried from one chunk to the next.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkMerger {
    events: usize,
    newlines: usize,
    pub(super) names: ProcessNames,
    /// For each named process, whether it has invoked an operation.
    is_client: Vec<bool>,
    /// Whether operations have explicit keys, or `None` before the first invocation.
    keyed: Option<bool>,
    /// The key of the operation in flight, by process.
    keys: HashMap<u64, Value, FxBuildHasher>,
    /// The shift that makes all timestamps non-negative, or `None` before the first timestamp.
    time_offset: Option<u64>,
    /// Whether any timestamp is fractional, or `None` before the first timestamp.
    in_seconds: Option<bool>,
    /// The coarsest unit of the fractional timestamps so far, in nanoseconds.
    fractional_unit: Option<u64>,
    time_detector: TimeFieldDetector,
    /// The distinct names of unknown fields, in order of appearance.
    pub(super) unknown_names: Vec<SmolStr>,
    seen_names: HashSet<SmolStr, FxBuildHasher>,
    pub(super) hints: InputHints,
}

impl ChunkMerger {
    /// Whether operations have explicit key fields.
    pub(super) fn is_keyed(&self) -> bool {
        self.keyed == Some(true)
    }

    /// Resolves `batch` in place, as the next chunk of the history.
    pub(super) fn merge(&mut self, batch: &mut Batch) -> Result<(), ParseError> {
        for (name, _) in batch.unknown_fields.iter().flat_map(|(_, fields)| fields) {
            if !self.seen_names.contains(name) {
                self.seen_names.insert(name.clone());
                self.unknown_names.push(name.clone());
            }
        }
        let non_client_events = self.resolve_names(batch);
        self.resolve_keys(batch)?;
        self.normalize_time_unit(batch)?;
        // The other hints come from records, and every batch of their file has them.
        self.hints = InputHints { in_seconds: self.in_seconds == Some(true), ..batch.hints };
        self.shift_negative_times(batch)?;
        Self::check_timestamps_present(batch, &non_client_events)?;
        self.detect_time_field(batch, &non_client_events);
        if !non_client_events.is_empty() {
            batch.skipped.other_processes += non_client_events.len() as u64;
            batch.remove(&non_client_events);
        }
        batch.make_absolute(self.events, self.newlines);
        self.events += batch.events.len();
        self.newlines += batch.newlines;
        Ok(())
    }

    /// Rejects the history if an unknown field looks like its timestamp. Call after the last chunk.
    pub(super) fn finish(&self) -> Result<(), ParseError> {
        self.time_detector.finish()
    }

    /// Checks that every client event has a timestamp, if the user named a time field.
    fn check_timestamps_present(
        batch: &Batch,
        non_client_events: &[usize],
    ) -> Result<(), ParseError> {
        let TimeField::Named(name) = &batch.time_field else { return Ok(()) };
        let untimed = batch.events.iter().enumerate().find(|(position, event)| {
            let is_client = event.process != Process::Nemesis;
            is_client && event.time.is_none() && non_client_events.binary_search(position).is_err()
        });
        let Some((position, event)) = untimed else { return Ok(()) };
        let others =
            fields_at(&batch.unknown_fields, position).iter().map(|(name, _)| name.as_str());
        let others = match others.collect::<Vec<_>>().join(", ") {
            none if none.is_empty() => none,
            names => format!(" (other fields: {names})"),
        };
        let advice = match event.event_type {
            EventType::Invoke => "set `--time-field` to the field that holds the timestamp",
            _ => "if completions use a different field, name both, as in `--time-field start,end`",
        };
        let reason = format!(
            "the event has no timestamp in `{name}`{others}: {advice}, or pass `--time-field \
             none` to order events by line"
        );
        Err(ParseError { line: batch.lines.line(position), reason })
    }

    fn detect_time_field(&mut self, batch: &Batch, non_client_events: &[usize]) {
        for (position, event) in batch.events.iter().enumerate() {
            if self.time_detector.is_done() {
                return;
            }
            let Process::Client(process) = event.process else { continue };
            if event.time.is_some() || batch.time_field != TimeField::Unsaid {
                self.time_detector.disable();
            } else if non_client_events.binary_search(&position).is_err() {
                self.time_detector.push(EventSample {
                    process,
                    is_invocation: event.event_type == EventType::Invoke,
                    line: self.newlines + batch.lines.line(position),
                    fields: fields_at(&batch.unknown_fields, position),
                });
            }
        }
    }

    /// Replaces batch-local process IDs with global ones. Returns the positions of `:info` events
    /// from named processes that have not invoked anything yet.
    fn resolve_names(&mut self, batch: &mut Batch) -> Vec<usize> {
        let mut non_client_events = Vec::new();
        if batch.names.is_empty() {
            return non_client_events;
        }
        let global_indexes = self.names.merge(&take(&mut batch.names));
        self.is_client.resize(self.names.len(), false);
        for (position, event) in batch.events.iter_mut().enumerate() {
            let Some(local_index) = ProcessNames::index_of(event.process) else { continue };
            event.process =
                Process::Client(ProcessNames::id_from_index(global_indexes[local_index]));
            let is_client = &mut self.is_client[global_indexes[local_index]];
            *is_client |= event.event_type == EventType::Invoke;
            if !*is_client && event.event_type == EventType::Info {
                non_client_events.push(position);
            }
        }
        non_client_events
    }

    fn resolve_keys(&mut self, batch: &mut Batch) -> Result<(), ParseError> {
        let mut keys = take(&mut batch.keys);
        if self.keyed.is_none() {
            let first = batch.events.iter().position(|event| {
                event.process != Process::Nemesis && event.event_type == EventType::Invoke
            });
            self.keyed =
                first.map(|first| keys.binary_search_by_key(&first, |(index, _)| *index).is_ok());
        }
        if !self.is_keyed() && keys.is_empty() {
            return Ok(());
        }
        let mut keys = keys.drain(..).peekable();
        for (position, event) in batch.events.iter_mut().enumerate() {
            let key = keys.next_if(|(index, _)| *index == position).map(|(_, key)| key);
            let Process::Client(process) = event.process else { continue };
            self.resolve_key(process, event, key).map_err(|reason| {
                let reason = self.names.substitute(&reason).into_owned();
                ParseError { line: batch.lines.line(position), reason }
            })?;
        }
        Ok(())
    }

    /// Rewrites the event's value as `[key value]`, if the history has explicit keys.
    fn resolve_key(
        &mut self,
        process: u64,
        event: &mut Event,
        event_key: Option<Value>,
    ) -> Result<(), String> {
        let is_invocation = event.event_type == EventType::Invoke;
        let key = match (self.is_keyed(), event_key) {
            (false, None) => return Ok(()),
            (false, Some(key)) => {
                let reason = "but earlier operations have no key";
                return Err(format!("process {process} has the key {key}, {reason}"));
            }
            (true, None) if is_invocation => {
                return Err(format!(
                    "process {process} has no key, but earlier operations have one"
                ));
            }
            (true, Some(key)) if is_invocation => {
                self.keys.insert(process, key.clone());
                key
            }
            (true, event_key) => match (self.keys.remove(&process), event_key) {
                (Some(key), Some(event_key)) if key != event_key => {
                    let reason = format!("invoked key {key} but completed key {event_key}");
                    return Err(format!("process {process} {reason}"));
                }
                (Some(key), _) | (None, Some(key)) => key,
                // A completion without an invocation. Pairing will report it.
                (None, None) => return Ok(()),
            },
        };

        event.value = Value::pair(key, take(&mut event.value));
        Ok(())
    }

    /// Converts integer timestamps to nanoseconds, if the history has fractions. Fractional
    /// timestamps were converted during parsing.
    fn normalize_time_unit(&mut self, batch: &mut Batch) -> Result<(), ParseError> {
        let fractions = take(&mut batch.fractional_times);
        if self.in_seconds.is_none() && batch.events.iter().any(|event| event.time.is_some()) {
            self.in_seconds = Some(!fractions.is_empty());
        }

        let error_at = |position, reason: &str| ParseError {
            line: batch.lines.line(position),
            reason: reason.to_owned(),
        };
        if self.in_seconds != Some(true) {
            let reason = "--follow does not support a history that switches from integer to \
                          fractional timestamps: omit --follow and check the complete file";
            return fractions.first().map_or(Ok(()), |position| Err(error_at(*position, reason)));
        }

        self.fractional_unit = self.fractional_unit.max(batch.fractional_unit.take());
        let unit = self.fractional_unit.unwrap_or(NANOS_PER_SECOND);
        let times = batch.events.iter_mut().enumerate();
        let times = times.filter_map(|(position, event)| Some((position, event.time.as_mut()?)));
        let negative_time = batch
            .negative_times
            .iter_mut()
            .map(|(position, negative_time)| (*position, negative_time));
        for (position, time) in times.chain(negative_time) {
            if fractions.binary_search(&position).is_err() {
                let reason = "other timestamps are fractional, but this one is too large for their \
                              unit: write all timestamps in one unit";
                *time = time.checked_mul(unit).ok_or_else(|| error_at(position, reason))?;
            }
        }
        Ok(())
    }

    /// Shifts all timestamps so that none is negative.
    fn shift_negative_times(&mut self, batch: &mut Batch) -> Result<(), ParseError> {
        let negative = take(&mut batch.negative_times);
        if self.time_offset.is_none() && batch.events.iter().any(|event| event.time.is_some()) {
            self.time_offset =
                Some(negative.iter().map(|(_, negative)| *negative).max().unwrap_or(0));
        }
        let Some(offset) = self.time_offset else { return Ok(()) };
        if let Some((position, _)) = negative.iter().find(|(_, negative)| *negative > offset) {
            let reason = "a negative timestamp precedes all events read so far, which --follow \
                          does not support: omit --follow and check the complete file";
            return Err(ParseError {
                line: batch.lines.line(*position),
                reason: reason.to_owned(),
            });
        }
        if offset == 0 {
            return Ok(());
        }
        for time in batch.events.iter_mut().filter_map(|event| event.time.as_mut()) {
            *time = time.saturating_add(offset);
        }
        for (position, negative) in negative {
            batch.events[position].time = Some(offset - negative);
        }
        Ok(())
    }
}
