//! Reads a history while it is being written.
//!
//! [`Follower`] is an incremental parser that does no I/O, and [`Tail`] feeds it from a growing
//! file. Pass the resulting events to a [`Pairing`](crate::history::pairing::Pairing).
//!
//! ```
//! use sixbells_checker::history::{Format, follow::Follower};
//!
//! let mut follower = Follower::new("history.edn", Format::Auto);
//! assert!(follower.push(b"{:process 0, :type :invoke, :f :re").unwrap().is_empty());
//! assert_eq!(follower.push(b"ad, :value nil}\n{:pro").unwrap().len(), 1);
//! ```
//!
//! However the input is split, the events and error lines match those that [`History`] reports for
//! the whole file. There are two exceptions, which would change timestamps that were already
//! returned. A new lowest negative timestamp is an error, and so is a fractional timestamp after
//! integer ones.
//!
//! An event is returned only once its last line is complete, because more bytes could change its
//! meaning. Incomplete input is buffered up to [`UNFINISHED_BYTES_MAX`].
//!
//! A vector of events cannot be followed, because it is written after the test. Neither can a file
//! with one record per operation, because it omits the operations in flight.
//!
//! [`History`]: crate::history::History

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::str;

use smol_str::SmolStr;

use super::decode::{BYTE_ORDER_MARK, Decoder, NOT_UTF8};
use super::loaded::InputError;
use super::merge::ChunkMerger;
use super::{source, unsupported};
use crate::history::events::batch::{Batch, ChunkPosition, TimeField};
use crate::history::events::parse_error::ParseError;
use crate::history::events::process_names::ProcessNames;
use crate::history::formats::jepsen::EdnEventReader;
use crate::history::formats::jsonl::JsonEventReader;
use crate::history::formats::log;
use crate::history::formats::syntax::{Format, Syntax};
use crate::history::{Event, EventType, InputHints, Process, Skipped};

/// The maximum size of one event, generous enough for a read of a large list.
pub const UNFINISHED_BYTES_MAX: usize = 64 << 20;

/// The maximum number of bytes to read per poll, so that a large backlog arrives in batches.
const POLL_BYTES_MAX: usize = 1 << 20;

/// An incremental history parser.
#[derive(Debug)]
pub struct Follower {
    name: String,
    format: Format,
    /// Detected from the first lines.
    syntax: Option<Syntax>,
    decoder: Decoder,
    /// Decoded input that does not form a complete event yet.
    buffer: Vec<u8>,
    /// State carried over from earlier input.
    merger: ChunkMerger,
    events: usize,
    /// Whether an invocation has been parsed.
    has_invocations: bool,
    /// Carries [`Batch::ends_in_error`] from one batch to the next.
    ends_in_error: bool,
    newlines: usize,
    skipped: Skipped,
    time_field: TimeField,
}

impl Follower {
    /// Creates a parser. `name` identifies the input in error messages.
    pub fn new(name: &str, format: Format) -> Self {
        Self {
            name: name.to_owned(),
            format,
            syntax: None,
            decoder: Decoder::default(),
            buffer: Vec::new(),
            merger: ChunkMerger::default(),
            events: 0,
            has_invocations: false,
            ends_in_error: false,
            newlines: 0,
            skipped: Skipped::default(),
            time_field: TimeField::Unsaid,
        }
    }

    /// Sets the field that holds the time of each event.
    pub fn with_times_in(self, time_field: TimeField) -> Self {
        Self { time_field, ..self }
    }

    /// The names of the fields that were skipped so far.
    pub fn unknown_fields(&self) -> &[SmolStr] {
        &self.merger.unknown_names
    }

    /// Returns counts of the input ignored so far.
    pub fn skipped(&self) -> Skipped {
        self.skipped
    }

    /// Whether the events have a `key` field. If so, values are converted to `[key value]`.
    pub fn keyed(&self) -> bool {
        self.merger.is_keyed()
    }

    /// The processes that have names instead of numbers, so far.
    pub fn names(&self) -> &ProcessNames {
        &self.merger.names
    }

    pub(super) fn hints(&self) -> InputHints {
        self.merger.hints
    }

    /// Returns the number of events parsed so far.
    pub fn position(&self) -> usize {
        self.events
    }

