//! Identifiers of nodes, clusters, log entries and requests.
//!
//! [`LogId`] and [`RequestId`] appear in logs, RPCs and statuses, so their encoding must not
//! change.

use std::fmt;

use rand::Rng;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::runtime::Runtime;

/// The least that the log index jumps in a restore or a forced recovery. A stored log may have
/// jumped by exactly this much.
pub(crate) const INDEX_BUMP: u64 = 1_000_000_000;

/// Identifies a node within its cluster. The operator chooses it.
pub(crate) type NodeId = u64;
/// Identifies a data directory. It is random, so a node that loses its data gets a new one.
pub(crate) type DiskId = u64;
/// Identifies a cluster, or is 0 if none is known yet.
pub(crate) type ClusterId = u64;
/// The index of an entry in the Raft log.
pub(crate) type LogIndex = u64;
/// A Raft term.
pub(crate) type Term = u64;

/// The position of an entry in the log.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LogId {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The log index. The first entry, which holds the initial membership, has index 0.
    #[serde(deserialize_with = "index")]
    pub index: u64,
}

/// The largest accepted log index. No real log reaches it, and values derived from it cannot
/// overflow.
const INDEX_MAX: u64 = 1 << 51;

/// Deserializes a log index, rejecting one above [`INDEX_MAX`].
fn index<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    let index = u64::deserialize(input)?;
    let is_in_range = index <= INDEX_MAX;
    is_in_range.then_some(index).ok_or_else(|| de::Error::custom("log index out of range"))
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

/// A random 128-bit ID that follows a request from the client's first attempt to its log entry.
///
/// All the requests of a trace share their ID, so it must never decide a request's outcome.
pub(crate) type RequestId = u128;

/// Generates a random request ID.
pub(crate) fn random_request_id<R: Runtime>() -> RequestId {
    let mut rng = R::thread_rng();
    (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64())
}
