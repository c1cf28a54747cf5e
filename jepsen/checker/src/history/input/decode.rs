//! Turns the bytes of a file into UTF-8 text without a byte order mark.
//!
//! Invalid UTF-8 is passed through, so that the parser rejects it with a line number. Replacing it
//! could make two values equal.

use std::io::{self, ErrorKind, Read};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};
use flate2::read::MultiGzDecoder;

use super::unsupported;

/// The maximum decompressed size, which guards against decompression bombs.
const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;

pub(super) const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

/// A reader of decoded text.
pub(super) type Decoded<R> = DecodeReaderBytes<R, Vec<u8>>;

/// Decodes `input` while it is being read.
pub(super) fn reader<R: Read>(input: R) -> Decoded<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Decodes a whole file, which may be compressed with gzip.
pub(super) fn to_utf8(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let text = if bytes.starts_with(GZIP_MAGIC) {
        decompress(bytes, DECOMPRESSED_BYTES_MAX)?
    } else {
        read_to_end(bytes, bytes.len()).map_err(|error| error.to_string())?
    };
    match unsupported::binary_hint(&text) {
        Some(hint) => Err(hint.to_owned()),
        None => Ok(text),
    }
}

/// Decodes all of `input`, which has about `size` bytes.
pub(super) fn read_to_end(input: impl Read, size: usize) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    text.try_reserve_exact(size)?;
    reader(input).read_to_end(&mut text)?;
    text.shrink_to_fit();
    Ok(text)
}

fn decompress(bytes: &[u8], max_size: usize) -> Result<Vec<u8>, String> {
    let mut plain = MultiGzDecoder::new(bytes).take(max_size as u64 + 1);
    match read_to_end(&mut plain, bytes.len()) {
        Ok(_) if plain.limit() == 0 => Err(format!(
            "the gzip file expands to more than {} MiB: decompress it first",
            max_size >> 20
        )),
        Ok(text) => Ok(text),
        Err(error) if error.kind() == ErrorKind::OutOfMemory => {
            Err("the gzip file expands to more than fits in memory: decompress it first".to_owned())
        }
        Err(error) => Err(format!("the gzip file is corrupt: {error}")),
    }
}

/// Decodes a file that is still being written, without its unfinished last line.
#[cfg(feature = "cli")]
pub(crate) fn complete_lines(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut text = to_utf8(bytes)?;
    text.truncate(memchr::memrchr(b'\n', &text).map_or(0, |end| end + 1));
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn decompresses_multi_member_gzip_up_to_limit() {
        let two = [gzip(b"one "), gzip(b"two")].concat();
        assert_eq!(decompress(&two, 7).unwrap(), &b"one two"[..]);
        assert!(decompress(&two, 6).unwrap_err().contains("expands to more than"));
        assert!(decompress(&two[..two.len() - 9], 7).unwrap_err().contains("corrupt"));
        assert!(decompress(&[two, b"x".to_vec()].concat(), 7).unwrap_err().contains("corrupt"));
    }

    #[test]
    fn decodes_utf16_but_does_not_repair_utf8() {
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16: Vec<u8> = "\u{feff}a é 😀\n".encode_utf16().flat_map(bytes).collect();
            assert_eq!(to_utf8(&utf16).unwrap(), "a é 😀\n".as_bytes());
            assert_eq!(to_utf8(&gzip(&utf16)).unwrap(), "a é 😀\n".as_bytes());
            assert!(to_utf8(&utf16[2..]).unwrap_err().contains("without a byte order mark"));
        }
        assert_eq!(to_utf8(b"\xef\xbb\xbfa\xfc").unwrap(), b"a\xfc");
    }
}
