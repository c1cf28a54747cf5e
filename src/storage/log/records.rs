//! The record format of the write-ahead log, and its replay at startup.
//!
//! The log is a single stream of records that spans all segments. Each record has this layout, with
//! little-endian integers:
//!
//! | Bytes | Field |
//! |---|---|
//! | 4 | CRC-32 of the record's position (8 bytes) and the rest of the record |
//! | 4 | Length of the body |
//! | 8 | Position up to which the log was durable when the record was written |
//! | 1 | Record type ([`RecordType`]), never 0 |
//! | n | Body |
//! | 1 | [`END_MARKER`], which reads as zero if the record was only partly written |
//!
//! The checksum covers the position, so a misplaced or stale record fails to decode. A header is
//! never all zeros, which distinguishes it from preallocated space. Decoding borrows from its
//! input, so a corrupt length cannot cause a huge allocation.
//!
//! The durable position lets the replay tell corruption from a torn write: an invalid record cannot
//! be torn if a later record states that it had already been fsynced.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{LogState, Record, Vote, state::LogOp};
use crate::{
    encoding::codec,
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    types::ids::LogId,
};

/// The size of a record's header.
pub(crate) const HEADER_BYTES: u32 = 17;
/// The size of the header plus the end marker.
const FRAMING_BYTES: u32 = HEADER_BYTES + 1;
/// The last byte of every record. A single bit flip cannot turn it into zero.
const END_MARKER: u8 = 0xa5;
/// The size of the term and index that precede an entry's payload.
const LOG_ID_BYTES: u32 = 16;
/// An upper bound on positions, which keeps position arithmetic from overflowing.
const POSITION_MAX: u64 = 1 << 62;
/// An upper bound on the size of any record other than an entry.
pub(crate) const NON_ENTRY_BYTES_MAX: u64 = 256;

/// The type tag in a record's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordType {
    /// The first record of each segment. It holds the segment's position and the log state.
    Checkpoint = 1,
    /// A log entry: term, index and payload.
    Entry = 2,
    /// A [`LogChange`].
    Change = 3,
}

/// A change to the log state other than an append.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum LogChange {
    Vote(Vote),
    Committed(LogId),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
}

/// The contents of a record, without an entry's payload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum WalRecord {
    Checkpoint(LogState),
    Entry(LogId),
    Change(LogChange),
}

impl WalRecord {
    /// Applies the record to `state`.
    pub(crate) fn apply_to(&self, state: &mut LogState) {
        match self {
            WalRecord::Checkpoint(checkpoint) => *state = *checkpoint,
            WalRecord::Entry(id) => state.last = Some(*id),
            WalRecord::Change(LogChange::Vote(vote)) => state.vote = Some(*vote),
            WalRecord::Change(LogChange::Committed(committed)) => {
                state.committed = Some(*committed);
            }
            WalRecord::Change(LogChange::TruncateAfter(last)) => {
                state.apply(&LogOp::TruncateAfter(*last));
            }
            WalRecord::Change(LogChange::Purge(upto)) => {
                state.apply(&LogOp::Purge(*upto));
            }
        }
    }
}

/// A record's location in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub(crate) position: u64,
    /// The record's total size, including its framing.
    pub(crate) length: u32,
}

impl RecordLocation {
    /// Returns the position of the next record.
    pub(crate) fn end(&self) -> u64 {
        self.position + u64::from(self.length)
    }

    /// Returns the payload size, assuming that the record is an entry.
    pub(crate) fn payload_bytes(&self) -> u64 {
        u64::from(self.length.saturating_sub(FRAMING_BYTES + LOG_ID_BYTES))
    }
}

/// A decoded and verified record.
#[derive(Debug, PartialEq)]
pub(crate) struct DecodedRecord {
    pub(crate) record: WalRecord,
    /// The position up to which the log was durable when the record was written.
    pub(crate) durable_position: u64,
    pub(crate) location: RecordLocation,
}

/// Encodes consecutive records into a buffer.
#[derive(Debug)]
pub(crate) struct RecordEncoder<'a> {
    pub(crate) out: &'a mut Vec<u8>,
    /// The position of the next record.
    pub(crate) position: u64,
    /// The position up to which the log has been fsynced, which is stored in each header.
    pub(crate) durable_position: u64,
}

