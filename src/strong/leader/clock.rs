//! The time that this node gives to entries while it leads.
//!
//! Owns [`Clock`], and the questions to the other members for their dates.
//!
//! In: the members' dates, and the time of entries that were applied. Out: a [`Time`] for each entry.
//!
//! Invariants
//! - Most members' dates have reached the time that is given. So one wrong clock does no harm, even if it is the leader's.
//! - It never goes back. If it was ahead, it runs at half speed until the dates have caught up.
//! - Until a majority has said its date, time goes on from the last entry.
//! - Time is given only once every member knows it.
//!
//! Does not: wait for what is due; `timers` does.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use crate::{
    offset::Offset,
    plant::{Bug, planted},
    runtime::Runtime,
    strong::Strong,
    time::Time,
    warnings::Cause,
};
use futures_util::{StreamExt, stream::FuturesUnordered};

/// How far the time may be ahead of the dates without a warning.
const AHEAD_MAX: Duration = Duration::from_secs(5);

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
    fn ahead(&self, now_us: u64) -> Duration {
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
            let old = known.dates.get(&node).copied();
            known.dates.insert(node, old.map_or(new, |old| old.or(new)));
        }
    }

    /// Goes by what most of these members say. Returns whether a majority has said its date.
    fn settle(&self, own: u64, voters: &[u64]) -> bool {
        let mut known = self.known();
        let dates =
            voters.iter().filter_map(|node| known.dates.get(node).map(Offset::ahead_at_least_ms));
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

impl<R: Runtime> Strong<R> {
    /// The time for the next entry, if that is known without asking the other members.
    pub(in crate::strong) fn time_at_hand(&self) -> Option<Time> {
        let settled = self.state.time().is_some() && self.clock.is_settled();
        settled.then(|| self.clock.next(self.vitals.now_us()))
    }

    /// The time for the next entry. `None` as long as members may be there that do not know time, unless they were `asked`.
    pub(in crate::strong) async fn next_time(&self, asked: bool) -> Option<Time> {
        if !asked && self.state.time().is_none() {
            return None;
        }
        // After an outage of the whole cluster, time would jump a moment after the first entry.
        if !self.clock.is_settled() {
            self.look_at_clocks(true).await;
        }
        Some(self.clock.next(self.vitals.now_us()))
    }

    /// Asks all members for their dates. In a `hurry`, a majority will do. Returns whether all know time.
    pub(in crate::strong) async fn look_at_clocks(&self, hurry: bool) -> bool {
        let (own, membership) = (self.identity.node, self.membership());
        let voters: Vec<u64> = membership.voter_ids().collect();
        let now_us = self.vitals.now_us();
        self.clock.measure(own, date_ms::<R>(), now_us, now_us);
        let patience = self.config.election_timeout.start;
        let others = membership.nodes().filter(|(node, _)| **node != own);
        let mut asked: FuturesUnordered<_> = others
            .map(async |(node, member)| {
                let probe = R::timeout(patience, self.ask(*node, &member.addr)).await;
                matches!(probe, Ok(Ok(probe)) if probe.date_ms.is_some())
            })
            .collect();
        let mut all = true;
        while !(hurry && self.clock.settle(own, &voters))
            && let Some(knows) = asked.next().await
        {
            all &= knows;
        }
        self.clock.settle(own, &voters);
        all
    }

    /// Warns while the time runs at half speed. `before` is how far it was ahead at the last call.
    pub(in crate::strong) fn warn_of_time_ahead(&self, before: &mut Duration) {
        let ahead = self.clock.ahead(self.vitals.now_us());
        // Where a test lets time race, the dates stand still, and nothing catches up.
        let catches_up = ahead < std::mem::replace(before, ahead);
        let text = (ahead > AHEAD_MAX && catches_up).then(|| {
            let seconds = ahead.as_secs();
            format!(
                "the cluster's time is {seconds} s ahead of most members' clocks, so it runs at half speed for the next {} s",
                2 * seconds
            )
        });
        self.warnings.set(Cause::TimeAhead, text);
    }

    /// Logs the first time as the leader, if every member knows it.
    pub(in crate::strong) async fn begin_time(&self, all_know: bool) {
        if !all_know || self.state.time().is_some() || self.state.version().is_none() {
            return;
        }
        // Without this lock, a member that does not know time could be added meanwhile.
        let _alone = self.changes.lock().await;
        if !self.look_at_clocks(false).await {
            return;
        }
        let written = self.proposals.submit_timed(Vec::new(), self.vitals.now_us());
        if matches!(R::timeout(self.config.request_timeout, written).await, Ok(Ok(Ok(_)))) {
            tracing::info!("every member knows time from now on");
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
