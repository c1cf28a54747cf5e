//! The wire format of frames and handshake messages.
//!
//! ```text
//! length u32 | crc32 u32 | version u8 | kind u8 | trace u8 | 0 u8 |
//! call u64 | remaining ms u32 | request u128 | body
//! ```
//! Integers are little-endian. The fields are:
//!
//! - `length`: the number of bytes that follow it.
//! - `crc32`: a checksum of everything that follows it.
//! - `trace`: the OpenTelemetry sampling flags, always 0 without the `otel` feature.
//! - `call`: matches a reply to its request on one connection.
//! - `remaining`: the time left until the deadline. It is relative, because clocks differ.
//! - `request`: the request ID, which is stable across retries and nodes. In a handshake, it
//!   carries the sender's [`HandshakeInfo`](super::HandshakeInfo). The `header` module lists its
//!   other uses.
//!
//! A frame with an invalid version, kind, length or checksum closes the connection, because the
//! rest of the stream cannot be trusted. Lengths are checked against a limit. Message bodies are
//! opaque, and share the read buffer without copying.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{Lane, Message};
use crate::config::PAYLOAD_BYTES_MAX;

/// The frame format version.
pub(crate) const VERSION: u8 = 1;

/// Maximum frame size: twice the largest payload, to allow for the overhead of a batch of entries.
pub(crate) const FRAME_BYTES_MAX: usize = 2 * PAYLOAD_BYTES_MAX;

/// Longest frame before the handshake is done.
pub(crate) const HELLO_BYTES_MAX: usize = 1 << 12;

const LENGTH_BYTES: usize = 4;
/// The header bytes included in `length`.
pub(crate) const HEADER_BYTES: usize = 36;
const CRC_BYTES: usize = 4;

/// The type of a message. The discriminants are part of the wire format and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    /// Opens the handshake, identifying the caller and the intended node.
    Hello = 1,
    /// The handshake succeeded.
    Welcome = 2,
    /// The handshake failed; the body is the reason, as text.
    Refused = 3,
    /// The reply to a request.
    Reply = 4,
    /// Log entries or a heartbeat.
    Append = 10,
    /// A request for a vote.
    Vote = 11,
    /// A pre-vote request, which checks whether a vote would be granted.
    PreVote = 12,
    /// A snapshot chunk.
    Snapshot = 13,
    /// A leadership transfer.
    Transfer = 14,
    /// A request for the index that a linearizable read must wait for.
    ReadIndex = 15,
    /// A request for a node's identity and whether it has ever joined a cluster.
    Probe = 16,
    /// An admin operation, such as a membership change. Forwarded and batched commands also use
    /// this kind.
    Admin = 17,
    /// Replication between nodes in eventual mode.
    Sync = 18,
    /// A command.
    Propose = 30,
    /// A linearizable query.
    Read = 31,
    /// A possibly stale query of the node's local state.
    ReadLocal = 32,
    /// A status request.
    Status = 33,
    /// In eventual mode, a query of the final state, which excludes writes that may be reordered.
    ReadStable = 34,
    /// In eventual mode, a command that must be ordered after everything the client has observed.
    ProposeAfter = 35,
    /// In eventual mode, a query that must reflect everything the client has observed.
    ReadAfter = 36,
}

impl Kind {
    /// All message kinds.
    pub const ALL: [Kind; 20] = [
        Kind::Hello,
        Kind::Welcome,
        Kind::Refused,
        Kind::Reply,
        Kind::Append,
        Kind::Vote,
        Kind::PreVote,
        Kind::Snapshot,
        Kind::Transfer,
        Kind::ReadIndex,
        Kind::Probe,
        Kind::Admin,
        Kind::Sync,
        Kind::Propose,
        Kind::Read,
        Kind::ReadLocal,
        Kind::Status,
        Kind::ReadStable,
        Kind::ProposeAfter,
        Kind::ReadAfter,
    ];

    /// Whether a request of this kind can contain a command. Forwarded proposals, batches and
    /// writes that return a [`Receipt`](crate::Receipt) travel as `Admin`.
    pub(crate) fn may_carry_command(self) -> bool {
        matches!(self, Kind::Propose | Kind::ProposeAfter | Kind::Admin)
    }

    /// The metric label.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Hello => "hello",
            Kind::Welcome => "welcome",
            Kind::Refused => "refused",
            Kind::Reply => "reply",
            Kind::Append => "append",
            Kind::Vote => "vote",
            Kind::PreVote => "pre_vote",
            Kind::Snapshot => "snapshot",
            Kind::Transfer => "transfer",
            Kind::ReadIndex => "read_index",
            Kind::Probe => "probe",
            Kind::Admin => "admin",
            Kind::Sync => "sync",
            Kind::Propose => "propose",
            Kind::Read => "read",
            Kind::ReadLocal => "read_local",
            Kind::Status => "status",
            Kind::ReadStable => "read_stable",
            Kind::ProposeAfter => "propose_after",
            Kind::ReadAfter => "read_after",
        }
    }

    fn from_byte(byte: u8) -> Option<Kind> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// A message with its call ID and timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    /// Matches a reply to its request on one connection.
    pub(crate) call_id: u64,
    /// The time left until the caller's deadline. Zero in replies and handshakes.
    pub(crate) remaining: Duration,
    pub(crate) message: Message,
}