impl RecordEncoder<'_> {
    pub(crate) fn checkpoint(&mut self, state: &LogState) -> RecordLocation {
        let start = self.position;
        self.record(RecordType::Checkpoint, |out| {
            out.extend_from_slice(&start.to_le_bytes());
            codec::encode_into(state, out);
        })
    }

    pub(crate) fn entry(&mut self, Record { id, payload }: &Record) -> RecordLocation {
        self.record(RecordType::Entry, |out| {
            out.extend_from_slice(&id.term.to_le_bytes());
            out.extend_from_slice(&id.index.to_le_bytes());
            out.extend_from_slice(payload);
        })
    }

    pub(crate) fn change(&mut self, change: &LogChange) -> RecordLocation {
        self.record(RecordType::Change, |out| codec::encode_into(change, out))
    }

    /// Appends one record, framing the body that `write_body` produces.
    fn record(
        &mut self,
        kind: RecordType,
        write_body: impl FnOnce(&mut Vec<u8>),
    ) -> RecordLocation {
        let position = self.position;
        let start = self.out.len();
        // Reserve space for the checksum and the length.
        self.out.extend_from_slice(&[0; 8]);
        self.out.extend_from_slice(&self.durable_position.to_le_bytes());
        self.out.push(kind as u8);
        write_body(self.out);
        self.out.push(END_MARKER);
        let record = &mut self.out[start..];
        let length = u32::try_from(record.len() - FRAMING_BYTES as usize)
            .expect("invariant: a command is at most 16 MiB, and a batch not much more");
        record[4..8].copy_from_slice(&length.to_le_bytes());
        let crc = checksum(position, &record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
        self.position += record.len() as u64;
        RecordLocation { position, length: length + FRAMING_BYTES }
    }
}

/// Returns the encoded size of an entry.
pub(crate) fn encoded_len(record: &Record) -> u64 {
    u64::from(FRAMING_BYTES + LOG_ID_BYTES) + record.payload.len() as u64
}

/// Computes a record's checksum. `rest` is the record after its 4-byte checksum field.
pub(crate) fn checksum(position: u64, rest: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&position.to_le_bytes());
    crc.update(rest);
    crc.finalize()
}

/// The fields of a record whose checksum has not been verified.
struct RawRecord<'a> {
    crc: u32,
    durable_position: u64,
    kind: u8,
    body: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// Splits a record into its fields. An error includes the record's declared size if the header
    /// is plausible.
    fn parse(bytes: &'a [u8]) -> Result<Self, (&'static str, Option<usize>)> {
        let Some((header, rest)) = bytes.split_first_chunk::<{ HEADER_BYTES as usize }>() else {
            return Err(("the file ends in the middle of a record header", None));
        };
        // The header has the checksum at offset 0, the body length at 4, the durable position at 8
        // and the record type at 16.
        let read_u32 = |offset: usize| u32::from_le_bytes([0, 1, 2, 3].map(|i| header[offset + i]));
        let durable_position = u64::from(read_u32(8)) | u64::from(read_u32(12)) << 32;
        let length = read_u32(4) as usize;
        let kind = header[16];
        if ![RecordType::Checkpoint, RecordType::Entry, RecordType::Change]
            .iter()
            .any(|known| *known as u8 == kind)
        {
            return Err(("the data at this position is not a record", None));
        }
        let too_long =
            ("the record extends past the end of the file", Some(FRAMING_BYTES as usize + length));
        let (_end, body) = rest.get(..=length).and_then(<[u8]>::split_last).ok_or(too_long)?;
        Ok(Self { crc: read_u32(0), durable_position, kind, body })
    }

    fn length(&self) -> usize {
        FRAMING_BYTES as usize + self.body.len()
    }
}

/// Returns the declared size of the record at the start of `bytes`, if its header is plausible.
pub(crate) fn declared_len(bytes: &[u8]) -> Option<usize> {
    match RawRecord::parse(bytes) {
        Ok(raw) => Some(raw.length()),
        Err((_, length)) => length,
    }
}

/// Returns the length of the record at the start of `bytes` if its header claims that it was
/// written when the log was durable beyond `durable_position`. This is a cheap filter: only
/// [`decode`], which checksums that many bytes, can confirm the record.
pub(crate) fn plausible_record_len(
    bytes: &[u8],
    position: u64,
    durable_position: u64,
) -> Option<usize> {
    RawRecord::parse(bytes)
        .ok()
        .filter(|raw| (durable_position + 1..=position).contains(&raw.durable_position))
        .map(|raw| raw.length())
}

