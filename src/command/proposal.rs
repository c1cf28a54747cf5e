//! The wire and log format of a proposal: an opaque application command, or an internal request
//! such as opening a session. Its [`ProposalKind`] gives the kind, and identifies a command across
//! retries.
//!
//! The command is encoded once by its sender, and those bytes pass unchanged through the network
//! and the log to the state machine. The header may change until the proposal is logged. The node
//! that the client contacts sets the client name ([`Proposal::with_client`]), and the proposing
//! node sets the limits ([`Proposal::with_limits`], [`Proposal::with_key_retention`]).
//!
//! ```text
//! format u8 | kind u8 | request ID u128 | a u64 | b u64 | c u64 | key | client | command
//!
//! kind              a              b             c
//! open session      max sessions
//! session command   session ID     sequence      floor
//! keyed command     max keys       key length    key retention
//! cluster version   encoding       app version
//! leader task       term
//! HLC offset        milliseconds
//! learner           node ID
//! ```
//!
//! Integers are little-endian. The key retention ([`KeyRetention`]) is 0 until all members support
//! it. The top four bits of the kind byte are the flags [`FLAG_CLIENT_NAME`],
//! [`FLAG_REJECT_REUSE`], [`FLAG_REOPEN_SESSION`] and [`FLAG_KNOWN_RETRY`].
//!
//! See [`client_session`](super::client_session) for a session's floor. HLC is eventual mode's
//! hybrid logical clock.
//!
//! # Invariants
//!
//! - All external input goes through [`Proposal::from_bytes`], so a `Proposal` is always well
//!   formed. The state machine may still be unable to decode the command.
//! - The session table's limits are part of the log, so nodes with different configurations still
//!   compute the same table.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{key_expiry::KeyRetention, version::ClusterVersion};
use crate::{
    config::Config,
    encoding::codec::{CodecError, FORMAT_VERSION},
    types::ids::RequestId,
};

/// The size of the fixed header: format (1), kind (1), request ID (16) and three words (24).
const HEADER_BYTES: usize = 42;
const KIND_OPEN_SESSION: u8 = 0;
const KIND_SESSION: u8 = 1;
const KIND_KEYED: u8 = 2;
// Kind 3 is a batch of proposals; see `batch`.
const KIND_SET_VERSION: u8 = 4;
// Kind 5 is a batch that also carries the cluster time.
const KIND_LEADER_TASK: u8 = 6;
const KIND_HLC_OFFSET: u8 = 7;
const KIND_LEARNER: u8 = 8;
/// Flag: a client name follows the key, prefixed by a one-byte length. Names come from TLS
/// certificates, and every build that supports those can read this flag.
const FLAG_CLIENT_NAME: u8 = 0x80;
/// Flag: reject a keyed command if its key was used by a different command. This affects only the
/// response, so the flag is never logged.
const FLAG_REJECT_REUSE: u8 = 0x40;
/// Flag: a session command reopens its session if that was evicted. Only the accepting node in
/// eventual mode sets it, once all members support protocol version 20.
const FLAG_REOPEN_SESSION: u8 = 0x20;
/// Flag: the accepting node had seen this session command, so it must not be applied even if its
/// session has forgotten it since. That node sets either this flag or [`FLAG_REOPEN_SESSION`].
const FLAG_KNOWN_RETRY: u8 = 0x10;

/// An idempotency key chosen by the application.
#[derive(Clone, Debug)]
pub(crate) struct IdempotencyKey {
    pub(crate) bytes: Bytes,
    /// Whether to reject the command if the key was used by a different one.
    pub(crate) rejects_reuse: bool,
}

impl IdempotencyKey {
    /// Builds the proposal that submits `command` under this key.
    pub(crate) fn proposal(
        &self,
        request_id: RequestId,
        keys_max: u64,
        command: &[u8],
    ) -> Proposal {
        let kind = ProposalKind::Keyed { key: &self.bytes, keys_max };
        Proposal::new(request_id, kind, command).with_reject_reuse(self.rejects_reuse)
    }
}

