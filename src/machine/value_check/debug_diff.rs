//! Compares two values by their `Debug` output.
//!
//! That reveals the changes that serialization hides: a skipped field, or two `untagged` variants
//! that serialize alike. The order of the output is ignored, because that of a hash map varies.

use std::{
    collections::BTreeMap,
    fmt::{self, Debug, Write},
};

/// The indentation of each level in `{:#?}` output.
const INDENT: usize = 4;

/// Returns the path of the first field in which `copy` differs from `original`, if any.
pub(super) fn first_difference(original: &dyn Debug, copy: &dyn Debug) -> Option<String> {
    if ByteSum::of(original) == ByteSum::of(copy) {
        return None;
    }

    let original = format!("{original:#?}");
    let copy = format!("{copy:#?}");
    let mut unmatched = BTreeMap::<&str, usize>::new();
    for line in copy.lines() {
        *unmatched.entry(line).or_default() += 1;
    }

    let mut path = Vec::new();
    for line in original.lines() {
        let content = line.trim_start();
        path.truncate((line.len() - content.len()) / INDENT);
        path.push(label(content));

        match unmatched.get_mut(line) {
            Some(count) if *count > 0 => *count -= 1,
            _ => break,
        }
    }
    Some(path.into_iter().flatten().collect::<Vec<_>>().join("."))
}

/// Returns the name of the field, variant or struct that starts a line.
fn label(line: &str) -> Option<&str> {
    let (name, rest) = line.split_at(line.find(|c: char| !c.is_alphanumeric() && c != '_')?);
    let is_label = matches!(rest.as_bytes(), [b':', b' ', ..] | b"(" | b" {");
    (is_label && name.starts_with(char::is_alphabetic)).then_some(name)
}

/// A hash of formatted output that ignores the order of its bytes.
#[derive(PartialEq)]
struct ByteSum(u64);

impl ByteSum {
    fn of(value: &dyn Debug) -> Option<Self> {
        let mut sum = Self(0);
        write!(sum, "{value:?}").ok()?;
        Some(sum)
    }
}

impl Write for ByteSum {
    fn write_str(&mut self, output: &str) -> fmt::Result {
        // A high power keeps different bytes from adding up to the same sum.
        self.0 = output.bytes().map(|byte| u64::from(byte).pow(8)).fold(self.0, u64::wrapping_add);
        Ok(())
    }
}
