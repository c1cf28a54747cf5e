//! What a node tells a watcher, and a caller that follows the commands.
//!
//! Owns [`Seen`], [`News`], [`Applied`] and [`Earlier`]. They travel between nodes and clients, so their bytes never change.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::time::Time;

/// What a watcher knows: the answer's hash, and the last position in the state that gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) position: u64,
    pub(crate) digest: u64,
}

impl Seen {
    /// Whether `now` is news to a watcher that has seen `self`.
    pub(crate) fn is_before(self, now: Seen) -> bool {
        self.position < now.position && self.digest != now.digest
    }
}

/// An answer that is another than the last one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct News {
    pub(crate) seen: Seen,
    pub(crate) answer: Bytes,
}

/// A command that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) position: u64,
    pub(crate) time: Time,
    pub(crate) command: Bytes,
    pub(crate) response: Bytes,
}

/// All commands after a position, up to one that a member has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Earlier {
    pub(crate) after: u64,
    pub(crate) commands: Vec<Applied>,
}
