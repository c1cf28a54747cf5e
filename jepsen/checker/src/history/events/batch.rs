//! The output of a parser: the events in one chunk of the input.
//!
//! Chunks are parsed independently, so line numbers and event positions in a [`Batch`] start out
//! relative to its chunk. [`Batch::make_absolute`] makes them absolute, and must be called exactly
//! once. An event without an explicit index gets its position in the whole history.
//!
//! Some events depend on earlier chunks. For example, a completion may omit the key of its
//! invocation. A batch stores such data in side tables until `ChunkMerger` resolves
//! it.

use std::mem::take;
use std::time::Instant;

use smol_str::SmolStr;

use super::event::{Event, EventType, Process};
use super::hints::InputHints;
use super::line_map::LineMap;
use super::parse_error::ParseError;
use super::parsed_event::{Fields, ParsedEvent, lookup_path, may_be_time};
use super::process_names::{ProcessNames, RawProcess};
use super::records::{OperationRecord, RecordConverter};
use super::skipped::Skipped;
use super::timestamp::{RawTimestamp, TIME_FIELD};
use super::value::Value;
use crate::collection::into_shrinking_iter;

/// The number of forms that a parser reads between two looks at the clock.
const FORMS_PER_LOOK: usize = 1024;

/// The position of a chunk in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkPosition {
    /// The entire input.
    Whole,
    /// The first chunk.
    First,
    /// Any later chunk.
    Later {
        /// The closing bracket to expect, if the events are wrapped in a vector or list.
        closing: Option<u8>,
    },
}

/// Parses one chunk into a batch.
pub(crate) type ChunkParser = fn(&[u8], ChunkPosition, &mut Batch) -> Result<(), ParseError>;

/// The events parsed from one chunk.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) events: Vec<Event>,
    pub(crate) lines: LineMap,
    pub(crate) skipped: Skipped,
    /// The number of newlines in the chunk.
    pub(crate) newlines: usize,
    /// The number of EDN forms, JSON objects, rows or lines so far, whether or not they were events.
    pub(crate) forms: usize,
    /// The time at which the parser gives up.
    pub(crate) deadline: Option<Instant>,
    /// The size of the chunk.
    pub(crate) bytes: usize,
    /// The closing bracket to expect, if the events are wrapped in a vector or list.
    pub(crate) closing_bracket: Option<u8>,
    /// Whether this chunk contains that closing bracket.
    pub(crate) closed: bool,
    /// Named processes. Their IDs are local to this batch until it is merged.
    pub(crate) names: ProcessNames,
    /// The values of explicit key fields, by event position.
    pub(crate) keys: Vec<(usize, Value)>,
    /// The magnitudes of negative timestamps, by event position.
    pub(crate) negative_times: Vec<(usize, u64)>,
    /// Whether earlier chunks are known to contain events.
    pub(crate) has_earlier_events: bool,
    /// Whether the latest event of a `history.txt` has an error, which the next line may continue.
    pub(crate) ends_in_error: bool,
    /// The positions of events without an explicit index.
    unindexed: Vec<usize>,
    /// The `--time-field` setting.
    pub(crate) time_field: TimeField,
    /// Unknown fields, by event position.
    pub(crate) unknown_fields: Vec<(usize, Fields)>,
    /// The positions of events whose timestamp was written as a fraction or a date.
    pub(crate) fractional_times: Vec<usize>,
    /// The coarsest unit of those timestamps, in nanoseconds.
    pub(crate) fractional_unit: Option<u64>,
    /// Converts records to events, if the input does not consist of ordinary Jepsen events.
    pub(crate) records: Option<Box<RecordConverter>>,
    /// What the records revealed about their notation.
    pub(crate) hints: InputHints,
}

/// Where to find timestamps in events that have no `time` field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TimeField {
    /// Unspecified. An event without `time` is rejected if another field looks like a timestamp.
    #[default]
    Unsaid,
    /// Ignore all other fields. Without `time`, events are ordered by line.
    Nowhere,
    /// Use this field, which may hold nanoseconds, fractional seconds or a date. `meta.ts` names a
    /// nested field. With a list such as `start,end`, the last field present in an event is used.
    Named(SmolStr),
}

impl TimeField {
    /// Parses a `--time-field` argument: a field name, or `none`.
    pub fn named(name: &str) -> Self {
        match name {
            "none" => TimeField::Nowhere,
            name => TimeField::Named(name.trim_start_matches(':').into()),
        }
    }
}

impl Batch {
    /// Creates an empty batch that takes timestamps from `time_field`.
    pub(crate) fn new(time_field: &TimeField) -> Self {
        Self { time_field: time_field.clone(), ..Self::default() }
    }