    /// Parses more input and returns any newly complete events. Errors are not recoverable.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<Event>, InputError> {
        let before = self.buffer.len();
        let decoded = self.decoder.push(bytes, &mut self.buffer);
        decoded.map_err(|reason| InputError::new(&self.name, ParseError { line: 0, reason }))?;
        // Retry an incomplete event only when another complete line has arrived.
        let end = memchr::memrchr(b'\n', &self.buffer[before..]);
        let Some(end) = end else { return self.check_buffer_limit() };
        let end = before + end + 1;
        self.parse_buffered(end, false).map_err(|error| self.with_format_hint(error))
    }

    /// Ends the input. Returns the events of an unterminated last line, and the final skip counts.
    pub fn finish(mut self) -> Result<(Vec<Event>, Skipped), InputError> {
        self.decoder.finish(&mut self.buffer);
        let events = self
            .parse_buffered(self.buffer.len(), true)
            .map_err(|error| self.with_format_hint(error))?;
        self.merger.finish().map_err(|cause| InputError::new(&self.name, cause))?;
        Ok((events, self.skipped))
    }

    /// Improves an error before the first event, if the input has a known but unsupported format.
    fn with_format_hint(&self, error: InputError) -> InputError {
        if self.events == 0 { unsupported::with_format_hint(error, &self.buffer) } else { error }
    }

    /// Returns no events, or an error if the buffered input exceeds its limit.
    fn check_buffer_limit(&self) -> Result<Vec<Event>, InputError> {
        if self.buffer.len() > UNFINISHED_BYTES_MAX {
            let reason = format!("an event is larger than {UNFINISHED_BYTES_MAX} bytes");
            return Err(self.error(ParseError { line: 1, reason }));
        }
        Ok(Vec::new())
    }

    /// Parses the first `end` buffered bytes, and removes the complete events from the buffer.
    fn parse_buffered(&mut self, end: usize, at_eof: bool) -> Result<Vec<Event>, InputError> {
        let has_bom = self.newlines == 0 && self.buffer.starts_with(BYTE_ORDER_MARK);
        let start = if has_bom { BYTE_ORDER_MARK.len() } else { 0 };
        let lines = &mut self.buffer[start..end];
        let detect = || Syntax::detect(&String::from_utf8_lossy(lines), self.format);
        if str::from_utf8(lines).is_err() && self.syntax.unwrap_or_else(detect) == Syntax::Log {
            log::mask_foreign_encoding(lines);
        }

        let lines = &self.buffer[start..end];
        let text = str::from_utf8(lines).map_err(|error| {
            let valid = &lines[..error.valid_up_to()];
            let line = 1 + memchr::memchr_iter(b'\n', valid).count();
            self.error(ParseError { line, reason: NOT_UTF8.to_owned() })
        })?;

        let chunk = match self.syntax {
            Some(_) => ChunkPosition::Later { closing: None },
            None => ChunkPosition::First,
        };
        let Some(syntax) = self.syntax.or_else(|| self.detect_syntax(text, at_eof)) else {
            return self.check_buffer_limit();
        };

        let mut batch = Batch::new(&self.time_field);
        batch.has_earlier_events = self.events > 0;
        batch.ends_in_error = self.ends_in_error;
        let consumed = match syntax {
            Syntax::Table => {
                let reason = "cannot check a CSV or TSV file while it is being written; omit \
                              --follow and check the complete file"
                    .to_owned();
                Err(ParseError { line: 1, reason })
            }
            _ if chunk == ChunkPosition::First && syntax.closing_bracket(text).is_some() => {
                let reason =
                    "cannot check an array of events while it is being written: write one event \
                     per line"
                        .to_owned();
                let line = self.first_line();
                Err(ParseError { line, reason })
            }
            _ if !self.has_invocations && syntax.record_layout(text).is_some() => {
                let reason = "--follow requires separate invocation and completion events, each \
                              with a process: omit --follow and check the complete file";
                Err(ParseError { line: self.first_line(), reason: reason.to_owned() })
            }
            // EDN and JSON errors mention other lines, so these parsers use absolute line numbers.
            Syntax::Edn => {
                EdnEventReader::at_line(text, self.first_line()).read_available(at_eof, &mut batch)
            }
            Syntax::Jsonl => {
                JsonEventReader::at_line(text, self.first_line()).read_available(at_eof, &mut batch)
            }
            Syntax::Log | Syntax::Txt => {
                (syntax.parser())(text, chunk, &mut batch).map(|()| text.len())
            }
        };

        // A merge error concerns an event before the syntax error, so it takes precedence.
        let consumed = self.merger.merge(&mut batch).and(consumed).map_err(
            |ParseError { line, reason }| {
                let line_offset = match syntax {
                    Syntax::Edn | Syntax::Jsonl => self.newlines,
                    Syntax::Log | Syntax::Txt | Syntax::Table => 0,
                };
                self.error(ParseError { line: line - line_offset, reason })
            },
        )?;

        self.syntax = Some(syntax);
        self.ends_in_error = batch.ends_in_error;
        self.events += batch.events.len();
        self.has_invocations |=
            batch.events.iter().any(|event| event.event_type == EventType::Invoke);
        self.newlines += memchr::memchr_iter(b'\n', &text.as_bytes()[..consumed]).count();
        let nemesis = batch.events.iter().filter(|event| event.process == Process::Nemesis);
        batch.skipped.nemesis_events = nemesis.count() as u64;
        self.skipped.add(batch.skipped);

        self.buffer.drain(..start + consumed);
        self.check_buffer_limit()?;
        Ok(batch.events)
    }

    /// Detects the syntax, or returns `None` if more input is needed. EDN is the fallback, so input
    /// that is not clearly EDN may still be a log whose first event has yet to arrive.
    fn detect_syntax(&self, text: &str, at_eof: bool) -> Option<Syntax> {
        let syntax = Syntax::detect(text, self.format);
        let certain = self.format != Format::Auto
            || syntax != Syntax::Edn
            || text.trim_start().starts_with(['#', ';', '^'])
            || text
                .trim_start()
                .strip_prefix('{')
                .is_some_and(|rest| !rest.trim_start().is_empty())
            || text.len() > source::DETECT_BYTES;
        (certain || at_eof).then_some(syntax)
    }

    /// Returns the line on which the buffered input starts.
    fn first_line(&self) -> usize {
        1 + self.newlines
    }

    fn error(&self, ParseError { line, reason }: ParseError) -> InputError {
        InputError::new(&self.name, ParseError { line: line + self.newlines, reason })
    }
}

