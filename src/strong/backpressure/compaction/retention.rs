//! Decides how much of the log to keep after a snapshot.
//!
//! [`LogRetention`] computes the purge index, and the snapshot loop passes it to openraft.
//! openraft's own policy is disabled, because two policies would race.
//!
//! - An entry is purged once a snapshot covers it, and `Config::log_keep_entries` or
//!   `Config::log_keep_bytes` have been applied after it.
//! - For a responsive follower that lags, [`LAGGING_FACTOR`] times as much is kept. A follower that
//!   lags further gets a snapshot.
//! - The log after a snapshot is *pinned*, that is, kept from being purged, while that snapshot is
//!   sent, and until the follower has caught up. If disk space is low, the pin is also limited to
//!   [`LAGGING_FACTOR`] times the normal retention.
//! - A follower loses its pin if it falls further behind while it is *paused*: the leader sends it
//!   no entries until it has applied its backlog.
//!
//! A *window* is the normal retention, in entries or bytes. Instead of storing every entry's size,
//! the policy records a few *marks* per window, each an index with the total bytes up to it.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    config::Config,
    runtime::sync::{Mutex, MutexGuard},
    status::report::SnapshotProgress,
    storage::LogStore,
    types::ids::{LogIndex, NodeId},
};

/// The multiple of the normal retention that is kept for a lagging follower.
const LAGGING_FACTOR: u64 = 4;

/// The granularity of the accounting: the number of marks per retention window.
const MARKS_PER_WINDOW: u64 = 16;

/// How long the log stays pinned for a follower that makes no progress after its snapshot.
const STALL_TIMEOUT_US: u64 = 60_000_000;

/// The disk space to keep free, in addition to the space for two snapshots.
const SPARE_BYTES: u64 = 1 << 30;

/// The size of the log's *tail*, from which a follower can catch up after a restart on a short disk.
const TAIL_BYTES: u64 = 2 << 20;

/// Whether there is enough free disk space to pin the log without limit.
pub(crate) fn has_spare_space(free_bytes: Option<u64>, snapshot_bytes: u64) -> bool {
    free_bytes.is_some_and(|free_bytes| free_bytes > SPARE_BYTES + 2 * snapshot_bytes)
}

/// The log retention policy.
#[derive(Debug)]
pub(crate) struct LogRetention(Mutex<LogRetentionInner>);

#[derive(Debug)]
struct LogRetentionInner {
    keep_entries: u64,
    keep_bytes: u64,
    /// The last applied entry.
    last_applied: RetentionMark,
    /// A sample of earlier entries, oldest first.
    marks: VecDeque<RetentionMark>,
    /// A finer sample of the last [`TAIL_BYTES`].
    tail_marks: VecDeque<RetentionMark>,
    /// Entries up to this index are outside the normal retention.
    normal_cutoff_index: u64,
    /// Entries up to this index are outside the extended retention for lagging followers.
    extended_cutoff_index: u64,
    /// The last purge index returned.
    purge_index: u64,
    /// The followers that are receiving a snapshot or catching up after one.
    transfers: BTreeMap<NodeId, PinnedTransfer>,
}

/// A snapshot transfer to one follower, for which the log is kept.
#[derive(Clone, Copy, Debug)]
struct PinnedTransfer {
    /// When the transfer started.
    started_us: u64,
    /// The follower needs the entries after this index. `None` until it has responded.
    pinned_after_index: Option<u64>,
    /// The bytes sent and the total. `None` while the file is being written.
    sent_and_total_bytes: Option<(u64, u64)>,
    /// Whether the follower has received the whole snapshot.
    is_delivered: bool,
    /// Since when the follower has made no progress after receiving the snapshot.
    stalled_since_us: Option<u64>,
    /// The last entry that the snapshot covers.
    snapshot_index: LogIndex,
    /// How far the leader had applied past the snapshot when the follower was first paused. The
    /// follower loses its pin if it ever lags by more entries than that.
    initial_lag: Option<u64>,
}

/// Pins the log during a snapshot transfer. Dropping it before delivery releases the pin.
pub(crate) struct LogPin<'a> {
    retention: &'a LogRetention,
    member_id: NodeId,
    started_us: u64,
}

