//! Finds a collection that is too large, before its elements take up memory.

use crate::history::events::parse_error::EVENT_BYTES_MAX;

/// A collection is measured once this much of it has been parsed.
pub(super) const UNMEASURED_BYTES_MAX: usize = 1 << 20;

/// Whether `text` starts with a collection that is still open after [`EVENT_BYTES_MAX`] bytes.
#[cold]
pub(super) fn is_too_large(text: &[u8]) -> bool {
    if text.len() <= EVENT_BYTES_MAX {
        return false;
    }

    let mut depth = 0_usize;
    let mut in_string = false;
    let mut bytes = text[..EVENT_BYTES_MAX].iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b';' => _ = bytes.find(|byte| **byte == b'\n'),
            b'[' | b'(' | b'{' => depth += 1,
            b']' | b')' | b'}' if depth <= 1 => return false,
            b']' | b')' | b'}' => depth -= 1,
            _ => {}
        }
    }
    true
}