    /// Counts the form that is about to be parsed. Fails if the deadline has passed.
    pub(crate) fn begin_form(&mut self) -> Result<(), String> {
        self.forms += 1;
        if self.forms.is_multiple_of(FORMS_PER_LOOK)
            && self.deadline.is_some_and(|end| Instant::now() >= end)
        {
            return Err("the time limit was reached".to_owned());
        }
        Ok(())
    }

    /// Stores the unknown fields of the next event, and extracts its timestamp if one of them holds
    /// it. Returns the timestamp in the form of [`RawTimestamp::split_sign`].
    ///
    /// # Errors
    /// Fails if the timestamp is malformed, or if the event has none but an unknown field is named
    /// like one. Ordering such a history by line could hide a violation.
    pub(crate) fn add_unknown_fields(
        &mut self,
        time: Option<u64>,
        mut unknown: Fields,
    ) -> Result<(Option<u64>, Option<u64>), String> {
        let lookup = |path| Some((path, lookup_path(&unknown, path)?));
        let chosen = match &self.time_field {
            TimeField::Named(paths) => lookup(paths.as_str()).or_else(|| {
                paths.rsplit(',').filter_map(lookup).find(|(_, value)| **value != Value::Nil)
            }),
            TimeField::Unsaid | TimeField::Nowhere => None,
        };

        let mut timestamp = (time, None);
        if let Some((path, value)) =
            chosen.or_else(|| lookup(TIME_FIELD).filter(|_| time.is_none()))
        {
            let time = RawTimestamp::parse(path, value)?;
            unknown.retain(|(name, _)| name != path);
            timestamp = time.map_or((None, None), |time| self.record_time(time));
        } else if self.time_field == TimeField::Unsaid
            && time.is_none()
            && let Some((name, _)) = unknown.iter().find(|(name, _)| may_be_time(name))
        {
            return Err(format!(
                "the event has no time field, but {name} looks like a timestamp: pass \
                 `--time-field {name}` to use it, or `--time-field none` to order events by line"
            ));
        }

        self.skipped.unknown_keys += unknown.len() as u64;
        if !unknown.is_empty() {
            self.unknown_fields.push((self.position(), unknown));
        }
        Ok(timestamp)
    }

    /// Notes whether the next event's timestamp is fractional, and returns
    /// [`RawTimestamp::split_sign`] of it.
    pub(crate) fn record_time(&mut self, time: RawTimestamp) -> (Option<u64>, Option<u64>) {
        if time.unit.is_some() {
            self.fractional_unit = self.fractional_unit.max(time.unit);
            self.fractional_times.push(self.position());
        }
        time.split_sign()
    }

    /// Converts a record. Its events are appended now or by [`Batch::finish_records`].
    pub(crate) fn push_record(&mut self, line: usize, fields: Fields) -> Result<(), String> {
        let Some(converter) = &mut self.records else { return Ok(()) };
        match converter.push(line, fields)? {
            Some(event) => self.push_parsed(line, event),
            None => Ok(()),
        }
    }

    /// Appends the operations that the [`RecordConverter`] buffered until the end of the input.
    /// Calls `on_operation` after each, which may consume the events so far.
    pub(crate) fn finish_records(
        &mut self,
        mut on_operation: impl FnMut(&mut Self) -> Result<(), ParseError>,
    ) -> Result<(), ParseError> {
        let Some(converter) = self.records.take() else { return Ok(()) };
        self.hints = converter.hints();
        let records = converter.finish()?;
        // The timestamps are already known, so ignore other fields that look like one.
        if !records.is_empty() {
            self.time_field = TimeField::Nowhere;
            self.hints.has_records = true;
        }
        for record in into_shrinking_iter(records) {
            let line = record.line;
            self.push_operation(record).map_err(|reason| ParseError { line, reason })?;
            on_operation(self)?;
        }
        Ok(())
    }

    /// Appends the invocation and completion of a record.
    fn push_operation(&mut self, record: OperationRecord) -> Result<(), String> {
        let OperationRecord { line, mut completion, input, invoked, returned, .. } = record;
        if completion.raw_process != RawProcess::Resolved(Process::Nemesis) {
            let mut event =
                Event::new(Process::Nemesis, EventType::Invoke, &completion.event.f, input);
            let negative_time;
            (event.time, negative_time) = self.record_time(invoked);
            let raw_process = completion.raw_process.clone();
            // The completion inherits the key.
            let key = completion.key.take();
            self.push_parsed(
                line,
                ParsedEvent {
                    raw_process,
                    event,
                    index: None,
                    key,
                    negative_time,
                    unknown: Vec::new(),
                },
            )?;
        }

        (completion.event.time, completion.negative_time) =
            self.record_time(returned.unwrap_or(invoked));
        self.push_parsed(line, completion)
    }