/// An error in decoding a frame.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("a frame of {found} bytes exceeds the limit of {limit} bytes")]
    Length { found: usize, limit: usize },
    #[error("unsupported protocol version {found}; this sixbells build uses version {VERSION}")]
    Version { found: u8 },
    #[error("unknown kind of message {0}")]
    Kind(u8),
    #[error("checksum does not match")]
    Crc,
}

/// Appends a frame to `out`.
pub(crate) fn write_frame(frame: &Frame, out: &mut Vec<u8>) {
    let start = out.len();
    write_header_with_zero_crc(frame, out);
    out.extend_from_slice(&frame.message.body);
    let (crc, covered) = out[start + LENGTH_BYTES..].split_at_mut(CRC_BYTES);
    crc.copy_from_slice(&crc32fast::hash(covered).to_le_bytes());
}

/// Appends a frame without its body to `out`. The caller must send the body right after it.
pub(crate) fn write_header(frame: &Frame, out: &mut Vec<u8>) {
    let start = out.len();
    write_header_with_zero_crc(frame, out);
    let (crc, covered) = out[start + LENGTH_BYTES..].split_at_mut(CRC_BYTES);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(covered);
    hasher.update(&frame.message.body);
    crc.copy_from_slice(&hasher.finalize().to_le_bytes());
}

/// Appends a frame's length and header, with zeros in place of the checksum.
fn write_header_with_zero_crc(Frame { call_id, remaining, message }: &Frame, out: &mut Vec<u8>) {
    let length = u32::try_from(HEADER_BYTES + message.body.len()).unwrap_or(u32::MAX);
    #[cfg(feature = "otel")]
    let trace = crate::telemetry::otel::flags(message.request);
    #[cfg(not(feature = "otel"))]
    let trace = 0;
    let remaining = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);

    let mut header = [0; LENGTH_BYTES + HEADER_BYTES];
    let mut fields = &mut header[..];
    fields.put_u32_le(length);
    fields.put_slice(&[0; CRC_BYTES]);
    fields.put_slice(&[VERSION, message.kind as u8, trace, 0]);
    fields.put_u64_le(*call_id);
    fields.put_u32_le(remaining);
    fields.put_u128_le(message.request);
    out.extend_from_slice(&header);
}

/// Returns how many bytes of the first frame in `input` have not arrived yet, or 0 if its length is
/// not known. The result comes from the peer, so it must not be trusted.
pub(crate) fn missing_bytes(input: &[u8]) -> usize {
    let Some(length) = input.first_chunk::<LENGTH_BYTES>() else { return 0 };
    (u32::from_le_bytes(*length) as usize).saturating_sub(input.len() - LENGTH_BYTES)
}

/// Takes the next whole frame from the front of `input`; `None` if more bytes are needed.
pub(crate) fn read_frame(input: &mut BytesMut, limit: usize) -> Result<Option<Frame>, FrameError> {
    let Some(length) = input.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if !(HEADER_BYTES..=limit).contains(&length) {
        return Err(FrameError::Length { found: length, limit });
    }
    if let Some(&version) = input.get(LENGTH_BYTES + CRC_BYTES)
        && version != VERSION
    {
        return Err(FrameError::Version { found: version });
    }
    if input.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    let mut framed = input.split_to(LENGTH_BYTES + length).freeze();
    framed.advance(LENGTH_BYTES);
    let crc = framed.get_u32_le();
    if crc32fast::hash(&framed) != crc {
        return Err(FrameError::Crc);
    }
    parse(framed).map(Some)
}

/// Parses the part of a frame after the checksum.
fn parse(mut framed: Bytes) -> Result<Frame, FrameError> {
    // The first four bytes are the version, the kind, the trace flags and a reserved byte.
    let kind = Kind::from_byte(framed[1]).ok_or(FrameError::Kind(framed[1]))?;
    #[cfg(feature = "otel")]
    let trace = framed[2];
    let mut fields = &framed[4..HEADER_BYTES - CRC_BYTES];
    let call_id = fields.get_u64_le();
    let remaining = Duration::from_millis(u64::from(fields.get_u32_le()));
    let request = fields.get_u128_le();
    framed.advance(HEADER_BYTES - CRC_BYTES);
    #[cfg(feature = "otel")]
    crate::telemetry::otel::on_frame_received(request, trace);
    Ok(Frame { call_id, remaining, message: Message { kind, request, body: framed } })
}

/// An oversized frame whose bytes are checksummed and discarded as they arrive.
#[derive(Debug)]
pub(crate) struct SkippedFrame {
    header: Bytes,
    remaining_bytes: usize,
    expected_crc: u32,
    hasher: crc32fast::Hasher,
}

