//! Schedules table checkpoints, and throttles writes to the rate at which they can be flushed.
//!
//! Table changes stay in memory, as *dirty* bytes, until a checkpoint. A checkpoint writes tens of
//! thousands of rows per second, and clients can write ten times as many. So during a checkpoint,
//! the leader delays each batch slightly, rather than stalling some writes for the whole
//! checkpoint. [`WriteThrottle`] only does the accounting; callers supply the time.
//!
//! # Invariants
//!
//! - No batch is delayed if the state has no tables or the write rate is low.
//! - A follower never slows the cluster down. If its checkpoints are too slow, it lags in applying.
//! - Failed checkpoints do not block writes. The data stays in memory, as it does without tables.

use std::time::Duration;

use crate::runtime::sync::{Mutex, MutexGuard};

/// The dirty size at which a checkpoint is due. Larger checkpoints cost less per row, but leave
/// more to replay after a crash.
const CHECKPOINT_BYTES: u64 = 16 << 20;

/// The lowest dirty size at which a checkpoint is due if the last one was a while ago. This keeps
/// the replay after a crash short except under peak load.
const SMALL_CHECKPOINT_BYTES: u64 = 1 << 20;
/// The minimum interval before such a small checkpoint.
const SMALL_INTERVAL_US: u64 = 5_000_000;
/// The interval is also at least this multiple of the last checkpoint's duration, because each
/// checkpoint rewrites all state outside the tables.
const SMALL_INTERVAL_FACTOR: u64 = 20;

/// The target for new dirty bytes during one checkpoint.
const DIRTY_TARGET_BYTES: u64 = 16 << 20;

/// The dirty size at which applying stops until a checkpoint finishes.
const DIRTY_BYTES_MAX: u64 = 80 << 20;

/// The assumed checkpoint throughput in bytes per second, until it has been measured.
const INITIAL_BYTES_PER_SEC: u64 = 16 << 20;

/// Shorter delays are skipped, because a sleep would overshoot them.
const DELAY_MIN: Duration = Duration::from_millis(2);

/// The maximum delay for one batch.
const DELAY_MAX_US: u64 = 500_000;

/// Tracks dirty table data and checkpoint throughput. Times are in microseconds of uptime.
#[derive(Debug, Default)]
pub(crate) struct WriteThrottle(Mutex<WriteThrottleInner>);

#[derive(Clone, Copy, Debug, Default)]
struct WriteThrottleInner {
    /// The bytes dirtied since the last checkpoint started.
    dirty_bytes: u64,
    /// The bytes that the running checkpoint is writing.
    flushing_bytes: u64,
    /// The size of the last checkpoint outside the tables.
    state_bytes: u64,
    /// The start, end and duration of the last checkpoint.
    started_us: u64,
    ended_us: u64,
    duration_us: u64,
    /// The last measured checkpoint throughput in bytes per second, or 0 if not measured yet.
    bytes_per_sec: u64,
    /// The earliest time for the next batch at the allowed rate.
    next_batch_us: u64,
}

impl WriteThrottle {
    /// Adds the bytes that an entry dirtied. Returns whether they crossed a checkpoint threshold.
    pub(crate) fn add_dirty(&self, bytes: u64, now_us: u64) -> bool {
        if bytes == 0 {
            return false;
        }
        let mut inner = self.lock();
        let before = inner.dirty_bytes;
        inner.dirty_bytes += bytes;
        // During a checkpoint, delay the next batch by the time that these bytes take at the
        // allowed rate.
        if inner.flushing_bytes > 0 {
            let cost_us = bytes.saturating_mul(1_000_000) / inner.allowed_rate(now_us);
            inner.next_batch_us =
                (inner.next_batch_us.max(now_us) + cost_us).min(now_us + DELAY_MAX_US);
        }
        let crossed = |threshold| before < threshold && inner.dirty_bytes >= threshold;
        inner.flushing_bytes == 0 && (crossed(inner.small_threshold()) || crossed(CHECKPOINT_BYTES))
    }

    /// The time until a checkpoint is due, or `None` if too little is dirty or one is running.
    pub(crate) fn checkpoint_due_in(&self, now_us: u64) -> Option<Duration> {
        let inner = *self.lock();
        let WriteThrottleInner { dirty_bytes, flushing_bytes, ended_us, duration_us, .. } = inner;
        match dirty_bytes {
            _ if flushing_bytes > 0 => None,
            CHECKPOINT_BYTES.. => Some(Duration::ZERO),
            _ if dirty_bytes >= inner.small_threshold() => {
                let due_us = ended_us + SMALL_INTERVAL_US.max(SMALL_INTERVAL_FACTOR * duration_us);
                Some(Duration::from_micros(due_us.saturating_sub(now_us)))
            }
            _ => None,
        }
    }

