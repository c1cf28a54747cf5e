//! Tracks how far this node's applied index lags the leader's commit index, for readiness checks.
//!
//! The commit index is taken from `AppendEntries` requests, so it can be beyond the end of this
//! node's log. Even a lag of a few entries makes the node unready if it lasts, since one entry can
//! hold thousands of commands.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use super::index_ages::IndexAges;
use crate::runtime::sync::Mutex;

/// The largest lag, in entries, at which a node is still ready.
const READY_LAG_MAX: u64 = 1_000;

/// How long a committed entry may stay unapplied before the node counts as stuck.
const STUCK_TIMEOUT_US: u64 = 5_000_000;

/// Tracks whether this node has caught up with the leader.
#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    /// The highest commit index seen.
    commit_index: AtomicU64,
    /// The first commit index seen since startup, which the node must reach to be ready.
    first_commit_index: OnceLock<u64>,
    /// The number of `AppendEntries` requests accepted.
    appends: AtomicU64,
    /// When this node learned that each unapplied entry was committed.
    unapplied: Mutex<IndexAges>,
}

/// Why a member has not caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotCaughtUp {
    #[error("this node has not heard from a leader since it started")]
    NoLeaderContact,
    #[error("this node is {0} log entries behind")]
    Lagging(u64),
}

impl LagTracker {
    /// Records the commit index from an `AppendEntries` request.
    pub(crate) fn on_append(&self, commit_index: u64) {
        self.first_commit_index.get_or_init(|| commit_index);
        self.commit_index.fetch_max(commit_index, Relaxed);
        self.appends.fetch_add(1, Relaxed);
    }

    /// Records this node's own commit index while it is the leader.
    pub(crate) fn on_local_commit(&self, commit_index: u64) {
        // A node that starts out as the leader has no initial index to catch up to.
        self.first_commit_index.get_or_init(|| 0);
        self.commit_index.fetch_max(commit_index, Relaxed);
    }

    /// The highest commit index seen, which may be beyond the end of this node's log.
    pub(crate) fn commit_index(&self) -> u64 {
        self.commit_index.load(Relaxed)
    }

    /// The number of `AppendEntries` requests accepted, including heartbeats.
    pub(crate) fn append_count(&self) -> u64 {
        self.appends.load(Relaxed)
    }

    /// Returns why the node has not caught up, if it has not. Must be called regularly to detect a
    /// stuck node.
    pub(crate) fn check(&self, applied_index: u64, now_us: u64) -> Option<NotCaughtUp> {
        let Some(first_commit_index) = self.first_commit_index.get() else {
            return Some(NotCaughtUp::NoLeaderContact);
        };
        let commit_index = self.commit_index.load(Relaxed);
        let lag = commit_index.saturating_sub(applied_index);
        let mut unapplied = self.unapplied.lock();
        unapplied.record(commit_index, now_us);
        let is_stuck = unapplied.prune_and_oldest_age(applied_index, now_us).as_micros()
            >= STUCK_TIMEOUT_US.into();
        (lag > READY_LAG_MAX || applied_index < *first_commit_index || is_stuck)
            .then_some(NotCaughtUp::Lagging(lag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that is still waiting for a snapshot after startup must not report ready.
    #[test]
    fn restarted_node_must_reach_first_commit_index() {
        let tracker = LagTracker::default();
        assert_eq!(tracker.check(40, 0), Some(NotCaughtUp::NoLeaderContact));
        tracker.on_append(50);
        assert_eq!(tracker.check(40, 0), Some(NotCaughtUp::Lagging(10)));
        tracker.on_append(55);
        assert_eq!(tracker.check(50, 0), None);
    }

    #[test]
    fn node_that_falls_further_behind_stays_unready() {
        let tracker = LagTracker::default();
        tracker.on_local_commit(0);
        for second in 0..60 {
            tracker.on_append(2 * second);
            assert_eq!(
                tracker.check(second, second * 1_000_000).is_some(),
                second > 10,
                "{second}"
            );
        }
    }

    #[test]
    fn small_lag_is_tolerated_while_making_progress() {
        let tracker = LagTracker::default();
        tracker.on_local_commit(10);
        for second in 0..20 {
            tracker.on_append(20 + 10 * second);
            assert_eq!(tracker.check(10 + 10 * second, second * 1_000_000), None);
        }
        assert_eq!(
            tracker.check(200, 19_000_000 + STUCK_TIMEOUT_US),
            Some(NotCaughtUp::Lagging(10))
        );
        tracker.on_append(5_000);
        assert_eq!(
            tracker.check(300, 19_000_000 + STUCK_TIMEOUT_US),
            Some(NotCaughtUp::Lagging(4_700))
        );
    }
}
