//! How much of a state's tables is in memory alone, and who waits for that.
//!
//! Owns [`Backlog`]. A save writes some ten thousand rows a second, and clients may write ten times as many. So a leader takes as many as it
//! can save, and spreads them: each batch waits for a moment, so that no write waits for a whole save.
//!
//! In: how much memory each entry has taken, and when saves begin and end. Out: whether one is due, and how long the next batch waits.
//!
//! Invariants
//! - No batch waits if the state has no tables, or if there are few changes.
//! - A member that follows does not slow the others down. If it saves too slowly, it applies later than they do.
//! - If saves fail, no batch waits: the state stays in memory, as one without tables does.
//!
//! Does not: read a clock, or save.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A save is due at this size. Large saves cost less for each row, and more is applied again after a crash.
const SAVE_BYTES: u64 = 16 << 20;

/// So much is saved if the last save was some time ago: then a crash costs little, unless clients write as fast as they can. What is not in
/// tables is written, too, so that is to take a small part of the time.
const FEW_BYTES: u64 = 1 << 20;
const SOME_TIME_US: u64 = 5_000_000;
const TIMES: u64 = 20;

/// So much is to come while a save is under way.
const MEANWHILE_BYTES: u64 = 16 << 20;

/// With so much, nothing is applied until a save has ended.
const FULL_BYTES: u64 = 80 << 20;

/// What a save is taken to write in a second, before there was one.
const FIRST_RATE: u64 = 16 << 20;

/// A pause shorter than this is skipped, because a sleep would take longer.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// How long a batch waits at most, in microseconds.
const PAUSE_MAX_US: u64 = 500_000;

/// See the module. All times are in microseconds, from the same moment.
#[derive(Debug, Default)]
pub(crate) struct Backlog(Mutex<Counts>);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    /// Since the last save began, and what that writes.
    fresh: u64,
    saving: u64,
    /// When the last save began, and when it ended.
    began_us: u64,
    ended_us: u64,
    took_us: u64,
    /// Bytes that the last save wrote in a second; 0 before the first.
    rate: u64,
    /// When the next batch may come, if all come evenly.
    next_us: u64,
}

impl Backlog {
    /// An entry takes so much memory until it is saved. Says whether a save has become due, or will soon.
    pub(in crate::strong) fn changed(&self, held: u64, now_us: u64) -> bool {
        if held == 0 {
            return false;
        }
        let mut counts = self.counts();
        let before = counts.fresh;
        counts.fresh += held;
        if counts.saving > 0 {
            let takes_us = held.saturating_mul(1_000_000) / counts.passes(now_us);
            counts.next_us = (counts.next_us.max(now_us) + takes_us).min(now_us + PAUSE_MAX_US);
        }
        let passed = |mark| before < mark && counts.fresh >= mark;
        counts.saving == 0 && (passed(FEW_BYTES) || passed(SAVE_BYTES))
    }

    /// How long it is until a save is due. `None` if there is not enough for one, or one is under way.
    pub(in crate::strong) fn due_in(&self, now_us: u64) -> Option<Duration> {
        let Counts { fresh, saving, ended_us, took_us, .. } = *self.counts();
        match fresh {
            _ if saving > 0 => None,
            SAVE_BYTES.. => Some(Duration::ZERO),
            FEW_BYTES.. => {
                let due_us = ended_us + SOME_TIME_US.max(TIMES * took_us);
                Some(Duration::from_micros(due_us.saturating_sub(now_us)))
            }
            _ => None,
        }
    }

    /// Whether a start would take noticeably longer without another save.
    pub(in crate::strong) fn is_worth_a_save(&self) -> bool {
        let Counts { fresh, saving, .. } = *self.counts();
        fresh + saving >= FEW_BYTES
    }

    /// Whether nothing more is to be applied before a save has ended.
    pub(in crate::strong) fn is_full(&self) -> bool {
        let Counts { fresh, saving, .. } = *self.counts();
        fresh + saving >= FULL_BYTES
    }

    /// All that there is goes into a save.
    pub(in crate::strong) fn begins(&self, now_us: u64) {
        let mut counts = self.counts();
        counts.saving += std::mem::take(&mut counts.fresh);
        (counts.began_us, counts.next_us) = (now_us, now_us);
    }

    /// That save is durable, or has failed.
    pub(in crate::strong) fn ends(&self, now_us: u64, is_durable: bool) {
        let mut counts = self.counts();
        // Of a small one, the sync is most.
        if is_durable && counts.saving >= SAVE_BYTES / 8 {
            counts.rate = counts.rate_by(now_us);
        }
        counts.took_us = now_us.saturating_sub(counts.began_us);
        (counts.saving, counts.ended_us) = (0, now_us);
    }

