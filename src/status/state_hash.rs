//! The hash that a member reports of its state. [`crate::state_checks`] computes and compares it.

use serde::{Deserialize, Serialize};

use crate::encoding::payload::field_hashes::FieldPaths;

/// The hash of a state, with the details that explain a mismatch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StateHash {
    pub(crate) value: u64,
    /// Whether the state may contain a hash set. A stored hash of such a state may have been computed
    /// differently.
    pub(crate) has_sets: bool,
    /// Per-field hashes, which identify the field in which two states differ.
    pub(crate) fields: FieldPaths,
}
