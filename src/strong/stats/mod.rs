//! Rolling statistics for the last two minutes, from which a node builds its
//! [`Report`](crate::status::report::Report).
//!
//! [`NodeStats`] holds one sample per second, recent events per peer and the [`FlightRecorder`], so
//! its memory is bounded. Times are microseconds of the node's [`Uptime`].
//!
//! The cluster diagnosis, [`why`](crate::why), interprets these statistics. Exported metrics are
//! separate; see [`metric`](crate::telemetry::metric).

pub(crate) mod apply_progress;
pub(crate) mod apply_window;
pub(crate) mod flight_recorder;
mod index_ages;
pub(crate) mod lag;
mod replaying_peers;
pub(super) mod slow_code;
pub(super) mod uptime;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    ops::RangeInclusive,
    sync::{
        OnceLock,
        atomic::{
            AtomicU32, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use tokio::sync::Notify;

use self::{
    apply_progress::ApplyProgress,
    apply_window::ApplyWindow,
    flight_recorder::{EntrySpan, EntryStep, FlightRecorder},
    lag::LagTracker,
    replaying_peers::ReplayingPeers,
    uptime::Uptime,
};
use crate::{
    error::{CodedError, ErrorCode},
    runtime::{
        Instant, Runtime,
        sync::{Mutex, MutexGuard},
    },
    status::report::{SnapshotSendFailure, StatsSample},
    types::ids::{NodeId, Term},
};

const SECOND: Duration = Duration::from_secs(1);

/// How often to check whether the next sample is due.
pub(crate) const SAMPLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of one-second samples to keep.
const SAMPLES_MAX: usize = 120;

/// The value of `disk_free_bytes` until the first measurement.
const DISK_FREE_UNKNOWN: u64 = u64::MAX;

/// How long a peer's ping counts as recent.
const PING_TTL_US: u64 = 4_000_000;

/// This node's recent statistics.
#[derive(Debug)]
pub(crate) struct NodeStats<R: Runtime> {
    uptime: Uptime<R::Instant>,
    commit_latency: LatencyHistogram,
    fsync_latency: LatencyHistogram,
    /// The commands applied since the last sample.
    applied_commands: AtomicU64,
    /// The duplicates caused by the library's own retries since the last sample.
    retried_commands: AtomicU64,
    /// The retries that joined an in-flight proposal since the last sample.
    joined_retries: AtomicU64,
    /// The commands with an unknown outcome since the last sample.
    unknown_outcomes: AtomicU64,
    /// The code of the first fatal disk error.
    disk_fault: OnceLock<ErrorCode>,
    /// The number of log writes that are not durable yet.
    pending_log_writes: AtomicU64,
    /// When the log last finished a write, or stopped being idle.
    log_progress_us: AtomicU64,
    samples: Mutex<SampleWindow<R>>,
    snapshot_failures: Mutex<BTreeMap<NodeId, SnapshotFailures>>,
    /// The stop reasons that peers have reported.
    peer_stop_reasons: Mutex<BTreeMap<NodeId, CodedError>>,
    /// When each peer last pinged this node, in microseconds of uptime.
    last_ping_us: Mutex<BTreeMap<NodeId, u64>>,
    /// The term that follows the last leadership transfer, or 0 if there has been none. This
    /// distinguishes a planned leader change from a failover.
    term_after_transfer: AtomicU64,
    /// When the incomplete membership change was first noticed, or 0 if none is in progress.
    membership_change_started_us: AtomicU64,
    /// The free disk space in bytes, or [`DISK_FREE_UNKNOWN`].
    disk_free_bytes: AtomicU64,
    pub(crate) flight_recorder: FlightRecorder,
    pub(crate) lag: LagTracker,
    pub(crate) replaying_peers: ReplayingPeers,
    pub(crate) apply_progress: ApplyProgress,
    pub(crate) apply_window: ApplyWindow,
    /// Notified after each time slice within a long run of applied entries.
    pub(crate) slice_applied: Notify,
}

/// The recent samples, oldest first.
#[derive(Debug)]
struct SampleWindow<R: Runtime> {
    /// When the next sample is due.
    next_sample_at: R::Instant,
    /// The cumulative counts at the last sample, from which the next one computes its deltas.
    duplicates: u64,
    rejected: u64,
    history: VecDeque<StatsSample>,
}

/// Consecutive failures to send a snapshot to one peer.
#[derive(Debug)]
struct SnapshotFailures {
    since_us: u64,
    failures: u64,
    reason: CodedError,
}

/// The values in a sample that are tracked elsewhere.
pub(crate) struct SampleInputs {
    pub(crate) term: Term,
    pub(crate) leader: Option<u64>,
    /// The number of retries deduplicated since startup.
    pub(crate) duplicates: u64,
    /// The number of requests rejected since startup.
    pub(crate) rejected: u64,
}

impl<R: Runtime> NodeStats<R> {
    pub(crate) fn new(uptime: Uptime<R::Instant>) -> Self {
        Self {
            uptime,
            commit_latency: LatencyHistogram::default(),
            fsync_latency: LatencyHistogram::default(),
            applied_commands: AtomicU64::new(0),
            retried_commands: AtomicU64::new(0),
            joined_retries: AtomicU64::new(0),
            unknown_outcomes: AtomicU64::new(0),
            disk_fault: OnceLock::new(),
            pending_log_writes: AtomicU64::new(0),
            log_progress_us: AtomicU64::new(0),
            samples: Mutex::new(SampleWindow {
                next_sample_at: uptime.started + SECOND,
                duplicates: 0,
                rejected: 0,
                history: VecDeque::new(),
            }),
            snapshot_failures: Mutex::default(),
            peer_stop_reasons: Mutex::default(),
            last_ping_us: Mutex::default(),
            term_after_transfer: AtomicU64::new(0),
            membership_change_started_us: AtomicU64::new(0),
            disk_free_bytes: AtomicU64::new(DISK_FREE_UNKNOWN),
            flight_recorder: FlightRecorder::default(),
            lag: LagTracker::default(),
            replaying_peers: ReplayingPeers::default(),
            apply_progress: ApplyProgress::default(),
            apply_window: ApplyWindow::default(),
            slice_applied: Notify::new(),
        }
    }

    /// Records that `entries` were applied, starting at `start_us`.
    pub(crate) fn record_applied(
        &self,
        commands: u64,
        entries: RangeInclusive<u64>,
        start_us: u64,
    ) {
        self.applied_commands.fetch_add(commands, Relaxed);
        self.record_span(EntryStep::Applied, entries, start_us, self.uptime.now_us());
    }

    /// Keeps the commands that were replayed at startup out of the write rate.
    pub(crate) fn discard_replayed_commands(&self) {
        self.applied_commands.store(0, Relaxed);
    }

    /// Records the start of a log write, and returns the time. Pair it with
    /// [`finish_log_append`](Self::finish_log_append).
    pub(crate) fn start_log_write(&self) -> u64 {
        let now = self.uptime.now_us();
        // Store the time first, or a health check could mistake the preceding idle time for a
        // stall.
        if self.pending_log_writes.load(Relaxed) == 0 {
            self.log_progress_us.store(now, Relaxed);
        }
        self.pending_log_writes.fetch_add(1, Release);
        now
    }

    /// Records that `entries` are durable. `start_us` is the time that `start_log_write` returned.
    pub(crate) fn finish_log_append(&self, entries: RangeInclusive<u64>, start_us: u64) {
        let now = self.finish_log_write(start_us);
        self.record_span(EntryStep::Logged, entries, start_us, now);
    }

    /// Records the end of a log write, and returns the time. Called directly for writes without
    /// entries, such as votes.
    pub(crate) fn finish_log_write(&self, start_us: u64) -> u64 {
        let now = self.uptime.now_us();
        self.pending_log_writes.fetch_sub(1, Relaxed);
        self.log_progress_us.store(now, Relaxed);
        self.fsync_latency.record(now.saturating_sub(start_us));
        self.apply_window.record_log_write(start_us, now);
        now
    }

    /// How long the log has had pending writes without finishing any.
    pub(crate) fn log_stall_us(&self) -> u64 {
        match self.pending_log_writes.load(Acquire) {
            0 => 0,
            _ => self.uptime.now_us().saturating_sub(self.log_progress_us.load(Relaxed)),
        }
    }

    /// Records the latency of a write.
    pub(crate) fn record_commit_latency(&self, latency: Duration) {
        self.commit_latency.record(micros(latency));
    }

    /// Counts duplicates that were caused by the library's own retries.
    pub(crate) fn record_retries(&self, commands: u64) {
        self.retried_commands.fetch_add(commands, Relaxed);
    }

    /// Counts a retry that joined an in-flight proposal.
    pub(crate) fn record_joined_retry(&self) {
        self.joined_retries.fetch_add(1, Relaxed);
    }

    /// Records an error's code, which openraft would discard, and returns the error.
    pub(crate) fn record_disk_error(&self, error: io::Error) -> io::Error {
        // Keep the first error.
        let _ = self.disk_fault.set(ErrorCode::from_io(&error));
        error
    }

    pub(crate) fn disk_fault(&self) -> Option<ErrorCode> {
        self.disk_fault.get().copied()
    }

    /// Records that the leader of `term` is transferring leadership.
    pub(crate) fn record_leader_transfer(&self, term: Term) {
        self.term_after_transfer.store(term + 1, Relaxed);
    }

    /// Counts a command whose outcome is unknown.
    pub(crate) fn record_unknown_outcome(&self) {
        self.unknown_outcomes.fetch_add(1, Relaxed);
    }

    /// Records one step of `entries` in the flight recorder.
    pub(crate) fn record_span(
        &self,
        step: EntryStep,
        entries: RangeInclusive<u64>,
        start_us: u64,
        end_us: u64,
    ) {
        let (first, last) = entries.into_inner();
        self.flight_recorder.record(EntrySpan {
            step,
            first_index: first,
            last_index: last,
            start_us,
            end_us,
        });
    }

    /// Records a ping from a peer.
    pub(crate) fn record_ping(&self, node_id: NodeId) {
        self.lock_pings().insert(node_id, self.uptime.now_us());
    }

    /// The peers that pinged this node recently.
    pub(crate) fn recently_pinged_by(&self) -> Vec<NodeId> {
        let now = self.uptime.now_us();
        let mut pings = self.lock_pings();
        pings.retain(|_, at| now.saturating_sub(*at) < PING_TTL_US);
        pings.keys().copied().collect()
    }

    /// Records why a peer has stopped.
    pub(crate) fn record_peer_stopped(&self, node_id: NodeId, reason: CodedError) {
        self.replaying_peers.remove(node_id);
        self.lock_stop_reasons().insert(node_id, reason);
    }

    /// Clears the stop reason of a peer that has restarted.
    pub(crate) fn record_peer_started(&self, node_id: NodeId) {
        self.lock_stop_reasons().remove(&node_id);
    }

    /// The stop reasons of the peers that have not restarted.
    pub(crate) fn peer_stop_reasons(&self) -> BTreeMap<NodeId, CodedError> {
        self.lock_stop_reasons().clone()
    }

    /// Records a failed snapshot transfer.
    pub(crate) fn record_snapshot_failure(&self, node_id: NodeId, reason: CodedError) {
        let now = self.uptime.now_us();
        let mut by_peer = self.lock_snapshot_failures();
        let (since_us, failures) =
            by_peer.get(&node_id).map_or((now, 0), |last| (last.since_us, last.failures));
        by_peer.insert(node_id, SnapshotFailures { since_us, failures: failures + 1, reason });
    }

    /// Whether the last snapshot transfer to `node_id` failed because its disk was full.
    pub(crate) fn peer_disk_was_full(&self, node_id: NodeId) -> bool {
        self.lock_snapshot_failures()
            .get(&node_id)
            .is_some_and(|last| last.reason.code == ErrorCode::DiskFull)
    }

    /// Clears a peer's failures after a successful snapshot transfer.
    pub(crate) fn record_snapshot_sent(&self, node_id: NodeId) {
        self.lock_snapshot_failures().remove(&node_id);
    }

    /// Returns the failing snapshot transfers, after dropping those that are no longer `needed`.
    pub(crate) fn failing_snapshots(
        &self,
        needed: impl Fn(u64) -> bool,
    ) -> BTreeMap<NodeId, SnapshotSendFailure> {
        let now = self.uptime.now_us();
        let mut by_peer = self.lock_snapshot_failures();
        by_peer.retain(|node, _| needed(*node));
        let reports = by_peer.iter().map(|(node, failing)| {
            let SnapshotFailures { since_us, failures, reason } = failing;
            let elapsed_ms = now.saturating_sub(*since_us) / 1_000;
            let code = Some(reason.code);
            let reason = reason.text.clone();
            (
                *node,
                SnapshotSendFailure { for_ms: elapsed_ms, failures: *failures, reason, fact: code },
            )
        });
        reports.collect()
    }

    /// Records whether a membership change is incomplete, and returns for how many milliseconds it
    /// has been.
    pub(crate) fn track_membership_change(&self, is_changing: bool) -> Option<u64> {
        if !is_changing {
            self.membership_change_started_us.store(0, Relaxed);
            return None;
        }
        let now = self.uptime.now_us().max(1);
        let since =
            match self.membership_change_started_us.compare_exchange(0, now, Relaxed, Relaxed) {
                Ok(_) => now,
                Err(since) => since.min(now),
            };
        Some((now - since) / 1_000)
    }

    /// Records the free disk space.
    pub(crate) fn set_disk_free(&self, bytes: u64) {
        self.disk_free_bytes.store(bytes, Relaxed);
    }

    /// The last measured free disk space, in bytes.
    pub(crate) fn disk_free_bytes(&self) -> Option<u64> {
        Some(self.disk_free_bytes.load(Relaxed)).filter(|bytes| *bytes != DISK_FREE_UNKNOWN)
    }

    /// Takes a sample if a second has passed since the last one.
    pub(crate) fn maybe_sample(&self, inputs: impl FnOnce() -> SampleInputs) {
        let now = R::Instant::now();
        if now < self.lock_samples().next_sample_at {
            return;
        }

        let SampleInputs { term, leader, duplicates, rejected } = inputs();
        let commits = self.commit_latency.take();
        let fsyncs = self.fsync_latency.take();
        let mut window = self.lock_samples();
        let sample = StatsSample {
            term,
            leader,
            // Whether this term began with a leadership transfer.
            is_handed_over: term > 0 && term == self.term_after_transfer.load(Relaxed),
            commands: self.applied_commands.swap(0, Relaxed),
            repeated: duplicates.saturating_sub(window.duplicates),
            refused: rejected.saturating_sub(window.rejected),
            resent: self.retried_commands.swap(0, Relaxed),
            joined: self.joined_retries.swap(0, Relaxed),
            failed: self.unknown_outcomes.swap(0, Relaxed),
            commit_p50_us: quantile(&commits, 0.5),
            commit_p99_us: quantile(&commits, 0.99),
            sync_p99_us: quantile(&fsyncs, 0.99),
        };

        window.next_sample_at = now + SECOND;
        window.duplicates = duplicates;
        window.rejected = rejected;
        if window.history.len() == SAMPLES_MAX {
            window.history.pop_front();
        }
        window.history.push_back(sample);
    }

    pub(crate) fn samples(&self) -> Vec<StatsSample> {
        self.lock_samples().history.iter().cloned().collect()
    }

    fn lock_samples(&self) -> MutexGuard<'_, SampleWindow<R>> {
        self.samples.lock()
    }

    fn lock_snapshot_failures(&self) -> MutexGuard<'_, BTreeMap<NodeId, SnapshotFailures>> {
        self.snapshot_failures.lock()
    }

    fn lock_stop_reasons(&self) -> MutexGuard<'_, BTreeMap<NodeId, CodedError>> {
        self.peer_stop_reasons.lock()
    }

    fn lock_pings(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.last_ping_us.lock()
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A histogram with log-linear buckets, accurate to 25%.
#[derive(Debug)]
struct LatencyHistogram([AtomicU32; BUCKETS]);

/// The number of buckets, which cover about a minute.
const BUCKETS: usize = 96;

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self([const { AtomicU32::new(0) }; BUCKETS])
    }
}

