//! Splits JSON input into objects, and parses them into a [`Batch`].
//!
//! Objects are delimited by their braces, so they may span lines, share a line or be wrapped in an
//! array. Commas between objects are treated as whitespace.
//!
//! Each object is parsed once, in place, unless it needs the slow path. An error points to the
//! first line of its object, and its message gives the exact line if that differs.

use serde_json::Deserializer;
use serde_json::error::Category;

use super::{exact, fast_path, format_syntax_error, is_too_large, parse_event};
use crate::history::events::batch::{Batch, ChunkPosition};
use crate::history::events::parse_error::{EVENT_BYTES_MAX, ParseError, TOO_LARGE};

/// Parses JSON events from a whole input or one chunk.
#[derive(Debug)]
pub(crate) struct JsonEventReader<'a> {
    text: &'a str,
    /// The offset of the next byte.
    offset: usize,
    /// The offset up to which newlines have been counted.
    counted_offset: usize,
    line: usize,
    /// Whether the input appears to have one object per line.
    one_per_line: bool,
    /// Whether a truncated object was skipped since this flag was last cleared.
    skipped_truncated: bool,
}

/// A parse error, and whether more input could resolve it.
struct ObjectError {
    cause: ParseError,
    unfinished: bool,
}

/// Returns the offset at which to resume if `text` starts with a truncated object.
///
/// A writer that is killed mid-line never logged that event, so it can be skipped. If files were
/// concatenated, the next event starts on the same line. Otherwise, the truncated line must be the
/// last one, and `allow_last_line` must be set.
pub(crate) fn skip_truncated_object(text: &str, allow_last_line: bool) -> Option<usize> {
    let line = text.lines().next()?;
    let is_next_event = |offset: &usize| {
        let object = &line[*offset..];
        *offset > 0
            && object.len() <= EVENT_BYTES_MAX
            && object.starts_with("{\"")
            && serde_json::from_str::<fast_path::JsonFields>(object).is_ok()
    };
    let next = last_object_start(line.as_bytes()).filter(is_next_event);
    next.or_else(|| (allow_last_line && line.len() == text.len()).then_some(text.len()))
}

/// Returns the offset of the brace that matches the last closing brace of `line`. Scanning
/// backwards is the only way to tell strings from structure if the start of the line is cut off.
fn last_object_start(line: &[u8]) -> Option<usize> {
    let mut depth = 0_usize;
    let mut in_string = false;
    for (offset, byte) in line.iter().enumerate().rev() {
        match byte {
            b'"' => {
                let backslashes = line[..offset].iter().rev().take_while(|byte| **byte == b'\\');
                in_string ^= backslashes.count() % 2 == 0;
            }
            b'}' if !in_string => depth += 1,
            b'{' if !in_string && depth <= 1 => return Some(offset),
            b'{' if !in_string => depth -= 1,
            _ => {}
        }
    }
    None
}

impl<'a> JsonEventReader<'a> {
    /// Creates a reader for a chunk that starts on line `first_line` of its file.
    pub(crate) fn at_line(text: &'a str, first_line: usize) -> Self {
        Self {
            text,
            offset: 0,
            counted_offset: 0,
            line: first_line,
            one_per_line: true,
            skipped_truncated: false,
        }
    }

    /// Parses the whole chunk into `batch`.
    pub(crate) fn read_chunk(
        &mut self,
        chunk: ChunkPosition,
        batch: &mut Batch,
    ) -> Result<(), ParseError> {
        let first_line = self.line;
        self.skip_whitespace();
        let opening_line = self.line();
        let closing = match chunk {
            ChunkPosition::Whole | ChunkPosition::First => self.take_if(b'[').then_some(b']'),
            ChunkPosition::Later { closing } => closing,
        };
        while self.read_object(closing, batch).map_err(|error| error.cause)? {}

        batch.closing_bracket = closing;
        batch.closed = closing.is_some() && self.take_if(b']');
        let line = self.line();
        if closing.is_some() && !batch.closed && chunk == ChunkPosition::Whole {
            let reason = format!(
                "unexpected end of input: missing `]` for the bracket on line {opening_line}"
            );
            return Err(ParseError { line, reason });
        }
        if batch.closed {
            self.skip_whitespace();
            if self.offset < self.text.len() {
                let reason = "unexpected data after the array of events".to_owned();
                return Err(ParseError { line: self.line(), reason });
            }
        }

        batch.newlines = self.line() - first_line;
        Ok(())
    }

