//! The time that this node gives to entries while it leads.
//!
//! Owns [`Clock`].
//!
//! In: the members' dates, and the time of entries that were applied. Out: a [`Time`] for each entry.
//!
//! Invariants
//! - Most members' dates have reached the time that is given. So one wrong clock does no harm, even if it is the leader's.
//! - It never goes back. If it was ahead, it runs at half speed until the dates have caught up.
//! - Until a majority has said its date, time goes on from the last entry.
//!
//! Does not: ask the members, `dates` does; or wait for what is due, `timers` does.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use crate::base::{
    offset::Offset,
    plant::{Bug, planted},
    runtime::Runtime,
    time::Time,
};

/// See the module. "Now" is always in microseconds since this node was started.
#[derive(Debug, Default)]
pub(crate) struct Clock(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The last time that was given or heard, in microseconds since 1970, and when that was.
    last_us: u64,
    at_us: u64,
    /// How far each member's date is from "now".
    dates: BTreeMap<u64, Offset>,
    /// The members that did not answer when they were last asked. Their clocks may have been set since.
    silent: BTreeSet<u64>,
    /// How far the time is from "now", once a majority has said its date.
    ahead_us: Option<u64>,
}

impl Clock {
    /// The time for the next entry.
    pub(in crate::strong) fn next(&self, now_us: u64) -> Time {
        let mut known = self.known();
        (known.last_us, known.at_us) = (known.time_us(now_us), now_us.max(known.at_us));
        Time::from_millis(known.last_us / 1_000)
    }

    /// What that would be.
    pub(in crate::strong) fn peek(&self, now_us: u64) -> Time {
        Time::from_millis(self.known().time_us(now_us) / 1_000)
    }

    /// How far the time is ahead of the date that most members have reached.
    pub(super) fn ahead(&self, now_us: u64) -> Duration {
        let known = self.known();
        let ahead = |dates_us| known.time_us(now_us).saturating_sub(now_us + dates_us);
        Duration::from_micros(known.ahead_us.map_or(0, ahead))
    }

    /// An entry with this time was applied.
    pub(in crate::strong) fn heard(&self, time: Time, now_us: u64) {
        let (mut known, time_us) = (self.known(), time.as_millis() * 1_000);
        if time_us > known.last_us + now_us.saturating_sub(known.at_us) {
            (known.last_us, known.at_us) = (time_us, now_us);
        }
    }

    /// A member said this date between these two moments.
    pub(in crate::strong) fn measure(
        &self,
        node: u64,
        date_ms: u64,
        asked_us: u64,
        answered_us: u64,
    ) {
        let measured = Offset::measured(date_ms, asked_us / 1_000, answered_us / 1_000);
        if let Some(new) = measured {
            let mut known = self.known();
            known.silent.remove(&node);
            let old = known.dates.get(&node).copied();
            known.dates.insert(node, old.map_or(new, |old| old.or(new)));
        }
    }

    /// A member has not said its date.
    pub(super) fn misses(&self, node: u64) {
        self.known().silent.insert(node);
    }

    /// Goes by what most of these members say. Returns whether a majority has said its date.
    pub(super) fn settle(&self, own: u64, voters: &[u64]) -> bool {
        let mut known = self.known();
        let heard = voters.iter().filter(|node| !known.silent.contains(node));
        let dates = heard.filter_map(|node| known.dates.get(node).map(Offset::ahead_at_least_ms));
        let mut dates: Vec<i64> = dates.collect();
        dates.sort_unstable_by(|a, b| b.cmp(a));
        let most = match planted(Bug::ClockTrusted) {
            true => known.dates.get(&own).map(Offset::ahead_at_least_ms),
            false => dates.get(voters.len() / 2).copied(),
        };
        if let Some(ahead_ms) = most {
            known.ahead_us = Some(u64::try_from(ahead_ms).unwrap_or(0) * 1_000);
        }
        known.ahead_us.is_some()
    }

    /// Whether a member has said its date since this node was started.
    pub(in crate::strong) fn knows(&self, member: u64) -> bool {
        self.known().dates.contains_key(&member)
    }

    pub(super) fn is_settled(&self) -> bool {
        self.known().ahead_us.is_some()
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    fn time_us(&self, now_us: u64) -> u64 {
        let passed_us = now_us.saturating_sub(self.at_us);
        match self.ahead_us {
            Some(ahead_us) => (now_us + ahead_us).max(self.last_us + passed_us / 2),
            None => self.last_us + passed_us,
        }
    }
}

/// This machine's date, in milliseconds since 1970.
pub(in crate::strong) fn date_ms<R: Runtime>() -> u64 {
    u64::try_from(R::wall().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const HOUR_MS: u64 = 3_600_000;
    const DATE_MS: u64 = 1_700_000_000_000;

    fn ms(time: Time) -> u64 {
        time.as_millis()
    }

    /// Of members whose clocks are off by so much.
    fn clock(off_ms: &[i64]) -> Clock {
        let clock = Clock::default();
        for (node, off) in (1..).zip(off_ms) {
            clock.measure(node, DATE_MS.checked_add_signed(*off).unwrap(), 0, 0);
        }
        let voters: Vec<u64> = (1..).zip(off_ms).map(|(node, _)| node).collect();
        assert!(clock.settle(1, &voters));
        clock
    }

    /// One node was an hour ahead, was elected, and ended the leases of all.
    #[test]
    fn one_wrong_clock_does_no_harm_whoever_leads() {
        let hour = HOUR_MS.cast_signed();
        for off in [[hour, 0, 3], [3, hour, 0], [0, 3, -hour], [-hour, 0, 3]] {
            let time = ms(clock(&off).next(SECOND));
            assert!((DATE_MS + 1_000..=DATE_MS + 1_003).contains(&time), "{off:?}: {time}");
        }
    }

    /// Node 1 was 84 s ahead, was set right, and lost its disk. Its old date still counted, so one more wrong clock was a majority.
    #[test]
    fn the_date_of_a_silent_member_does_not_count() {
        let clock = clock(&[84_000, 0, 0]);
        clock.misses(1);
        clock.measure(3, DATE_MS + HOUR_MS, 0, 0);
        assert!(clock.settle(3, &[1, 2, 3]) && clock.knows(1));
        assert!(ms(clock.next(0)) <= DATE_MS);
    }

    #[test]
    fn it_waits_for_a_majority_of_dates() {
        let clock = Clock::default();
        clock.heard(Time::from_millis(5_000), SECOND);
        clock.measure(1, DATE_MS, SECOND, SECOND);
        assert!(!clock.settle(1, &[1, 2, 3]));
        assert_eq!(ms(clock.next(3 * SECOND)), 7_000, "it goes on from the last entry");
        clock.measure(3, DATE_MS, SECOND, SECOND);
        assert!(clock.settle(1, &[1, 2, 3]));
        assert_eq!(ms(clock.next(3 * SECOND)), DATE_MS + 2_000);
    }

    /// A lease would last until the dates have caught up: for hours.
    #[test]
    fn a_time_that_was_ahead_goes_on_slowly() {
        let clock = clock(&[0, 0, 0]);
        clock.heard(Time::from_millis(DATE_MS + HOUR_MS), 0);
        for half_ms in 1..=20_000 {
            clock.next(half_ms * 500);
        }
        let time = ms(clock.next(10 * SECOND));
        assert!((4_990..=5_000).contains(&(time - DATE_MS - HOUR_MS)), "{time}");
        assert_eq!(clock.ahead(10 * SECOND).as_secs(), 3_595, "and it says how far it is ahead");
        assert_eq!(clock.ahead(7_201 * SECOND), Duration::ZERO);
    }
}
