//! A parser for EDN, the data notation of Jepsen's histories.
//!
//! [`EdnReader`] yields one top-level [`Value`] at a time, with the line on which it starts. A full
//! parser is needed because scanning for individual fields breaks on nested maps and on strings
//! that contain brackets. To write EDN, use the `Display` implementation of [`Value`].
//!
//! The parser also accepts other syntax that Clojure prints: regular expressions, vars, quoted
//! forms, metadata, objects, and numbers of any size or radix. Tags are kept but not interpreted.
//!
//! - Malformed input produces an error with a line number, never a panic.
//! - Nesting is limited to [`DEPTH_MAX`], so that untrusted input cannot overflow the stack.
//! - A collection is limited to 64 MiB of text.
//! - An exact number that does not fit becomes a symbol, instead of being rounded.
//! - The parser scans bytes, but only stops at character boundaries. Lines are counted lazily.

mod atom;
mod clojure;
mod number;
mod size;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::atom::ByteClass;
use crate::history::events::parse_error::TOO_LARGE;
use crate::history::events::value::Value;

/// The maximum nesting depth. Typical histories need about four levels.
pub const DEPTH_MAX: usize = 128;

/// An EDN syntax error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdnError {
    /// The 1-based line number.
    pub line: usize,
    /// A description of the error.
    pub reason: String,
    /// Whether the input ended in the middle of a form, so that more input could complete it.
    pub unfinished: bool,
}

impl fmt::Display for EdnError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "line {}: {}", self.line, self.reason)
    }
}

impl std::error::Error for EdnError {}

/// Parses top-level EDN forms from a string.
#[derive(Clone, Debug)]
pub struct EdnReader<'a> {
    text: &'a str,
    /// The offset of the next byte.
    offset: usize,
    /// The offset up to which newlines have been counted, so that they are not counted again.
    counted_offset: usize,
    /// The line number at that offset.
    counted_line: usize,
    first_line: usize,
    /// The closing bracket of the outer vector or list, if one was entered.
    closing_bracket: u8,
    /// The offset of the matching opening bracket, for error messages.
    opening_offset: usize,
}

impl<'a> EdnReader<'a> {
    /// Creates a reader at the start of `text`.
    pub fn new(text: &'a str) -> Self {
        Self::at_line(text, 1)
    }

    /// Creates a reader for a chunk that starts on line `first_line` of its file.
    pub(crate) fn at_line(text: &'a str, first_line: usize) -> Self {
        Self {
            text,
            offset: 0,
            counted_offset: 0,
            counted_line: first_line,
            first_line,
            closing_bracket: b']',
            opening_offset: 0,
        }
    }

    /// Returns the next top-level form and its first line, or `None` at the end of the input.
    pub fn next_form(&mut self) -> Result<Option<(usize, Value)>, EdnError> {
        self.skip_whitespace(0)?;
        if self.peek().is_none() {
            return Ok(None);
        }
        let line = self.line();
        Ok(Some((line, self.form(0)?)))
    }

    /// Consumes an opening `[` or `(`, if there is one, and returns the matching closing bracket.
    pub(crate) fn enter_sequence(&mut self) -> Result<Option<u8>, EdnError> {
        self.skip_whitespace(0)?;
        let vector = self.take_if(b'[').then_some(b']');
        let closing = vector.or_else(|| self.take_if(b'(').then_some(b')'));
        self.closing_bracket = closing.unwrap_or(b']');
        self.opening_offset = self.offset.saturating_sub(1);
        Ok(closing)
    }

    /// Returns the next element of the entered vector or list, or `None` at its end.
    pub fn next_item(&mut self) -> Result<Option<(usize, Value)>, EdnError> {
        self.skip_whitespace(1)?;
        if self.take_if(self.closing_bracket) {
            return Ok(None);
        }
        if self.peek().is_none() {
            return self.unclosed_error(self.closing_bracket, self.opening_offset);
        }
        let line = self.line();
        Ok(Some((line, self.form(1)?)))
    }

    /// Skips the remaining input if it contains no newline. Returns whether it was skipped.
    pub(crate) fn skip_last_line(&mut self) -> bool {
        let is_last = !self.text[self.offset..].contains('\n');
        if is_last {
            self.offset = self.text.len();
        }
        is_last
    }

    /// Returns the next byte without consuming it.
    #[inline]
    pub(crate) fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    /// Returns the current byte offset.
    pub(crate) fn position(&self) -> usize {
        self.offset
    }