    /// Whether applying must wait for a checkpoint.
    pub(crate) fn is_at_dirty_limit(&self) -> bool {
        let WriteThrottleInner { dirty_bytes, flushing_bytes, .. } = *self.lock();
        dirty_bytes + flushing_bytes >= DIRTY_BYTES_MAX
    }

    /// Records the start of a checkpoint, which covers all dirty bytes.
    pub(crate) fn on_checkpoint_start(&self, now_us: u64) {
        let mut inner = self.lock();
        inner.flushing_bytes += std::mem::take(&mut inner.dirty_bytes);
        inner.started_us = now_us;
        inner.next_batch_us = now_us;
    }

    /// Records that the checkpoint has succeeded or failed.
    pub(crate) fn on_checkpoint_end(&self, now_us: u64, is_durable: bool) {
        let mut inner = self.lock();
        // The fsync dominates a small checkpoint, so it says little about throughput.
        if is_durable && inner.flushing_bytes >= CHECKPOINT_BYTES / 8 {
            inner.bytes_per_sec = inner.rate_if_finished(now_us);
        }
        inner.duration_us = now_us.saturating_sub(inner.started_us);
        inner.flushing_bytes = 0;
        inner.ended_us = now_us;
    }

    /// Records the size of the last checkpoint outside the tables.
    pub(crate) fn set_state_bytes(&self, bytes: u64) {
        self.lock().state_bytes = bytes;
    }

    /// How long the leader should wait before proposing the next batch.
    pub(crate) fn batch_delay(&self, now_us: u64) -> Duration {
        let WriteThrottleInner { flushing_bytes, next_batch_us, .. } = *self.lock();
        match Duration::from_micros(next_batch_us.saturating_sub(now_us)) {
            delay if flushing_bytes == 0 || delay < DELAY_MIN => Duration::ZERO,
            delay => delay,
        }
    }

    fn lock(&self) -> MutexGuard<'_, WriteThrottleInner> {
        self.0.lock()
    }
}

impl WriteThrottleInner {
    /// The dirty size at which a small checkpoint is worth rewriting the state outside the tables,
    /// which includes all idempotency keys.
    fn small_threshold(&self) -> u64 {
        self.state_bytes.clamp(SMALL_CHECKPOINT_BYTES, CHECKPOINT_BYTES)
    }

    /// The running checkpoint's throughput if it finished now. A small checkpoint counts as
    /// `CHECKPOINT_BYTES`, because its fixed costs would make the throughput look too low.
    fn rate_if_finished(&self, now_us: u64) -> u64 {
        let bytes = self.flushing_bytes.max(CHECKPOINT_BYTES);
        bytes.saturating_mul(1_000_000) / now_us.saturating_sub(self.started_us).max(1)
    }

