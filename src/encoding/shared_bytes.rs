//! Decodes large byte strings as slices of the input buffer, instead of copying them.
//!
//! serde can lend a visitor a `&[u8]`, but not the reference-counted buffer behind it.
//! [`with_input`] therefore passes that buffer to [`deserialize`] in a thread-local.

use std::{cell::RefCell, fmt};

use bytes::Bytes;
use serde::de::{Deserializer, Error, Visitor};

/// Shorter byte strings are copied, so that they do not keep a much larger buffer alive.
const SHARED_BYTES_MIN: usize = 1 << 14;

thread_local! {
    static INPUT: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Runs `decode`, during which [`deserialize`] may return slices of `input`.
pub(crate) fn with_input<T>(input: &Bytes, decode: impl FnOnce() -> T) -> T {
    if input.len() < SHARED_BYTES_MIN {
        return decode();
    }
    let outer = INPUT.replace(input.clone());
    let decoded = decode();
    INPUT.set(outer);
    decoded
}

/// Decodes a byte string. It is shared if it is large and lies within the current input.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    deserializer.deserialize_bytes(SharedBytesVisitor)
}

struct SharedBytesVisitor;

impl Visitor<'_> for SharedBytesVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a byte string")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
        if bytes.len() < SHARED_BYTES_MIN {
            return Ok(Bytes::copy_from_slice(bytes));
        }
        Ok(INPUT.with_borrow(|input| {
            let outer = input.as_ptr_range();
            let inner = bytes.as_ptr_range();
            if outer.start <= inner.start && inner.end <= outer.end {
                input.slice_ref(bytes)
            } else {
                Bytes::copy_from_slice(bytes)
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::encoding::codec;

    #[derive(Deserialize)]
    struct Field(#[serde(deserialize_with = "deserialize")] Bytes);

    #[test]
    fn only_large_byte_strings_in_the_input_are_shared() {
        let small = Bytes::from(vec![1; SHARED_BYTES_MIN - 1]);
        let large = Bytes::from(vec![2; SHARED_BYTES_MIN]);
        let input = Bytes::from(codec::encode(&(&small, &large)));
        let decode = || {
            let (Field(first), Field(second)) = codec::decode(&input).unwrap();
            assert_eq!((&first, &second), (&small, &large));
            [first, second].map(|field| input.as_ptr_range().contains(&field.as_ptr()))
        };
        assert_eq!(with_input(&input, decode), [false, true]);
        assert_eq!(decode(), [false, false]);
        assert_eq!(with_input(&large, decode), [false, false]);
    }
}
