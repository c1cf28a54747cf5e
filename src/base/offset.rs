//! How far another member's clock is from this one.
//!
//! Owns [`Offset`], measured as NTP does it (RFC 5905). The other member read its clock between the question and the answer, so
//! the estimate is wrong by half a round trip at most.
//!
//! Invariants
//! - A slow answer, or a pause on either side, makes an estimate vaguer, never wrong.
//! - An estimate becomes vaguer with its age.
//!
//! Does not: read clocks, or say which of the two is right.

use super::plant::{Bug, planted};

/// Two clocks drift apart by less than this part of the time.
const DRIFT: i64 = 1_000;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offset {
    /// How far the other clock is ahead.
    ahead_ms: i64,
    /// By how much that may be wrong.
    error_ms: i64,
    /// When that was, on this clock.
    at_ms: i64,
    /// When the other clock was last read. A vaguer reading only confirms the estimate.
    read_ms: i64,
}

impl Offset {
    /// Of a clock that showed `theirs_ms` at some time between these two of the own one. `None` if that went back meanwhile.
    pub(crate) fn measured(theirs_ms: u64, asked_ms: u64, answered_ms: u64) -> Option<Self> {
        let trip_ms = answered_ms.checked_sub(asked_ms)?.cast_signed();
        let read_ms = answered_ms.cast_signed();
        if planted(Bug::DelayForClock) {
            let ahead_ms = theirs_ms.cast_signed() - answered_ms.cast_signed();
            return Some(Self { ahead_ms, error_ms: 0, at_ms: read_ms, read_ms });
        }
        let at_ms = asked_ms.cast_signed() + trip_ms / 2;
        let ahead_ms = theirs_ms.cast_signed().saturating_sub(at_ms);
        Some(Self { ahead_ms, error_ms: trip_ms - trip_ms / 2, at_ms, read_ms })
    }

    /// Which of the two to go by: the more exact one, or the newer if they contradict each other.
    pub(crate) fn or(self, newer: Self) -> Self {
        match self.outweighs(newer) {
            true => Self { read_ms: newer.read_ms, ..self },
            false => newer,
        }
    }

    /// Whether the newer one is vaguer, and does not contradict this one.
    pub(crate) fn outweighs(self, newer: Self) -> bool {
        self.surely_apart_ms(newer) <= 0 && self.error_at(newer.at_ms) < newer.error_ms
    }

    /// By how much the two differ beyond their errors. If that is more than 0, a clock was set between them.
    pub(crate) fn surely_apart_ms(self, newer: Self) -> i64 {
        let apart_ms = self.ahead_ms.saturating_sub(newer.ahead_ms).saturating_abs();
        apart_ms - self.error_at(newer.at_ms) - newer.error_ms
    }

    /// The least that this can be.
    pub(crate) fn ahead_at_least_ms(&self) -> i64 {
        self.ahead_ms - self.error_ms
    }

    /// How far the other clock is ahead at least. Less than 0 if it is behind, and 0 if the difference is within the estimate's error.
    pub(crate) fn surely_ahead_ms(&self, wall_ms: u64) -> i64 {
        let sure = self.ahead_ms.saturating_abs() - self.error_at(wall_ms.cast_signed());
        self.ahead_ms.signum() * sure.max(0)
    }

    /// How long ago the other clock was read.
    pub(crate) fn age_ms(&self, wall_ms: u64) -> i64 {
        wall_ms.cast_signed().saturating_sub(self.read_ms)
    }

    /// This clock was set forward by so much, or back.
    pub(crate) fn own_was_set(&mut self, by_ms: i64) {
        self.ahead_ms -= by_ms;
        self.at_ms += by_ms;
        self.read_ms += by_ms;
    }

    fn error_at(&self, wall_ms: i64) -> i64 {
        self.error_ms + wall_ms.saturating_sub(self.at_ms).max(0) / DRIFT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000_000;

    fn measured(theirs_ms: u64, asked_ms: u64, answered_ms: u64) -> Offset {
        Offset::measured(theirs_ms, asked_ms, answered_ms).unwrap()
    }

    /// The process was stopped for a second while an answer was under way. It took itself for a second ahead, and refused every
    /// write for as long as it was alone.
    #[test]
    fn a_pause_is_no_difference_of_clocks() {
        let paused = measured(NOW + 1, NOW, NOW + 1_000);
        assert_eq!(paused.surely_ahead_ms(NOW + 1_000), 0);
        let exact = measured(NOW, NOW, NOW + 2);
        assert_eq!(exact.or(paused).error_ms, 1, "what was known before is better");
    }

    #[test]
    fn a_clock_that_is_wrong_is_seen_also_after_a_while() {
        let hour = 3_600_000;
        let offset = measured(NOW - hour, NOW, NOW + 10);
        assert_eq!(offset.surely_ahead_ms(NOW + 10), -3_600_000);
        assert_eq!(offset.surely_ahead_ms(NOW + 5 + 100_000), -3_599_900);
    }

    /// No other member is there to be asked, so the correction must count without a new measurement.
    #[test]
    fn a_clock_that_was_corrected_is_right_at_once() {
        let hour = 3_600_000;
        let mut offset = measured(NOW, NOW + hour, NOW + hour);
        assert_eq!(offset.surely_ahead_ms(NOW + hour), -3_600_000);
        offset.own_was_set(-3_600_000);
        assert_eq!(offset.surely_ahead_ms(NOW), 0);
    }

    #[test]
    fn an_estimate_gives_way_to_one_that_contradicts_it() {
        let before = measured(NOW, NOW, NOW);
        let after = measured(NOW + 60_500, NOW + 400, NOW + 600);
        assert_eq!(before.or(after).surely_ahead_ms(NOW + 600), 59_900);
    }
}
