//! Reads a history while it is being written.
//!
//! [`Follower`] is an incremental parser of UTF-8 that does no I/O, and [`Tail`] feeds it the
//! decoded text of a growing file. Pass the resulting events to
//! a [`Pairing`](crate::history::pairing::Pairing).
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

use smol_str::SmolStr;

use super::decode::{self, Decoded, GZIP_MAGIC};
use super::loaded::InputError;
use super::merge::ChunkMerger;
use super::{source, unsupported};
use crate::history::events::batch::{Batch, ChunkPosition, TimeField};
use crate::history::events::parse_error::{EVENT_BYTES_MAX, ParseError, TOO_LARGE, require_utf8};
use crate::history::events::process_names::ProcessNames;
use crate::history::formats::jepsen::EdnEventReader;
use crate::history::formats::jsonl::JsonEventReader;
use crate::history::formats::syntax::{Format, Syntax};
use crate::history::{Event, EventType, InputHints, Process, Skipped};

/// The maximum size of one event, generous enough for a read of a large list.
pub const UNFINISHED_BYTES_MAX: usize = EVENT_BYTES_MAX;

/// The maximum number of bytes to read per poll, so that a large backlog arrives in batches.
const POLL_BYTES_MAX: usize = 1 << 20;

/// The decoder looks for a byte order mark only once, so it must wait for this many bytes.
const BYTE_ORDER_MARK_LEN: u64 = 3;

/// An incremental history parser.
#[derive(Debug)]
pub struct Follower {
    name: String,
    format: Format,
    /// Detected from the first lines.
    syntax: Option<Syntax>,
    /// Input that does not form a complete event yet.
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

    /// Parses more UTF-8, without a byte order mark, and returns any newly complete events. Errors
    /// are not recoverable.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<Event>, InputError> {
        let before = self.buffer.len();
        self.buffer.extend_from_slice(bytes);
        if self.newlines == 0 && self.buffer.starts_with(GZIP_MAGIC) {
            let reason = "cannot check a gzip file while it is being written; omit --follow and \
                          check the complete file";
            return Err(self.error(ParseError { line: 0, reason: reason.to_owned() }));
        }

