//! How much of the log is kept, and for whom.
//!
//! Owns [`Retention`], which alone decides what is purged. openraft's own policy is off: two that purge overtake each other.
//!
//! In: the bytes of each entry applied, what the members answer, and who is sent a snapshot. Out: up to which entry the
//! log is to go.
//!
//! Invariants
//! - An entry goes once it is in a snapshot, and `Config::log_keep_entries` or `Config::log_keep_bytes` were applied
//!   after it.
//! - For a member that is behind and answers, and for what follows a snapshot on its way, [`HELD`] times as much is kept.
//!   A member that needs still more is sent a snapshot.
//!
//! Does not: order anything. `compaction` does.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::base::config::Config;

/// How many times as much is kept for a member that needs it.
const HELD: u64 = 4;

/// How exactly entries and bytes are counted: in so many parts of what is kept.
const PARTS: u64 = 16;

/// See the module.
#[derive(Debug)]
pub(crate) struct Retention(Mutex<Counts>);

#[derive(Debug)]
struct Counts {
    entries: u64,
    bytes: u64,
    /// The last entry applied, and the bytes of all so far.
    last: Mark,
    /// Some of the entries before it, the oldest first.
    marks: VecDeque<Mark>,
    /// More than is to be kept was applied after this entry.
    excess: u64,
    /// [`HELD`] times as much was applied after this one.
    far: u64,
    /// Up to where the log was to go last.
    ordered: u64,
    /// The last entry of the snapshot that a member is sent, until it answers from behind it.
    sent: BTreeMap<u64, u64>,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    index: u64,
    /// Bytes applied up to here.
    applied: u64,
}

impl Retention {
    /// Of a log behind a snapshot up to this entry.
    pub(in crate::strong) fn new(config: &Config, snapshot: u64) -> Self {
        let first = Mark { index: snapshot, applied: 0 };
        // The size of the log before the snapshot is unknown. It is taken to be most of what may be kept. Otherwise the log of a
        // process that never lives long would grow for ever.
        let bytes = config.log_keep_bytes;
        let last = Mark { applied: if snapshot == 0 { 0 } else { bytes - bytes / 4 }, ..first };
        let before =
            |times: u64| snapshot.saturating_sub(config.log_keep_entries.saturating_mul(times));
        Self(Mutex::new(Counts {
            entries: config.log_keep_entries,
            bytes: config.log_keep_bytes,
            last,
            marks: [first].into(),
            excess: before(1),
            far: before(HELD),
            ordered: 0,
            sent: BTreeMap::new(),
        }))
    }

    /// The entry of this index was applied, with so many bytes. Says whether there may be more to purge.
    pub(in crate::strong) fn applied(&self, index: u64, bytes: u64) -> bool {
        let mut counts = self.counts();
        counts.last = Mark { index, applied: counts.last.applied + bytes };
        let marked = counts.marks.back().copied();
        if marked.is_some_and(|mark| !counts.is_beyond(mark, 1, PARTS)) {
            return false;
        }
        let (last, before) = (counts.last, counts.excess);
        counts.marks.push_back(last);
        while counts.marks.get(1).is_some_and(|mark| counts.is_beyond(*mark, HELD, 1)) {
            counts.marks.pop_front();
        }
        counts.excess = counts.oldest_to_go(1).max(counts.excess);
        counts.far = counts.oldest_to_go(HELD).max(counts.far);
        counts.excess > before
    }

    /// Up to which entry the log is to go, where the last snapshot holds everything up to `snapshot`. `true` if more is
    /// to go later.
    pub(in crate::strong) fn order(&self, snapshot: u64, leads: bool) -> (u64, bool) {
        let mut counts = self.counts();
        if !leads {
            counts.sent.clear();
        }
        let needed = counts.sent.values().min().map_or(u64::MAX, |sent| counts.far.max(*sent));
        counts.ordered = counts.excess.min(snapshot).min(needed).max(counts.ordered);
        (counts.ordered, counts.excess > counts.ordered)
    }