/// A proposal's kind and, for a command, the identity by which retries are recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalKind<'a> {
    /// Opens a session and returns its ID. The table retains `sessions_max` sessions.
    OpenSession { sessions_max: u64 },
    /// A command in a session. The client will not retry any sequence number below `retry_floor`.
    Session { session_id: u64, sequence: u64, retry_floor: u64 },
    /// A command with an idempotency key. The table retains `keys_max` keys.
    Keyed { key: &'a [u8], keys_max: u64 },
    /// Sets the cluster version.
    SetVersion(ClusterVersion),
    /// Starts a leader task in `term`, and returns its fencing token.
    StartLeaderTask { term: u64 },
    /// Sets how far eventual mode's hybrid logical clock runs ahead of the wall clock.
    SetHlcOffset { offset_ms: u64 },
    /// Marks a node as a permanent learner: a reader that is not awaiting promotion.
    MarkLearner { node_id: u64 },
}

/// A well-formed proposal. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(Bytes);

impl Proposal {
    pub(crate) fn new(request_id: RequestId, kind: ProposalKind<'_>, command: &[u8]) -> Self {
        Self::encode(None, request_id, kind, command)
    }

    fn encode(
        client: Option<&str>,
        request_id: RequestId,
        kind: ProposalKind<'_>,
        command: &[u8],
    ) -> Self {
        let (kind_code, a, b, c, key): (u8, u64, u64, u64, &[u8]) = match kind {
            ProposalKind::OpenSession { sessions_max } => {
                (KIND_OPEN_SESSION, sessions_max, 0, 0, &[])
            }
            ProposalKind::Session { session_id: session, sequence, retry_floor } => {
                (KIND_SESSION, session, sequence, retry_floor, &[])
            }
            ProposalKind::Keyed { key, keys_max } => {
                (KIND_KEYED, keys_max, key.len() as u64, 0, key)
            }
            ProposalKind::SetVersion(version) => {
                let (encoding, app_version) = version.to_words();
                (KIND_SET_VERSION, encoding, app_version, 0, &[])
            }
            ProposalKind::StartLeaderTask { term } => (KIND_LEADER_TASK, term, 0, 0, &[]),
            ProposalKind::SetHlcOffset { offset_ms: ms } => (KIND_HLC_OFFSET, ms, 0, 0, &[]),
            ProposalKind::MarkLearner { node_id: node } => (KIND_LEARNER, node, 0, 0, &[]),
        };

        // Overlong names are already rejected when the client connects.
        let client_field = client.and_then(|name| Some((u8::try_from(name.len()).ok()?, name)));
        let prefix_len = HEADER_BYTES + key.len() + client.map_or(0, |name| 1 + name.len());

        let mut bytes = Vec::with_capacity(prefix_len + command.len());
        bytes.extend_from_slice(&[
            FORMAT_VERSION,
            if client_field.is_some() { kind_code | FLAG_CLIENT_NAME } else { kind_code },
        ]);
        bytes.extend_from_slice(&request_id.to_le_bytes());
        for word in [a, b, c] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(key);
        if let Some((length, name)) = client_field {
            bytes.push(length);
            bytes.extend_from_slice(name.as_bytes());
        }
        bytes.extend_from_slice(command);
        Self(bytes.into())
    }

    /// Validates untrusted bytes as a proposal.
    pub(crate) fn from_bytes(bytes: Bytes) -> Result<Self, CodecError> {
        Self::validate(&bytes)?;
        Ok(Self(bytes))
    }