impl LogPin<'_> {
    /// Updates this transfer, unless a later one to the same member has replaced it.
    fn update(&self, f: impl FnOnce(&mut PinnedTransfer)) {
        let mut inner = self.retention.lock();
        inner
            .transfers
            .get_mut(&self.member_id)
            .filter(|transfer| transfer.started_us == self.started_us)
            .map(f);
    }

    /// Pins the entries after `index`, which the snapshot covers.
    pub(crate) fn pin_after(&self, index: u64) {
        self.update(|transfer| {
            transfer.pinned_after_index = Some(index);
            transfer.snapshot_index = index;
        });
    }

    pub(crate) fn record_progress(&self, bytes: u64, total: u64) {
        self.update(|transfer| transfer.sent_and_total_bytes = Some((bytes, total)));
    }

    /// Whether the follower has responded to the transfer, which is when the log gets pinned.
    pub(crate) fn has_started(&self) -> bool {
        self.retention
            .lock()
            .transfers
            .get(&self.member_id)
            .is_some_and(|transfer| transfer.pinned_after_index.is_some())
    }

    pub(crate) fn mark_delivered(&self) {
        self.update(|transfer| transfer.is_delivered = true);
    }
}

impl Drop for LogPin<'_> {
    fn drop(&mut self) {
        let is_this = |member: &u64, transfer: &PinnedTransfer| {
            *member == self.member_id && transfer.started_us == self.started_us
        };
        self.retention
            .lock()
            .transfers
            .retain(|member, transfer| transfer.is_delivered || !is_this(member, transfer));
    }
}

/// The node's current conditions that affect purging.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PurgeContext {
    pub(crate) now_us: u64,
    pub(crate) is_leader: bool,
    pub(crate) has_spare_space: bool,
}

/// A sampled point in the log.
#[derive(Clone, Copy, Debug)]
struct RetentionMark {
    index: u64,
    /// The cumulative bytes applied up to this entry.
    total_bytes: u64,
}

impl LogRetention {
    /// Creates the policy for a log whose snapshot is at index `snapshot_index`.
    pub(crate) fn new(config: &Config, snapshot_index: LogIndex) -> Self {
        let first = RetentionMark { index: snapshot_index, total_bytes: 0 };
        // Unless `count_stored` can measure the log before the snapshot, start at three quarters of a
        // window, so that it ages out soon.
        let bytes = config.log_keep_bytes;
        let last = RetentionMark {
            total_bytes: if snapshot_index == 0 { 0 } else { bytes - bytes / 4 },
            ..first
        };
        let cutoff_index = |windows: u64| {
            snapshot_index.saturating_sub(config.log_keep_entries.saturating_mul(windows))
        };
        Self(Mutex::new(LogRetentionInner {
            keep_entries: config.log_keep_entries,
            keep_bytes: config.log_keep_bytes,
            last_applied: last,
            marks: [first].into(),
            tail_marks: [last].into(),
            normal_cutoff_index: cutoff_index(1),
            extended_cutoff_index: cutoff_index(LAGGING_FACTOR),
            purge_index: 0,
            transfers: BTreeMap::new(),
        }))
    }

    /// Counts the entries up to the snapshot, which a restart does not apply again. Otherwise, the log
    /// of a frequently restarted node would grow forever. Call this before any entry is applied.
    pub(crate) fn count_stored(&self, log: &dyn LogStore) {
        let mut index = log.state().purged.map_or(0, |purged| purged.index);
        let mut inner = self.lock();
        let snapshot_index = inner.last_applied.index;
        if index >= snapshot_index || log.stored_bytes(index..index).is_none() {
            return;
        }
        inner.last_applied = RetentionMark { index, total_bytes: 0 };
        inner.marks = [inner.last_applied].into();
        inner.tail_marks = inner.marks.clone();
        drop(inner);

        let step = (snapshot_index - index).div_ceil(LAGGING_FACTOR * MARKS_PER_WINDOW);
        while index < snapshot_index {
            let last = snapshot_index.min(index + step);
            self.on_applied(last, log.stored_bytes(index + 1..last + 1).unwrap_or(0));
            index = last;
        }
    }

