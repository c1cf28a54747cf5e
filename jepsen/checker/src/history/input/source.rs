//! Opens a history, detects its format, and chooses between parallel and sequential parsing.
//!
//! The format is detected from the contents, not the file name: JSON objects start with `{"`, logs
//! contain `jepsen.util` lines, CSV has a header, and the default is EDN. A gzip file is
//! decompressed in memory first.
//!
//! Large inputs are parsed in parallel. If that fails, they are parsed again sequentially, which
//! produces the error messages. Both paths give identical results. Because of this fallback, only
//! regular files are streamed, and a pipe is read into memory.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Read};
use std::mem::take;
use std::path::Path;
use std::str;
use std::time::Instant;

use super::loaded::{History, InputError, Operations};
use super::merge::ChunkMerger;
use super::parallel::{self, ParallelConfig};
use super::splitter::ChunkSplitter;
#[cfg(feature = "cli")]
use super::stream::StreamSource;
use super::{decode, line_prefixes, unsupported};
use crate::history::events::batch::{Batch, ChunkPosition, TimeField};
use crate::history::events::line_map::LineMap;
use crate::history::events::parse_error::ParseError;
use crate::history::events::records::{RecordConverter, RecordLayout, Results};
use crate::history::formats::syntax::{Format, Syntax};
use crate::history::formats::table;
use crate::history::pairing::{Clock, OperationCollector};
use crate::history::{Event, Process, Skipped};

/// The number of bytes used to detect the format, unless the first record needs more. A log can be
/// long before its first event.
pub(super) const DETECT_BYTES: usize = 1 << 20;

/// The location of the input.
#[derive(Clone, Copy, Debug)]
pub(super) enum InputLocation<'a> {
    Memory(&'a [u8]),
    File(&'a Path),
}

impl<'a> InputLocation<'a> {
    fn open(self) -> io::Result<Box<dyn Read + Send + 'a>> {
        Ok(match self {
            InputLocation::Memory(bytes) => Box::new(bytes),
            InputLocation::File(path) => Box::new(File::open(path)?),
        })
    }

    /// Returns the size in bytes, or 0 for a pipe.
    fn size(self) -> io::Result<usize> {
        match self {
            InputLocation::Memory(bytes) => Ok(bytes.len()),
            InputLocation::File(path) => {
                let metadata = fs::metadata(path)?;
                let size = if metadata.is_file() { metadata.len() } else { 0 };
                Ok(usize::try_from(size).unwrap_or(usize::MAX))
            }
        }
    }
}

