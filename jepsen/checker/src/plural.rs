//! Formats a count with a noun that agrees with it.

use std::fmt::Display;

/// Formats "1 operation" or "2 operations". `noun` must have a regular plural.
pub(crate) fn counted<N: Copy + Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    let suffix = if count == N::from(1) { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}