impl SkippedFrame {
    /// Starts skipping the frame at the front of `input`, once its header has arrived.
    pub(crate) fn begin(input: &mut BytesMut) -> Option<Self> {
        if input.len() < LENGTH_BYTES + HEADER_BYTES {
            return None;
        }
        let remaining = (input.get_u32_le() as usize).saturating_sub(CRC_BYTES);
        let crc = input.get_u32_le();
        let header = Bytes::copy_from_slice(&input[..HEADER_BYTES - CRC_BYTES]);
        Some(Self {
            header,
            remaining_bytes: remaining,
            expected_crc: crc,
            hasher: crc32fast::Hasher::new(),
        })
    }

    /// Discards the frame's buffered bytes. Returns the frame without its body once it is complete.
    pub(crate) fn discard(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let arrived = input.len().min(self.remaining_bytes);
        self.hasher.update(&input[..arrived]);
        input.advance(arrived);
        self.remaining_bytes -= arrived;
        match self.remaining_bytes {
            0 if self.hasher.clone().finalize() != self.expected_crc => Err(FrameError::Crc),
            0 => parse(self.header.clone()).map(Some),
            _ => Ok(None),
        }
    }
}

/// The first message on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The expected cluster name.
    pub(crate) cluster_name: String,
    /// The calling node; `None` for a client.
    pub(crate) from: Option<u64>,
    /// The expected node ID, or `None` for any.
    pub(crate) node_id: Option<u64>,
    /// The expected ID of the node's data directory, or `None` for any.
    pub(crate) disk_id: Option<u64>,
    /// The connection's traffic class, as a [`Lane`] discriminant.
    pub(crate) lane: u8,
}

/// The response to [`Hello`] if the right node was reached, with its node ID and disk ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) node_id: u64,
    pub(crate) disk_id: u64,
}

impl Lane {
    pub(crate) fn to_byte(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Lane> {
        [Lane::Control, Lane::Log, Lane::Snapshot, Lane::Client]
            .into_iter()
            .find(|lane| *lane as u8 == byte)
    }
}

/// Creates a protocol message without a request ID.
pub(crate) fn message_without_request_id(kind: Kind, body: impl Into<Bytes>) -> Message {
    Message { kind, request: 0, body: body.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(body: &'static [u8]) -> Frame {
        let message = Message { kind: Kind::Propose, request: 5, body: Bytes::from_static(body) };
        Frame { call_id: 9, remaining: Duration::from_millis(1_500), message }
    }

    fn bytes(frame: &Frame) -> Vec<u8> {
        let mut out = Vec::new();
        write_frame(frame, &mut out);
        out
    }

    #[test]
    fn frames_follow_each_other_and_may_arrive_in_pieces() {
        let stream = [bytes(&frame(b"one")), bytes(&frame(b""))].concat();
        let (mut input, mut found) = (BytesMut::new(), Vec::new());
        for byte in stream {
            input.extend_from_slice(&[byte]);
            found.extend(read_frame(&mut input, 100).unwrap());
        }
        assert_eq!(found, [frame(b"one"), frame(b"")]);
    }

    /// Different builds exchange these bytes, so they may change only with `VERSION`.
    #[test]
    fn golden_bytes() {
        let mut expected = vec![37, 0, 0, 0];
        expected.extend(0x0d10_f194_u32.to_le_bytes());
        expected.extend([1, 30, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 220, 5, 0, 0]);
        expected.extend([5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, b'x']);
        assert_eq!(bytes(&frame(b"x")), expected);
    }

    #[test]
    fn bit_flip_never_yields_a_frame() {
        let good = bytes(&frame(b"body"));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let read = read_frame(&mut BytesMut::from(&bad[..]), 1 << 10);
            assert!(!matches!(read, Ok(Some(_))), "bit {bit}");
        }
    }

    /// An oversized frame is skipped without buffering it, and the next frame is still readable.
    #[test]
    fn oversized_frame_is_skipped() {
        let (long, next) = (bytes(&frame(&[7; 1_000])), bytes(&frame(b"next")));
        let mut input = BytesMut::from(&long[..100]);
        let error = read_frame(&mut input, 500).unwrap_err();
        assert_eq!(error, FrameError::Length { found: long.len() - LENGTH_BYTES, limit: 500 });
        let mut skipped = SkippedFrame::begin(&mut input).unwrap();
        assert_eq!((skipped.discard(&mut input), input.len()), (Ok(None), 0));
        input.extend_from_slice(&long[100..]);
        input.extend_from_slice(&next);
        assert_eq!(skipped.discard(&mut input), Ok(Some(frame(b""))));
        assert_eq!(read_frame(&mut input, 500), Ok(Some(frame(b"next"))));
        let mut bad = BytesMut::from(&long[..]);
        bad[999] ^= 1;
        assert_eq!(SkippedFrame::begin(&mut bad).unwrap().discard(&mut bad), Err(FrameError::Crc));
    }

    #[test]
    fn oversized_length_is_rejected_before_allocation() {
        let mut input = BytesMut::from(&u32::MAX.to_le_bytes()[..]);
        let error = read_frame(&mut input, 1 << 20).unwrap_err();
        assert_eq!(error, FrameError::Length { found: u32::MAX as usize, limit: 1 << 20 });
    }
}
