//! Decides when the log has grown enough to take a snapshot.
//!
//! openraft's policy counts entries, but an entry may hold one small command or a large batch. Disk
//! usage and restart time depend on bytes, so [`Compaction`] counts those. [`LogRetention`] decides
//! how much of the log to purge afterwards.
//!
//! A snapshot is due when:
//!
//! - the bytes applied since the last snapshot reach both its size and `Config::snapshot_bytes`.
//!   Snapshots then cost no more disk writes than the log does (Ongaro's dissertation, section
//!   5.1.3);
//! - user code has run for a long time, because a restart must replay that work;
//! - or much table data is unflushed. See [`WriteThrottle`].
//!
//! openraft also asks for a snapshot every `Config::snapshot_entries`. A large state
//! [defers](Compaction::defers_snapshot) some of those, because a slow disk divides the same commands
//! among about three times as many entries.
//!
//! The counters reset when a snapshot completes, so entries applied during it do not count towards
//! the next.

pub(crate) mod backpressure;
pub(crate) mod retention;
mod snapshot_offer;
mod unapplied_log;
pub(crate) mod write_throttle;

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;

use self::{
    backpressure::Backpressure, retention::LogRetention, snapshot_offer::SnapshotOffer,
    unapplied_log::UnappliedLog, write_throttle::WriteThrottle,
};
use crate::{
    admission::disk_quota::DiskQuota,
    config::Config,
    error::CodedError,
    runtime::sync::{Mutex, MutexGuard},
};

/// A snapshot is due once replaying the log would take this much longer than writing the snapshot.
const REPLAY_TIME_MAX: Duration = Duration::from_secs(10);
/// The assumed snapshot throughput for that estimate.
const SNAPSHOT_BYTES_PER_SEC: u64 = 10 << 20;

/// The policies for snapshots, log retention, write throttling and backpressure.
#[derive(Debug)]
pub(crate) struct Compaction {
    pub(crate) retention: LogRetention,
    pub(crate) throttle: WriteThrottle,
    pub(crate) unapplied: UnappliedLog,
    pub(crate) backpressure: Backpressure,
    /// Passes a received snapshot to the apply loop, which can then skip its backlog.
    pub(crate) snapshot_offer: SnapshotOffer,
    pub(crate) disk_quota: DiskQuota,
    /// This node's [room](crate::storage::space) on its disk, if that is known.
    pub(crate) disk_room: Mutex<Option<u64>>,
    /// The free space from which that room was computed.
    pub(crate) disk_usable_bytes: Mutex<Option<u64>>,
    counters: Mutex<CompactionCounters>,
    /// The entries from which no snapshot is deferred. It lies between openraft's second and third
    /// attempt.
    deferred_entries_max: u64,
    /// The index of each activation since startup, with the application version that it ended.
    activations: Mutex<Vec<(u64, u32)>>,
    /// Notified when a snapshot or a purge may be due.
    pub(crate) changed: Notify,
}

#[derive(Debug)]
struct CompactionCounters {
    /// The lower limit for the threshold, from `Config::snapshot_bytes`.
    threshold_bytes_min: u64,
    /// The log bytes applied since the last snapshot, and the threshold for the next.
    applied_bytes: u64,
    threshold_bytes: u64,
    /// Like `applied_bytes`, but a failed snapshot does not reset it.
    unsaved_bytes: u64,
    /// The part of `unsaved_bytes` that the snapshot in progress includes.
    captured_bytes: Option<u64>,
    last_snapshot_bytes: u64,
    /// The time spent in user code since the last snapshot.
    replay_time: Duration,
    snapshot_is_due: bool,
    /// Whether this node has asked openraft for a snapshot that has not started yet.
    is_requested: bool,
    failure: Option<SnapshotFailure>,
}

/// The last snapshot that failed.
#[derive(Debug)]
struct SnapshotFailure {
    /// The index of the last entry in the state that it captured.
    last_index: Option<u64>,
    reason: CodedError,
}

