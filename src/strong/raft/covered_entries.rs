//! Tracks a state that a peer's snapshot has put ahead of openraft's applied index.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const NONE: u64 = 0;
const ALL: u64 = u64::MAX;

/// The entries that openraft has yet to deliver, but that must not be applied, because a peer's
/// snapshot covers them. No snapshot may be taken while there are any.
#[derive(Debug, Default)]
pub(super) struct CoveredEntries {
    last_index: AtomicU64,
}

impl CoveredEntries {
    pub(super) fn is_empty(&self) -> bool {
        self.last_index.load(Relaxed) == NONE
    }

    /// Covers the entries up to `last_index`, or none.
    pub(super) fn set(&self, last_index: Option<u64>) {
        self.last_index.store(last_index.unwrap_or(NONE), Relaxed);
    }

    /// Covers every entry, while the state is waiting to be replaced.
    pub(super) fn cover_all(&self) {
        self.last_index.store(ALL, Relaxed);
    }

    /// Records that openraft has reached `index`, and returns whether that entry was covered.
    pub(super) fn advance_to(&self, index: u64) -> bool {
        let last_index = self.last_index.load(Relaxed);
        if last_index == NONE {
            return false;
        }
        if index >= last_index {
            self.set(None);
        }
        index <= last_index
    }
}