/// Where a parser gets its text.
#[derive(Clone, Copy)]
enum Contents<'a> {
    Decoded(&'a [u8]),
    /// An uncompressed input that is decoded whenever it is read.
    Encoded(InputLocation<'a>),
}

/// Reads all events of a history.
pub(super) fn read_history(
    name: &str,
    origin: InputLocation<'_>,
    format: Format,
    time_field: &TimeField,
    config: ParallelConfig,
) -> Result<History, InputError> {
    with_source(name, origin, format, time_field, config, |source| source.read_history(config))
}

/// Reads histories with the settings of the command.
#[cfg(feature = "cli")]
pub(crate) struct HistoryReader {
    pub(crate) format: Format,
    pub(crate) time_field: TimeField,
    /// Whether to leave the results of records as they are, for a custom model.
    pub(crate) is_verbatim: bool,
    /// Reading fails after this time.
    pub(crate) deadline: Option<Instant>,
}

#[cfg(feature = "cli")]
impl HistoryReader {
    pub(crate) fn history(&self, source: StreamSource<'_>) -> Result<History, InputError> {
        self.read(source, |input, config| input.read_history(config))
    }

    pub(crate) fn operations(&self, source: StreamSource<'_>) -> Result<Operations, InputError> {
        self.read(source, |input, config| input.read_operations(config))
    }

    fn read<T>(
        &self,
        source: StreamSource<'_>,
        read: fn(&DetectedInput<'_>, ParallelConfig) -> Result<T, InputError>,
    ) -> Result<T, InputError> {
        let (name, origin) = match source {
            StreamSource::File(path) => (path.display().to_string(), InputLocation::File(path)),
            StreamSource::Bytes(name, bytes) => (name.to_owned(), InputLocation::Memory(bytes)),
        };
        let results = if self.is_verbatim { Results::Verbatim } else { Results::Interpreted };
        let config = ParallelConfig::default();
        with_source(&name, origin, self.format, &self.time_field, config, |input| {
            read(&DetectedInput { results, deadline: self.deadline, ..input.clone() }, config)
        })
    }
}

/// Reads a history, pairing its events into operations as they are parsed.
pub(super) fn read_operations(
    name: &str,
    origin: InputLocation<'_>,
    format: Format,
    time_field: &TimeField,
    config: ParallelConfig,
) -> Result<Operations, InputError> {
    with_source(name, origin, format, time_field, config, |source| source.read_operations(config))
}

fn with_source<T>(
    name: &str,
    origin: InputLocation<'_>,
    format: Format,
    time_field: &TimeField,
    config: ParallelConfig,
    read: impl Fn(&DetectedInput<'_>) -> Result<T, InputError>,
) -> Result<T, InputError> {
    let unreadable = |reason| InputError::new(name, ParseError { line: 0, reason });
    let failed = |error: io::Error| unreadable(error.to_string());
    let read_from = |contents: Contents<'_>, start: &[u8], size| {
        let source = DetectedInput::new(name, contents, start, size, format);
        read(&DetectedInput { time_field, ..source })
            .map_err(|error| unsupported::with_format_hint(error, start))
    };

    let size = origin.size().map_err(failed)?;
    if size > 2 * config.chunk_bytes {
        let start = origin.open().map_err(failed)?.take(DETECT_BYTES as u64);
        let start = decode::read_to_end(start, DETECT_BYTES.min(size)).map_err(failed)?;
        let is_plain =
            !start.starts_with(decode::GZIP_MAGIC) && !line_prefixes::needs_stripping(&start);
        if is_plain && detection_text(&start, format).is_some() {
            return read_from(Contents::Encoded(origin), &start, size);
        }
    }

    let text = match origin {
        InputLocation::Memory(bytes) => decode::to_utf8(bytes),
        InputLocation::File(path) => decode::to_utf8(&fs::read(path).map_err(failed)?),
    };
    let text = text.map_err(unreadable)?;
    let text = line_prefixes::strip_prefixes(&text);
    read_from(Contents::Decoded(&text), &text, text.len())
}

/// Whether an input of this size benefits from parallel parsing.
fn should_parallelize(bytes: usize, config: ParallelConfig) -> bool {
    config.threads > 1 && bytes > 2 * config.chunk_bytes
}

/// An input whose format has been detected.
#[derive(Clone)]
struct DetectedInput<'a> {
    name: &'a str,
    contents: Contents<'a>,
    /// The input size. This is an estimate, because a file may still be growing.
    bytes: usize,
    syntax: Syntax,
    /// The record layout, or `None` for ordinary events.
    layout: Option<RecordLayout>,
    results: Results,
    /// The closing bracket to expect, if the events are wrapped in a vector or list.
    closing: Option<u8>,
    splitter: ChunkSplitter,
    time_field: &'a TimeField,
    deadline: Option<Instant>,
}

impl<'a> DetectedInput<'a> {
    fn new(
        name: &'a str,
        contents: Contents<'a>,
        start: &[u8],
        bytes: usize,
        format: Format,
    ) -> Self {
        let start =
            detection_text(start, format).unwrap_or_else(|| utf8_prefix(start, DETECT_BYTES));
        let syntax = Syntax::detect(start, format);
        let closing = syntax.closing_bracket(start);
        let splitter = match syntax {
            Syntax::Edn | Syntax::Jsonl => ChunkSplitter::detect(start),
            Syntax::Log | Syntax::Txt | Syntax::Table => ChunkSplitter::default(),
        };
        let time_field = &TimeField::Unsaid;
        let layout = syntax.record_layout(start);
        let results = Results::Interpreted;
        Self {
            name,
            contents,
            bytes,
            syntax,
            layout,
            results,
            closing,
            splitter,
            time_field,
            deadline: None,
        }
    }

    fn read_history(&self, config: ParallelConfig) -> Result<History, InputError> {
        let mut merged = Batch::default();
        let chunked_result = self.parse_in_chunks(config, |batch, estimated_chunks| {
            // Chunks are similar, so estimate the total number of events from the first.
            if merged.events.is_empty() {
                merged.events.reserve(estimated_chunks.saturating_mul(batch.events.len()));
            }
            merged.events.append(&mut batch.events);
            merged.lines.append(take(&mut batch.lines));
            merged.unknown_fields.append(&mut batch.unknown_fields);
            merged.skipped.add(batch.skipped);
            true
        });
        let merger = match chunked_result {
            Some(merger) => merger,
            None => {
                let merger;
                (merged, merger) = self.parse_sequential()?;
                merger
            }
        };

        let Batch { events, lines, mut skipped, unknown_fields: fields, .. } = merged;
        let nemesis = events.iter().filter(|event| event.process == Process::Nemesis);
        skipped.nemesis_events = nemesis.count() as u64;
        let name = self.name.to_owned();
        let keyed = merger.is_keyed();
        let ChunkMerger { names, unknown_names: others, hints, .. } = merger;
        Ok(History {
            name,
            events,
            skipped,
            keyed,
            names,
            others,
            lines,
            unknown_fields: fields,
            hints,
        })
    }

    fn read_operations(&self, config: ParallelConfig) -> Result<Operations, InputError> {
        let mut collector = None;
        let mut lines = LineMap::default();
        let mut skipped = Skipped::default();
        let chunked_result = self.parse_in_chunks(config, |batch, estimated_chunks| {
            let collector = collector.get_or_insert_with(|| {
                // If a later event contradicts this clock, we fall back to the sequential parse.
                let mut collector = OperationCollector::new(Clock::of(&batch.events));
                collector.reserve(estimated_chunks.saturating_mul(batch.events.len().div_ceil(2)));
                collector
            });
            lines.append(take(&mut batch.lines));
            skipped.add(batch.skipped);
            batch.events.drain(..).all(|event| collector.push(event).is_ok())
        });

        match (collector, chunked_result) {
            (Some(collector), Some(merger)) => {
                skipped.nemesis_events = collector.nemesis_events;
                let (clock, operations) = collector.finish();
                let name = self.name.to_owned();
                let keyed = merger.is_keyed();
                let ChunkMerger { names, unknown_names: others, hints, .. } = merger;
                Ok(Operations {
                    name,
                    clock,
                    operations,
                    skipped,
                    keyed,
                    names,
                    others,
                    lines,
                    hints,
                })
            }
            _ => self.read_history(ParallelConfig { threads: 1, ..config })?.into_operations(),
        }
    }

    /// Parses in chunks, in parallel if possible. Passes each batch and the estimated number of
    /// chunks to `sink`. Returns `None` if that fails or is not worthwhile.
    fn parse_in_chunks(
        &self,
        config: ParallelConfig,
        mut sink: impl FnMut(&mut Batch, usize) -> bool,
    ) -> Option<ChunkMerger> {
        if !should_parallelize(self.bytes, config) {
            return None;
        }
        let is_in_time = || self.deadline.is_none_or(|end| Instant::now() < end);
        if let Some(RecordLayout::Intervals(..) | RecordLayout::CompletionsOnly) = self.layout {
            return self.parse_records(config, |batch| is_in_time() && sink(batch, 1));
        }
        if self.layout.is_some() || self.syntax == Syntax::Table {
            return None;
        }

        let mut sink = |batch: &mut Batch| {
            // A chunk that ends before a large event says little about the others.
            let estimated_chunks =
                self.bytes.div_ceil(batch.bytes.max(config.chunk_bytes.div_ceil(2)));
            is_in_time() && sink(batch, estimated_chunks)
        };
        let text: Box<dyn Read + Send> = match self.contents {
            Contents::Decoded(text) => Box::new(text),
            Contents::Encoded(origin) => Box::new(decode::reader(origin.open().ok()?)),
        };
        let splitter = self.splitter.clone();
        let parser = self.syntax.parser();
        parallel::read(text, self.closing, splitter, parser, config, self.time_field, &mut sink)
    }

    /// Parses and sorts all records, and passes their events to `sink` in batches, so that the
    /// events are never in memory at once.
    fn parse_records(
        &self,
        config: ParallelConfig,
        mut sink: impl FnMut(&mut Batch) -> bool,
    ) -> Option<ChunkMerger> {
        let mut batch = self.new_batch();
        (self.syntax.parser())(&self.text().ok()?, ChunkPosition::Whole, &mut batch).ok()?;
        // Each record knows its line in the whole input.
        batch.newlines = 0;

        let mut merger = ChunkMerger::default();
        let mut flush = |batch: &mut Batch| {
            merger.merge(batch)?;
            sink(batch).ok_or_else(|| ParseError { line: 0, reason: "abandoned".to_owned() })?;
            batch.clear();
            Ok(())
        };
        let batch_len = config.chunk_bytes / size_of::<Event>();
        batch
            .finish_records(
                |batch| if batch.position() < batch_len { Ok(()) } else { flush(batch) },
            )
            .ok()?;
        flush(&mut batch).ok()?;
        Some(merger)
    }

    /// Parses the input as a single chunk, and reports the first error.
    fn parse_sequential(&self) -> Result<(Batch, ChunkMerger), InputError> {
        let text = self.text().map_err(|error| self.error(0, &error.to_string()))?;
        let mut batch = self.new_batch();
        let mut merger = ChunkMerger::default();
        let parsed = (self.syntax.parser())(&text, ChunkPosition::Whole, &mut batch);

        // EDN is the fallback, so a table with an unrecognized header ends up in its parser.
        if parsed.is_err()
            && self.syntax == Syntax::Edn
            && batch.forms <= 1
            && let Ok(text) = str::from_utf8(&text)
        {
            if table::is_aligned(text) {
                return Err(self.error(1, table::ALIGNED));
            }
            if table::lacks_header(text) {
                return Err(self.error(1, table::NO_HEADER));
            }
        }

        drop(text);
        let parsed = parsed.and_then(|()| batch.finish_records(|_| Ok(())));

        // A merge error concerns an event before the syntax error, so it takes precedence.
        merger
            .merge(&mut batch)
            .and(parsed)
            .and_then(|()| merger.finish())
            .map_err(|ParseError { line, reason }| self.error(line, &reason))?;
        Ok((batch, merger))
    }

    fn text(&self) -> io::Result<Cow<'a, [u8]>> {
        Ok(match self.contents {
            Contents::Decoded(text) => text.into(),
            Contents::Encoded(origin) => decode::read_to_end(origin.open()?, self.bytes)?.into(),
        })
    }

    /// Creates a batch for the whole input.
    fn new_batch(&self) -> Batch {
        let mut batch = Batch::new(self.time_field);
        batch.deadline = self.deadline;
        batch.records =
            self.layout.map(|layout| Box::new(RecordConverter::new(layout, self.results)));
        batch
    }

    fn error(&self, line: usize, reason: &str) -> InputError {
        InputError::new(self.name, ParseError { line, reason: reason.to_owned() })
    }
}

/// Returns a prefix of `bytes` that includes the first operation, or `None` if there is none.
fn detection_text(bytes: &[u8], format: Format) -> Option<&str> {
    let mut limit = DETECT_BYTES;
    loop {
        let text = utf8_prefix(bytes, limit);
        if Syntax::detect(text, format).reveals_layout(text) {
            return Some(text);
        }
        if limit >= bytes.len() {
            return None;
        }
        // A record that is too large is recognized only in a prefix beyond its limit. A shorter
        // prefix is parsed, so none may come close to that limit.
        limit = limit.saturating_mul(10);
    }
}

/// Returns the longest valid UTF-8 prefix of at most `limit` bytes.
fn utf8_prefix(bytes: &[u8], limit: usize) -> &str {
    let start = &bytes[..bytes.len().min(limit)];
    match str::from_utf8(start) {
        Ok(text) => text,
        Err(error) => str::from_utf8(&start[..error.valid_up_to()]).unwrap_or_default(),
    }
}