    /// Moves to an offset that the reader has visited before.
    pub(crate) fn rewind(&mut self, position: usize) {
        self.offset = position;
    }

    /// Returns the 1-based line number of the next byte.
    pub(crate) fn line(&mut self) -> usize {
        if self.offset < self.counted_offset {
            self.counted_offset = 0;
            self.counted_line = self.first_line;
        }
        // There is usually exactly one newline since the previous event, so searching for it is
        // cheaper than counting.
        let bytes = &self.text.as_bytes()[..self.offset];
        while let Some(end) = memchr::memchr(b'\n', &bytes[self.counted_offset..]) {
            self.counted_offset += end + 1;
            self.counted_line += 1;
        }
        self.counted_offset = self.offset;
        self.counted_line
    }

    #[inline]
    pub(crate) fn take_if(&mut self, expected: u8) -> bool {
        let parsed = self.peek() == Some(expected);
        self.offset += usize::from(parsed);
        parsed
    }

    fn line_of(&self, offset: usize) -> usize {
        let (from, line) = if offset < self.counted_offset {
            (0, self.first_line)
        } else {
            (self.counted_offset, self.counted_line)
        };
        line + memchr::memchr_iter(b'\n', &self.text.as_bytes()[from..offset]).count()
    }

    #[cold]
    fn error<T>(&self, reason: impl Into<String>) -> Result<T, EdnError> {
        let line = self.line_of(self.offset);
        Err(EdnError { line, reason: reason.into(), unfinished: false })
    }

    #[cold]
    fn eof_error<T>(&self, reason: impl Into<String>) -> Result<T, EdnError> {
        let line = self.line_of(self.offset);
        Err(EdnError { line, reason: reason.into(), unfinished: true })
    }

    /// Returns the next character without consuming it.
    fn peek_char(&self) -> Option<char> {
        self.text[self.offset..].chars().next()
    }

    /// Consumes the next character.
    fn next_char(&mut self) -> Option<char> {
        let ch = self.peek_char();
        self.offset += ch.map_or(0, char::len_utf8);
        ch
    }

    /// Skips whitespace, commas, comments and `#_` discards.
    #[inline]
    pub(crate) fn skip_whitespace(&mut self, depth: usize) -> Result<(), EdnError> {
        let bytes = self.text.as_bytes();
        let mut offset = self.offset;
        let needs_slow_path = loop {
            match bytes.get(offset).map(|byte| atom::classify(*byte)) {
                Some(ByteClass::Whitespace) => offset += 1,
                Some(ByteClass::Form) | None => break false,
                Some(ByteClass::Ambiguous) => break true,
            }
        };
        self.offset = offset;
        match needs_slow_path {
            true => self.skip_whitespace_slow(depth),
            false if depth > DEPTH_MAX => self.too_deep(),
            false => Ok(()),
        }
    }

    fn skip_whitespace_slow(&mut self, depth: usize) -> Result<(), EdnError> {
        if depth > DEPTH_MAX {
            return self.too_deep();
        }
        while let Some(byte) = self.peek() {
            match byte {
                b' ' | b',' | b'\n' | b'\r' | b'\t' | 0xb | 0xc => self.offset += 1,
                b';' => {
                    let rest = &self.text.as_bytes()[self.offset..];
                    self.offset += memchr::memchr(b'\n', rest).map_or(rest.len(), |end| end + 1);
                }
                b'#' if self.text.as_bytes().get(self.offset + 1) == Some(&b'_') => {
                    self.offset += 2;
                    self.skip_whitespace(depth + 1)?;
                    self.form(depth + 1)?;
                }
                0x80.. if self.peek_char().is_some_and(char::is_whitespace) => {
                    self.next_char();
                }
                _ => break,
            }
        }
        Ok(())
    }

    #[cold]
    fn too_deep<T>(&self) -> Result<T, EdnError> {
        self.error(format!("forms are nested deeper than {DEPTH_MAX} levels"))
    }

