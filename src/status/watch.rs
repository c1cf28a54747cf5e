//! The messages of watches and change feeds.
//!
//! These types are sent between nodes and clients, so their encoding must not change.
//!
//! A *watch* yields a query's result whenever it changes, and a *change feed* yields every applied
//! command. A *position* is a command's place in the total order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::time::Time;

/// The size of a page of changes, unless the consumer asks for more. One command may exceed it.
pub(crate) const PAGE_BYTES: usize = 256 << 10;

/// The largest page that a consumer can ask for.
pub(crate) const PAGE_BYTES_MAX: usize = 16 << 20;

/// The hash of a watcher's latest result, and the position of the state that produced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WatchCursor {
    pub(crate) position: u64,
    pub(crate) result_hash: u64,
}

impl WatchCursor {
    /// Returns whether `current` is both newer and different, so that the watcher must be notified.
    pub(crate) fn is_superseded_by(self, current: WatchCursor) -> bool {
        self.position < current.position && self.result_hash != current.result_hash
    }
}

/// A changed query result, and the cursor from which to continue watching.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WatchEvent {
    pub(crate) cursor: WatchCursor,
    pub(crate) query_result: Bytes,
}

/// An applied command and its response, in encoded form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedCommand {
    pub(crate) position: u64,
    pub(crate) time: Time,
    pub(crate) command: Bytes,
    pub(crate) response: Bytes,
}

impl AppliedCommand {
    /// The memory that this takes, which is slightly more than its encoded size.
    pub(crate) fn size_bytes(&self) -> usize {
        self.command.len() + self.response.len() + size_of::<Self>()
    }
}

/// Change-feed entries fetched from a peer: all commands from `after` (exclusive) up to the
/// requested position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeBackfill {
    pub(crate) after: u64,
    pub(crate) commands: Vec<AppliedCommand>,
}