impl LatencyHistogram {
    fn record(&self, us: u64) {
        self.0[bucket_index(us)].fetch_add(1, Relaxed);
    }

    /// Returns the count in each bucket, and resets the histogram.
    fn take(&self) -> [u32; BUCKETS] {
        std::array::from_fn(|bucket| self.0[bucket].swap(0, Relaxed))
    }
}

/// Returns the bucket for a duration. There are four buckets per power of two.
fn bucket_index(us: u64) -> usize {
    let us = us.max(4);
    let exponent = us.ilog2();
    // The two bits after the leading one select the bucket within this power of two.
    let quarter = (us >> (exponent - 2)) & 3;
    usize::try_from(u64::from(exponent - 2) * 4 + quarter).unwrap_or(BUCKETS).min(BUCKETS - 1)
}

/// Returns the largest duration in a bucket.
fn bucket_max_us(bucket: usize) -> u64 {
    let exponent = bucket / 4;
    let quarter = bucket % 4;
    // The bucket starts at `(4 + quarter) << exponent`, and ends just before the next one.
    ((quarter as u64 + 5) << exponent) - 1
}

/// Returns the upper bound in microseconds of the given quantile, or `None` without samples.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a fraction of a count is between 0 and the count"
)]
fn quantile(counts: &[u32; BUCKETS], fraction: f64) -> Option<u64> {
    let total: u64 = counts.iter().map(|count| u64::from(*count)).sum();
    let rank = (total as f64 * fraction).ceil() as u64;
    let mut cumulative = 0;
    let bucket = counts.iter().position(|count| {
        cumulative += u64::from(*count);
        cumulative >= rank && cumulative > 0
    });
    bucket.map(bucket_max_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_accurate_to_a_quarter() {
        for us in [0, 4, 5, 7, 8, 90, 1_000, 4_095, 4_096, 1_000_000, 20_000_000] {
            let largest = bucket_max_us(bucket_index(us));
            assert!(
                us <= largest && largest <= us.max(4) * 5 / 4,
                "{us} is in a bucket up to {largest}"
            );
        }
        assert_eq!(bucket_index(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn quantiles_find_the_tail() {
        let histogram = LatencyHistogram::default();
        assert_eq!(quantile(&histogram.take(), 0.99), None);
        (0..99).for_each(|_| histogram.record(100));
        histogram.record(9_000);
        let counts = histogram.take();
        assert_eq!((quantile(&counts, 0.5), quantile(&counts, 0.99)), (Some(111), Some(111)));
        assert!(quantile(&counts, 1.0).is_some_and(|worst| worst >= 9_000));
        assert_eq!(quantile(&histogram.take(), 0.5), None, "`take` resets the histogram");
    }
}
