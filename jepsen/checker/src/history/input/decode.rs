//! Decompresses gzip and converts UTF-16 to UTF-8.
//!
//! The encoding is detected from the first bytes: the gzip magic number, a byte order mark (BOM),
//! or the zero bytes of ASCII in UTF-16. Other input is passed through.
//!
//! Invalid UTF-16 is converted to a byte that is invalid in UTF-8, so that the parser reports it
//! with a line number.

use std::borrow::Cow;
use std::io::Read;

use flate2::read::MultiGzDecoder;

/// The error for input in an unsupported encoding, such as Windows-1252.
pub(super) const NOT_UTF8: &str =
    "the input is not valid UTF-8: convert it to UTF-8 (in Excel, save it as \"CSV UTF-8\")";

/// The UTF-8 byte order mark, which some editors write at the start of a file.
pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The maximum decompressed size, which guards against decompression bombs.
pub(super) const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const UTF16_LE_BOM: &[u8] = &[0xff, 0xfe];
const UTF16_BE_BOM: &[u8] = &[0xfe, 0xff];

/// A byte that never occurs in UTF-8.
const INVALID_UTF8_BYTE: u8 = 0xff;

/// Whether input that starts with these bytes is gzip or UTF-16.
pub(super) fn needs_decoding(start: &[u8]) -> bool {
    let has_magic =
        [GZIP_MAGIC, UTF16_LE_BOM, UTF16_BE_BOM].iter().any(|magic| start.starts_with(magic));
    has_magic || detect_utf16_without_bom(start).is_some()
}

/// Detects UTF-16 without a BOM, in which every other byte of ASCII text is zero.
fn detect_utf16_without_bom(start: &[u8]) -> Option<ReadCodeUnit> {
    match start.first_chunk()? {
        [1..=255, 0, 1..=255, 0] => Some(u16::from_le_bytes),
        [0, 1..=255, 0, 1..=255] => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// Decodes a whole file. Fails if it is corrupt or decompresses to more than `max_size` bytes.
pub(super) fn to_utf8(bytes: &[u8], max_size: usize) -> Result<Cow<'_, [u8]>, String> {
    let mut plain = Cow::Borrowed(bytes);
    if bytes.starts_with(GZIP_MAGIC) {
        let limit = u64::try_from(max_size).unwrap_or(u64::MAX).saturating_add(1);
        let mut decompressed = Vec::new();
        let read = MultiGzDecoder::new(bytes).take(limit).read_to_end(&mut decompressed);
        read.map_err(|error| format!("the gzip file is corrupt: {error}"))?;
        if decompressed.len() > max_size {
            let max_size = max_size >> 20;
            return Err(format!(
                "the gzip file expands to more than {max_size} MiB: decompress it first"
            ));
        }
        plain = Cow::Owned(decompressed);
    }
    if !needs_decoding(&plain) || plain.starts_with(GZIP_MAGIC) {
        return Ok(plain);
    }
    let mut text = Vec::with_capacity(plain.len() / 2);
    let mut decoder = Decoder::default();
    decoder.push(&plain, &mut text)?;
    decoder.finish(&mut text);
    Ok(Cow::Owned(text))
}

/// Decodes a file that is still being written, without its unfinished last line.
#[cfg(feature = "cli")]
pub(crate) fn complete_lines(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    Decoder::default().push(bytes, &mut text)?;
    text.truncate(memchr::memrchr(b'\n', &text).map_or(0, |end| end + 1));
    Ok(text)
}

/// Reads a UTF-16 code unit in a particular byte order.
type ReadCodeUnit = fn([u8; 2]) -> u16;

/// The detected text encoding.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    Utf8,
    Utf16(ReadCodeUnit),
}

/// An incremental decoder for UTF-8 and UTF-16. Rejects gzip.
#[derive(Clone, Debug, Default)]
pub(super) struct Decoder {
    /// `None` until enough bytes have arrived to detect the encoding.
    encoding: Option<Encoding>,
    /// Bytes that cannot be decoded until more arrive.
    pending: Vec<u8>,
}

