//! Parses MessagePack into tokens, without knowing the types of the values.

use smallvec::SmallVec;

/// The maximum nesting depth of lists and maps, matching `serde_json`.
pub(super) const DEPTH_MAX: usize = 128;

/// A scalar, or the header of a list or map with its length.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Token<'a> {
    Nil,
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    List(usize),
    Map(usize),
}

impl Token<'_> {
    /// The number of values that belong to this header. A map's keys and values count separately.
    pub(crate) fn item_count(self) -> usize {
        match self {
            Token::List(len) => len,
            Token::Map(len) => len.saturating_mul(2),
            _ => 0,
        }
    }
}

/// Parses the first token and returns the remaining input.
#[inline(always)] // Copying a token out of a call costs more than parsing it.
pub fn next_token(bytes: &[u8]) -> Option<(Token<'_>, &[u8])> {
    let (&marker, rest) = bytes.split_first()?;

    // The size of the big-endian number after the marker, which is a value or a length.
    let width_bytes = match marker {
        0xc4 | 0xcc | 0xd0 | 0xd9 => 1,
        0xc5 | 0xcd | 0xd1 | 0xda | 0xdc | 0xde => 2,
        0xc6 | 0xca | 0xce | 0xd2 | 0xdb | 0xdd | 0xdf => 4,
        0xcb | 0xcf | 0xd3 => 8,
        _ => 0,
    };
    let (number_bytes, rest) = rest.split_at_checked(width_bytes)?;
    let number = number_bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let count = match marker {
        0x80..=0x9f => usize::from(marker & 15),
        0xa0..=0xbf => usize::from(marker & 31),
        _ => usize::try_from(number).unwrap_or(usize::MAX),
    };

    let token = match marker {
        0xc0 => Token::Nil,
        0xc2 | 0xc3 => Token::Bool(marker == 0xc3),
        0x00..=0x7f | 0xe0..=0xff => Token::Int(marker.cast_signed().into()),
        0xcc..=0xcf => Token::Int(number.into()),
        0xd0..=0xd3 => {
            // Shift left and back to sign-extend.
            Token::Int(
                ((number << (64 - 8 * width_bytes)).cast_signed() >> (64 - 8 * width_bytes)).into(),
            )
        }
        0xca => Token::Float(f32::from_bits(number.try_into().ok()?).into()),
        0xcb => Token::Float(f64::from_bits(number)),
        0xa0..=0xbf | 0xd9..=0xdb => {
            return rest.split_at_checked(count).map(|(text, rest)| (Token::Text(text), rest));
        }
        0xc4..=0xc6 => {
            return rest.split_at_checked(count).map(|(bytes, rest)| (Token::Bytes(bytes), rest));
        }
        0x90..=0x9f | 0xdc | 0xdd => Token::List(count),
        0x80..=0x8f | 0xde | 0xdf => Token::Map(count),
        0xc1 | 0xc7..=0xc9 | 0xd4..=0xd8 => return None,
    };
    Some((token, rest))
}

/// Returns the input after the first value, or `None` if that is malformed or nested too deeply.
pub(crate) fn skip_first_value(bytes: &[u8]) -> Option<&[u8]> {
    skip_value(bytes, DEPTH_MAX)
}

/// Skips one value that is nested at most `levels` deep, without recursing.
pub(super) fn skip_value(mut bytes: &[u8], levels: usize) -> Option<&[u8]> {
    // Count the values remaining in the innermost container and in each enclosing one.
    let mut remaining = 1;
    let mut outer_remaining = SmallVec::<usize, 16>::new();

    loop {
        while remaining == 0 {
            let Some(outer) = outer_remaining.pop() else { return Some(bytes) };
            remaining = outer;
        }
        remaining -= 1;

        let (&marker, rest) = bytes.split_first()?;
        let read_length = |length| {
            Some(rest.get(..length)?.iter().fold(0, |n, byte| n << 8 | usize::from(*byte)))
        };
        let marker_bits = |bits: u8| usize::from(marker & bits);
        // The number of bytes to skip after the marker, and of nested values that follow them.
        let (skip_bytes, child_count) = match marker {
            0x00..=0x7f | 0xc0 | 0xc2 | 0xc3 | 0xe0..=0xff => (0, 0),
            0xcc | 0xd0 => (1, 0),
            0xcd | 0xd1 => (2, 0),
            0xca | 0xce | 0xd2 => (4, 0),
            0xcb | 0xcf | 0xd3 => (8, 0),
            0xa0..=0xbf => (marker_bits(31), 0),
            0xc4 | 0xd9 => (1 + read_length(1)?, 0),
            0xc5 | 0xda => (2 + read_length(2)?, 0),
            0xc6 | 0xdb => (4 + read_length(4)?, 0),
            0x90..=0x9f => (0, marker_bits(15)),
            0xdc => (2, read_length(2)?),
            0xdd => (4, read_length(4)?),
            0x80..=0x8f => (0, 2 * marker_bits(15)),
            0xde => (2, 2 * read_length(2)?),
            0xdf => (4, 2 * read_length(4)?),
            // The reserved byte and extension types, which serde's data model never produces.
            0xc1 | 0xc7..=0xc9 | 0xd4..=0xd8 => return None,
        };

        bytes = rest.get(skip_bytes..)?;
        if child_count > 0 {
            if outer_remaining.len() == levels {
                return None;
            }
            outer_remaining.push(remaining);
            remaining = child_count;
        }
    }
}

/// Splits a list or map into its header and items. A map's keys and values alternate.
pub(super) fn split_container(value: &[u8]) -> Option<(Token<'_>, Vec<&[u8]>)> {
    let (header @ (Token::List(_) | Token::Map(_)), mut rest) = next_token(value)? else {
        return None;
    };
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let next = skip_first_value(rest)?;
        parts.push(&rest[..rest.len() - next.len()]);
        rest = next;
    }
    Some((header, parts))
}
