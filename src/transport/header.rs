//! Typed accessors for the 16-byte header field [`Message::request`].
//!
//! The frame header cannot grow without breaking rolling upgrades, so messages that need no request ID
//! use the field for other data:
//!
//! | Message | Accessor |
//! |---|---|
//! | A client's request, and its reply | [`Message::request_id`] |
//! | `Hello`, `Welcome` | [`Message::handshake_info`] |
//! | `Refused` | [`Message::rejection_code`] |
//! | A request for a [versioned](super::versioned) reply, and that reply | [`Message::versions`] |
//! | A Raft RPC | [`Message::raft_header`] |
//! | The reply to `AppendEntries` | [`Message::follower_flags`] |
//!
//! In the last three, 0 means "not specified".

use super::{HandshakeInfo, Message};
use crate::{
    error::ErrorCode,
    transport::protocol_version::Versions,
    types::ids::{LogId, RequestId},
};

// The bits of `FollowerFlags`. They must not overlap those of `RaftHeader`, because a rejection may
// echo the request's header, which would then read as flags.
const APPLY_BACKLOG_FLAG: u128 = 1 << 127;
const GROUP_COMMIT_FLAG: u128 = 1 << 126;
const WATCHERS_FLAG: u128 = 1 << 125;

// `FollowerFlags::log_end` has its index in the low 64 bits. Its term is stored plus one in the bits
// between those of `RaftHeader` and the flags, so that 0 there means "not specified".
const TERM_SHIFT: u32 = 65;
const TERM_MASK: u64 = (1 << 48) - 1;

/// What a follower reports about itself in a reply to `AppendEntries`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerFlags {
    /// The follower has too many unapplied entries.
    pub(crate) has_apply_backlog: bool,
    /// The follower does not wait for one request's fsync before it starts the next request.
    pub(crate) group_commits: bool,
    /// Callers on the follower watch its state.
    pub(crate) has_watchers: bool,
    /// With a conflict, the last entry in the follower's log.
    pub(crate) log_end: Option<LogId>,
}

impl Message {
    /// Returns the ID of the client request that this message belongs to.
    pub(crate) fn request_id(&self) -> RequestId {
        self.request
    }

    /// Returns the sender's metadata in a `Hello` or `Welcome`.
    pub(super) fn handshake_info(&self) -> HandshakeInfo {
        HandshakeInfo::from_header(self.request)
    }

    /// Returns the error code of a `Refused` message. An unrecognized code reads as a generic
    /// rejection.
    pub(super) fn rejection_code(&self) -> ErrorCode {
        match ErrorCode::from_number(self.request) {
            None | Some(ErrorCode::Unknown) => ErrorCode::Refused,
            Some(code) => code,
        }
    }

    /// Returns the protocol versions of a versioned request or reply.
    pub(super) fn versions(&self) -> Versions {
        Versions::from_header(self.request)
    }

    /// Returns the header of a reply to `AppendEntries`.
    pub(crate) fn follower_flags(&self) -> FollowerFlags {
        let term = (low_bits(self.request >> TERM_SHIFT) & TERM_MASK).checked_sub(1);
        FollowerFlags {
            has_apply_backlog: self.request & APPLY_BACKLOG_FLAG != 0,
            group_commits: self.request & GROUP_COMMIT_FLAG != 0,
            has_watchers: self.request & WATCHERS_FLAG != 0,
            log_end: term.map(|term| LogId { term, index: low_bits(self.request) }),
        }
    }

    /// Sets the header of a reply to `AppendEntries`.
    pub(crate) fn with_follower_flags(self, flags: FollowerFlags) -> Self {
        let apply_backlog = if flags.has_apply_backlog { APPLY_BACKLOG_FLAG } else { 0 };
        let group_commit = if flags.group_commits { GROUP_COMMIT_FLAG } else { 0 };
        let watchers = if flags.has_watchers { WATCHERS_FLAG } else { 0 };
        let log_end = flags
            .log_end
            .filter(|end| end.term < TERM_MASK)
            .map_or(0, |end| u128::from(end.term + 1) << TERM_SHIFT | u128::from(end.index));
        Self { request: apply_backlog | group_commit | watchers | log_end, ..self }
    }

    /// Returns the metadata of a Raft RPC.
    pub(crate) fn raft_header(&self) -> RaftHeader {
        RaftHeader { cluster_id: low_bits(self.request), prev_acked: self.request >> 64 != 0 }
    }
}

fn low_bits(header: u128) -> u64 {
    header.to_le_bytes().first_chunk().map_or(0, |low| u64::from_le_bytes(*low))
}

/// The metadata that accompanies a Raft RPC: the cluster ID in the low 64 bits, and a flag above
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RaftHeader {
    /// The sender's cluster ID, or 0 if the node has none.
    pub(crate) cluster_id: u64,
    /// For AppendEntries, whether the follower has acknowledged the preceding entry to this leader.
    /// If so, a follower that lacks that entry has lost data.
    pub(crate) prev_acked: bool,
}

impl From<RaftHeader> for u128 {
    fn from(header: RaftHeader) -> Self {
        Self::from(header.cluster_id) | Self::from(header.prev_acked) << 64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Kind;

    /// This layout must not change, because different builds exchange it.
    #[test]
    fn raft_header_layout() {
        for (prev_acked, request) in [(false, 7), (true, 0x1_0000_0000_0000_0007)] {
            let header = RaftHeader { cluster_id: 7, prev_acked };
            assert_eq!(u128::from(header), request);
            let message = Message { kind: Kind::Append, request, body: bytes::Bytes::new() };
            assert_eq!(message.raft_header(), header);
            assert_eq!(message.follower_flags().log_end, None, "a rejection echoes the header");
        }
    }

    #[test]
    fn follower_log_end_layout() {
        let log_end = Some(LogId { term: 2, index: 7 });
        let flags = FollowerFlags {
            has_apply_backlog: true,
            group_commits: false,
            has_watchers: false,
            log_end,
        };
        let reply = Message { kind: Kind::Reply, request: 0, body: bytes::Bytes::new() };
        let reply = reply.with_follower_flags(flags);
        assert_eq!(reply.request, 0x8000_0000_0000_0006_0000_0000_0000_0007);
        assert_eq!(reply.follower_flags().log_end, log_end);

        let reply = reply.with_follower_flags(FollowerFlags { has_watchers: true, ..flags });
        assert_eq!(reply.request, 0xa000_0000_0000_0006_0000_0000_0000_0007);
        assert!(reply.follower_flags().has_watchers && reply.follower_flags().log_end == log_end);
    }
}
