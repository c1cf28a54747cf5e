//! Limits the *backlog*: the tentative operations, which a node must keep in memory.
//!
//! A node at its limit rejects its own clients' writes. It never rejects a peer's operations,
//! because after a partition, both sides may be at the limit and need each other's operations.
//!
//! That alone does not protect a node that cannot finalize while its peers can, for example
//! because it cannot reach one of them. Such a node stops advancing the closed timestamp in its
//! digests. Finality then stalls on its peers too, and they reach their own limits.

use std::ops::Add;

use super::ProtocolState;
use crate::{
    config::Config,
    error::{CodedError, Error, ErrorCode, overloaded},
    eventual::types::HlcTimestamp,
};

/// Operations up to this size are limited only by their number.
const SMALL_OPERATION_BYTES: u64 = 1 << 10;

/// The number and total size of some operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl Volume {
    /// Returns the backlog at which a node rejects writes.
    pub(crate) fn backlog_max(config: &Config) -> Self {
        let count = config.tentative_operations_max as u64;
        let bytes = count.saturating_mul(SMALL_OPERATION_BYTES).max(config.log_keep_bytes);
        Self { count, bytes }
    }

    /// Returns a limit on the number of operations alone.
    #[cfg(test)]
    pub(crate) const fn of_count(count: usize) -> Self {
        Self { count: count as u64, bytes: u64::MAX }
    }

    pub(crate) fn add_operation(&mut self, bytes: u64) {
        self.count += 1;
        self.bytes += bytes;
    }

    /// Returns how much a running total has grown since it was `earlier`.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            count: self.count.saturating_sub(earlier.count),
            bytes: self.bytes.saturating_sub(earlier.bytes),
        }
    }

    /// Returns whether either the number or the size has reached that of `limit`.
    pub(crate) fn reaches(self, limit: Self) -> bool {
        self.count >= limit.count || self.bytes >= limit.bytes
    }
}

impl Add for Volume {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { count: self.count + other.count, bytes: self.bytes + other.bytes }
    }
}

impl ProtocolState {
    /// Returns how much one peer may stage. All peers together get as much as the local backlog.
    pub(crate) fn stage_capacity(&self) -> Volume {
        let peers = self.peers.by_id.len().max(1) as u64;
        let Volume { count, bytes } = self.config.backlog_max;
        Volume { count: count.div_ceil(peers), bytes: bytes.div_ceil(peers) }
    }

    /// Returns a warning while the backlog leaves no room for another local write.
    pub(crate) fn backlog_warning(&self) -> Option<CodedError> {
        let Volume { count, bytes } = self.config.backlog_max;
        self.tentative.backlog().reaches(self.config.backlog_max).then(|| {
            ErrorCode::BacklogFull.with_message(format!(
                "node {} is rejecting writes, because it has reached its limit of {count} \
                 tentative operations or {bytes} bytes",
                self.author.node
            ))
        })
    }

    /// Fails if `backlog` leaves no room for another local write.
    pub(super) fn check_backlog(&self, backlog: Volume) -> Result<(), Error> {
        if !backlog.reaches(self.config.backlog_max) {
            return Ok(());
        }

        let Volume { count, bytes } = backlog;
        let advice = self.blocking_peer().map_or(String::new(), |node| {
            format!(
                ". A write becomes final only after every member has stored it, so check that \
                 node {node} is reachable and keeps up"
            )
        });
        let reason =
            format!("too many tentative writes: {count} ({bytes} bytes) are not final yet{advice}");
        Err(overloaded("tentative", reason))
    }

    /// Returns the highest closed timestamp to announce, if the backlog exceeds what all members
    /// together may accept.
    ///
    /// The result is never below the oldest tentative operation, so nodes that hold each other
    /// back still make progress.
    pub(super) fn closed_timestamp_cap(&self) -> Option<HlcTimestamp> {
        let members = self.peers.by_id.len() as u64 + 1;
        let Volume { count, bytes } = self.tentative.backlog();
        let per_member = Volume { count: count / members, bytes: bytes / members };
        if !per_member.reaches(self.config.backlog_max) {
            return None;
        }

        let mut window = Volume::default();
        let last = self.tentative.iter().find(|operation| {
            window.add_operation(operation.bytes);
            window.reaches(self.config.backlog_max)
        });
        last.map(|operation| operation.timestamp)
    }
}
