//! The hybrid logical clock (HLC) that orders operations.
//!
//! An HLC stays close to the wall clock, but each timestamp is higher than all timestamps issued or
//! observed before it. See Kulkarni et al., "Logical Physical Clocks and Consistent Snapshots in
//! Globally Distributed Databases" (OPODIS 2014).
//!
//! The clock issues timestamps only below a durable ceiling, and resumes from that ceiling after
//! a restart. It therefore never reuses a timestamp or violates a closed timestamp, whatever the
//! wall clock shows by then. The caller reads the wall clock and persists the ceiling.

use std::fmt;

/// The width of the logical counter.
const LOGICAL_BITS: u32 = 16;

/// An HLC timestamp: 48 bits of milliseconds since the Unix epoch, then a 16-bit logical counter.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename = "Stamp")]
pub(crate) struct HlcTimestamp(pub(crate) u64);

impl HlcTimestamp {
    pub(crate) fn from_wall_ms(wall_ms: u64) -> Self {
        Self(wall_ms << LOGICAL_BITS)
    }

    pub(crate) fn wall_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }
}

impl fmt::Display for HlcTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.wall_ms(), self.0 & ((1 << LOGICAL_BITS) - 1))
    }
}

/// A hybrid logical clock with a closed timestamp and a durable ceiling.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HybridClock {
    /// The highest timestamp issued or observed.
    last: HlcTimestamp,
    closed: HlcTimestamp,
    ceiling: HlcTimestamp,
}

impl HybridClock {
    /// Resumes from a persisted ceiling, which must be raised before any timestamp can be issued.
    pub(crate) fn new(ceiling: HlcTimestamp) -> Self {
        Self { last: ceiling, closed: ceiling, ceiling }
    }

    /// Issues the next timestamp, or returns `None` if it would reach the ceiling.
    pub(crate) fn next(&mut self, wall_ms: u64) -> Option<HlcTimestamp> {
        let next = self.peek(wall_ms);
        (next < self.ceiling).then(|| {
            debug_assert!(next > self.closed, "a closed timestamp is never issued");
            self.last = next;
            next
        })
    }

    /// Advances the clock so that future timestamps are above `timestamp`.
    pub(crate) fn observe(&mut self, timestamp: HlcTimestamp) {
        self.last = self.last.max(timestamp);
    }

    /// Advances and returns the closed timestamp: all future timestamps will be higher. It is
    /// capped at the ceiling so that the guarantee survives a crash.
    pub(crate) fn close_timestamp(&mut self, wall_ms: u64) -> HlcTimestamp {
        let closed = HlcTimestamp(self.peek(wall_ms).0 - 1).min(self.ceiling);
        self.observe(closed);
        self.closed = self.closed.max(closed);
        closed
    }

    /// Returns the closed timestamp.
    pub(crate) fn closed_timestamp(&self) -> HlcTimestamp {
        self.closed
    }

    /// Returns the highest timestamp issued or observed.
    pub(crate) fn last(&self) -> HlcTimestamp {
        self.last
    }

    /// Returns the next timestamp without issuing it.
    pub(crate) fn peek(&self, wall_ms: u64) -> HlcTimestamp {
        HlcTimestamp::from_wall_ms(wall_ms).max(HlcTimestamp(self.last.0.saturating_add(1)))
    }

    pub(crate) fn ceiling(&self) -> HlcTimestamp {
        self.ceiling
    }

    /// Lowers the ceiling, but not below any issued or closed timestamp. Returns the new ceiling.
    pub(crate) fn lower_ceiling(&mut self, ceiling: HlcTimestamp) -> HlcTimestamp {
        self.ceiling = self.ceiling.min(ceiling.max(HlcTimestamp(self.last.0.saturating_add(1))));
        debug_assert!(self.closed <= self.ceiling, "the ceiling covers the closed timestamp");
        self.ceiling
    }

    /// Raises the ceiling. The new value must already be durable.
    pub(crate) fn raise_ceiling(&mut self, ceiling: HlcTimestamp) {
        self.ceiling = self.ceiling.max(ceiling);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> HybridClock {
        let mut clock = HybridClock::new(HlcTimestamp(0));
        clock.raise_ceiling(HlcTimestamp::from_wall_ms(1_000_000));
        clock
    }

    #[test]
    fn timestamps_increase_when_wall_clock_goes_back() {
        let mut clock = clock();
        let mut last = HlcTimestamp(0);
        for wall in [50, 50, 51, 10, 10, 60] {
            let next = clock.next(wall).unwrap();
            assert!(next > last, "{next} after {last}");
            last = next;
        }
        assert_eq!(last, HlcTimestamp::from_wall_ms(60));
    }

    #[test]
    fn next_timestamp_exceeds_observed() {
        let mut clock = clock();
        clock.observe(HlcTimestamp::from_wall_ms(500));
        assert!(clock.next(20).unwrap() > HlcTimestamp::from_wall_ms(500));
    }

    #[test]
    fn next_timestamp_exceeds_closed() {
        let mut clock = clock();
        let closed = clock.close_timestamp(100);
        assert!(clock.next(90).unwrap() > closed);
        assert!(clock.close_timestamp(90) >= closed, "the closed timestamp never decreases");
    }

    /// Even after observing a timestamp far ahead, a node may close only what survives a restart.
    #[test]
    fn closed_timestamp_is_capped_at_ceiling() {
        let mut clock = clock();
        clock.observe(HlcTimestamp::from_wall_ms(5_000_000));
        assert_eq!(clock.close_timestamp(100), HlcTimestamp::from_wall_ms(1_000_000));
    }

    /// No real clock reaches the maximum timestamp, but a message can contain it.
    #[test]
    fn maximum_timestamp_does_not_overflow() {
        let mut clock = clock();
        clock.observe(HlcTimestamp(u64::MAX));
        assert_eq!(clock.next(20), None);
    }

    /// The wall clock is set back across a restart.
    #[test]
    fn restart_does_not_reuse_timestamps() {
        let mut before = HybridClock::new(HlcTimestamp(0));
        before.raise_ceiling(HlcTimestamp::from_wall_ms(1_000));
        let last = before.next(999).unwrap();
        assert_eq!(before.next(1_000), None, "beyond the ceiling");
        let mut after = HybridClock::new(before.ceiling());
        assert_eq!(after.next(5), None, "until the ceiling is raised");
        after.raise_ceiling(HlcTimestamp::from_wall_ms(2_000));
        assert!(after.next(5).unwrap() > last);
    }
}