    /// Checks that `bytes` are a well-formed proposal.
    pub(crate) fn validate(bytes: &[u8]) -> Result<(), CodecError> {
        let malformed = |reason: &str| CodecError::Malformed {
            expected: "proposal",
            reason: reason.to_owned(),
        };

        match bytes.first() {
            Some(&FORMAT_VERSION) => {}
            Some(&found) => return Err(CodecError::Format { found }),
            None => return Err(malformed("no bytes")),
        }
        if bytes.len() < HEADER_BYTES {
            return Err(malformed("the data is shorter than its header"));
        }

        match kind_byte(bytes) {
            kind if kind != KIND_KEYED && Self::has_reject_reuse_flag(bytes) => {
                return Err(malformed("the check flag is set without an idempotency key"));
            }
            kind if kind != KIND_SESSION
                && bytes[1] & (FLAG_REOPEN_SESSION | FLAG_KNOWN_RETRY) != 0 =>
            {
                return Err(malformed("a session's flag is set without a session"));
            }
            KIND_OPEN_SESSION | KIND_SESSION | KIND_LEADER_TASK | KIND_HLC_OFFSET
            | KIND_LEARNER => {}
            KIND_KEYED if key_len(bytes) > Config::KEY_BYTES_MAX => {
                return Err(malformed("key too long"));
            }
            KIND_KEYED if HEADER_BYTES + key_len(bytes) > bytes.len() => {
                return Err(malformed("the proposal is shorter than its key"));
            }
            KIND_KEYED => {}
            KIND_SET_VERSION if decode_version(bytes).is_some() => {}
            kind => return Err(malformed(&format!("unknown kind {kind}"))),
        }

        match client_name(bytes) {
            ClientName::Absent => Ok(()),
            ClientName::Present(name) if str::from_utf8(name).is_ok() => Ok(()),
            ClientName::Present(_) | ClientName::Truncated => Err(malformed("invalid client name")),
        }
    }

    /// Returns whether the [`FLAG_CLIENT_NAME`] flag is set. `bytes` need not have been validated.
    pub(crate) fn has_client_flag(bytes: &[u8]) -> bool {
        bytes.get(1).is_some_and(|kind| kind & FLAG_CLIENT_NAME != 0)
    }

    /// Returns whether the [`FLAG_REJECT_REUSE`] flag is set. `bytes` need not have been validated.
    pub(crate) fn has_reject_reuse_flag(bytes: &[u8]) -> bool {
        bytes.get(1).is_some_and(|kind| kind & FLAG_REJECT_REUSE != 0)
    }

    /// Returns whether the proposal is rejected if its key was used by a different command.
    pub(crate) fn rejects_reuse(&self) -> bool {
        Self::has_reject_reuse_flag(&self.0)
    }

    /// Sets or clears the [`FLAG_REJECT_REUSE`] flag.
    pub(crate) fn with_reject_reuse(self, rejects_reuse: bool) -> Self {
        if rejects_reuse == self.rejects_reuse() {
            return self;
        }
        let mut bytes = Vec::from(self.0);
        bytes[1] ^= FLAG_REJECT_REUSE;
        Self(bytes.into())
    }

    /// Replaces the command, and keeps the header.
    pub(crate) fn with_command(self, command: &[u8]) -> Self {
        let header = &self.0[..self.0.len() - self.command().len()];
        Self([header, command].concat().into())
    }

    /// Returns the session that this command reopens if it was evicted.
    pub(crate) fn session_to_reopen(&self) -> Option<u64> {
        (self.0[1] & FLAG_REOPEN_SESSION != 0).then(|| header_word(&self.0, 0))
    }

    /// Sets the [`FLAG_REOPEN_SESSION`] flag. Valid only for session commands.
    pub(crate) fn with_session_reopening(self) -> Self {
        debug_assert_eq!(kind_byte(&self.0), KIND_SESSION);
        let mut bytes = Vec::from(self.0);
        bytes[1] |= FLAG_REOPEN_SESSION;
        Self(bytes.into())
    }

    /// Returns whether the accepting node had seen this command before.
    pub(crate) fn is_known_retry(&self) -> bool {
        self.0[1] & FLAG_KNOWN_RETRY != 0
    }

