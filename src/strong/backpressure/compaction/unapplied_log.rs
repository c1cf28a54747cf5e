//! Measures the log that a follower has received but not applied.
//!
//! Unapplied entries cannot be compacted, so a slow `apply` would let them fill the disk. Once they
//! exceed a limit, the log counts as *full* until the follower has applied its backlog. The
//! follower still accepts every entry, and only flags its responses, because only the leader knows
//! whether the quorum needs it. See [`backpressure`](super::backpressure).

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{config::Config, runtime::sync::Mutex};

/// The granularity of the accounting: the number of marks, sampled log positions, within the limit.
const MARKS_PER_LIMIT: u64 = 16;

/// How long entries may be unapplied regardless of their size, so that a burst is tolerated.
const GRACE_US: u64 = 1_000_000;

/// How much of `Config::log_keep_entries` counts towards the limit. A log that reaches back for hours
/// must not let a follower fall behind by hours.
const KEPT_ENTRIES_MAX: u64 = 10_000;

/// Decides whether this follower has too many unapplied entries.
#[derive(Debug)]
pub(crate) struct UnappliedLog {
    entries_max: u64,
    bytes_max: u64,
    is_full: AtomicBool,
    received: Mutex<ReceivedEntries>,
}

#[derive(Debug, Default)]
struct ReceivedEntries {
    /// The end of the latest batch to arrive, which may not be in the log yet.
    arrived: LogMark,
    /// The last entry that was appended to the log.
    end: LogMark,
    /// The newest mark. Unlike those in `marks`, it is kept after its entry has been applied.
    last_mark: LogMark,
    /// A sample of the unapplied entries, oldest first, each with the uptime at which it arrived.
    marks: VecDeque<(LogMark, u64)>,
    /// The commit index at the previous update.
    commit_index: u64,
}

/// A log index, and the total bytes received up to it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogMark {
    index: u64,
    total_bytes: u64,
}

impl UnappliedLog {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            entries_max: config.snapshot_entries.max(config.log_keep_entries.min(KEPT_ENTRIES_MAX)),
            bytes_max: config.snapshot_bytes.max(config.log_keep_bytes),
            is_full: AtomicBool::new(false),
            received: Mutex::default(),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    /// Counts the bytes of a batch that ends at `index`, and returns its end for
    /// [`on_append`](Self::on_append). Call this in the order in which the batches arrive.
    pub(crate) fn on_arrival(&self, index: u64, bytes: u64) -> LogMark {
        let mut received = self.received.lock();
        // If the leader has gone back, the batches after the end of the log were rejected or are
        // being resent. They take no further space.
        let is_next = index > received.arrived.index && received.arrived.index > received.end.index;
        let previous = if is_next { received.arrived } else { received.end };
        received.arrived = LogMark { index, total_bytes: previous.total_bytes + bytes };
        received.arrived
    }

    /// Records that the log reaches `end`. Returns whether it has grown enough to call
    /// [`update`](Self::update) ahead of schedule.
    pub(crate) fn on_append(&self, end: LogMark, now_us: impl FnOnce() -> u64) -> bool {
        let mut received = self.received.lock();
        if end.index <= received.end.index {
            return false;
        }
        let end = LogMark { total_bytes: end.total_bytes.max(received.end.total_bytes), ..end };
        received.end = end;

        let is_mark = self.exceeds_limit(received.last_mark, end, MARKS_PER_LIMIT);
        if is_mark {
            received.last_mark = end;
            received.marks.push_back((end, now_us()));
        }
        is_mark
    }

    /// Recomputes [`is_full`](Self::is_full). `commit_index` is the last committed entry in the
    /// local log.
    pub(crate) fn update(&self, applied_index: u64, commit_index: u64, now_us: u64) {
        let mut received = self.received.lock();
        while received.marks.front().is_some_and(|(mark, _)| mark.index <= applied_index) {
            received.marks.pop_front();
        }
        // The backlog is drained once the commit index of the previous update has been applied. A
        // busy node never reaches the current one. Uncommitted entries do not count, because
        // committing them may take further appends, which a full log would hold back.
        if applied_index >= received.commit_index {
            self.is_full.store(false, Relaxed);
        } else if let Some(&(oldest, arrived_us)) = received.marks.front()
            && arrived_us + GRACE_US <= now_us
            && self.exceeds_limit(oldest, received.end, 1)
        {
            self.is_full.store(true, Relaxed);
        }
        received.commit_index = commit_index;
    }

    /// Whether the log between two marks exceeds either limit divided by `divisor`.
    fn exceeds_limit(&self, from: LogMark, to: LogMark, divisor: u64) -> bool {
        to.index - from.index > self.entries_max / divisor
            || to.total_bytes - from.total_bytes > self.bytes_max / divisor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_of(entries: u64, entry_bytes: u64) -> UnappliedLog {
        let log = UnappliedLog::new(&Config::default());
        for index in 1..=entries {
            log.on_append(log.on_arrival(index, entry_bytes), || 0);
            assert!(!log.on_append(log.on_arrival(index, entry_bytes), || 0), "a duplicate");
        }
        log
    }

    fn is_full(log: &UnappliedLog, applied_index: u64, commit_index: u64, now_us: u64) -> bool {
        log.update(applied_index, commit_index, now_us);
        log.update(applied_index, commit_index, now_us);
        log.is_full()
    }

    #[test]
    fn log_is_full_from_either_limit_until_drained() {
        for (entries, entry_bytes) in [(300, 1 << 20), (60_000, 1)] {
            let log = log_of(entries, entry_bytes);
            assert!(!is_full(&log, 0, entries, GRACE_US - 1));
            assert!(is_full(&log, 0, entries, GRACE_US));
            assert!(is_full(&log, entries - 1, entries, GRACE_US));
            assert!(!is_full(&log, entries, entries, GRACE_US));
        }
    }

    #[test]
    fn batches_count_once_if_they_finish_out_of_order() {
        let log = log_of(1, 10);
        let _rejected = log.on_arrival(100, 10);
        let second = log.on_arrival(2, 10);
        let third = log.on_arrival(3, 10);
        log.on_append(third, || 0);
        log.on_append(second, || 0);
        assert_eq!(log.received.lock().end.total_bytes, 30);
    }

    #[test]
    fn applied_and_uncommitted_entries_do_not_fill_log() {
        assert!(!is_full(&log_of(300, 1 << 20), 100, 300, GRACE_US));
        assert!(!is_full(&log_of(300, 1 << 20), 1, 1, GRACE_US));
    }
}