/// The result of polling a file with [`Tail::poll`].
#[derive(Debug, Default)]
pub struct TailUpdate {
    /// The newly parsed events.
    pub events: Vec<Event>,
    /// Whether the file was truncated. If so, discard earlier events: `events` starts a new
    /// history.
    pub restarted: bool,
    /// Whether more data is already available.
    pub more: bool,
}

/// Follows a growing history file by polling, like `tail -f`.
///
/// A missing file yields no events. Replacing the file with a longer one between polls is not
/// detected, so only append to a history, or use a new path for each run.
#[derive(Debug)]
pub struct Tail {
    path: PathBuf,
    format: Format,
    follower: Follower,
    /// The number of bytes read so far.
    offset: u64,
}

impl Tail {
    /// Follows `path` from the start of the file.
    pub fn new(path: &Path, format: Format) -> Self {
        let follower = Follower::new(&path.display().to_string(), format);
        Self { path: path.to_owned(), format, follower, offset: 0 }
    }

    /// Sets the field that holds the time of each event.
    pub fn with_times_in(self, time_field: TimeField) -> Self {
        Self { follower: self.follower.with_times_in(time_field), ..self }
    }

    /// The names of the fields that were skipped so far.
    pub fn others(&self) -> &[SmolStr] {
        self.follower.unknown_fields()
    }

    /// Returns counts of the input ignored so far.
    pub fn skipped(&self) -> Skipped {
        self.follower.skipped()
    }

    /// Whether the events have a `key` field. If so, values are converted to `[key value]`.
    pub fn keyed(&self) -> bool {
        self.follower.keyed()
    }

    /// The processes that have names instead of numbers, so far.
    pub fn names(&self) -> &ProcessNames {
        self.follower.names()
    }

    /// Reads the data appended since the last call, without waiting for more.
    pub fn poll(&mut self) -> Result<TailUpdate, InputError> {
        let mut update = TailUpdate::default();
        let mut bytes = Vec::new();
        let read = self.read(&mut bytes, &mut update);
        if let Err(error) = read {
            let reason = error.to_string();
            return Err(InputError { name: self.follower.name.clone(), line: 0, reason });
        }
        update.events = self.follower.push(&bytes)?;
        Ok(update)
    }