    /// Sets the [`FLAG_KNOWN_RETRY`] flag. Valid only for session commands.
    pub(crate) fn into_known_retry(self) -> Self {
        debug_assert_eq!(kind_byte(&self.0), KIND_SESSION);
        let mut bytes = Vec::from(self.0);
        bytes[1] |= FLAG_KNOWN_RETRY;
        Self(bytes.into())
    }

    /// Sets or clears the client name, overriding any name that the sender supplied.
    pub(crate) fn with_client(self, client: Option<&str>) -> Self {
        if client == self.client() {
            self
        } else {
            Self::encode(client, self.request_id(), self.kind(), self.command())
                .with_reject_reuse(self.rejects_reuse())
        }
    }

    /// Returns the client's authenticated name, if any.
    #[inline]
    pub(crate) fn client(&self) -> Option<&str> {
        let ClientName::Present(name) = client_name(&self.0) else { return None };
        str::from_utf8(name).ok()
    }

    /// Replaces the sender's limits with the proposing node's, and clears the key retention. These
    /// control eviction from the session table, which all clients share, so no client may set them.
    pub(crate) fn with_limits(self, sessions_max: u64, keys_max: u64) -> Self {
        let kind = match self.kind() {
            ProposalKind::OpenSession { .. } => ProposalKind::OpenSession { sessions_max },
            ProposalKind::Keyed { key, .. } => ProposalKind::Keyed { key, keys_max },
            ProposalKind::Session { .. }
            | ProposalKind::SetVersion(_)
            | ProposalKind::StartLeaderTask { .. }
            | ProposalKind::SetHlcOffset { .. }
            | ProposalKind::MarkLearner { .. } => return self,
        };
        if kind == self.kind() && self.key_retention().is_none() {
            return self;
        }
        Self::encode(self.client(), self.request_id(), kind, self.command())
            .with_reject_reuse(self.rejects_reuse())
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Returns the request ID, which follows the format and kind bytes.
    pub(crate) fn request_id(&self) -> RequestId {
        let bytes = self.0[2..18].try_into().expect("invariant: the header is complete");
        RequestId::from_le_bytes(bytes)
    }

    pub(crate) fn kind(&self) -> ProposalKind<'_> {
        match kind_byte(&self.0) {
            KIND_OPEN_SESSION => {
                ProposalKind::OpenSession { sessions_max: header_word(&self.0, 0) }
            }
            KIND_SESSION => ProposalKind::Session {
                session_id: header_word(&self.0, 0),
                sequence: header_word(&self.0, 1),
                retry_floor: header_word(&self.0, 2),
            },
            KIND_LEADER_TASK => ProposalKind::StartLeaderTask { term: header_word(&self.0, 0) },
            KIND_HLC_OFFSET => ProposalKind::SetHlcOffset { offset_ms: header_word(&self.0, 0) },
            KIND_LEARNER => ProposalKind::MarkLearner { node_id: header_word(&self.0, 0) },
            KIND_SET_VERSION => ProposalKind::SetVersion(
                decode_version(&self.0).expect("invariant: the version was validated"),
            ),
            // `KIND_KEYED` is the only other kind that passes validation.
            _ => ProposalKind::Keyed {
                key: &self.0[HEADER_BYTES..HEADER_BYTES + key_len(&self.0)],
                keys_max: header_word(&self.0, 0),
            },
        }
    }

    /// Returns whether this is an application command, rather than an internal request.
    pub(crate) fn is_command(&self) -> bool {
        matches!(self.kind(), ProposalKind::Session { .. } | ProposalKind::Keyed { .. })
    }

    /// Returns the key retention policy, if the proposal has one.
    #[inline]
    pub(crate) fn key_retention(&self) -> Option<KeyRetention> {
        if kind_byte(&self.0) == KIND_KEYED {
            KeyRetention::from_word(header_word(&self.0, 2))
        } else {
            None
        }
    }