    /// Records an applied entry. Returns whether more of the log may now be purged.
    pub(crate) fn on_applied(&self, index: u64, bytes: u64) -> bool {
        let mut inner = self.lock();
        inner.last_applied =
            RetentionMark { index, total_bytes: inner.last_applied.total_bytes + bytes };
        inner.advance_tail();

        // Add a mark, and move the cutoffs, only every `1 / MARKS_PER_WINDOW` of a window.
        let last_mark = inner.marks.back().copied();
        if last_mark.is_some_and(|mark| !inner.is_older_than(mark, 1, MARKS_PER_WINDOW)) {
            return false;
        }

        let last = inner.last_applied;
        let previous_cutoff = inner.normal_cutoff_index;
        inner.marks.push_back(last);
        // Keep only one mark beyond the extended retention.
        while inner.marks.get(1).is_some_and(|mark| inner.is_older_than(*mark, LAGGING_FACTOR, 1)) {
            inner.marks.pop_front();
        }

        inner.normal_cutoff_index = inner.last_index_outside(1).max(inner.normal_cutoff_index);
        inner.extended_cutoff_index =
            inner.last_index_outside(LAGGING_FACTOR).max(inner.extended_cutoff_index);
        inner.normal_cutoff_index > previous_cutoff
    }

    /// Advances the purge index, at most to `snapshot_index`, the last entry of the latest
    /// snapshot, after releasing the pins that have expired. Returns the purge index, and whether
    /// further entries could be purged once a snapshot covers them or a pin is released.
    pub(crate) fn advance_purge_index(
        &self,
        snapshot_index: LogIndex,
        context: PurgeContext,
    ) -> (u64, bool) {
        let mut inner = self.lock();
        // Release the pins of stalled followers, or all pins if this node is no longer the leader.
        inner.transfers.retain(|_, transfer| {
            let is_stalled = transfer.is_delivered
                && context
                    .now_us
                    .saturating_sub(*transfer.stalled_since_us.get_or_insert(context.now_us))
                    >= STALL_TIMEOUT_US;
            context.is_leader && !is_stalled
        });
        // If disk space is low, a pin cannot keep entries outside the extended retention.
        let pin_index_min = if context.has_spare_space { 0 } else { inner.extended_cutoff_index };
        let pinned =
            inner.transfers.values().filter_map(|transfer| transfer.pinned_after_index).min();
        let pinned = pinned.map_or(u64::MAX, |after| after.max(pin_index_min));
        inner.purge_index =
            inner.normal_cutoff_index.min(snapshot_index).min(pinned).max(inner.purge_index);
        (inner.purge_index, inner.normal_cutoff_index > inner.purge_index)
    }

    /// Returns the last applied index, and a count of bytes that grows with each applied entry.
    pub(crate) fn applied_index_and_bytes(&self) -> (LogIndex, u64) {
        let last = self.lock().last_applied;
        (last.index, last.total_bytes)
    }

    /// Returns the last entry before the newest [`TAIL_BYTES`].
    pub(crate) fn index_before_tail(&self) -> LogIndex {
        let inner = self.lock();
        inner.tail_marks.front().unwrap_or(&inner.last_applied).index
    }

    /// Gives up the normal retention of the entries up to `index`.
    pub(crate) fn release_through(&self, index: LogIndex) {
        let mut inner = self.lock();
        inner.normal_cutoff_index = inner.normal_cutoff_index.max(index);
    }