    /// The allowed write rate in bytes per second. It starts at 130% of the checkpoint throughput,
    /// and falls as dirty bytes accumulate.
    fn allowed_rate(&self, now_us: u64) -> u64 {
        let rate = if self.bytes_per_sec == 0 { INITIAL_BYTES_PER_SEC } else { self.bytes_per_sec };
        // This checkpoint may be slower than the last.
        let rate = rate.min(self.rate_if_finished(now_us));
        // Fall linearly from 130% to 70% as the dirty bytes approach the target, and in inverse
        // proportion to them beyond it.
        let percent = match 100 * self.dirty_bytes / DIRTY_TARGET_BYTES {
            percent_of_target @ 0..100 => 130 - 60 * percent_of_target / 100,
            percent_of_target => 70 * 100 / percent_of_target,
        };
        (rate / 100 * percent).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// The bytes that one batch dirties.
    const BATCH_BYTES: u64 = 100_000;

    /// Writes at the allowed rate during one checkpoint. Returns the bytes written and the longest
    /// delay.
    fn write_during_checkpoint(
        throttle: &WriteThrottle,
        from_us: u64,
        duration_us: u64,
    ) -> (u64, Duration) {
        let (mut now, mut written, mut longest) = (from_us, 0, Duration::ZERO);
        throttle.on_checkpoint_start(now);
        while now < from_us + duration_us {
            throttle.add_dirty(BATCH_BYTES, now);
            written += BATCH_BYTES;
            let delay = throttle.batch_delay(now);
            longest = longest.max(delay);
            now += 100 + u64::try_from(delay.as_micros()).unwrap();
        }
        throttle.on_checkpoint_end(from_us + duration_us, true);
        (written, longest)
    }

    #[test]
    fn checkpoint_is_due_at_thresholds() {
        let throttle = WriteThrottle::default();
        let (now, later) = (Some(Duration::ZERO), Some(Duration::from_secs(5)));
        assert!(!throttle.add_dirty(SMALL_CHECKPOINT_BYTES - 1, 0));
        assert_eq!(throttle.checkpoint_due_in(0), None);
        assert!(throttle.add_dirty(1, 0) && !throttle.add_dirty(1, 0), "reported once");
        assert_eq!(
            (throttle.checkpoint_due_in(0), throttle.checkpoint_due_in(9 * SECOND)),
            (later, now)
        );
        assert!(throttle.add_dirty(CHECKPOINT_BYTES, 0));
        assert_eq!(throttle.checkpoint_due_in(0), now);
        throttle.on_checkpoint_start(0);
        assert_eq!(throttle.checkpoint_due_in(0), None);
        assert!(!throttle.add_dirty(CHECKPOINT_BYTES, 0));
        assert_eq!(throttle.checkpoint_due_in(0), None);
        throttle.on_checkpoint_end(SECOND, true);
        assert_eq!(throttle.checkpoint_due_in(SECOND), now, "it became due meanwhile");
    }

    #[test]
    fn threshold_follows_the_state_outside_the_tables() {
        for (state_bytes, threshold) in [(3 << 20, 3 << 20), (1 << 30, CHECKPOINT_BYTES)] {
            let throttle = WriteThrottle::default();
            throttle.set_state_bytes(state_bytes);
            assert!(!throttle.add_dirty(threshold - 1, 0));
            assert_eq!(throttle.checkpoint_due_in(9 * SECOND), None);

            assert!(throttle.add_dirty(1, 0));
            assert_eq!(throttle.checkpoint_due_in(9 * SECOND), Some(Duration::ZERO));
        }
    }

    /// The write rate follows the checkpoint throughput as it drops from 20 MB/s to 5 MB/s, and no
    /// write waits for a whole checkpoint.
    #[test]
    fn write_rate_tracks_checkpoint_rate() {
        let throttle = WriteThrottle::default();
        throttle.add_dirty(CHECKPOINT_BYTES, 0);
        let mut now = 0;
        for round in 0..20 {
            let rate = if round < 10 { 20 } else { 5 };
            let duration_us = throttle.lock().dirty_bytes / rate;
            let (written, longest) = write_during_checkpoint(&throttle, now, duration_us);
            now += duration_us;
            assert!(!throttle.is_at_dirty_limit());
            if !matches!(round, 0 | 10..13) {
                assert!(
                    (DIRTY_TARGET_BYTES / 2..2 * DIRTY_TARGET_BYTES).contains(&written),
                    "{written}"
                );
                let even = Duration::from_micros(BATCH_BYTES / rate);
                assert!(longest < 3 * even, "{longest:?} in checkpoint {round}, expected {even:?}");
            }
        }
    }

    #[test]
    fn light_load_is_not_throttled() {
        for dirty_bytes in [CHECKPOINT_BYTES, 10_000] {
            let throttle = WriteThrottle::default();
            throttle.add_dirty(dirty_bytes, 0);
            throttle.on_checkpoint_start(0);
            for now in (0..SECOND).step_by(10_000) {
                throttle.add_dirty(BATCH_BYTES / 10, now);
                assert_eq!(throttle.batch_delay(now), Duration::ZERO, "{dirty_bytes}, {now}");
            }
        }
    }

    #[test]
    fn no_throttling_without_running_checkpoint() {
        let throttle = WriteThrottle::default();
        throttle.add_dirty(DIRTY_BYTES_MAX, 0);
        assert_eq!(throttle.batch_delay(0), Duration::ZERO);
        throttle.on_checkpoint_start(0);
        assert!(throttle.is_at_dirty_limit());
        throttle.on_checkpoint_end(SECOND, false);
        assert!(!throttle.is_at_dirty_limit(), "a failed checkpoint does not block applying");
        assert_eq!((throttle.batch_delay(0), throttle.lock().bytes_per_sec), (Duration::ZERO, 0));
    }
}