impl Compaction {
    /// Creates the policy for a state that was loaded from a snapshot at index `snapshot_index`.
    pub(crate) fn new(config: &Config, snapshot_index: u64) -> Arc<Self> {
        let counters = CompactionCounters {
            threshold_bytes_min: config.snapshot_bytes,
            applied_bytes: 0,
            threshold_bytes: config.snapshot_bytes,
            unsaved_bytes: 0,
            captured_bytes: None,
            last_snapshot_bytes: 0,
            replay_time: Duration::ZERO,
            snapshot_is_due: false,
            is_requested: false,
            failure: None,
        };
        let retention = LogRetention::new(config, snapshot_index);
        Arc::new(Self {
            retention,
            throttle: WriteThrottle::default(),
            unapplied: UnappliedLog::new(config),
            backpressure: Backpressure::default(),
            snapshot_offer: SnapshotOffer::default(),
            disk_quota: DiskQuota::default(),
            disk_room: Mutex::default(),
            disk_usable_bytes: Mutex::default(),
            counters: Mutex::new(counters),
            deferred_entries_max: config.snapshot_entries.saturating_mul(5) / 2,
            activations: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Records an applied entry, with its size and the table bytes that it dirtied.
    pub(crate) fn on_applied(&self, index: u64, bytes: usize, dirty_bytes: u64, now_us: u64) {
        let bytes = bytes as u64;
        let checkpoint_due = self.throttle.add_dirty(dirty_bytes, now_us);
        // Use `|` rather than `||`, because both calls must update their counters.
        if self.lock().add(bytes) | self.retention.on_applied(index, bytes) | checkpoint_due {
            self.changed.notify_one();
        }
    }

    /// Records the time that user code spent on an entry, and makes a snapshot due if a restart
    /// would take too long to replay the log.
    pub(crate) fn add_replay_time(&self, time: Duration) {
        let mut counters = self.lock();
        counters.replay_time += time;
        if counters.replay_time
            >= REPLAY_TIME_MAX
                + Duration::from_secs(counters.last_snapshot_bytes / SNAPSHOT_BYTES_PER_SEC)
        {
            counters.replay_time = Duration::ZERO;
            counters.snapshot_is_due = true;
            self.changed.notify_one();
        }
    }

    /// Records that the entry at `index` has replaced the application version `previous`.
    pub(crate) fn on_activation(&self, index: u64, previous: u32) {
        self.activations.lock().push((index, previous));
    }

    /// Returns the oldest replaced application version that has entries after `snapshot_index`.
    pub(crate) fn uncovered_version(&self, snapshot_index: Option<u64>) -> Option<u32> {
        let activations = self.activations.lock();
        let uncovered = activations.iter().find(|(index, _)| Some(*index) > snapshot_index);
        uncovered.map(|(_, previous)| *previous)
    }

    /// Records that this node asks openraft for a snapshot, which must not be deferred.
    pub(crate) fn on_request(&self) {
        self.lock().is_requested = true;
    }

    /// Whether to skip the snapshot that openraft is about to start, because only the number of
    /// entries calls for it, and it would write much more than the log has.
    pub(crate) fn defers_snapshot(&self, snapshot_index: u64) -> bool {
        let (applied_index, _) = self.retention.applied_index_and_bytes();
        let entries = applied_index.saturating_sub(snapshot_index);

        let mut counters = self.lock();
        let is_wasteful = counters.last_snapshot_bytes > counters.threshold_bytes_min
            && counters.unsaved_bytes < counters.last_snapshot_bytes / 2;
        let is_requested = std::mem::take(&mut counters.is_requested);
        is_wasteful && !is_requested && entries < self.deferred_entries_max
    }

    /// Records that a snapshot is about to capture the state, so that later entries stay unsaved.
    pub(crate) fn on_capture(&self) {
        let mut counters = self.lock();
        counters.captured_bytes = Some(counters.unsaved_bytes);
    }

    /// Records a new snapshot of this size, whatever triggered it.
    pub(crate) fn on_snapshot(&self, bytes: u64) {
        let mut counters = self.lock();
        counters.threshold_bytes = bytes.max(counters.threshold_bytes_min);
        counters.applied_bytes = 0;
        counters.unsaved_bytes -= counters.captured_bytes.take().unwrap_or(counters.unsaved_bytes);
        counters.last_snapshot_bytes = bytes;
        counters.replay_time = Duration::ZERO;
    }

    /// The size of the last snapshot, as an estimate for the next.
    pub(crate) fn last_snapshot_bytes(&self) -> u64 {
        self.lock().last_snapshot_bytes
    }

    /// The log bytes applied since the last snapshot.
    pub(crate) fn unsaved_bytes(&self) -> u64 {
        self.lock().unsaved_bytes
    }

    /// Records a failed snapshot. The next attempt is due when the threshold is reached again, but
    /// `snapshots::reclaim` retries sooner after a full disk.
    pub(crate) fn on_snapshot_failed(&self, last_index: Option<u64>, reason: CodedError) {
        let mut counters = self.lock();
        counters.applied_bytes = 0;
        counters.failure = Some(SnapshotFailure { last_index, reason });
    }

    /// Takes the reason for the last snapshot failure, if that snapshot included `index`. The cause
    /// of an earlier state's failure, such as an unserializable row, may be gone.
    pub(crate) fn take_failure(&self, index: Option<u64>) -> Option<CodedError> {
        let failure = self.lock().failure.take()?;
        (failure.last_index >= index).then_some(failure.reason)
    }

    /// Wakes the snapshot loop to check for work or for shutdown.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Returns whether a snapshot is due, and resets that state.
    pub(crate) fn take_snapshot_due(&self) -> bool {
        std::mem::take(&mut self.lock().snapshot_is_due)
    }

    fn lock(&self) -> MutexGuard<'_, CompactionCounters> {
        self.counters.lock()
    }
}

impl CompactionCounters {
    /// Adds applied bytes, and returns whether they crossed the threshold.
    fn add(&mut self, bytes: u64) -> bool {
        let was_due = self.applied_bytes >= self.threshold_bytes;
        self.applied_bytes += bytes;
        self.unsaved_bytes += bytes;
        let is_due = self.applied_bytes >= self.threshold_bytes && !was_due;
        self.snapshot_is_due |= is_due;
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorCode;

    /// A few slow entries must not make the next startup take minutes.
    #[test]
    fn slow_code_makes_a_snapshot_due() {
        let compaction = Compaction::new(&Config::default(), 0);
        let due = |seconds| {
            compaction.add_replay_time(Duration::from_secs(seconds));
            compaction.take_snapshot_due()
        };
        assert_eq!([due(9), due(1), due(9)], [false, true, false]);
        compaction.on_snapshot(1 << 30);
        assert_eq!([due(111), due(1)], [false, true], "a large state takes long to write");
    }

    #[test]
    fn large_state_defers_two_snapshots_that_only_the_entry_count_calls_for() {
        let config = Config { snapshot_entries: 10, snapshot_bytes: 100, ..Config::default() };
        let compaction = Compaction::new(&config, 0);
        let defers_at = |index, bytes| {
            compaction.on_applied(index, bytes, 0, 0);
            compaction.defers_snapshot(0)
        };
        compaction.on_snapshot(100);
        assert!(!defers_at(10, 1), "a small state");

        compaction.on_snapshot(1_000);
        compaction.on_request();
        assert_eq!([11, 12, 20, 30].map(|index| defers_at(index, 1)), [false, true, true, false]);
        compaction.on_applied(31, 500, 0, 0);
        assert!(!compaction.defers_snapshot(30), "the log has grown");
    }

    #[test]
    fn restart_does_not_defer_a_snapshot_further() {
        let config = Config { snapshot_entries: 10, snapshot_bytes: 100, ..Config::default() };
        let restarted = Compaction::new(&config, 4);
        restarted.on_snapshot(1_000);
        restarted.on_applied(34, 1, 0, 0);
        assert!(!restarted.defers_snapshot(4));
    }

    /// With a fixed threshold, a large state would be rewritten for every 64 MiB of log.
    #[tokio::test]
    async fn large_snapshots_are_further_apart() {
        let compaction = Compaction::new(&Config { snapshot_bytes: 100, ..Config::default() }, 0);
        let due = |bytes| {
            compaction.on_applied(1, bytes, 0, 0);
            futures_util::FutureExt::now_or_never(compaction.changed.notified()).is_some()
                && compaction.take_snapshot_due()
        };
        assert_eq!([due(60), due(39), due(1)], [false, false, true]);
        assert_eq!([due(99), due(7_000)], [false, false], "triggered only once");
        compaction.on_snapshot(250);
        assert_eq!([due(100), due(149), due(1)], [false, false, true]);
        compaction.on_snapshot(7_000);
        assert!(!due(500));
        // The state has shrunk, and an operator took a snapshot of it.
        compaction.on_snapshot(3);
        assert_eq!([due(99), due(1)], [false, true]);
    }

    #[test]
    fn failure_of_an_earlier_state_is_not_reported() {
        let compaction = Compaction::new(&Config::default(), 0);
        for (failed_at, expected) in [(4, None), (5, Some("a bad row"))] {
            compaction
                .on_snapshot_failed(Some(failed_at), ErrorCode::Unknown.with_message("a bad row"));
            let reason = compaction.take_failure(Some(5)).map(|reason| reason.text);
            assert_eq!(reason.as_deref(), expected);
        }
    }

    #[test]
    fn entries_that_arrive_during_a_snapshot_stay_unsaved() {
        let compaction = Compaction::new(&Config::default(), 0);
        compaction.on_applied(1, 100, 0, 0);
        compaction.on_capture();
        compaction.on_applied(2, 30, 0, 0);
        compaction.on_snapshot(100);
        assert_eq!(compaction.unsaved_bytes(), 30);
    }
}
