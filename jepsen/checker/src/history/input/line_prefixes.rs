//! Strips comments and logger prefixes from JSON histories.
//!
//! ```text
//! # run 7, register
//! 2026-12-20 12:00:00.123 INFO {"process":0,"type":"invoke","f":"read"}
//! ```
//!
//! Line numbers are preserved, so that errors point to the original file. Nothing inside an object
//! is removed, and EDN and Jepsen logs are left unchanged.

use std::borrow::Cow;
use std::str;

use crate::history::events::records::RecordLayout;
use crate::history::formats::{jsonl, log};

/// An event must appear within this many lines for the input to be treated as prefixed JSON.
const DETECT_LINES: usize = 50;

/// Whether input that starts with these bytes is JSON with comments or line prefixes.
pub(super) fn needs_stripping(start: &[u8]) -> bool {
    let lines = start.split(|byte| *byte == b'\n').take(DETECT_LINES);
    let mut lines = lines.filter(|line| !line.trim_ascii().is_empty());
    let Some(first) = lines.next() else { return false };
    let is_bare =
        first.trim_ascii_start().starts_with(b"{") || first.trim_ascii_start().starts_with(b"[");
    let is_event = |line: &[u8]| find_event_start(line).is_some();
    !is_bare
        && (is_event(first) || lines.any(is_event))
        && !str::from_utf8(start).is_ok_and(log::looks_like_log)
}

/// Removes comments and line prefixes, if the input has any.
pub(super) fn strip_prefixes(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !needs_stripping(bytes) {
        return Cow::Borrowed(bytes);
    }
    let mut stripped = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        match find_event_start(line) {
            Some(offset) => stripped.extend_from_slice(&line[offset..]),
            // Keep an empty line, to preserve line numbers.
            None if is_comment(line) => stripped.push(b'\n'),
            None => stripped.extend_from_slice(line),
        }
    }
    Cow::Owned(stripped)
}

/// Whether a line of JSON looks like a whole operation with a start time.
fn looks_like_record(line: &[u8]) -> bool {
    let Ok(line) = str::from_utf8(line) else { return false };
    let layout =
        jsonl::leading_records(line).next().and_then(|fields| RecordLayout::from_record(&fields));
    matches!(layout, Some(RecordLayout::Intervals(..)))
}

fn is_comment(line: &[u8]) -> bool {
    let line = line.trim_ascii_start();
    [&b"#"[..], b"//", b";"].iter().any(|prefix| line.starts_with(prefix))
}

/// Returns the offset of the JSON object in `line`, if it looks like an event or record.
fn find_event_start(line: &[u8]) -> Option<usize> {
    let offset =
        memchr::memmem::find(line, b"{\"").or_else(|| memchr::memmem::find(line, b"{ \""))?;
    let object = &line[offset..];
    let contains = |name: &[u8]| memchr::memmem::find(object, name).is_some();
    let is_event = contains(b"\"process\"") && contains(b"\"type\"");
    (!is_comment(line) && (is_event || looks_like_record(object))).then_some(offset)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const EVENT: &str = r#"{"process":0,"type":"invoke","f":"read"}"#;

    #[test]
    fn strips_comments_and_prefixes_keeping_line_numbers() {
        let input = format!("# run 7\n// {EVENT}\n\n12:00 INFO {EVENT}\n[main] {EVENT}\n");
        let stripped = strip_prefixes(input.as_bytes());
        assert_eq!(str::from_utf8(&stripped).unwrap(), format!("\n\n\n{EVENT}\n{EVENT}\n"));
    }

    #[test]
    fn leaves_regular_histories_unchanged() {
        let log = format!("INFO jepsen.util - 0 :ok :read {EVENT:?}\n");
        for input in
            [EVENT, "[\n{\"process\": 1}", "{:process 1, :value \"{\\\"type\\\"\"}", &log, "", "#x"]
        {
            assert_matches!(strip_prefixes(input.as_bytes()), Cow::Borrowed(_), "{input}");
        }
    }
}