    /// Parses all complete events, and returns the number of bytes consumed. Unless `at_eof` is
    /// set, an incomplete event is left for the next call.
    pub(crate) fn read_available(
        &mut self,
        at_eof: bool,
        batch: &mut Batch,
    ) -> Result<usize, ParseError> {
        loop {
            let start = self.offset;
            self.skipped_truncated = false;
            match self.read_object(None, batch) {
                Ok(true) => {}
                // The truncated line may still be completed, so do not skip it yet.
                Ok(false) if self.skipped_truncated && !at_eof => {
                    batch.skipped.other_lines -= 1;
                    return Ok(start);
                }
                Ok(false) => return Ok(self.offset),
                Err(error) if error.unfinished && !at_eof => return Ok(start),
                Err(error) => return Err(error.cause),
            }
        }
    }

    /// Parses one event. Returns `false` at the end of the input or of the enclosing array.
    fn read_object(&mut self, closing: Option<u8>, batch: &mut Batch) -> Result<bool, ObjectError> {
        self.skip_whitespace();
        let rest = &self.text[self.offset..];
        match rest.as_bytes().first() {
            None => return Ok(false),
            byte if closing.is_some() && byte == closing.as_ref() => return Ok(false),
            Some(_) => {}
        }

        let line = self.line();
        let object_error =
            |reason, unfinished| ObjectError { cause: ParseError { line, reason }, unfinished };
        batch.begin_form().map_err(|reason| object_error(reason, false))?;
        if batch.records.is_some()
            && let Some((fields, end)) = fast_path::try_parse_record(rest)
        {
            batch.push_record(line, fields).map_err(|reason| object_error(reason, false))?;
            self.offset += end;
            return Ok(true);
        }

        if self.one_per_line && batch.records.is_none() {
            // Finding the end of the line is faster than finding the end of the object.
            let end = memchr::memchr(b'\n', rest.as_bytes()).unwrap_or(rest.len());
            if end <= EVENT_BYTES_MAX
                && let Ok(fields) = serde_json::from_str(&rest[..end])
                && fast_path::push_event(fields, &rest[..end], line, batch).is_some()
            {
                self.offset += end;
                return Ok(true);
            }
            self.one_per_line = false;
        }

        if is_too_large(rest.as_bytes()) {
            return Err(object_error(TOO_LARGE.to_owned(), false));
        }
        let mut objects = Deserializer::from_str(rest).into_iter();
        if batch.records.is_none()
            && let Some(Ok(fields)) = objects.next()
            && fast_path::push_event(fields, &rest[..objects.byte_offset()], line, batch).is_some()
        {
            self.offset += objects.byte_offset();
            self.one_per_line = self.text.as_bytes().get(self.offset) == Some(&b'\n');
            return Ok(true);
        }

        // Slow path: build a JSON tree, so that errors can be reported precisely.
        let mut objects = Deserializer::from_str(rest).into_iter();
        let json = match objects.next() {
            Some(Ok(json)) => json,
            Some(Err(error)) => {
                if closing.is_none()
                    && let Some(next) = skip_truncated_object(rest, batch.allows_truncated_line())
                {
                    batch.skipped.other_lines += 1;
                    self.offset += next;
                    self.skipped_truncated = true;
                    return Ok(next < rest.len());
                }
                let line_start = self.text[..self.offset].rfind('\n').map_or(0, |end| end + 1);
                let reason = format_syntax_error(&error, line, self.offset - line_start);
                return Err(object_error(reason, error.classify() == Category::Eof));
            }
            None => return Ok(false),
        };

        let end = objects.byte_offset();
        let parsed = match batch.records {
            Some(_) => {
                exact::fields(&rest[..end]).and_then(|fields| batch.push_record(line, fields))
            }
            None => {
                parse_event(json, &rest[..end]).and_then(|parsed| batch.push_parsed(line, parsed))
            }
        };
        parsed.map_err(|reason| object_error(reason, false))?;

        self.offset += end;
        self.one_per_line = self.text.as_bytes().get(self.offset) == Some(&b'\n');
        Ok(true)
    }

    fn skip_whitespace(&mut self) {
        let rest = &self.text.as_bytes()[self.offset..];
        let is_whitespace = |byte: &u8| matches!(byte, b' ' | b'\n' | b'\r' | b'\t' | b',');
        self.offset += rest.iter().position(|byte| !is_whitespace(byte)).unwrap_or(rest.len());
    }

    fn take_if(&mut self, expected: u8) -> bool {
        let parsed = self.text.as_bytes().get(self.offset) == Some(&expected);
        self.offset += usize::from(parsed);
        parsed
    }

    /// Returns the line number of the next byte.
    fn line(&mut self) -> usize {
        let passed = &self.text.as_bytes()[self.counted_offset..self.offset];
        self.line += memchr::memchr_iter(b'\n', passed).count();
        self.counted_offset = self.offset;
        self.line
    }
}
