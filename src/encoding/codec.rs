//! The bincode encoding of the library's own types. No other module uses `bincode` directly.
//!
//! Integers are fixed-width and little-endian, so equal values have equal encodings. Checksums and
//! compression are left to the frame and file formats.
//!
//! # Invariants
//!
//! - Decoding rejects trailing bytes, lengths that exceed the input, and excessive nesting. Memory
//!   use is thus bounded by the input's size, and the stack cannot overflow.
//! - Every top-level value that is stored or sent starts with [`FORMAT_VERSION`], which
//!   [`encode_tagged`] adds and [`decode_tagged`] checks. Nested values are not tagged again.

use std::{
    io::{self, ErrorKind, Read},
    mem,
};

use bincode::{BincodeRead, Options};
use serde::{
    Serialize,
    de::{DeserializeOwned, Visitor},
};

use super::bounded_de::{self, STACK_BYTES};

/// The format version of everything that this build writes. Other versions are rejected.
pub(crate) const FORMAT_VERSION: u8 = 1;

/// The most memory to allocate for a length prefix before the data has arrived.
const PREALLOCATE_BYTES_MAX: usize = 1 << 16;

/// An encoding or decoding error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    /// The data has an unsupported format version.
    #[error(
        "unsupported format version {found}; this sixbells build reads only version {FORMAT_VERSION}"
    )]
    Format { found: u8 },
    /// The data is not a valid encoding of the expected type.
    #[error("failed to decode {expected}: {reason}")]
    Malformed { expected: &'static str, reason: String },
    /// An application value, such as a query result, cannot be encoded.
    #[error("{0}")]
    Unencodable(String),
}

impl From<CodecError> for io::Error {
    fn from(error: CodecError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().with_no_limit().reject_trailing_bytes()
}

/// Appends the encoding of `value` to `out`.
///
/// # Panics
/// Panics if the type's `Serialize` implementation fails, which is a programming error.
pub(crate) fn encode_into<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    options()
        .serialize_into(out, value)
        .expect("invariant: Serialize of commands, queries and states does not fail in memory");
}

/// Encodes `value` without a format tag.
pub(crate) fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_with_prefix(value, &[])
}

/// Returns the length of the result of [`encode`].
pub(crate) fn encoded_len<T: Serialize + ?Sized>(value: &T) -> u64 {
    options().serialized_size(value).unwrap_or(0)
}

/// Encodes an application value, whose type bincode may not support.
pub(crate) fn try_encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, String> {
    let size = options().serialized_size(value).map_err(|e| e.to_string())?;
    let mut out = Vec::with_capacity(usize::try_from(size).unwrap_or(0));
    options().serialize_into(&mut out, value).map_err(|e| e.to_string())?;
    Ok(out)
}

/// Encodes `value`, prefixed with [`FORMAT_VERSION`].
pub(crate) fn encode_tagged<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_with_prefix(value, &[FORMAT_VERSION])
}

/// Encodes `value` after a prefix. Computing the size first is cheaper than growing the buffer,
/// which costs several allocations for small values and a full copy for large ones.
fn encode_with_prefix<T: Serialize + ?Sized>(value: &T, prefix: &[u8]) -> Vec<u8> {
    let size = encoded_len(value);
    let mut out = Vec::with_capacity(prefix.len() + usize::try_from(size).unwrap_or(0));
    out.extend_from_slice(prefix);
    encode_into(value, &mut out);
    out
}

/// Decodes a value, rejecting trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_with_stack_limit(bytes, STACK_BYTES)
}

/// Like [`decode`], with a stack budget of `stack_bytes`.
pub(crate) fn decode_with_stack_limit<T: DeserializeOwned>(
    bytes: &[u8],
    stack_bytes: usize,
) -> Result<T, CodecError> {
    options().deserialize_seed(bounded_de::bounded_seed(stack_bytes), bytes).map_err(|e| {
        CodecError::Malformed { expected: std::any::type_name::<T>(), reason: e.to_string() }
    })
}

/// Decodes a value written by [`encode_tagged`].
pub(crate) fn decode_tagged<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        Some((&FORMAT_VERSION, rest)) => decode(rest),
        Some((&found, _)) => Err(CodecError::Format { found }),
        None => Err(CodecError::Malformed {
            expected: std::any::type_name::<T>(),
            reason: "empty input".into(),
        }),
    }
}

/// Streams `value` to `out`, for states that are too large to buffer.
pub(crate) fn write<T: Serialize>(value: &T, out: &mut dyn io::Write) -> io::Result<()> {
    options().serialize_into(out, value).map_err(|e| io_error(*e))
}

/// Reads a value that [`write`] wrote. What follows the value is left unread.
pub(crate) fn read<T: DeserializeOwned>(input: &mut dyn Read) -> io::Result<T> {
    let input = StreamingReader { input, buffer: Vec::new() };
    let seed = bounded_de::bounded_seed(STACK_BYTES);
    options().deserialize_from_custom_seed(seed, input).map_err(|e| io_error(*e))
}