    /// How long a leader waits before the next batch.
    pub(in crate::strong) fn pause(&self, now_us: u64) -> Duration {
        let Counts { saving, next_us, .. } = *self.counts();
        match Duration::from_micros(next_us.saturating_sub(now_us)) {
            pause if saving == 0 || pause < PAUSE_MIN => Duration::ZERO,
            pause => pause,
        }
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    /// Bytes a second of the save that is under way, if it ended now. A small one would say little.
    fn rate_by(&self, now_us: u64) -> u64 {
        let bytes = self.saving.max(SAVE_BYTES);
        bytes.saturating_mul(1_000_000) / now_us.saturating_sub(self.began_us).max(1)
    }

    /// How many bytes may come in a second: about as many as are saved, first a few more and then fewer.
    fn passes(&self, now_us: u64) -> u64 {
        let rate = if self.rate == 0 { FIRST_RATE } else { self.rate };
        // It may take longer than the last one.
        let rate = rate.min(self.rate_by(now_us));
        let percent = match 100 * self.fresh / MEANWHILE_BYTES {
            filled @ 0..100 => 130 - 60 * filled / 100,
            filled => 70 * 100 / filled,
        };
        (rate / 100 * percent).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// What a batch takes until it is saved.
    const HELD: u64 = 100_000;

    /// Clients write as fast as they are let, while a save takes so long. Returns how much has come, and the longest pause.
    fn press(backlog: &Backlog, from_us: u64, takes_us: u64) -> (u64, Duration) {
        let (mut now, mut held, mut longest) = (from_us, 0, Duration::ZERO);
        backlog.begins(now);
        while now < from_us + takes_us {
            backlog.changed(HELD, now);
            held += HELD;
            let pause = backlog.pause(now);
            longest = longest.max(pause);
            now += 100 + u64::try_from(pause.as_micros()).unwrap();
        }
        backlog.ends(from_us + takes_us, true);
        (held, longest)
    }

    #[test]
    fn a_save_is_due_once_there_is_enough_for_it() {
        let backlog = Backlog::default();
        let (now, later) = (Some(Duration::ZERO), Some(Duration::from_secs(5)));
        assert!(!backlog.changed(FEW_BYTES - 1, 0));
        assert_eq!(backlog.due_in(0), None);
        assert!(backlog.changed(1, 0) && !backlog.changed(1, 0), "said once");
        assert_eq!((backlog.due_in(0), backlog.due_in(9 * SECOND)), (later, now));
        assert!(backlog.changed(SAVE_BYTES, 0));
        assert_eq!(backlog.due_in(0), now);
        backlog.begins(0);
        assert_eq!(backlog.due_in(0), None);
        assert!(!backlog.changed(SAVE_BYTES, 0));
        assert_eq!(backlog.due_in(0), None);
        backlog.ends(SECOND, true);
        assert_eq!(backlog.due_in(SECOND), now, "it became due meanwhile");
    }

    /// The disk writes 20 MB a second, and then 5: another part of the table is changed. No write waits for a whole save.
    #[test]
    fn as_much_comes_as_is_saved_and_evenly() {
        let backlog = Backlog::default();
        backlog.changed(SAVE_BYTES, 0);
        let mut now = 0;
        for save in 0..20 {
            let rate = if save < 10 { 20 } else { 5 };
            let takes = backlog.counts().fresh / rate;
            let (held, longest) = press(&backlog, now, takes);
            now += takes;
            assert!(!backlog.is_full());
            if !matches!(save, 0 | 10..13) {
                assert!((MEANWHILE_BYTES / 2..2 * MEANWHILE_BYTES).contains(&held), "{held}");
                let even = Duration::from_micros(HELD / rate);
                assert!(longest < 3 * even, "{longest:?} in save {save}, and not {even:?}");
            }
        }
    }

    #[test]
    fn few_changes_wait_for_nothing() {
        for saved in [SAVE_BYTES, 10_000] {
            let backlog = Backlog::default();
            backlog.changed(saved, 0);
            backlog.begins(0);
            for now in (0..SECOND).step_by(10_000) {
                backlog.changed(HELD / 10, now);
                assert_eq!(backlog.pause(now), Duration::ZERO, "{saved}, {now}");
            }
        }
    }

    #[test]
    fn nobody_waits_for_a_save_that_is_not_under_way() {
        let backlog = Backlog::default();
        backlog.changed(FULL_BYTES, 0);
        assert_eq!(backlog.pause(0), Duration::ZERO);
        backlog.begins(0);
        assert!(backlog.is_full());
        backlog.ends(SECOND, false);
        assert!(!backlog.is_full(), "it failed, and all goes on");
        assert_eq!((backlog.pause(0), backlog.counts().rate), (Duration::ZERO, 0));
    }
}
