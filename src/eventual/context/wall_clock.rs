//! A wall clock that filters out *steps*, the sudden jumps of the system clock.
//!
//! [`SmoothedClock`] reads the system clock at startup and then advances with the monotonic clock.
//! A background task checks for steps on every heartbeat, and applies one only after the protocol
//! state has accepted it. A clock that has just jumped therefore cannot affect timestamps before
//! the node has compared it with its peers' clocks.

use std::sync::atomic::{AtomicI64, Ordering};

use crate::runtime::{Instant, Runtime};

/// A deviation of the system clock above this threshold counts as a step.
const STEP_THRESHOLD_MS: i64 = 20;

/// Wall-clock time, computed as a base plus the monotonic uptime.
pub(crate) struct SmoothedClock<R: Runtime> {
    started: R::Instant,
    /// The wall-clock time at startup, adjusted by every accepted step.
    base_ms: AtomicI64,
}

impl<R: Runtime> SmoothedClock<R> {
    pub(crate) fn new() -> Self {
        let clock = Self { started: R::Instant::now(), base_ms: AtomicI64::new(0) };
        clock.base_ms.store(clock.system_ms(), Ordering::Relaxed);
        clock
    }

    /// Returns the milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.wall_ms_at(self.uptime_ms())
    }

    /// Converts an uptime to wall-clock time using the current base, so that instants from before
    /// and after a step are comparable.
    pub(crate) fn wall_ms_at(&self, uptime_ms: i64) -> u64 {
        let wall_ms = self.base_ms.load(Ordering::Relaxed).saturating_add(uptime_ms);
        u64::try_from(wall_ms).unwrap_or(0)
    }

    /// Returns the size of a system clock step that has not been applied yet, if any.
    pub(crate) fn pending_step(&self) -> Option<i64> {
        let step_ms = self.system_ms() - self.uptime_ms() - self.base_ms.load(Ordering::Relaxed);
        (step_ms.abs() > STEP_THRESHOLD_MS).then_some(step_ms)
    }

    pub(crate) fn apply_step(&self, step_ms: i64) {
        self.base_ms.fetch_add(step_ms, Ordering::Relaxed);
    }

    /// Reads the system clock. The fallback for an out-of-range value leaves room for arithmetic,
    /// and for the 16-bit counter of a hybrid timestamp.
    fn system_ms(&self) -> i64 {
        i64::try_from(R::wall().as_millis()).unwrap_or(i64::MAX >> 16)
    }

    /// Returns the node's uptime.
    pub(crate) fn uptime_ms(&self) -> i64 {
        let uptime = R::Instant::now().saturating_duration_since(self.started);
        i64::try_from(uptime.as_millis()).unwrap_or(i64::MAX >> 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::TokioRuntime;

    /// If the clock steps during or just after a request, the request's start time must move with
    /// it. Otherwise the peer's clock would appear to confirm the step.
    #[tokio::test]
    async fn step_shifts_earlier_instants() {
        for step_ms in [3_600_000, -3_600_000] {
            let clock = SmoothedClock::<TokioRuntime>::new();
            let sent_at = clock.uptime_ms();
            let before_ms = clock.wall_ms_at(sent_at);
            clock.apply_step(step_ms);
            assert_eq!(clock.wall_ms_at(sent_at), before_ms.saturating_add_signed(step_ms));
        }
    }
}