    pub(crate) fn form(&mut self, depth: usize) -> Result<Value, EdnError> {
        if depth > DEPTH_MAX {
            return self.too_deep();
        }
        let Some(byte) = self.peek() else {
            return self.eof_error("unexpected end of input where a form was expected");
        };
        match byte {
            b'0'..=b'9' => match self.take_small_uint() {
                Some(number) => Ok(Value::Int(number)),
                None => self.atom(),
            },
            b'[' => Ok(Value::Vector(self.sequence(b']', depth)?)),
            b'(' => Ok(Value::List(self.sequence(b')', depth)?)),
            b'{' => self.map(depth),
            b'"' => self.string(),
            b'\\' => self.character(),
            b'#' => self.dispatch(depth),
            b'\'' | b'`' | b'~' | b'@' | b'^' => self.reader_macro(depth),
            b']' | b')' | b'}' => self.error(format!("unmatched `{}`", char::from(byte))),
            _ => self.atom(),
        }
    }

    /// Parses the elements of a collection, starting at its opening bracket.
    fn sequence(&mut self, close: u8, depth: usize) -> Result<Vec<Value>, EdnError> {
        let opened = self.offset;
        self.offset += 1;
        let mut items = Vec::new();
        let mut measure_at = opened + size::UNMEASURED_BYTES_MAX;
        loop {
            if self.offset > measure_at {
                if size::is_too_large(&self.text.as_bytes()[opened..]) {
                    return self.error(TOO_LARGE);
                }
                measure_at = usize::MAX;
            }

            self.skip_whitespace(depth + 1)?;
            let number = match self.peek() {
                Some(byte) if byte == close => {
                    self.offset += 1;
                    return Ok(items);
                }
                Some(b'0'..=b'9') => self.take_small_uint(),
                Some(_) => None,
                None => return self.unclosed_error(close, opened),
            };
            let item = match number {
                Some(number) => Value::Int(number),
                None => self.form(depth + 1)?,
            };
            if items.capacity() == 0 {
                // Most sequences are `[key value]` pairs, so avoid the default capacity of four.
                items = Vec::with_capacity(2);
            }
            items.push(item);
        }
    }

    pub(crate) fn unclosed_error<T>(&self, close: u8, opened: usize) -> Result<T, EdnError> {
        let close = char::from(close);
        let opened = self.line_of(opened);
        self.eof_error(format!(
            "unexpected end of input: missing `{close}` for the bracket on line {opened}"
        ))
    }

    fn map(&mut self, depth: usize) -> Result<Value, EdnError> {
        let items = self.sequence(b'}', depth)?;
        if items.len() % 2 == 1 {
            return self.error("a map has a key without a value");
        }
        let mut entries = BTreeMap::new();
        let mut items = items.into_iter();
        while let (Some(key), Some(value)) = (items.next(), items.next()) {
            if entries.contains_key(&key) {
                return self.error(format!("duplicate map key {key}"));
            }
            entries.insert(key, value);
        }
        Ok(Value::Map(entries))
    }

    /// Parses a form that starts with `#`: a tagged value, set, symbolic number or Clojure form.
    fn dispatch(&mut self, depth: usize) -> Result<Value, EdnError> {
        if let Some(tag) = self.tag() {
            self.skip_whitespace(depth + 1)?;
            let inner = self.form(depth + 1)?;
            return Ok(match tag.strip_prefix(':') {
                Some(namespace) => clojure::expand_namespaced_map(namespace, inner),
                None => Value::Tagged(tag.to_owned(), Box::new(inner)),
            });
        }

        self.offset += 1;
        match self.peek_char() {
            Some('{') => {
                let mut items = BTreeSet::new();
                for item in self.sequence(b'}', depth)? {
                    if let Some(duplicate) = items.replace(item) {
                        return self.error(format!("duplicate set element {duplicate}"));
                    }
                }
                Ok(Value::Set(items))
            }
            Some('#') => {
                self.offset += 1;
                self.symbolic()
            }
            Some('"') => self.regex(),
            Some('\'') => self.var(depth),
            Some('^') => self.reader_macro(depth),
            Some('(') => {
                let body = Value::List(self.sequence(b')', depth)?);
                Ok(Value::Tagged("fn".to_owned(), Box::new(body)))
            }
            Some('<') => self.legacy_object(),
            Some(ch) => self.error(format!("`#{ch}` is not EDN")),
            None => self.eof_error("unexpected end of input after `#`"),
        }
    }

    /// Consumes a `#name` tag, if there is one.
    pub(crate) fn tag(&mut self) -> Option<&'a str> {
        let rest = self.text[self.offset..].strip_prefix('#')?;
        rest.starts_with(|ch: char| ch.is_alphabetic() || ":=".contains(ch)).then(|| {
            self.offset += 1;
            self.token()
        })
    }
}
