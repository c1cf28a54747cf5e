//! Cluster time: the timestamps that the leader assigns to log entries.
//!
//! [`ClusterClock`] advances with the monotonic clock, and is steered by samples of the voters'
//! wall clocks and by the timestamps of applied entries. It does no I/O.
//!
//! # Invariants
//!
//! - It jumps forward only to a time that a majority of wall clocks has reached. One wrong clock is
//!   therefore harmless, even the leader's.
//! - It never goes backwards. While it is ahead of a majority, it runs at half speed.
//! - If the wall clocks disagree, it may be neither behind nor ahead of a majority. It then runs at
//!   normal speed, so one wrong clock is harmless even while another member is down.
//! - Until a majority has been sampled, it continues from the last entry's timestamp.

pub(super) mod stale_entries;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    runtime::{
        Runtime,
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    types::{clock_offset::ClockOffset, ids::NodeId, time::Time},
};

/// The source of cluster time. Every `now_us` argument is the node's uptime in microseconds.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock(Mutex<ClusterClockInner>);

#[derive(Debug, Default)]
struct ClusterClockInner {
    /// The last timestamp assigned or observed, in microseconds since the Unix epoch.
    last_time_us: u64,
    /// The uptime at that moment.
    last_uptime_us: u64,
    /// The offset of each member's wall clock from this node's uptime.
    offsets: BTreeMap<NodeId, ClockOffset>,
    /// The members that missed the last poll. Their clocks may have been reset since.
    unreachable: BTreeSet<NodeId>,
    /// Set once a majority has been sampled.
    bounds: Option<QuorumTimeBounds>,
}

/// The range of times that a majority of wall clocks supports. Adding the node's uptime to a bound
/// gives a Unix time. Both bounds equal the median if an odd number of voters all respond.
#[derive(Clone, Copy, Debug)]
struct QuorumTimeBounds {
    /// A majority of wall clocks has reached this time.
    lower_us: u64,
    /// A majority of wall clocks has not passed this time.
    upper_us: u64,
}

impl ClusterClock {
    /// Assigns the timestamp for the next entry.
    pub(crate) fn next_timestamp(&self, now_us: u64) -> Time {
        let mut inner = self.lock();
        inner.last_time_us = inner.time_us(now_us);
        inner.last_uptime_us = now_us.max(inner.last_uptime_us);
        Time::from_millis(inner.last_time_us / 1_000)
    }

    /// Returns the current cluster time without assigning it.
    pub(crate) fn peek(&self, now_us: u64) -> Time {
        Time::from_millis(self.lock().time_us(now_us) / 1_000)
    }

    /// How far cluster time is ahead of a majority of wall clocks.
    pub(crate) fn ahead_of_quorum(&self, now_us: u64) -> Duration {
        let inner = self.lock();
        Duration::from_micros(inner.bounds.map_or(0, |bounds: QuorumTimeBounds| {
            inner.time_us(now_us).saturating_sub(now_us + bounds.upper_us)
        }))
    }

    /// Advances the clock to the timestamp of an applied entry.
    pub(crate) fn observe(&self, time: Time, now_us: u64) {
        let mut inner = self.lock();
        let time_us = time.as_millis() * 1_000;
        if time_us > inner.last_time_us + now_us.saturating_sub(inner.last_uptime_us) {
            inner.last_time_us = time_us;
            inner.last_uptime_us = now_us;
        }
    }

    /// Records a member's wall clock, which was read between the two given uptimes.
    pub(crate) fn record_sample(
        &self,
        node_id: NodeId,
        wall_ms: u64,
        sent_us: u64,
        received_us: u64,
    ) {
        let measured = ClockOffset::from_round_trip(wall_ms, sent_us / 1_000, received_us / 1_000);
        if let Some(new) = measured {
            let mut inner = self.lock();
            inner.unreachable.remove(&node_id);
            let old = inner.offsets.get(&node_id).copied();
            inner.offsets.insert(node_id, old.map_or(new, |old| old.merge(new)));
        }
    }