    /// Registers a snapshot transfer to `member_id`.
    pub(crate) fn start_transfer(&self, member_id: NodeId, started_us: u64) -> LogPin<'_> {
        let transfer = PinnedTransfer {
            started_us,
            pinned_after_index: None,
            sent_and_total_bytes: None,
            is_delivered: false,
            stalled_since_us: None,
            snapshot_index: 0,
            initial_lag: None,
        };
        self.lock().transfers.insert(member_id, transfer);
        LogPin { retention: self, member_id, started_us }
    }

    /// The progress of each running snapshot transfer.
    pub(crate) fn transfer_progress(&self, now_us: u64) -> BTreeMap<NodeId, SnapshotProgress> {
        let inner = self.lock();
        let running = inner
            .transfers
            .iter()
            .filter(|(_, sent)| sent.pinned_after_index.is_some() && !sent.is_delivered);
        let progress = |sent: &PinnedTransfer| SnapshotProgress {
            for_ms: now_us.saturating_sub(sent.started_us) / 1_000,
            sent_bytes: sent.sent_and_total_bytes.map_or(0, |(sent, _)| sent),
            bytes: sent.sent_and_total_bytes.map(|(_, total)| total),
            is_log_kept: sent.pinned_after_index >= Some(inner.purge_index),
        };
        running.map(|(member, sent)| (*member, progress(sent))).collect()
    }

    /// Records a follower's match index. Returns whether it needs a snapshot, because the entries
    /// that it is missing are being purged.
    pub(crate) fn record_match_index(&self, member_id: NodeId, index: u64) -> bool {
        let mut inner = self.lock();
        let normal_cutoff_index = inner.normal_cutoff_index;
        match inner.transfers.get_mut(&member_id).filter(|transfer| transfer.is_delivered) {
            // The follower is back within the normal retention, so it needs no pin.
            Some(_) if index >= normal_cutoff_index => drop(inner.transfers.remove(&member_id)),
            // The follower has made progress, so advance its pin.
            Some(transfer) if transfer.pinned_after_index < Some(index) => {
                transfer.pinned_after_index = Some(index);
                transfer.stalled_since_us = None;
            }
            _ => {}
        }
        index < inner.extended_cutoff_index.min(inner.purge_index)
    }

    /// Records that a follower is paused, and has been sent the log up to `index`. Returns whether
    /// it needs a snapshot.
    ///
    /// A follower that applies faster than the leader writes keeps its pin, or it might need one
    /// snapshot after another. A slower one loses its pin, or the leader's log would grow forever.
    pub(crate) fn record_pause(&self, member_id: NodeId, index: u64) -> bool {
        let mut inner = self.lock();
        let last_index = inner.last_applied.index;
        if let Some(transfer) = inner.transfers.get_mut(&member_id)
            && transfer.is_delivered
        {
            transfer.stalled_since_us = None;
            let since_snapshot = last_index.saturating_sub(transfer.snapshot_index);
            let lag = last_index.saturating_sub(index);
            if lag > *transfer.initial_lag.get_or_insert(since_snapshot) {
                inner.transfers.remove(&member_id);
            }
        }
        index < inner.extended_cutoff_index.min(inner.purge_index)
    }

    fn lock(&self) -> MutexGuard<'_, LogRetentionInner> {
        self.0.lock()
    }
}

impl LogRetentionInner {
    fn advance_tail(&mut self) {
        let last = self.last_applied;
        let bytes_after = |mark: &RetentionMark| last.total_bytes - mark.total_bytes;
        if self
            .tail_marks
            .back()
            .is_none_or(|mark| bytes_after(mark) >= TAIL_BYTES / MARKS_PER_WINDOW)
        {
            self.tail_marks.push_back(last);
            self.tail_marks.retain(|mark| bytes_after(mark) <= TAIL_BYTES);
        }
    }

    /// Whether `mark` is more than `numerator / denominator` retention windows old.
    fn is_older_than(&self, mark: RetentionMark, numerator: u64, denominator: u64) -> bool {
        let limit = |window: u64| window.saturating_mul(numerator) / denominator;
        self.last_applied.index.saturating_sub(mark.index) > limit(self.keep_entries)
            || self.last_applied.total_bytes - mark.total_bytes > limit(self.keep_bytes)
    }

