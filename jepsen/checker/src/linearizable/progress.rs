//! Lets another thread see how far a check has got. Nothing here affects the verdict.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// The progress of one check.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of objects, or 0 until the history has been partitioned.
    pub(crate) objects: AtomicUsize,
    /// The number of objects that are known to be linearizable.
    pub(crate) valid: AtomicUsize,
    /// Whether a violation has been found, and is being explained.
    pub(crate) has_violation: AtomicBool,
}

impl Progress {
    pub(super) fn on_start(&self, objects: usize) {
        self.objects.store(objects, Relaxed);
        self.valid.store(0, Relaxed);
        self.has_violation.store(false, Relaxed);
    }

    pub(super) fn on_valid_object(&self) {
        self.valid.fetch_add(1, Relaxed);
    }

    pub(super) fn on_violation(&self) {
        self.has_violation.store(true, Relaxed);
    }
}