    /// Excludes a member's clock until it is sampled again.
    pub(crate) fn mark_unreachable(&self, node_id: NodeId) {
        self.lock().unreachable.insert(node_id);
    }

    /// Recomputes the majority bounds. Returns whether a majority has ever been sampled.
    pub(crate) fn update_bounds(&self, local_id: NodeId, voters: &[NodeId], now_us: u64) -> bool {
        let mut inner = self.lock();
        // If the clock has been running slow, store its current value. Otherwise wider bounds would
        // recompute that period at full speed, and time would jump.
        let time_us = inner.time_us(now_us);
        if time_us < inner.last_time_us + now_us.saturating_sub(inner.last_uptime_us) {
            inner.last_time_us = time_us;
            inner.last_uptime_us = now_us;
        }

        let reachable = voters.iter().filter(|node| !inner.unreachable.contains(node));
        let offsets =
            reachable.filter_map(|node| inner.offsets.get(node).map(ClockOffset::lower_bound_ms));
        let mut offsets: Vec<i64> = offsets.collect();
        offsets.sort_unstable();

        // Injected bug `ClockTrusted`: follow the local clock instead of the majority.
        let bounds = if bug_injected(Bug::ClockTrusted) {
            let local = inner.offsets.get(&local_id).map(ClockOffset::lower_bound_ms);
            local.zip(local)
        } else {
            // A majority is `half + 1` clocks. That many offsets are at or above the lower bound,
            // and that many are at or below the upper bound.
            let half = voters.len() / 2;
            offsets.iter().nth_back(half).copied().zip(offsets.get(half).copied())
        };

        if let Some((lower_ms, upper_ms)) = bounds {
            let us = |ms| u64::try_from(ms).unwrap_or(0) * 1_000;
            inner.bounds =
                Some(QuorumTimeBounds { lower_us: us(lower_ms), upper_us: us(upper_ms) });
        }
        inner.bounds.is_some()
    }

    /// Whether a majority of wall clocks has been sampled since startup.
    pub(crate) fn is_synced(&self) -> bool {
        self.lock().bounds.is_some()
    }

    fn lock(&self) -> MutexGuard<'_, ClusterClockInner> {
        self.0.lock()
    }
}

impl ClusterClockInner {
    /// Computes cluster time at uptime `now_us`. Below the lower bound, it jumps forward to that
    /// bound. Between the bounds it runs at full speed, and above them at half speed.
    fn time_us(&self, now_us: u64) -> u64 {
        let elapsed_us = now_us.saturating_sub(self.last_uptime_us);
        let full_speed_us = self.last_time_us + elapsed_us;
        let Some(bounds) = self.bounds else { return full_speed_us };
        let half_speed_us = self.last_time_us + elapsed_us / 2;
        full_speed_us.min(now_us + bounds.upper_us).max(half_speed_us).max(now_us + bounds.lower_us)
    }
}

