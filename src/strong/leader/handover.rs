//! What a handover of the leadership and the leader's duties know of each other.
//!
//! Owns [`Handover`] and [`HandingOver`].
//!
//! Invariant: no duty runs in a term in which the handover has begun. One that is given up before that lets the duties begin again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// See the module.
#[derive(Debug, Default)]
pub(in crate::strong) struct Handover {
    /// Whether the program has a duty.
    pub(super) has_duties: AtomicBool,
    /// The last term in which this node has handed the leadership over.
    term: AtomicU64,
}

impl Handover {
    pub(super) fn prepare(&self, term: u64) -> HandingOver<'_> {
        self.term.store(term, Relaxed);
        HandingOver(Some(self))
    }

    /// Whether a duty may run in this term.
    pub(super) fn allows(&self, term: u64) -> bool {
        term > self.term.load(Relaxed)
    }
}

/// A handover that has not begun.
pub(in crate::strong) struct HandingOver<'a>(Option<&'a Handover>);

impl HandingOver<'_> {
    pub(in crate::strong) fn has_begun(mut self) {
        self.0 = None;
    }
}

impl Drop for HandingOver<'_> {
    fn drop(&mut self) {
        self.0.inspect(|handover| handover.term.store(0, Relaxed));
    }
}
