//! Detects corrupt leaf headers before redb interprets them.
//!
//! Row checksums do not cover two kinds of corruption. If a leaf's entry count has been zeroed,
//! redb skips the leaf, so its rows appear not to exist. If a leaf in redb's list of freed pages
//! has an invalid offset, redb panics again while it unwinds, which aborts the process.
//!
//! In redb's file format, a leaf starts with this little-endian header:
//!
//! ```text
//! page type u8 | padding u8 | count u16 | count * end offset u32
//! ```
//!
//! The offsets are those of the keys, or of the values if the keys have a fixed size. A table has
//! no offsets if both sizes are fixed, so the store must not use such a table. That rules out
//! persistent savepoints, for which redb creates one.

/// The page type of a leaf.
const LEAF: u8 = 1;

/// Whether `page` is a leaf that has no entries, or whose offsets are out of order or out of bounds.
pub(super) fn is_malformed_leaf(page: &[u8]) -> bool {
    let [LEAF, _, low, high, rest @ ..] = page else { return false };
    let count = usize::from(u16::from_le_bytes([*low, *high]));
    let Some(offsets) = rest.as_chunks().0.get(..count) else { return true };

    let header_end = 4 + 4 * count;
    let offsets = offsets.iter().map(|offset| u32::from_le_bytes(*offset) as usize);
    count == 0 || !std::iter::once(header_end).chain(offsets).chain([page.len()]).is_sorted()
}
