//! Tracks an upper bound on the staleness of this node's state.
//!
//! A successful read barrier proves that the state includes every write acknowledged before the
//! barrier started. The time since then bounds the staleness. Callers supply the clock readings.

use std::time::Duration;

use crate::runtime::{
    sync::Mutex,
    test_hooks::injected_bugs::{Bug, bug_injected},
};

/// A reading of both clocks. Neither suffices alone: the monotonic clock stops while the machine is
/// suspended, and the wall clock can be set back.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockPair {
    pub(super) monotonic: Duration,
    pub(super) wall: Duration,
}

impl ClockPair {
    /// The elapsed time according to whichever clock advanced further.
    pub(super) fn since(self, earlier: Self) -> Duration {
        self.monotonic.saturating_sub(earlier.monotonic).max(self.wall.saturating_sub(earlier.wall))
    }
}

/// The last time at which the state is known to have been up to date.
#[derive(Debug, Default)]
pub(crate) struct StalenessBound(Mutex<Option<ClockPair>>);

impl StalenessBound {
    /// Records that the state includes every write acknowledged before the given time.
    pub(super) fn mark_fresh(&self, at: ClockPair) {
        let mut latest = self.0.lock();
        // Concurrent barriers can finish out of order, so keep the later time.
        *latest = latest.filter(|latest| latest.monotonic > at.monotonic).or(Some(at));
    }

    /// The latest time recorded since startup.
    pub(super) fn fresh_at(&self) -> Option<ClockPair> {
        *self.0.lock()
    }

    /// Whether the state is known to be no staler than the given bound.
    pub(super) fn is_within(&self, max_age: Duration, now: ClockPair) -> bool {
        // Injected bug `AgeIgnored`: a state that was once fresh satisfies every bound.
        self.fresh_at()
            .is_some_and(|fresh_at| now.since(fresh_at) <= max_age || bug_injected(Bug::AgeIgnored))
    }
}
