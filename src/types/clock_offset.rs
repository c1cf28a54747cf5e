//! Estimates the offset between a peer's wall clock and the local one.
//!
//! [`ClockOffset`] is measured as in NTP (RFC 5905). The peer read its clock between the request
//! and the response, so the error is at most half the round-trip time. A slow response or a process
//! pause therefore widens the error bound, but never invalidates it. The bound also grows with age,
//! to allow for drift.
//!
//! Callers supply the clock readings and decide which clock to trust.

use crate::runtime::test_hooks::injected_bugs::{Bug, bug_injected};

/// Two clocks are assumed to drift apart by less than 1 ms per this many milliseconds.
const DRIFT_DIVISOR: i64 = 1_000;

/// An estimate of a peer's clock offset, with an error bound.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockOffset {
    /// How far the peer's clock is ahead. Negative if it is behind.
    ahead_ms: i64,
    /// The error bound at the time of measurement.
    error_ms: i64,
    /// The local time of the measurement.
    measured_at_ms: i64,
    /// The local time of the latest sample. It is later than the measurement if `merge` kept this
    /// estimate over a newer, less precise one.
    sampled_at_ms: i64,
}

impl ClockOffset {
    /// Estimates the offset from a peer's clock reading and the local times of the request and
    /// response. Returns `None` if the local clock moved backwards in between.
    pub(crate) fn from_round_trip(peer_ms: u64, sent_ms: u64, received_ms: u64) -> Option<Self> {
        let rtt_ms = received_ms.checked_sub(sent_ms)?.cast_signed();
        let sampled_at_ms = received_ms.cast_signed();
        // Injected bug: ignore the round-trip time, so that latency looks like clock skew.
        if bug_injected(Bug::DelayForClock) {
            let ahead_ms = peer_ms.cast_signed() - received_ms.cast_signed();
            return Some(Self {
                ahead_ms,
                error_ms: 0,
                measured_at_ms: sampled_at_ms,
                sampled_at_ms,
            });
        }
        let measured_at_ms = sent_ms.cast_signed() + rtt_ms / 2;
        let ahead_ms = peer_ms.cast_signed().saturating_sub(measured_at_ms);
        Some(Self { ahead_ms, error_ms: rtt_ms - rtt_ms / 2, measured_at_ms, sampled_at_ms })
    }

    /// Keeps the more precise estimate, or the newer one if the two are inconsistent.
    pub(crate) fn merge(self, newer: Self) -> Self {
        match self.is_better_than(newer) {
            true => Self { sampled_at_ms: newer.sampled_at_ms, ..self },
            false => newer,
        }
    }

    /// Whether this estimate is more precise than `newer` and consistent with it.
    pub(crate) fn is_better_than(self, newer: Self) -> bool {
        self.discrepancy_ms(newer) <= 0 && self.error_at(newer.measured_at_ms) < newer.error_ms
    }

    /// Returns how far the estimates differ beyond their error bounds. A positive result means that
    /// a clock was stepped between the measurements.
    pub(crate) fn discrepancy_ms(self, newer: Self) -> i64 {
        let difference_ms = self.ahead_ms.saturating_sub(newer.ahead_ms).saturating_abs();
        difference_ms - self.error_at(newer.measured_at_ms) - newer.error_ms
    }

    /// Returns the lower bound of the offset at the time of measurement.
    pub(crate) fn lower_bound_ms(&self) -> i64 {
        self.ahead_ms - self.error_ms
    }

    /// Returns the part of the offset that exceeds the error bound: positive if the peer is ahead,
    /// negative if it is behind, and 0 if the clocks may agree.
    pub(crate) fn proven_skew_ms(&self, wall_ms: u64) -> i64 {
        let excess = self.ahead_ms.saturating_abs() - self.error_at(wall_ms.cast_signed());
        self.ahead_ms.signum() * excess.max(0)
    }

    /// Returns the time since the peer's clock was last sampled.
    pub(crate) fn age_ms(&self, wall_ms: u64) -> i64 {
        wall_ms.cast_signed().saturating_sub(self.sampled_at_ms)
    }

    /// Adjusts the estimate after the local clock was stepped by `step_ms`.
    pub(crate) fn on_local_clock_step(&mut self, step_ms: i64) {
        self.ahead_ms -= step_ms;
        self.measured_at_ms += step_ms;
        self.sampled_at_ms += step_ms;
    }

    /// Returns the error bound at local time `wall_ms`, including drift since the measurement.
    fn error_at(&self, wall_ms: i64) -> i64 {
        self.error_ms + wall_ms.saturating_sub(self.measured_at_ms).max(0) / DRIFT_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000_000;

    fn measured(peer_ms: u64, sent_ms: u64, received_ms: u64) -> ClockOffset {
        ClockOffset::from_round_trip(peer_ms, sent_ms, received_ms).unwrap()
    }

    /// A process pause during an RPC must not make the node believe that its clock is ahead.
    #[test]
    fn pause_is_not_clock_skew() {
        let paused = measured(NOW + 1, NOW, NOW + 1_000);
        assert_eq!(paused.proven_skew_ms(NOW + 1_000), 0);
        let exact = measured(NOW, NOW, NOW + 2);
        assert_eq!(exact.merge(paused).error_ms, 1, "the more precise estimate is kept");
    }

    #[test]
    fn skew_remains_visible_as_estimate_ages() {
        let hour = 3_600_000;
        let offset = measured(NOW - hour, NOW, NOW + 10);
        assert_eq!(offset.proven_skew_ms(NOW + 10), -3_600_000);
        assert_eq!(offset.proven_skew_ms(NOW + 5 + 100_000), -3_599_900);
    }

    /// A correction must take effect without a new sample, because no peer may be reachable.
    #[test]
    fn local_correction_applies_without_new_sample() {
        let hour = 3_600_000;
        let mut offset = measured(NOW, NOW + hour, NOW + hour);
        assert_eq!(offset.proven_skew_ms(NOW + hour), -3_600_000);
        offset.on_local_clock_step(-3_600_000);
        assert_eq!(offset.proven_skew_ms(NOW), 0);
    }

    #[test]
    fn inconsistent_sample_replaces_estimate() {
        let before = measured(NOW, NOW, NOW);
        let after = measured(NOW + 60_500, NOW + 400, NOW + 600);
        assert_eq!(before.merge(after).proven_skew_ms(NOW + 600), 59_900);
    }
}