    /// The index of the newest mark that is more than `windows` windows old, or 0 if there is none.
    fn last_index_outside(&self, windows: u64) -> u64 {
        let beyond = self.marks.iter().rev().find(|mark| self.is_older_than(**mark, windows, 1));
        beyond.map_or(0, |mark| mark.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW_SPACE: PurgeContext =
        PurgeContext { now_us: 0, is_leader: true, has_spare_space: false };
    const SPARE_SPACE: PurgeContext = PurgeContext { has_spare_space: true, ..LOW_SPACE };

    fn retention_with(log_keep_entries: u64, log_keep_bytes: u64) -> LogRetention {
        LogRetention::new(&Config { log_keep_entries, log_keep_bytes, ..Config::default() }, 0)
    }

    fn purge_index_after(retention: &LogRetention, entries: std::ops::RangeInclusive<u64>) -> u64 {
        entries.for_each(|index| {
            retention.on_applied(index, 20);
        });
        retention.advance_purge_index(u64::MAX, LOW_SPACE).0
    }

    #[test]
    fn entries_outside_retention_are_purged() {
        for retention in [retention_with(u64::MAX, 160), retention_with(8, u64::MAX)] {
            assert_eq!(purge_index_after(&retention, 1..=9), 0);
            assert_eq!(purge_index_after(&retention, 10..=10), 1);
            assert_eq!(purge_index_after(&retention, 11..=100), 91);
            assert!(
                retention.lock().marks.len()
                    <= usize::try_from(LAGGING_FACTOR * MARKS_PER_WINDOW).unwrap() + 2
            );
        }
        let retention = retention_with(8, u64::MAX);
        purge_index_after(&retention, 1..=100);
        assert_eq!(
            retention.advance_purge_index(50, LOW_SPACE),
            (91, false),
            "never less than before"
        );
    }

    /// The log must not grow until the disk is full on a node that restarts every night.
    #[test]
    fn restart_does_not_reset_retention() {
        let config = Config { log_keep_entries: 8, ..Config::default() };
        let retention = LogRetention::new(&config, 100);
        assert!(
            retention.on_applied(101, 20) || retention.advance_purge_index(101, LOW_SPACE).0 == 92
        );
        assert_eq!(retention.advance_purge_index(101, LOW_SPACE), (92, false));

        let config =
            Config { log_keep_entries: u64::MAX, log_keep_bytes: 160, ..Config::default() };
        let retention = LogRetention::new(&config, 100);
        assert_eq!(purge_index_after(&retention, 101..=102), 0);
        assert_eq!(
            purge_index_after(&retention, 103..=103),
            100,
            "a quarter of the window was applied"
        );
    }

    /// Starts sending a snapshot at index 15, and applies up to index 1,000 during the transfer.
    fn slow_transfer(retention: &LogRetention) -> LogPin<'_> {
        assert_eq!(purge_index_after(retention, 1..=20), 11);
        let pin = retention.start_transfer(3, 0);
        pin.pin_after(15);
        (21..=1_000).for_each(|index| {
            retention.on_applied(index, 20);
        });
        pin
    }

    /// Without the pin, a slow transfer is outdated when it completes, and the follower never
    /// catches up.
    #[test]
    fn log_is_pinned_until_follower_catches_up() {
        let retention = retention_with(8, u64::MAX);
        let pin = slow_transfer(&retention);
        assert_eq!(
            retention.advance_purge_index(
                1_000,
                PurgeContext { now_us: 10 * STALL_TIMEOUT_US, ..SPARE_SPACE }
            ),
            (15, true)
        );
        pin.mark_delivered();
        drop(pin);
        for index in [15, 500] {
            assert!(
                !retention.record_match_index(3, index),
                "the following entries are still in the log"
            );
            assert_eq!(retention.advance_purge_index(1_000, SPARE_SPACE).0, index);
        }
        assert!(!retention.record_match_index(3, 995));
        assert_eq!(retention.advance_purge_index(1_000, SPARE_SPACE), (991, false));
    }

    #[test]
    fn pin_is_released_on_failure_or_stall() {
        let failed = retention_with(8, u64::MAX);
        drop(slow_transfer(&failed));
        assert_eq!(failed.advance_purge_index(1_000, SPARE_SPACE).0, 991);

        let stalled = retention_with(8, u64::MAX);
        slow_transfer(&stalled).mark_delivered();
        assert_eq!(stalled.advance_purge_index(1_000, SPARE_SPACE).0, 15);
        assert_eq!(
            stalled
                .advance_purge_index(
                    1_000,
                    PurgeContext { now_us: STALL_TIMEOUT_US, ..SPARE_SPACE }
                )
                .0,
            991
        );
    }

    #[test]
    fn pin_is_limited_when_disk_space_is_low() {
        let retention = retention_with(8, u64::MAX);
        let _pin = slow_transfer(&retention);
        assert!(retention.transfer_progress(0)[&3].is_log_kept);
        assert_eq!(retention.advance_purge_index(1_000, LOW_SPACE).0, 967);
        assert!(
            retention.record_match_index(3, 966)
                && !retention.record_match_index(3, 967)
                && !retention.transfer_progress(0)[&3].is_log_kept
        );
        assert!(
            has_spare_space(Some(3 << 30), 1 << 20) && !has_spare_space(Some(3 << 30), 1 << 30)
        );
    }

    #[test]
    fn paused_follower_keeps_pin_only_while_gaining() {
        let retention = LogRetention::new(&Config { log_keep_entries: 10, ..Config::default() }, 0);
        let pin = retention.start_transfer(2, 0);
        pin.pin_after(100);
        pin.mark_delivered();
        let is_pinned = |last_index, match_index| {
            retention.on_applied(last_index, 20);
            retention.record_pause(2, match_index);
            pin.has_started()
        };
        assert!(is_pinned(1_000, 200));
        assert!(is_pinned(1_150, 300));
        assert!(!is_pinned(1_250, 300));
    }
}
