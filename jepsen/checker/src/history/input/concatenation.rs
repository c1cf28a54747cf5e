//! Joins several files, such as one per client, into the text of one history.
//!
//! Unlike `cat`, this decodes each file, copes with a writer that was killed in mid-line, and can
//! trace each line back to its file.

use super::decode;
use super::loaded::InputError;
use crate::history::formats::table;

/// The contents of several files.
#[derive(Debug, Default)]
pub(crate) struct Concatenation {
    pub(crate) text: Vec<u8>,
    /// The files whose last record was cut off, and is therefore omitted.
    pub(crate) truncated: Vec<String>,
    /// The name of each file, and the number of lines before it.
    starts: Vec<(String, usize)>,
    line_count: usize,
}

impl Concatenation {
    /// Appends a file.
    pub(crate) fn push(&mut self, name: &str, bytes: &[u8]) -> Result<(), InputError> {
        let mut text = decode::to_utf8(bytes).map_err(|reason| InputError {
            name: name.to_owned(),
            line: 0,
            reason,
        })?;
        if let Some(end) = truncated_record_start(&text) {
            text.truncate(end);
            self.truncated.push(name.to_owned());
        }
        blank_enclosing_brackets(&mut text);
        if !text.ends_with(b"\n") {
            text.push(b'\n');
        }

        self.starts.push((name.to_owned(), self.line_count));
        self.line_count += memchr::memchr_iter(b'\n', &text).count();
        self.text.append(&mut text);
        Ok(())
    }

    /// Converts a line of the joined text to a file and its line. Returns `None` for line 0.
    pub(crate) fn locate(&self, line: usize) -> Option<(String, usize)> {
        let (name, before) = self.starts.iter().rfind(|(_, before)| *before < line)?;
        Some((name.clone(), line - before))
    }
}

/// Returns the offset at which to cut `text` if it ends inside a JSON object or EDN map that starts
/// on its last line.
fn truncated_record_start(text: &[u8]) -> Option<usize> {
    let line_start = memchr::memrchr(b'\n', text).map_or(0, |newline| newline + 1);
    let mut complete_until = line_start;
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut bytes = text.iter().enumerate().skip(line_start);
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => in_string = !in_string,
            b'{' if !in_string => depth += 1,
            b'}' if !in_string => {
                depth = depth.saturating_sub(1);
                if depth == 0 {
                    complete_until = offset + 1;
                }
            }
            _ => {}
        }
    }

    // In a table, an unmatched brace is just a part of a cell.
    let is_table = table::has_header(&String::from_utf8_lossy(&text[..line_start]));
    (depth > 0 && !is_table).then_some(complete_until)
}

/// Turns an array of records into a plain sequence, because a history has at most one array.
fn blank_enclosing_brackets(text: &mut [u8]) {
    let first = text.len() - text.trim_ascii_start().len();
    let [b'[', inner @ .., b']'] = text.trim_ascii() else { return };
    if matches!(inner.trim_ascii_start().first(), None | Some(b'{' | b'#')) {
        let last = first + 1 + inner.len();
        text[first] = b' ';
        text[last] = b' ';
    }
}