impl Decoder {
    /// Decodes `bytes` and appends the result to `text`.
    pub(super) fn push(&mut self, bytes: &[u8], text: &mut Vec<u8>) -> Result<(), String> {
        if let Some(Encoding::Utf8) = self.encoding {
            text.extend_from_slice(bytes);
            return Ok(());
        }

        self.pending.extend_from_slice(bytes);
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => {
                let encoding = match self.pending.get(..2) {
                    None => return Ok(()),
                    _ if self.pending.contains(&0) && self.pending.len() < 4 => return Ok(()),
                    Some(GZIP_MAGIC) => {
                        let reason = "cannot check a gzip file while it is being written; omit \
                                      --follow and check the complete file";
                        return Err(reason.to_owned());
                    }
                    Some(UTF16_LE_BOM) => Encoding::Utf16(u16::from_le_bytes),
                    Some(UTF16_BE_BOM) => Encoding::Utf16(u16::from_be_bytes),
                    Some(_) => detect_utf16_without_bom(&self.pending)
                        .map_or(Encoding::Utf8, Encoding::Utf16),
                };
                // Strip the BOM, if there is one.
                if matches!(encoding, Encoding::Utf16(_))
                    && detect_utf16_without_bom(&self.pending).is_none()
                {
                    self.pending.drain(..2);
                }
                *self.encoding.insert(encoding)
            }
        };

        let Encoding::Utf16(read_unit) = encoding else {
            text.append(&mut self.pending);
            return Ok(());
        };
        let (pairs, _odd_byte) = self.pending.as_chunks();
        let mut units: Vec<u16> = pairs.iter().copied().map(read_unit).collect();
        // Hold back a high surrogate until its low surrogate arrives.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        self.pending.drain(..2 * units.len());

        for ch in char::decode_utf16(units) {
            match ch {
                Ok(ch) => text.extend_from_slice(ch.encode_utf8(&mut [0; 4]).as_bytes()),
                Err(_) => text.push(INVALID_UTF8_BYTE),
            }
        }
        Ok(())
    }

    /// Flushes pending bytes at the end of the input. A truncated character becomes invalid UTF-8.
    pub(super) fn finish(&mut self, text: &mut Vec<u8>) {
        match self.encoding {
            None => text.append(&mut self.pending),
            Some(_) if self.pending.is_empty() => {}
            Some(_) => text.push(INVALID_UTF8_BYTE),
        }
        self.pending.clear();
    }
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
        assert_eq!(to_utf8(&two, 7).unwrap(), &b"one two"[..]);
        assert!(to_utf8(&two, 6).unwrap_err().contains("expands to more than"));
        assert!(to_utf8(&two[..two.len() - 9], 7).unwrap_err().contains("corrupt"));
        assert!(to_utf8(&[two, b"x".to_vec()].concat(), 7).unwrap_err().contains("corrupt"));
    }

    #[test]
    fn decodes_utf16_whole_and_byte_by_byte() {
        let input = "\u{feff}a é 😀\n";
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16: Vec<u8> = input.encode_utf16().flat_map(bytes).collect();
            assert_eq!(to_utf8(&utf16, 0).unwrap(), "a é 😀\n".as_bytes());
            let mut decoder = Decoder::default();
            let mut decoded = Vec::new();
            utf16.iter().for_each(|byte| decoder.push(&[*byte], &mut decoded).unwrap());
            decoder.finish(&mut decoded);
            assert_eq!(decoded, "a é 😀\n".as_bytes());
            // The last character is truncated.
            assert_eq!(
                to_utf8(&utf16[..utf16.len() - 1], 0).unwrap().last(),
                Some(&INVALID_UTF8_BYTE)
            );
        }
    }
}