        // Retry an incomplete event only when another complete line has arrived.
        let end = memchr::memrchr(b'\n', &self.buffer[before..]);
        let Some(end) = end else { return self.check_buffer_limit() };
        let end = before + end + 1;
        self.parse_buffered(end, false).map_err(|error| self.with_format_hint(error))
    }

    /// Ends the input. Returns the events of an unterminated last line, and the final skip counts.
    pub fn finish(mut self) -> Result<(Vec<Event>, Skipped), InputError> {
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
            return Err(self.error(ParseError { line: 1, reason: TOO_LARGE.to_owned() }));
        }
        Ok(Vec::new())
    }

    /// Parses the first `end` buffered bytes, and removes the complete events from the buffer.
    fn parse_buffered(&mut self, end: usize, at_eof: bool) -> Result<Vec<Event>, InputError> {
        let lines = &self.buffer[..end];
        let chunk = match self.syntax {
            Some(_) => ChunkPosition::Later { closing: None },
            None => ChunkPosition::First,
        };
        let detect = || self.detect_syntax(&String::from_utf8_lossy(lines), at_eof);
        let Some(syntax) = self.syntax.or_else(detect) else { return self.check_buffer_limit() };

        let mut batch = Batch::new(&self.time_field);
        batch.has_earlier_events = self.events > 0;
        batch.ends_in_error = self.ends_in_error;
        let consumed = match syntax {
            Syntax::Log | Syntax::Txt => (syntax.parser())(lines, chunk, &mut batch).map(|()| end),
            Syntax::Edn | Syntax::Jsonl => {
                let text = require_utf8(lines).map_err(|error| self.error(error))?;
                self.parse_objects(syntax, text, at_eof, &mut batch)
            }
            Syntax::Table => {
                let reason = "cannot check a CSV or TSV file while it is being written; omit \
                              --follow and check the complete file"
                    .to_owned();
                Err(ParseError { line: 1, reason })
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
        self.newlines += memchr::memchr_iter(b'\n', &lines[..consumed]).count();
        let nemesis = batch.events.iter().filter(|event| event.process == Process::Nemesis);
        batch.skipped.nemesis_events = nemesis.count() as u64;
        self.skipped.add(batch.skipped);

        self.buffer.drain(..consumed);
        self.check_buffer_limit()?;
        Ok(batch.events)
    }

    /// Parses the complete EDN or JSON events in `text`, and returns their length. The errors of
    /// these parsers mention other lines, so they use absolute line numbers.
    fn parse_objects(
        &self,
        syntax: Syntax,
        text: &str,
        at_eof: bool,
        batch: &mut Batch,
    ) -> Result<usize, ParseError> {
        let line = 1 + self.newlines;
        let reason = if self.syntax.is_none() && syntax.closing_bracket(text).is_some() {
            "cannot check an array of events while it is being written: write one event per line"
        } else if !self.has_invocations && syntax.record_layout(text).is_some() {
            "--follow requires separate invocation and completion events, each with a process: \
             omit --follow and check the complete file"
        } else if syntax == Syntax::Edn {
            return EdnEventReader::at_line(text, line).read_available(at_eof, batch);
        } else {
            return JsonEventReader::at_line(text, line).read_available(at_eof, batch);
        };
        Err(ParseError { line, reason: reason.to_owned() })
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
    /// The text that has not been read yet, or `None` until the file has enough bytes.
    text: Option<Decoded<GrowingFile>>,
}

/// A file without an end. A read fails with `WouldBlock` if there is nothing new, and with
/// `UnexpectedEof` if the file was truncated.
#[derive(Debug)]
struct GrowingFile {
    path: PathBuf,
    /// The number of bytes read so far.
    offset: u64,
}

impl Read for GrowingFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = File::open(&self.path)?;
        if file.metadata()?.len() < self.offset {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        file.seek(SeekFrom::Start(self.offset))?;
        let read = file.read(buffer)?;
        self.offset += read as u64;
        if read == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(read) }
    }
}

impl Tail {
    /// Follows `path` from the start of the file.
    pub fn new(path: &Path, format: Format) -> Self {
        let follower = Follower::new(&path.display().to_string(), format);
        Self { path: path.to_owned(), format, follower, text: None }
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
        while let Err(error) = self.read(&mut bytes) {
            match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::NotFound => break,
                ErrorKind::UnexpectedEof => {
                    let time_field = self.follower.time_field.clone();
                    *self = Self::new(&self.path, self.format).with_times_in(time_field);
                    bytes.clear();
                    update.restarted = true;
                }
                _ => {
                    let reason = error.to_string();
                    return Err(InputError { name: self.follower.name.clone(), line: 0, reason });
                }
            }
        }
        update.more = bytes.len() == POLL_BYTES_MAX;
        update.events = self.follower.push(&bytes)?;
        Ok(update)
    }

    fn read(&mut self, bytes: &mut Vec<u8>) -> io::Result<usize> {
        if self.text.is_none() && self.path.metadata()?.len() >= BYTE_ORDER_MARK_LEN {
            self.text = Some(decode::reader(GrowingFile { path: self.path.clone(), offset: 0 }));
        }
        let Some(text) = &mut self.text else { return Ok(0) };
        text.take(POLL_BYTES_MAX as u64).read_to_end(bytes)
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
    fn tail_decodes_a_file_that_grows_byte_by_byte() {
        let text = format!("\u{feff}{}", READ.replace("nil", "\"😀\""));
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16, text.into_bytes()] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut tail = Tail::new(file.path(), Format::Auto);
            let mut values = Vec::new();
            for end in 0..=bytes.len() {
                fs::write(&file, &bytes[..end]).unwrap();
                values.extend(tail.poll().unwrap().events.into_iter().map(|event| event.value));
            }
            assert_eq!(values, ["😀".into()]);
        }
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