/// This machine's wall clock, in milliseconds since the Unix epoch.
pub(crate) fn wall_clock_ms<R: Runtime>() -> u64 {
    u64::try_from(R::wall().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const HOUR_MS: u64 = 3_600_000;
    const WALL_MS: u64 = 1_700_000_000_000;

    fn ms(time: Time) -> u64 {
        time.as_millis()
    }

    /// Creates a clock for members whose wall clocks have the given skews.
    fn clock_with_skews(skews_ms: &[i64]) -> ClusterClock {
        let clock = ClusterClock::default();
        for (node, skew) in (1..).zip(skews_ms) {
            clock.record_sample(node, WALL_MS.checked_add_signed(*skew).unwrap(), 0, 0);
        }
        let voters: Vec<u64> = (1..).zip(skews_ms).map(|(node, _)| node).collect();
        assert!(clock.update_bounds(1, &voters, 0));
        clock
    }

    /// A leader whose clock is an hour fast must not expire every lease.
    #[test]
    fn one_skewed_clock_is_outvoted_even_on_leader() {
        let hour = HOUR_MS.cast_signed();
        for skews in [[hour, 0, 3], [3, hour, 0], [0, 3, -hour], [-hour, 0, 3]] {
            let time = ms(clock_with_skews(&skews).next_timestamp(SECOND));
            assert!((WALL_MS + 1_000..=WALL_MS + 1_003).contains(&time), "{skews:?}: {time}");
        }
    }

    /// A stale sample from a dead member must not form a majority with one wrong clock.
    #[test]
    fn sample_of_unreachable_member_is_ignored() {
        let clock = clock_with_skews(&[84_000, 0, 0]);
        clock.mark_unreachable(1);
        clock.record_sample(3, WALL_MS + HOUR_MS, 0, 0);
        assert!(clock.update_bounds(3, &[1, 2, 3], 0));
        assert!(ms(clock.next_timestamp(0)) <= WALL_MS);
    }

    /// One slow clock and one dead member must not halve the speed of time, which would double the
    /// length of leases.
    #[test]
    fn one_skewed_clock_is_harmless_with_a_member_down() {
        for skew in [-2 * HOUR_MS.cast_signed(), 2 * HOUR_MS.cast_signed()] {
            let clock = clock_with_skews(&[0, skew, 0]);
            assert_eq!(ms(clock.next_timestamp(0)), WALL_MS);
            clock.mark_unreachable(3);
            assert!(clock.update_bounds(1, &[1, 2, 3], SECOND));
            assert_eq!(ms(clock.next_timestamp(10 * SECOND)), WALL_MS + 10_000, "{skew}");
            assert_eq!(clock.ahead_of_quorum(10 * SECOND), Duration::ZERO);
        }
    }

    /// The slowdown must persist even if no entry was logged during it.
    #[test]
    fn slowdown_is_not_undone_when_bounds_widen() {
        let clock = clock_with_skews(&[0, 8 * HOUR_MS.cast_signed(), 0]);
        clock.observe(Time::from_millis(WALL_MS + HOUR_MS), 0);
        clock.mark_unreachable(3);
        let later_us = 3 * HOUR_MS * 1_000;
        assert!(clock.update_bounds(1, &[1, 2, 3], later_us));
        assert_eq!(ms(clock.next_timestamp(later_us)), WALL_MS + 3 * HOUR_MS);
    }

    #[test]
    fn jumps_only_after_majority_is_sampled() {
        let clock = ClusterClock::default();
        clock.observe(Time::from_millis(5_000), SECOND);
        clock.record_sample(1, WALL_MS, SECOND, SECOND);
        assert!(!clock.update_bounds(1, &[1, 2, 3], SECOND));
        assert_eq!(ms(clock.next_timestamp(3 * SECOND)), 7_000, "it continues from the last entry");
        clock.record_sample(3, WALL_MS, SECOND, SECOND);
        assert!(clock.update_bounds(1, &[1, 2, 3], SECOND));
        assert_eq!(ms(clock.next_timestamp(3 * SECOND)), WALL_MS + 2_000);
    }

    /// If time stopped instead, leases would not expire until the wall clocks caught up.
    #[test]
    fn runs_at_half_speed_while_ahead() {
        let clock = clock_with_skews(&[0, 0, 0]);
        clock.observe(Time::from_millis(WALL_MS + HOUR_MS), 0);
        for half_ms in 1..=20_000 {
            clock.next_timestamp(half_ms * 500);
        }
        let time = ms(clock.next_timestamp(10 * SECOND));
        assert!((4_990..=5_000).contains(&(time - WALL_MS - HOUR_MS)), "{time}");
        assert_eq!(
            clock.ahead_of_quorum(10 * SECOND).as_secs(),
            3_595,
            "the remaining skew is reported"
        );
        assert_eq!(clock.ahead_of_quorum(7_201 * SECOND), Duration::ZERO);
    }
}