    /// Sets the key retention policy. Valid only for keyed commands.
    pub(crate) fn with_key_retention(self, retention: KeyRetention) -> Self {
        let mut bytes = self.0.to_vec();
        // Overwrite `c`, the last header word.
        bytes[34..HEADER_BYTES].copy_from_slice(&retention.to_word().to_le_bytes());
        Self(bytes.into())
    }

    #[inline]
    pub(crate) fn command(&self) -> &[u8] {
        let client_field_len = match client_name(&self.0) {
            ClientName::Present(name) => 1 + name.len(),
            ClientName::Absent | ClientName::Truncated => 0,
        };
        &self.0[HEADER_BYTES + key_len(&self.0) + client_field_len..]
    }
}

/// Returns the kind byte without its flags.
fn kind_byte(proposal: &[u8]) -> u8 {
    proposal[1] & !(FLAG_CLIENT_NAME | FLAG_REJECT_REUSE | FLAG_REOPEN_SESSION | FLAG_KNOWN_RETRY)
}

/// The client name field of an encoded proposal.
enum ClientName<'a> {
    Absent,
    Present(&'a [u8]),
    Truncated,
}

fn client_name(proposal: &[u8]) -> ClientName<'_> {
    if proposal[1] & FLAG_CLIENT_NAME == 0 {
        return ClientName::Absent;
    }
    proposal[HEADER_BYTES + key_len(proposal)..]
        .split_first()
        .and_then(|(length, rest)| rest.get(..usize::from(*length)))
        .map_or(ClientName::Truncated, ClientName::Present)
}

/// Returns header word `a`, `b` or `c` for `n` = 0, 1 or 2. The words follow the 18 bytes of
/// format, kind and request ID.
fn header_word(proposal: &[u8], n: usize) -> u64 {
    let offset = 18 + 8 * n;
    let bytes = proposal[offset..offset + 8].try_into().expect("invariant: the header is complete");
    u64::from_le_bytes(bytes)
}

fn decode_version(proposal: &[u8]) -> Option<ClusterVersion> {
    ClusterVersion::from_words(header_word(proposal, 0), header_word(proposal, 1))
}