    /// A member is sent a snapshot up to this entry, and will need what follows it.
    pub(in crate::strong) fn sends(&self, member: u64, snapshot: u64) {
        self.counts().sent.insert(member, snapshot);
    }

    /// It did not take it.
    pub(in crate::strong) fn not_taken(&self, member: u64) {
        self.counts().sent.remove(&member);
    }

    /// A member holds everything up to this entry. Says whether it needs a snapshot, for what it lacks is to go.
    pub(in crate::strong) fn answered(&self, member: u64, index: u64) -> bool {
        let mut counts = self.counts();
        if !counts.sent.is_empty() {
            counts.sent.retain(|sent_to, sent| *sent_to != member || index < *sent);
        }
        index < counts.far.min(counts.ordered)
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    /// Whether more than `times / parts` of what is kept was applied after it.
    fn is_beyond(&self, mark: Mark, times: u64, parts: u64) -> bool {
        let limit = |kept: u64| kept.saturating_mul(times) / parts;
        self.last.index.saturating_sub(mark.index) > limit(self.entries)
            || self.last.applied - mark.applied > limit(self.bytes)
    }

    fn oldest_to_go(&self, times: u64) -> u64 {
        let beyond = self.marks.iter().rev().find(|mark| self.is_beyond(**mark, times, 1));
        beyond.map_or(0, |mark| mark.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(log_keep_entries: u64, log_keep_bytes: u64) -> Retention {
        Retention::new(&Config { log_keep_entries, log_keep_bytes, ..Config::default() }, 0)
    }

    fn order_after(kept: &Retention, entries: std::ops::RangeInclusive<u64>) -> u64 {
        entries.for_each(|index| {
            kept.applied(index, 20);
        });
        kept.order(u64::MAX, true).0
    }

    #[test]
    fn what_lies_further_back_than_is_kept_is_to_go() {
        for kept in [kept(u64::MAX, 160), kept(8, u64::MAX)] {
            assert_eq!(order_after(&kept, 1..=9), 0);
            assert_eq!(order_after(&kept, 10..=10), 1);
            assert_eq!(order_after(&kept, 11..=100), 91);
            assert!(kept.counts().marks.len() <= usize::try_from(HELD * PARTS).unwrap() + 2);
        }
        let kept = kept(8, u64::MAX);
        order_after(&kept, 1..=100);
        assert_eq!(kept.order(50, true), (91, false), "never less than before");
    }

    /// Each process began to count anew, so the log of one that was restarted every night grew until the disk was full.
    #[test]
    fn a_restart_does_not_keep_what_was_to_go() {
        let config = Config { log_keep_entries: 8, ..Config::default() };
        let kept = Retention::new(&config, 100);
        assert!(kept.applied(101, 20) || kept.order(101, false).0 == 92);
        assert_eq!(kept.order(101, true), (92, false));

        let config =
            Config { log_keep_entries: u64::MAX, log_keep_bytes: 160, ..Config::default() };
        let kept = Retention::new(&config, 100);
        assert_eq!(order_after(&kept, 101..=102), 0);
        assert_eq!(order_after(&kept, 103..=103), 100, "a quarter of the bytes came since");
    }

    #[test]
    fn what_follows_a_snapshot_on_its_way_is_kept_but_not_for_ever() {
        let kept = kept(8, u64::MAX);
        assert_eq!(order_after(&kept, 1..=20), 11);
        kept.sends(3, 15);
        assert_eq!(order_after(&kept, 21..=40), 15);
        assert!(!kept.answered(3, 15), "it finds what follows");
        assert_eq!(order_after(&kept, 41..=41), 32);
        kept.sends(3, 41);
        assert_eq!(order_after(&kept, 42..=100), 67, "four times as much");
        assert!(kept.answered(3, 66) && !kept.answered(3, 67));
    }
}
