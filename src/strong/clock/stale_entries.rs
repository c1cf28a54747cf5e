//! Remembers when this node last applied an entry at a stale cluster time.
//!
//! While timers are paused, entries have no timestamp. An idempotency key in such an entry looks as
//! old as the pause once time resumes, so a leader must keep it by its own clock. Every member
//! tracks this, because any of them may be the leader by then.
//!
//! A snapshot does not show whether it contains such an entry. All times in `_us` are uptimes.

use std::time::Duration;

use crate::{runtime::sync::Mutex, types::time::Time};

/// What a process knows about pauses of the timers within the last `Config::keys_time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecentPause {
    No,
    /// It has started from a snapshot or installed one, which may hide a pause.
    Possible,
    /// It has seen a pause. `was_possible` tells whether that began in the state `Possible`.
    Seen {
        was_possible: bool,
    },
}

#[derive(Debug)]
pub(crate) struct StaleEntries {
    /// `Config::keys_time`.
    period: Duration,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The index after the last entry that this process has seen.
    next_index: u64,
    /// When it last lost track: it skipped entries for a snapshot, or replayed an old pause.
    doubt_us: Option<u64>,
    pause: Option<Pause>,
}

#[derive(Debug)]
struct Pause {
    last_seen_us: u64,
    /// The first timestamp after the pause.
    resumed_at: Option<Time>,
    was_possible: bool,
}

impl StaleEntries {
    pub(crate) fn new(keys_time: Duration) -> Self {
        Self { period: keys_time, inner: Mutex::default() }
    }

    /// Must be called before each entry is applied, with the entry's `timestamp`.
    pub(crate) fn on_entry(&self, index: u64, timestamp: Option<Time>, now_us: impl Fn() -> u64) {
        let mut inner = self.inner.lock();
        if index > inner.next_index {
            inner.doubt_us = Some(now_us());
        }
        inner.next_index = index + 1;

        // Every restart replays a pause that is still in the log, so the uptime cannot date it.
        if let (Some(pause), Some(now)) = (&mut inner.pause, timestamp)
            && *pause.resumed_at.get_or_insert(now) + self.period <= now
        {
            let last_seen_us = pause.last_seen_us;
            inner.doubt_us = inner.doubt_us.max(Some(last_seen_us));
            inner.pause = None;
        }
    }

    /// Records a stale entry, or that this leader would log one if it had a command.
    pub(crate) fn on_pause(&self, now_us: u64) {
        let mut inner = self.inner.lock();
        let was_possible = match self.classify(&inner, now_us) {
            RecentPause::No => false,
            RecentPause::Possible => true,
            RecentPause::Seen { was_possible } => was_possible,
        };
        inner.pause = Some(Pause { last_seen_us: now_us, resumed_at: None, was_possible });
    }

    /// Tells whether the state at the index `applied` contains a recent stale entry.
    pub(crate) fn recent_pause(&self, applied: u64, now_us: u64) -> RecentPause {
        let inner = self.inner.lock();
        match self.classify(&inner, now_us) {
            // A snapshot has just replaced the state.
            RecentPause::No if applied >= inner.next_index => RecentPause::Possible,
            known => known,
        }
    }

    fn classify(&self, inner: &Inner, now_us: u64) -> RecentPause {
        let is_recent =
            |then_us| Duration::from_micros(now_us.saturating_sub(then_us)) < self.period;
        match inner.pause {
            Some(Pause { last_seen_us, was_possible, .. }) if is_recent(last_seen_us) => {
                RecentPause::Seen { was_possible }
            }
            _ if inner.doubt_us.is_some_and(is_recent) => RecentPause::Possible,
            _ => RecentPause::No,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{RecentPause::*, *};

    #[test]
    fn a_stale_entry_or_a_snapshot_counts_for_one_period() {
        let entries = StaleEntries::new(Duration::from_micros(60));
        let at = |applied, now_us| entries.recent_pause(applied, now_us);
        entries.on_entry(0, None, || 0);
        assert_eq!(at(0, 0), No);

        entries.on_pause(10);
        assert_eq!([at(0, 69), at(0, 70)], [Seen { was_possible: false }, No]);

        assert_eq!(at(9, 100), Possible, "a snapshot has replaced the state");
        entries.on_entry(10, None, || 100);
        assert_eq!([at(10, 159), at(10, 160)], [Possible, No]);

        entries.on_pause(150);
        entries.on_pause(200);
        assert_eq!(at(10, 259), Seen { was_possible: true });
    }

    #[test]
    fn a_replayed_pause_is_dated_by_cluster_time() {
        let entries = StaleEntries::new(Duration::from_mins(1));
        entries.on_pause(0);
        for (index, millis) in (0..).zip([1_000, 60_999]) {
            entries.on_entry(index, Some(Time::from_millis(millis)), || 0);
            assert_eq!(entries.recent_pause(index, 0), Seen { was_possible: false });
        }
        entries.on_entry(2, Some(Time::from_millis(61_000)), || 0);
        assert_eq!(entries.recent_pause(2, 0), Possible);
    }
}