/// Returns the length of the idempotency key, or 0 if the proposal has none.
fn key_len(proposal: &[u8]) -> usize {
    if kind_byte(proposal) == KIND_KEYED {
        usize::try_from(header_word(proposal, 1)).unwrap_or(usize::MAX)
    } else {
        0
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x} {:?} {} bytes", self.request_id(), self.kind(), self.command().len())
    }
}

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Proposal::from_bytes(Bytes::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::payload::Encoding;

    #[test]
    fn every_kind_round_trips() {
        for kind in [
            ProposalKind::SetVersion(ClusterVersion {
                encoding: Encoding::MessagePack,
                app_version: 7,
            }),
            ProposalKind::StartLeaderTask { term: 4 },
            ProposalKind::SetHlcOffset { offset_ms: 5 },
            ProposalKind::MarkLearner { node_id: 4 },
            ProposalKind::OpenSession { sessions_max: 9 },
            ProposalKind::Session { session_id: 1, sequence: 2, retry_floor: 3 },
            ProposalKind::Keyed { key: b"order-17", keys_max: 5 },
        ] {
            let encoded = Proposal::new(77, kind, b"command");
            let read = Proposal::from_bytes(encoded.bytes().clone()).unwrap();
            assert_eq!(
                (read.request_id(), read.kind(), read.command()),
                (77, kind, &b"command"[..])
            );
            assert_eq!(read.key_retention(), None);
        }
        let retention =
            KeyRetention { period: std::time::Duration::from_mins(1), bytes_max: 1 << 20 };
        let once =
            Proposal::new(77, ProposalKind::Keyed { key: b"order-17", keys_max: 5 }, b"command");
        let retained = once.clone().with_key_retention(retention);
        assert_eq!((retained.key_retention(), retained.kind()), (Some(retention), once.kind()));
        assert_eq!((retained.request_id(), retained.command()), (77, once.command()));
    }

    #[test]
    fn client_name_can_be_set_and_cleared() {
        for kind in [
            ProposalKind::Session { session_id: 1, sequence: 2, retry_floor: 3 },
            ProposalKind::Keyed { key: b"order-17", keys_max: 5 },
        ] {
            let plain = Proposal::new(77, kind, b"command");
            let named = plain.clone().with_client(Some("shop.example")).with_limits(9, 5);
            let read = Proposal::from_bytes(named.bytes().clone()).unwrap();
            assert_eq!(read.client(), Some("shop.example"));
            assert_eq!((read.kind(), read.command()), (kind, &b"command"[..]));
            assert_eq!(read.with_client(None), plain);
            for cut in 0..named.bytes().len() - b"command".len() {
                assert!(Proposal::from_bytes(named.bytes().slice(..cut)).is_err(), "cut at {cut}");
            }
        }
    }

    #[test]
    fn reject_reuse_flag_survives_header_rewrites() {
        let key = |rejects_reuse| {
            IdempotencyKey { bytes: "k".into(), rejects_reuse }.proposal(7, 1, b"c")
        };
        let sent = Proposal::from_bytes(key(true).into_bytes()).unwrap();
        let admitted = sent.with_client(Some("shop.example")).with_limits(9, 5);
        assert!(admitted.rejects_reuse());
        assert_eq!(
            admitted.with_reject_reuse(false),
            key(false).with_client(Some("shop.example")).with_limits(9, 5)
        );
        let open = Proposal::new(7, ProposalKind::OpenSession { sessions_max: 1 }, b"")
            .with_reject_reuse(true);
        assert!(Proposal::from_bytes(open.into_bytes()).is_err());
    }

    /// A client that could set the session limit to 1 would evict all other clients' sessions.
    #[test]
    fn proposing_node_overrides_limits() {
        let open = Proposal::new(7, ProposalKind::OpenSession { sessions_max: 1 }, b"");
        assert_eq!(
            open.with_limits(100, 50).kind(),
            ProposalKind::OpenSession { sessions_max: 100 }
        );
        let once = Proposal::new(7, ProposalKind::Keyed { key: b"k", keys_max: 1 }, b"c")
            .with_limits(100, 50);
        assert_eq!(once, Proposal::new(7, ProposalKind::Keyed { key: b"k", keys_max: 50 }, b"c"));
        let session = ProposalKind::Session { session_id: 1, sequence: 2, retry_floor: 3 };
        let command = Proposal::new(7, session, b"c");
        assert_eq!(command.clone().with_limits(100, 50), command);
    }

    /// Later builds must read existing logs, so these bytes may change only together with
    /// `FORMAT_VERSION`.
    #[test]
    fn golden_bytes() {
        let encoded = Proposal::new(0x0102, ProposalKind::Keyed { key: b"k", keys_max: 3 }, b"c");
        let mut expected = vec![1, 2, 2, 1];
        expected.extend([0; 14]);
        expected.extend([3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend([0; 8]);
        expected.extend(b"kc");
        assert_eq!(encoded.bytes()[..], expected);
    }

    #[test]
    fn rejects_malformed_proposals() {
        let good = Proposal::new(1, ProposalKind::Keyed { key: b"abc", keys_max: 1 }, b"")
            .bytes()
            .to_vec();
        for cut in 0..good.len() {
            assert!(Proposal::from_bytes(good[..cut].to_vec().into()).is_err(), "cut at {cut}");
        }
        let mut kind = good.clone();
        kind[1] = 9;
        assert!(Proposal::from_bytes(kind.into()).is_err());
        let mut oversized_key = good.clone();
        oversized_key[26..34].copy_from_slice(&u64::MAX.to_le_bytes());
        assert!(Proposal::from_bytes(oversized_key.into()).is_err());
    }
}
