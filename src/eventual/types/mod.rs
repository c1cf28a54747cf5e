//! The timestamps, digests, memberships and timeouts that all layers share. Nothing here does I/O.

pub(super) mod digest;
pub(super) mod hash_vote;
pub(super) mod hlc;
pub(super) mod membership;
mod membership_id;
pub(super) mod paxos;

use std::time::Duration;

pub(crate) use self::{digest::SyncDigest, hlc::HlcTimestamp, membership::EventualMembership};

/// Timeout for a handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a problem must persist before the node acts on it.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(1);
