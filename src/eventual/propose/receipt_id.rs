//! The [`ReceiptId`] that identifies an accepted write.

use serde::{Deserialize, Serialize};

use crate::{
    eventual::{log::Operation, types::hlc::HlcTimestamp},
    status::eventual::ReplicaId,
};

/// Identifies a write and the node that accepted it. Persist it to check the write's outcome after
/// a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReceiptId {
    pub(crate) author: ReplicaId,
    pub(crate) sequence: u64,
    pub(crate) stamp: HlcTimestamp,
}

impl ReceiptId {
    pub(crate) fn from_operation(operation: &Operation) -> Self {
        let Operation { author, sequence, timestamp, .. } = operation;
        Self { author: *author, sequence: *sequence, stamp: *timestamp }
    }

    /// Returns the ID of the node that accepted the write. That node tracks the outcome until it is
    /// removed, when the remaining members take over.
    pub fn node(&self) -> u64 {
        self.author.node
    }
}
