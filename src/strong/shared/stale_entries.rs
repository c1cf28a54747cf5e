//! Remembers when this node last applied an entry at a stale cluster time.
//!
//! While timers are paused, entries have no timestamp. An idempotency key in such an entry looks as
//! old as the pause once time resumes, so a leader must keep it by its own clock. Every member
//! tracks this, because any of them may be the leader by then.

use std::time::Duration;

use crate::runtime::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct StaleEntries(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The index after the last entry that this process has seen.
    next_index: u64,
    /// The uptime at which it applied the last stale entry, or a snapshot, which may contain one.
    last_applied_us: Option<u64>,
}

impl StaleEntries {
    /// Must be called before each entry is applied. `now_us` returns the uptime.
    pub(crate) fn record(&self, index: u64, is_stale: bool, now_us: impl FnOnce() -> u64) {
        let mut inner = self.0.lock();
        if is_stale || index > inner.next_index {
            inner.last_applied_us = Some(now_us());
        }
        inner.next_index = index + 1;
    }

    /// Records that this leader is about to log a stale entry, or would if it had a command.
    pub(crate) fn expect_one(&self, now_us: u64) {
        self.0.lock().last_applied_us = Some(now_us);
    }

    /// Whether the state at the index `applied` may contain a stale entry from the last `period`.
    pub(crate) fn may_be_within(&self, period: Duration, applied: u64, now_us: u64) -> bool {
        let inner = self.0.lock();
        let age = |then_us| Duration::from_micros(now_us.saturating_sub(then_us));
        applied >= inner.next_index || inner.last_applied_us.is_some_and(|at| age(at) < period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_entry_or_a_snapshot_counts_for_one_period() {
        let entries = StaleEntries::default();
        let is_recent =
            |applied, now_us| entries.may_be_within(Duration::from_micros(60), applied, now_us);
        entries.record(0, false, || 0);
        assert!(!is_recent(0, 0));

        entries.record(1, true, || 10);
        entries.record(2, false, || 20);
        assert_eq!([is_recent(2, 69), is_recent(2, 70)], [true, false]);

        assert!(is_recent(9, 100), "a snapshot has replaced the state");
        entries.record(10, false, || 100);
        assert_eq!([is_recent(10, 159), is_recent(10, 160)], [true, false]);
    }
}
