//! The ID of a membership, which also records the kind of change that created it.
//!
//! A membership keeps only the IDs of its ancestors, so they are all that a node knows about the
//! changes that it has missed. The layout is stored and sent, and must not change.

use serde::{Deserialize, Serialize};

use crate::types::ids::NodeId;

/// The bit that marks a forced recovery.
const FORCED_FLAG: u64 = 1;

/// The position of a forced recovery's time.
const TIME_SHIFT: u32 = 22;

/// The bits that hold the tag of an added node, and the flag.
const TAG_MASK: u64 = 0xffff_ffff;

/// Identifies one membership in a cluster's history.
///
/// | Created by | High bits | Low bits | Bit 0 |
/// |---|---|---|---|
/// | The founders' `peers` | 0 | 0 | 0 |
/// | A vote that adds a node | 63 to 32: random | 31 to 1: the node's tag | 0 |
/// | Any other vote | Random | Random | 0 |
/// | A forced recovery | 63 to 22: wall-clock time in ms | 21 to 1: random | 1 |
///
/// Older builds used random bits in place of the time and the tag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct MembershipId(u64);

impl From<MembershipId> for u64 {
    fn from(id: MembershipId) -> Self {
        id.0
    }
}

impl MembershipId {
    /// Returns the ID for a vote that adds no node.
    pub(super) fn voted(random: u64) -> Self {
        Self(random).without_flag()
    }

    /// Returns the ID for a vote that adds `node`.
    pub(super) fn adding(random: u64, node: NodeId) -> Self {
        Self(random << TAG_MASK.count_ones() | tag(node))
    }

    /// Returns the ID for a recovery that is forced at `time_ms`.
    pub(super) fn forced(random: u64, time_ms: u64) -> Self {
        Self((time_ms << TIME_SHIFT) | (random % (1 << TIME_SHIFT)) | FORCED_FLAG)
    }

    pub(super) fn without_flag(self) -> Self {
        Self(self.0 & !FORCED_FLAG)
    }

    pub(super) fn is_forced(self) -> bool {
        self.0 & FORCED_FLAG != 0
    }

    /// Returns whether this is the ID of a vote that added `node`.
    pub(super) fn adds(self, node: NodeId) -> bool {
        self.0 & TAG_MASK == tag(node)
    }
}

/// Hashes a node ID, which has 64 bits, into the bits that are left for it.
fn tag(node: NodeId) -> u64 {
    u64::from(crc32fast::hash(&node.to_le_bytes())) & !FORCED_FLAG
}