    /// Whether a truncated last line may be skipped. Input that consists of nothing else is an
    /// error, not an empty history.
    pub(crate) fn allows_truncated_line(&self) -> bool {
        let has_records = self.records.as_ref().is_some_and(|records| !records.is_empty());
        self.has_earlier_events || !self.events.is_empty() || has_records
    }

    /// The position of the next event.
    pub(crate) fn position(&self) -> usize {
        self.events.len()
    }

    /// Appends a parsed event.
    ///
    /// # Errors
    /// Propagates timestamp errors from [`Batch::add_unknown_fields`].
    pub(crate) fn push_parsed(&mut self, line: usize, parsed: ParsedEvent) -> Result<(), String> {
        let ParsedEvent { raw_process, mut event, index, key, mut negative_time, unknown } = parsed;
        if !unknown.is_empty() {
            let (time, before) = self.add_unknown_fields(event.time, unknown)?;
            (event.time, negative_time) = (time, negative_time.or(before));
        }
        event.process = self.resolve_process(raw_process);
        if key.is_some() || negative_time.is_some() {
            self.record_key_and_negative_time(event.process, key, negative_time);
        }
        self.push(line, event, index);
        Ok(())
    }

    /// Resolves a process, assigning a batch-local ID if it is named.
    #[inline]
    pub(crate) fn resolve_process(&mut self, raw_process: RawProcess) -> Process {
        match raw_process {
            RawProcess::Resolved(process) => process,
            RawProcess::Named(name) => Process::Client(self.names.intern(&name)),
        }
    }

    /// Stores the explicit key and negative timestamp of the next event in the side tables.
    #[cold]
    pub(crate) fn record_key_and_negative_time(
        &mut self,
        process: Process,
        key: Option<Value>,
        negative_time: Option<u64>,
    ) {
        let position = self.position();
        if let Some(key) = key {
            match process {
                Process::Client(_) => self.keys.push((position, key)),
                Process::Nemesis => self.skipped.unknown_keys += 1,
            }
        }
        if let Some(negative_time) = negative_time {
            self.skipped.early_times += 1;
            self.negative_times.push((position, negative_time));
        }
    }

    /// Appends an event. Its index defaults to its position.
    pub(crate) fn push(&mut self, line: usize, mut event: Event, index: Option<u64>) {
        let position = self.position();
        event.index = index.unwrap_or(position as u64);
        if index.is_none() {
            self.unindexed.push(position);
        }
        self.lines.push(position, line);
        self.events.push(event);
    }

    /// Removes the events at `positions`, which must be sorted.
    pub(crate) fn remove(&mut self, positions: &[usize]) {
        self.unknown_fields.retain_mut(|(position, _)| {
            positions.binary_search(position).map_err(|removed| *position -= removed).is_err()
        });
        let events = take(&mut self.events).into_iter().enumerate();
        let lines = take(&mut self.lines);
        let unindexed = take(&mut self.unindexed);
        for (position, event) in events {
            if positions.binary_search(&position).is_err() {
                let index = unindexed.binary_search(&position).is_err().then_some(event.index);
                self.push(lines.line(position), event, index);
            }
        }
    }

    /// Makes positions and line numbers absolute, given the totals of all earlier chunks.
    pub(crate) fn make_absolute(&mut self, events: usize, newlines: usize) {
        for position in self.unindexed.drain(..) {
            self.events[position].index += events as u64;
        }
        self.unknown_fields.iter_mut().for_each(|(position, _)| *position += events);
        self.lines.shift(events, newlines);
    }

    /// Resets the batch for reuse, keeping its settings and its largest allocations.
    pub(crate) fn clear(&mut self) {
        let mut events = take(&mut self.events);
        let mut unindexed = take(&mut self.unindexed);
        events.clear();
        unindexed.clear();
        let time_field = take(&mut self.time_field);
        *self = Self { events, unindexed, time_field, hints: self.hints, ..Self::default() };
    }
}

/// Returns the unknown fields of the event at `position`.
pub(crate) fn fields_at(fields: &[(usize, Fields)], position: usize) -> &[(SmolStr, Value)] {
    fields
        .binary_search_by_key(&position, |(index, _)| *index)
        .map_or(&[], |index| &fields[index].1)
}
