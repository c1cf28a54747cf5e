//! Hashes a running node's state about a second after it changes, and records the hash on disk.
//!
//! Many services are stopped by a signal that they do not handle, so a hash at shutdown is not
//! enough. The same loop takes the [hash that members compare](TimedHashes) once they are idle.
//!
//! The record is fsynced only once the state has stopped changing, so that writes do not queue
//! behind it on a slow disk.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::ReplayCheck;
use crate::{
    command::applier::Applier,
    error::panic::catch_panic,
    runtime::{Instant, Runtime, low_priority},
    state_checks::timed_hashes::TimedHashes,
    storage::state_record::StateRecord,
    types::ids::LogId,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a hash, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 100;

/// Commands wait while the state is captured, so that time counts this many times over.
const CAPTURE_WEIGHT: u32 = 10;

/// A node is idle once its state has not changed for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// How long a shutdown waits for the last hash.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A node's state, as far as it is committed or final.
pub(crate) trait LiveState: Send + Sync + 'static {
    fn is_running(&self) -> bool;

    /// Returns the position of the state, or `None` if it is empty or unusable.
    fn position(&self) -> Option<LogId>;

    /// Returns a [guarded](Applier::guarded) copy with its position. This blocks.
    fn capture(&self) -> Option<(LogId, Applier)>;
}

/// What this run has recorded.
#[derive(Default)]
pub(super) struct Progress {
    position: Option<LogId>,
    /// The latest record, until it is durable.
    unsynced: Option<StateRecord>,
    /// Whether any record is durable. Until then, a power failure could bring back another build's.
    has_synced: bool,
}

impl ReplayCheck {
    /// Records each new state, and hashes an idle one for `timed`, until the node stops.
    pub(crate) async fn record_loop<R: Runtime>(
        self: Arc<Self>,
        state: Weak<dyn LiveState>,
        timed: Arc<TimedHashes>,
    ) {
        if !self.is_enabled {
            return;
        }

        let mut position = None;
        let mut changed_at = R::Instant::now();
        let mut idle_position = None;
        let mut last_cost = Duration::ZERO;
        let mut pause = POLL_INTERVAL;

        loop {
            R::sleep(pause).await;
            let Some(state) = state.upgrade().filter(|state| state.is_running()) else { return };
            if position != state.position() {
                position = state.position();
                changed_at = R::Instant::now();
            }

            let mut cost = self.record::<R>(&state).await;
            if idle_position != position && R::Instant::now() - changed_at >= IDLE_AFTER {
                idle_position = position;
                let timed = timed.clone();
                let hash =
                    move |position: LogId, state: &Applier| timed.hash(position.index, state);
                let _in_use = self.progress.lock().await;
                cost += hash_copy::<R, _>(&state, hash).await.1;
            }

            pause = POLL_INTERVAL;
            if !cost.is_zero() {
                // One slow hash does not count, because the first after a start scans the tables.
                pause = pause.max(cost.min(last_cost) * PAUSE_FACTOR);
                last_cost = cost;
                timed.set_interval_min(pause);
            }
        }
    }

    /// Records the last state of a node that is shutting down.
    pub(crate) async fn record_on_shutdown<R: Runtime>(
        self: &Arc<Self>,
        state: Arc<dyn LiveState>,
    ) {
        let record = async {
            self.record::<R>(&state).await;
            // The state has stopped changing, so this makes the record durable.
            self.record::<R>(&state).await;
        };
        if self.is_enabled {
            // The previous record stays valid if this one takes too long.
            let _ = R::timeout(SHUTDOWN_TIMEOUT, record).await;
        }
    }

    /// Records the state if it has changed, and otherwise makes the last record durable. Returns
    /// what hashing cost.
    async fn record<R: Runtime>(self: &Arc<Self>, state: &Arc<dyn LiveState>) -> Duration {
        let mut progress = self.progress.lock().await;
        let position = state.position();
        // After a crash, the state starts out behind the previous record, which covers more.
        let previous = self.previous.as_ref().map(|record| record.position);
        if position <= progress.position || position < previous {
            self.write::<R>(&mut progress, Fsync::Now).await;
            return Duration::ZERO;
        }

        let check = self.clone();
        let hash = move |position, state: &Applier| {
            // Before the first command there is no history, and `Default` is free to change.
            state.version()?;
            check.build.record_of(position, state).ok()
        };
        let (record, cost) = hash_copy::<R, _>(state, hash).await;
        progress.position = position;

        if let Some(record) = record.flatten() {
            progress.unsynced = Some(record);
            let fsync = if progress.has_synced { Fsync::Later } else { Fsync::Now };
            self.write::<R>(&mut progress, fsync).await;
        }
        cost
    }

    /// Writes the latest record, unless it is durable already. The next call retries a failure.
    async fn write<R: Runtime>(&self, progress: &mut Progress, fsync: Fsync) {
        let Some((record, disk)) = progress.unsynced.clone().zip(self.disk.upgrade()) else {
            return;
        };
        let written = R::blocking(move || match fsync {
            Fsync::Now => record.write(&*disk),
            Fsync::Later => record.write_unsynced(&*disk),
        });

        match (written.await.flatten(), fsync) {
            (Err(error), _) => tracing::debug!(%error, "failed to record the state hash"),
            (Ok(()), Fsync::Later) => {}
            (Ok(()), Fsync::Now) => {
                progress.unsynced = None;
                progress.has_synced = true;
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Fsync {
    Now,
    Later,
}

/// Captures the state, and runs `hash` on the copy in the background. Also returns the cost.
async fn hash_copy<R: Runtime, T: Send + 'static>(
    state: &Arc<dyn LiveState>,
    hash: impl FnOnce(LogId, &Applier) -> T + Send + 'static,
) -> (Option<T>, Duration) {
    let state = state.clone();
    let captured = R::blocking(move || measure::<R, _>(|| state.capture())).await;
    let (captured, capture_time) = captured.unwrap_or_default();
    let capture_cost = capture_time * CAPTURE_WEIGHT;
    let Some((position, copy)) = captured.flatten() else { return (None, capture_cost) };

    // On a busy machine, low priority would delay a short hash far beyond its cost.
    let is_small = copy.clone_check().is_small();
    let work = move || measure::<R, _>(move || hash(position, &copy));
    let hashed = if is_small { R::blocking(work).await } else { low_priority::<R, _>(work).await };
    let (result, hash_time) = hashed.unwrap_or_default();
    (result, capture_cost + hash_time)
}

/// Runs the application's code, and returns its result, unless it panics, with its duration.
fn measure<R: Runtime, T>(work: impl FnOnce() -> T) -> (Option<T>, Duration) {
    let started = R::Instant::now();
    let result = catch_panic(work).ok();
    (result, R::Instant::now() - started)
}