/// Returns a segment's start position from its leading checkpoint, without verifying it.
pub(crate) fn checkpoint_position(bytes: &[u8]) -> Option<u64> {
    let raw =
        RawRecord::parse(bytes).ok().filter(|raw| raw.kind == RecordType::Checkpoint as u8)?;
    raw.body.first_chunk().map(|start| u64::from_le_bytes(*start))
}

/// Decodes and verifies the record at the start of `bytes`, which were read from `position`.
pub(crate) fn decode(bytes: &[u8], position: u64) -> Result<DecodedRecord, String> {
    let raw = RawRecord::parse(bytes).map_err(|(reason, _)| reason)?;
    let length = raw.length();
    if position > POSITION_MAX {
        return Err("the log position is out of range".into());
    }
    // Do this cheap check before the checksum: after a torn record, replay tries every offset.
    if raw.durable_position > position {
        return Err("the record does not belong at this position".into());
    }
    // Injected bug: accept a record whose checksum does not match.
    if checksum(position, &bytes[4..length]) != raw.crc && !bug_injected(Bug::TornTail) {
        return Err("checksum does not match".into());
    }
    let record = decode_body(raw.kind, raw.body).map_err(|error| error.to_string())?;
    let length = u32::try_from(length).map_err(|error| error.to_string())?;
    Ok(DecodedRecord {
        record,
        durable_position: raw.durable_position,
        location: RecordLocation { position, length },
    })
}

fn decode_body(kind: u8, body: &[u8]) -> Result<WalRecord, codec::CodecError> {
    if kind == RecordType::Entry as u8 {
        let (id, _) = body.split_at((LOG_ID_BYTES as usize).min(body.len()));
        return codec::decode(id).map(WalRecord::Entry);
    }
    if kind == RecordType::Checkpoint as u8 {
        let (_start, state): (u64, LogState) = codec::decode(body)?;
        return Ok(WalRecord::Checkpoint(state));
    }
    codec::decode(body).map(WalRecord::Change)
}

/// Decodes `bytes`, which were read from `position`, as exactly one entry.
pub(crate) fn decode_entry(bytes: &Bytes, position: u64) -> Result<Record, String> {
    match decode(bytes, position)? {
        DecodedRecord { record: WalRecord::Entry(id), location, .. }
            if location.length as usize == bytes.len() =>
        {
            Ok(Record {
                id,
                payload: bytes.slice((HEADER_BYTES + LOG_ID_BYTES) as usize..bytes.len() - 1),
            })
        }
        other => Err(format!(
            "expected an entry of {} bytes, but the record has a different type or size. Details \
             for a bug report: {other:?}",
            bytes.len()
        )),
    }
}

/// Parses `bytes` as one entry, ignoring the header and checksum.
pub(super) fn unchecked_entry(bytes: &[u8]) -> Option<(LogId, &[u8])> {
    let (_end, body) = bytes.get(HEADER_BYTES as usize..)?.split_last()?;
    let (id, payload) = body.split_at_checked(LOG_ID_BYTES as usize)?;
    Some((codec::decode(id).ok()?, payload))
}

/// Reads the durable position from a header, without verifying it.
pub(super) fn unchecked_durable_position(bytes: &[u8]) -> Option<u64> {
    bytes.get(8..)?.first_chunk().map(|durable| u64::from_le_bytes(*durable))
}

/// Rebuilds the log state at startup, and checks that the records are consistent.
#[derive(Default)]
pub(crate) struct WalReplay {
    pub(crate) state: LogState,
    /// Whether any record has been replayed.
    has_started: bool,
    /// The first index of the entries that were replayed, which are contiguous from there on.
    pub(crate) first_index: u64,
    /// Whether the first checkpoint refers to unpurged entries in earlier segments.
    starts_mid_log: bool,
}