    fn read(&mut self, bytes: &mut Vec<u8>, update: &mut TailUpdate) -> io::Result<()> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let length = file.metadata()?.len();
        if length < self.offset {
            let time_field = self.follower.time_field.clone();
            self.follower =
                Follower::new(&self.follower.name, self.format).with_times_in(time_field);
            self.offset = 0;
            update.restarted = true;
        }
        file.seek(SeekFrom::Start(self.offset))?;
        let read = file.take(POLL_BYTES_MAX as u64).read_to_end(bytes)?;
        self.offset += read as u64;
        update.more = self.offset < length;
        Ok(())
    }

    /// Stops following. Returns the events of an unterminated last line, and the final skip counts.
    pub fn finish(self) -> Result<(Vec<Event>, Skipped), InputError> {
        self.follower.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const READ: &str = "{:process 0, :type :invoke, :f :read, :value nil}\n";

    #[test]
    fn detects_log_format_at_first_event() {
        let mut follower = Follower::new("log", Format::Auto);
        for line in ["INFO jepsen.core - nodes are up\n", "[main] INFO jepsen.db - ready\n", "\n"] {
            assert!(follower.push(line.as_bytes()).unwrap().is_empty());
        }
        let event = "INFO jepsen.util - 0\t:invoke\t:read\tnil\n";
        assert_eq!(follower.push(event.as_bytes()).unwrap().len(), 1);
        assert_eq!(follower.finish().unwrap().1.other_lines, 2);
    }

    #[test]
    fn errors_use_absolute_line_numbers() {
        let mut follower = Follower::new("h", Format::Auto);
        follower.push(READ.repeat(3).as_bytes()).unwrap();
        follower.push(b"\n{:process 0\n").unwrap();
        let error = follower.push(b" :type }\n").unwrap_err();
        assert_eq!(error.to_string(), "h:6: a map has a key without a value");
        let vector = Follower::new("h", Format::Edn).push(b"[{:a 1}\n").unwrap_err();
        assert_eq!(
            vector.to_string(),
            "h:1: cannot check an array of events while it is being written: write one event per \
             line"
        );
        let mut unfinished = Follower::new("h", Format::Edn);
        unfinished.push(b"\n{:process 0\n").unwrap();
        assert_eq!(
            unfinished.finish().unwrap_err().to_string(),
            "h:3: unexpected end of input: missing `}` for the bracket on line 2"
        );
    }

    #[test]
    fn rejects_oversized_event() {
        let mut follower = Follower::new("h", Format::Edn);
        let block = vec![b' '; UNFINISHED_BYTES_MAX / 4];
        follower.push(b"{:f \"").unwrap();
        let pushed = (0..5).try_for_each(|_| follower.push(&block).map(drop));
        assert!(pushed.unwrap_err().reason.contains("is larger than"));
    }

    #[test]
    fn tail_handles_missing_growing_and_truncated_file() {
        let path = std::env::temp_dir().join(format!("sixbells-tail-{}.edn", std::process::id()));
        let mut tail = Tail::new(&path, Format::Auto);
        let mut poll = |contents: Option<&str>| {
            if let Some(contents) = contents {
                fs::write(&path, contents).unwrap();
            }
            let TailUpdate { events, restarted, more } = tail.poll().unwrap();
            (events.len(), restarted, more)
        };
        assert_eq!(poll(None), (0, false, false));
        let (half, rest) = READ.split_at(20);
        assert_eq!(poll(Some(half)), (0, false, false));
        assert_eq!(poll(Some(&format!("{half}{rest}{half}"))), (1, false, false));
        assert_eq!(poll(None), (0, false, false));
        // The file shrank, so it holds a new history.
        assert_eq!(poll(Some(READ)), (1, true, false));
        let count = 2 * POLL_BYTES_MAX / READ.len();
        let (first, restarted, more) = poll(Some(&READ.repeat(count)));
        assert!(first > 0 && first < count && !restarted && more);
        fs::remove_file(&path).unwrap();
        assert_eq!(poll(None), (0, false, false));
    }
}
