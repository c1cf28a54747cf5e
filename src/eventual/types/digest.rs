//! The [`SyncDigest`] that nodes exchange in every sync message, and version vector helpers.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::hlc::HlcTimestamp;
use crate::{
    status::eventual::{ReplicaId, VersionVector},
    types::ids::NodeId,
};

/// A summary of the sender's replication state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SyncDigest {
    pub(crate) node_id: NodeId,
    /// The sender's membership, including itself.
    pub(crate) members: BTreeSet<NodeId>,
    /// The sender's wall-clock time.
    pub(crate) wall_ms: u64,
    /// The version vector of the sender's durable operations.
    pub(crate) version_vector: VersionVector,
    /// The sender's closed timestamp. It will send no operations at or below this, other than those
    /// in `version_vector` and `last_local_op`.
    pub(crate) closed_timestamp: HlcTimestamp,
    /// The sender's incarnation and its last sequence number, durable or not.
    pub(crate) last_local_op: (ReplicaId, u64),
    /// The sender's latest final state hash as `(operation count, hash)`, if it has one.
    pub(crate) state_hash: Option<(u64, u64)>,
}

impl SyncDigest {
    /// Returns the sender's current incarnation.
    pub(crate) fn author(&self) -> ReplicaId {
        self.last_local_op.0
    }

    /// Returns whether `version_vector` includes all of the sender's operations, which is required
    /// before its closed timestamp can take effect.
    pub(crate) fn is_covered_by(&self, version_vector: &VersionVector) -> bool {
        let (author, sequence) = self.last_local_op;
        covers(version_vector, &self.version_vector)
            && contains_op(version_vector, author, sequence)
    }
}

/// Returns whether `vector` includes the given operation.
pub(crate) fn contains_op(vector: &VersionVector, author: ReplicaId, sequence: u64) -> bool {
    vector.get(&author).copied().unwrap_or(0) >= sequence
}

/// Returns whether `superset` includes every operation in `subset`.
pub(crate) fn covers(superset: &VersionVector, subset: &VersionVector) -> bool {
    subset.iter().all(|(author, sequence)| contains_op(superset, *author, *sequence))
}

/// Advances `vector` to include the given operations.
pub(crate) fn merge_into(
    vector: &mut VersionVector,
    operations: impl IntoIterator<Item = (ReplicaId, u64)>,
) {
    for (author, sequence) in operations {
        let last_sequence = vector.entry(author).or_default();
        *last_sequence = (*last_sequence).max(sequence);
    }
}
