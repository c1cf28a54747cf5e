//! Deterministic hashing, for comparing large values across nodes and runs.
//!
//! `RandomState` cannot be used, because its keys differ between processes.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns a hash that is identical in every process of one build.
pub fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