impl WalReplay {
    /// Replays one record. Fails if it cannot follow the records before it.
    pub(crate) fn apply(&mut self, record: &WalRecord) -> Result<(), String> {
        let state = self.state;
        match *record {
            WalRecord::Checkpoint(checkpoint) if !self.has_started => {
                self.first_index = checkpoint.next_index();
                self.starts_mid_log = checkpoint.last != checkpoint.purged;
            }
            WalRecord::Checkpoint(checkpoint) if checkpoint != state => {
                return Err(format!(
                    "a checkpoint does not match the records before it. Details for a bug \
                     report: expected {state:?}, found {checkpoint:?}"
                ));
            }
            WalRecord::Entry(id) => match state.last {
                Some(last) if last.index + 1 != id.index || last.term > id.term => {
                    return Err(format!("entries are out of sequence: {last} is followed by {id}"));
                }
                Some(_) => {}
                // An empty log that was never purged may start at any index.
                None => {
                    self.first_index = id.index;
                    self.starts_mid_log = false;
                }
            },
            WalRecord::Change(LogChange::TruncateAfter(last))
                if !state.may_truncate_after(last) =>
            {
                return Err(format!(
                    "the log contains an invalid truncation record. Details for a bug report: \
                     truncation after {last:?} in {state:?}"
                ));
            }
            WalRecord::Change(LogChange::Purge(upto)) if !state.may_purge(upto) => {
                return Err(format!(
                    "the log contains an invalid purge record. Details for a bug report: purge \
                     up to entry {upto} in {state:?}"
                ));
            }
            WalRecord::Checkpoint(_) | WalRecord::Change(_) => {}
        }

        record.apply_to(&mut self.state);
        // A truncation may have moved the end of the log below the first replayed entry.
        self.first_index = self.first_index.min(self.state.next_index());
        self.has_started = true;
        Ok(())
    }

    /// Returns an error message if unpurged entries are missing from the start of the log.
    pub(crate) fn missing_prefix(&self) -> Option<String> {
        let missing = match self.state.purged {
            Some(_) => self.first_index > self.state.first_index(),
            None => self.starts_mid_log && self.state.last.is_some(),
        };
        let from = self.state.first_index();
        let to = self.first_index;
        missing.then(|| format!("entries {from}..{to} are missing before this file"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write<T>(put: impl FnOnce(&mut RecordEncoder<'_>) -> T) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut RecordEncoder { out: &mut out, position: 1000, durable_position: 900 });
        out
    }

    /// These bytes may change only together with the version in the format file.
    #[test]
    fn golden_bytes() {
        let id = LogId { term: 2, index: 3 };
        let record = Record { id, payload: Bytes::from_static(b"ab") };
        let bytes = write(|writer| writer.entry(&record));
        let expected = [
            [0x64, 0x79, 0xe2, 0x08].as_slice(),
            &[18, 0, 0, 0],
            &[0x84, 3, 0, 0, 0, 0, 0, 0],
            &[2],
            &[2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0],
            b"ab",
            &[0xa5],
        ];
        assert_eq!(bytes, expected.concat());
        assert_eq!(decode_entry(&bytes.into(), 1000).unwrap(), record);
        let change = write(|writer| writer.change(&LogChange::Purge(id)));
        let body = [3, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(change[17..], [&body[..], &[0xa5]].concat());
    }

    #[test]
    fn records_round_trip() {
        let id = LogId { term: 2, index: 3 };
        let vote = Vote { term: 9, voted_for: 1, committed: true };
        let state =
            LogState { vote: Some(vote), committed: Some(id), purged: None, last: Some(id) };
        let changes = [
            LogChange::Vote(vote),
            LogChange::Committed(id),
            LogChange::TruncateAfter(None),
            LogChange::Purge(id),
        ];
        let bytes = write(|writer| {
            writer.checkpoint(&state);
            changes.map(|change| writer.change(&change))
        });
        assert_eq!(checkpoint_position(&bytes), Some(1000));
        let (mut offset, mut records) = (0, Vec::new());
        while offset < bytes.len() {
            let decoded = decode(&bytes[offset..], 1000 + offset as u64).unwrap();
            assert_eq!(decoded.durable_position, 900);
            offset += decoded.location.length as usize;
            records.push(decoded.record);
        }
        let expected =
            [WalRecord::Checkpoint(state)].into_iter().chain(changes.map(WalRecord::Change));
        assert!(records.iter().copied().eq(expected), "{records:?}");
    }

    /// A record that was misplaced, or left over in a recycled segment, must not decode.
    #[test]
    fn rejects_misplaced_or_corrupt_record() {
        let bytes = write(|writer| writer.change(&LogChange::TruncateAfter(None)));
        assert!(decode(&bytes, 1000).is_ok());
        assert!(decode(&bytes, 1001).is_err());
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes, 1000).is_err(), "bit {bit}");
        }
        assert!(decode(&[0; 64], 0).is_err());
        (0..bytes.len()).for_each(|length| assert!(decode(&bytes[..length], 1000).is_err()));
    }
}