fn io_error(error: bincode::ErrorKind) -> io::Error {
    match error {
        bincode::ErrorKind::Io(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}

/// A reader that allocates only as data arrives. bincode's default reader allocates whatever a
/// length prefix claims.
struct StreamingReader<'r> {
    input: &'r mut dyn Read,
    buffer: Vec<u8>,
}

impl Read for StreamingReader<'_> {
    #[inline]
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.input.read(out)
    }

    #[inline]
    fn read_exact(&mut self, out: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(out)
    }
}

impl StreamingReader<'_> {
    /// Reads `length` bytes into the buffer, growing it incrementally.
    fn fill(&mut self, length: usize) -> io::Result<()> {
        self.buffer.clear();
        self.buffer.reserve_exact(length.min(PREALLOCATE_BYTES_MAX));
        (&mut *self.input).take(length as u64).read_to_end(&mut self.buffer)?;
        if self.buffer.len() < length { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}

impl<'a> BincodeRead<'a> for StreamingReader<'_> {
    fn forward_read_str<V: Visitor<'a>>(
        &mut self,
        length: usize,
        visitor: V,
    ) -> bincode::Result<V::Value> {
        self.fill(length)?;
        visitor.visit_str(parse_utf8(&self.buffer)?)
    }

    fn get_byte_buffer(&mut self, length: usize) -> bincode::Result<Vec<u8>> {
        self.fill(length)?;
        let mut bytes = mem::take(&mut self.buffer);
        // The buffer may become a long-lived part of the state.
        bytes.shrink_to_fit();
        Ok(bytes)
    }

    fn forward_read_bytes<V: Visitor<'a>>(
        &mut self,
        length: usize,
        visitor: V,
    ) -> bincode::Result<V::Value> {
        self.fill(length)?;
        visitor.visit_bytes(&self.buffer)
    }
}

fn parse_utf8(bytes: &[u8]) -> bincode::Result<&str> {
    std::str::from_utf8(bytes).map_err(|e| bincode::ErrorKind::InvalidUtf8Encoding(e).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs and snapshots outlive releases: these bytes may change only together with
    /// `FORMAT_VERSION`.
    #[test]
    fn golden_bytes() {
        assert_eq!(
            encode_tagged(&(7_u16, Some("ab"))),
            [1, 7, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, b'a', b'b']
        );
    }

    #[test]
    fn rejects_unknown_format_trailing_bytes_and_huge_lengths() {
        let bytes = encode_tagged(&5_u32);
        assert_eq!(decode_tagged::<u32>(&bytes).unwrap(), 5);
        let unknown_version = [&[9], &bytes[1..]].concat();
        assert!(
            decode_tagged::<u32>(&unknown_version).unwrap_err().to_string().contains("version 9")
        );
        assert!(decode_tagged::<u32>(&[&bytes[..], &[0]].concat()).is_err());
        assert!(decode_tagged::<u32>(&[]).is_err());
        // A vector that claims 2^60 elements in 8 bytes of input.
        let huge_length = (1_u64 << 60).to_le_bytes();
        assert!(decode::<Vec<u64>>(&huge_length).is_err());
        // `imbl` preallocates for the claimed length.
        assert!(decode::<imbl::OrdMap<u64, u64>>(&huge_length).is_err());
        assert!(read::<imbl::OrdMap<u64, u64>>(&mut &huge_length[..]).is_err());
        // Streaming reads need the same protection, or one snapshot could crash every node.
        assert!(read::<Vec<u64>>(&mut &huge_length[..]).is_err());
        assert!(read::<String>(&mut &huge_length[..]).is_err());
        assert!(read::<bytes::Bytes>(&mut &huge_length[..]).is_err());
    }

    #[test]
    fn streaming_read_handles_any_length() {
        for length in
            [0, 1, PREALLOCATE_BYTES_MAX - 1, PREALLOCATE_BYTES_MAX, 5 * PREALLOCATE_BYTES_MAX + 3]
        {
            let value = ("x".repeat(length), bytes::Bytes::from(vec![7; length]));
            let written = [encode(&value), b"more".to_vec()].concat();
            let mut input = &written[..];
            assert_eq!(read::<(String, bytes::Bytes)>(&mut input).unwrap(), value);
            assert_eq!(input, b"more");
        }
    }

    /// A deeply nested command must not overflow the decoder's stack.
    #[test]
    fn rejects_excessive_nesting() {
        #[derive(Debug, Serialize, serde::Deserialize)]
        struct Deep(Vec<Deep>);
        let nested = |levels| [1_u64.to_le_bytes().repeat(levels), 0_u64.to_le_bytes().to_vec()];
        assert!(decode::<Deep>(&nested(100).concat()).is_ok());
        let bytes = nested(1_000_000).concat();
        let error = decode::<Deep>(&bytes).unwrap_err().to_string();
        assert!(error.contains("too deeply"), "{error}");
        let error = read::<Deep>(&mut &bytes[..]).unwrap_err().to_string();
        assert!(error.contains("too deeply"), "{error}");
    }
}
