//! The storage format of the sled engine: slots of entries, and the [`SledMeta`] record.
//!
//! A slot is a checksummed run of consecutive entries. All integers are little-endian:
//!
//! ```text
//! checksum u32 | body length u64 | (term u64 | index u64 | length u64 | payload)*
//! ```
//!
//! The checksum covers the body and the first entry's index, so a slot stored under the wrong key
//! is rejected.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{LogState, Record, Vote, state::LogOp};
use crate::types::ids::LogId;

/// The size of the checksum and length fields.
pub(crate) const HEADER_BYTES: usize = 12;

/// The log state, and the values needed to verify the slots.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SledMeta {
    /// The number of atomic batches committed so far.
    pub(crate) batch_seq: u64,
    /// The XOR of all slot checksums.
    pub(crate) checksum_xor: u32,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

impl SledMeta {
    pub(crate) fn state(&self) -> LogState {
        let SledMeta { vote, committed, purged, last, .. } = *self;
        LogState { vote, committed, purged, last }
    }

    pub(crate) fn apply(&mut self, op: &LogOp) {
        let mut state = self.state();
        state.apply(op);
        let LogState { vote, committed, purged, last } = state;
        *self = SledMeta { vote, committed, purged, last, ..*self };
    }
}

/// Encodes a slot, and returns its checksum and bytes.
pub(crate) fn encode_slot(records: &[Record]) -> (u32, Bytes) {
    let mut encoded = BytesMut::zeroed(HEADER_BYTES);
    for Record { id, payload } in records {
        encoded.put_u64_le(id.term);
        encoded.put_u64_le(id.index);
        encoded.put_u64_le(payload.len() as u64);
        encoded.extend_from_slice(payload);
    }
    let crc =
        checksum(records.first().map_or(0, |record| record.id.index), &encoded[HEADER_BYTES..]);
    let length = (encoded.len() - HEADER_BYTES) as u64;
    encoded[..4].copy_from_slice(&crc.to_le_bytes());
    encoded[4..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    (crc, encoded.freeze())
}

/// Returns whether more bytes are needed to complete the slot.
pub(crate) fn is_incomplete(mut encoded: &[u8]) -> bool {
    let Ok(_) = encoded.try_get_u32_le() else { return true };
    let Ok(length) = encoded.try_get_u64_le() else { return true };
    (encoded.len() as u64) < length
}

/// Verifies and decodes the slot that starts at index `first_index`. Returns its checksum and
/// entries.
pub(crate) fn decode_slot(
    first_index: u64,
    mut encoded: Bytes,
) -> Result<(u32, Vec<Record>), &'static str> {
    let header = encoded.try_get_u32_le().and_then(|crc| Ok((crc, encoded.try_get_u64_le()?)));
    let Ok((crc, length)) = header else { return Err("has no header") };
    if encoded.len() as u64 != length || checksum(first_index, &encoded) != crc {
        return Err("does not match its checksum");
    }
    let mut records = Vec::new();
    while !encoded.is_empty() {
        records.push(decode_record(&mut encoded).ok_or("cannot be decoded")?);
    }
    if records.first().is_none_or(|record| record.id.index != first_index) {
        return Err("does not begin with the expected entry");
    }
    Ok((crc, records))
}

fn decode_record(bytes: &mut Bytes) -> Option<Record> {
    let term = bytes.try_get_u64_le().ok()?;
    let index = bytes.try_get_u64_le().ok()?;
    let length = usize::try_from(bytes.try_get_u64_le().ok()?).ok()?;
    let payload = (length <= bytes.len()).then(|| bytes.split_to(length))?;
    Some(Record { id: LogId { term, index }, payload })
}

pub(crate) fn checksum(first_index: u64, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&first_index.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_corrupt_or_truncated_slot() {
        let record = |index, payload: &'static [u8]| Record {
            id: LogId { term: 3, index },
            payload: Bytes::from_static(payload),
        };
        let records = [record(7, b"one"), record(8, b""), record(9, b"three")];
        let (crc, bytes) = encode_slot(&records);
        assert_eq!(decode_slot(7, bytes.clone()), Ok((crc, records.to_vec())));
        assert!(decode_slot(8, bytes.clone()).is_err(), "accepted a slot under the wrong key");
        for i in 0..bytes.len() {
            assert!(is_incomplete(&bytes[..i]));
            assert!(decode_slot(7, bytes.slice(..i)).is_err());
            let mut flipped = bytes.to_vec();
            flipped[i] ^= 1 << (i % 8);
            assert!(decode_slot(7, flipped.into()).is_err(), "bit {} of byte {i}", i % 8);
        }
    }
}
