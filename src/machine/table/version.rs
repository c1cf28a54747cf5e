//! The versions that identify a table's contents.

use std::sync::atomic::{AtomicU64, Ordering};

/// Identifies the contents of a table: tables with the same version have the same rows. Versions
/// are not stored, and are compared only for equality.
pub(super) type TableVersion = u64;

/// Returns a number that is unique within the process, and never 0.
pub(super) fn new_version() -> TableVersion {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}
