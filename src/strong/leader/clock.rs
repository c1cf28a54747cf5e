//! The time that this node gives to entries while it leads.
//!
//! Owns [`Clock`].
//!
//! In: the members' dates, and the time of entries that were applied. Out: a [`Time`] for each entry.
//!
//! Invariants
//! - It leaps only to a date that most members have reached. So one wrong clock does no harm, even if it is the leader's.
//! - It never goes back. If it is ahead of most dates, it runs at half speed until they have caught up.
//! - Between the dates, it runs at its usual speed. So one wrong clock does no harm either while another member is away.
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
    /// Once a majority has said its date.
    most: Option<Most>,
}

/// How far the date is from "now" that most members have reached, and the one that most have not passed. Of an odd number that all
/// answer, these are the same.
#[derive(Clone, Copy, Debug)]
struct Most {
    reached_us: u64,
    not_passed_us: u64,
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

    /// How far the time is ahead of the dates of most members.
    pub(super) fn ahead(&self, now_us: u64) -> Duration {
        let known = self.known();
        let ahead = |most: Most| known.time_us(now_us).saturating_sub(now_us + most.not_passed_us);
        Duration::from_micros(known.most.map_or(0, ahead))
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
    pub(super) fn settle(&self, own: u64, voters: &[u64], now_us: u64) -> bool {
        let mut known = self.known();
        // A time that has run slowly must not make up for that when the dates allow it.
        let time_us = known.time_us(now_us);
        if time_us < known.last_us + now_us.saturating_sub(known.at_us) {
            (known.last_us, known.at_us) = (time_us, now_us);
        }
        let heard = voters.iter().filter(|node| !known.silent.contains(node));
        let dates = heard.filter_map(|node| known.dates.get(node).map(Offset::ahead_at_least_ms));
        let mut dates: Vec<i64> = dates.collect();
        dates.sort_unstable();
        let own = known.dates.get(&own).map(Offset::ahead_at_least_ms);
        let most = match planted(Bug::ClockTrusted) {
            true => own.zip(own),
            false => {
                let half = voters.len() / 2;
                dates.iter().nth_back(half).copied().zip(dates.get(half).copied())
            }
        };
        if let Some((reached_ms, not_passed_ms)) = most {
            let us = |ms| u64::try_from(ms).unwrap_or(0) * 1_000;
            known.most =
                Some(Most { reached_us: us(reached_ms), not_passed_us: us(not_passed_ms) });
        }
        known.most.is_some()
    }

    /// Whether a member has said its date since this node was started.
    pub(in crate::strong) fn knows(&self, member: u64) -> bool {
        self.known().dates.contains_key(&member)
    }

    pub(super) fn is_settled(&self) -> bool {
        self.known().most.is_some()
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    fn time_us(&self, now_us: u64) -> u64 {
        let passed_us = now_us.saturating_sub(self.at_us);
        let usual_us = self.last_us + passed_us;
        let Some(most) = self.most else { return usual_us };
        let slowest_us = self.last_us + passed_us / 2;
        usual_us.min(now_us + most.not_passed_us).max(slowest_us).max(now_us + most.reached_us)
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
        assert!(clock.settle(1, &voters, 0));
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
        assert!(clock.settle(3, &[1, 2, 3], 0) && clock.knows(1));
        assert!(ms(clock.next(0)) <= DATE_MS);
    }

    /// One clock was two hours behind, and another member was down. Leases lasted twice as long.
    #[test]
    fn one_wrong_clock_does_no_harm_while_a_member_is_away() {
        for off in [-2 * HOUR_MS.cast_signed(), 2 * HOUR_MS.cast_signed()] {
            let clock = clock(&[0, off, 0]);
            assert_eq!(ms(clock.next(0)), DATE_MS);
            clock.misses(3);
            assert!(clock.settle(1, &[1, 2, 3], SECOND));
            assert_eq!(ms(clock.next(10 * SECOND)), DATE_MS + 10_000, "{off}");
            assert_eq!(clock.ahead(10 * SECOND), Duration::ZERO);
        }
    }

    /// Without an entry meanwhile, the node counted from the last one, and leapt an hour ahead again.
    #[test]
    fn a_time_that_has_run_slowly_does_not_make_up_for_it() {
        let clock = clock(&[0, 8 * HOUR_MS.cast_signed(), 0]);
        clock.heard(Time::from_millis(DATE_MS + HOUR_MS), 0);
        clock.misses(3);
        let later_us = 3 * HOUR_MS * 1_000;
        assert!(clock.settle(1, &[1, 2, 3], later_us));
        assert_eq!(ms(clock.next(later_us)), DATE_MS + 3 * HOUR_MS);
    }

    #[test]
    fn it_waits_for_a_majority_of_dates() {
        let clock = Clock::default();
        clock.heard(Time::from_millis(5_000), SECOND);
        clock.measure(1, DATE_MS, SECOND, SECOND);
        assert!(!clock.settle(1, &[1, 2, 3], SECOND));
        assert_eq!(ms(clock.next(3 * SECOND)), 7_000, "it goes on from the last entry");
        clock.measure(3, DATE_MS, SECOND, SECOND);
        assert!(clock.settle(1, &[1, 2, 3], SECOND));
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
