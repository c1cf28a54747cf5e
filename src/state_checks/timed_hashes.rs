//! State hashes that are due by time, so that a quiet cluster compares its states too.
//!
//! Members can compare only hashes of the same index, so a local timer would not do. They hash the
//! state after the first entry of each minute of cluster time, and after the last entry once they
//! are idle.
//!
//! A mismatch between these hashes stops a member only if a majority shares another hash. A service
//! whose members all differ, as with a clock in `apply`, only gets a warning.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    command::applier::Applier,
    runtime::{self, Runtime, low_priority, sync::Mutex},
    status::state_hash::StateHash,
    storage::SnapshotLayout,
    types::time::Time,
};

const MINUTE_MS: u64 = 60_000;

/// The number of hashes kept for members that lag.
const RECENT_MAX: usize = 4;

/// The pause after a minute's hash. A member that catches up passes many minutes in a second.
const PAUSE: Duration = Duration::from_secs(5);

/// How often to call [`ComparisonSchedule::next`].
pub(crate) const COMPARISON_TICK: Duration = Duration::from_secs(1);

/// The most ticks between two attempts at a comparison.
const RETRY_TICKS_MAX: u64 = 64;

/// This member's recent timed hashes.
#[derive(Debug)]
pub(crate) struct TimedHashes {
    is_enabled: bool,
    /// The minutes between hashes. It is a power of two, so that members with different periods
    /// still hash some of the same entries.
    period_minutes: AtomicU64,
    /// Held during a minute's hash, and the pause after it.
    busy: Arc<tokio::sync::Mutex<()>>,
    recent: Mutex<BTreeMap<u64, StateHash>>,
}

impl TimedHashes {
    pub(super) fn new(is_enabled: bool) -> Arc<Self> {
        Arc::new(Self {
            is_enabled,
            period_minutes: AtomicU64::new(1),
            busy: Arc::default(),
            recent: Mutex::default(),
        })
    }

    /// Spaces the hashes of a large state at least `interval` apart.
    pub(crate) fn set_interval_min(&self, interval: Duration) {
        self.period_minutes.store(interval.as_secs().div_ceil(60).next_power_of_two(), Relaxed);
    }

    /// Returns whether to hash the state after an entry with the timestamp `time`, which follows
    /// one with the timestamp `previous`.
    #[inline]
    pub(crate) fn is_due(&self, previous: Time, time: Time) -> bool {
        let previous_minute = previous.as_millis() / MINUTE_MS;
        let minute = time.as_millis() / MINUTE_MS;
        if minute == previous_minute || !self.is_enabled {
            return false;
        }
        let period = self.period_minutes.load(Relaxed);
        minute / period != previous_minute / period && self.busy.try_lock().is_ok()
    }

    /// Hashes the result of `state` in the background.
    pub(crate) fn spawn_hash<R: Runtime>(
        self: &Arc<Self>,
        index: u64,
        state: impl FnOnce() -> io::Result<Applier> + Send + 'static,
    ) {
        let Ok(guard) = self.busy.clone().try_lock_owned() else { return };
        let hashes = self.clone();
        runtime::spawn::<R>(async move {
            drop(
                low_priority::<R, _>(move || state().map(|state| hashes.hash(index, &state))).await,
            );
            R::sleep(PAUSE).await;
            drop(guard);
        });
    }

    /// Hashes a captured state, which is slow. The hashes at fixed intervals report any failure.
    pub(crate) fn hash(&self, index: u64, state: &Applier) {
        // Without a cluster version, the hash depends on the order of maps.
        if state.layout() == SnapshotLayout::Plain {
            return;
        }
        let Ok(hash) = StateHash::of(state) else { return };
        let mut recent = self.recent.lock();
        recent.insert(index, hash);
        while recent.len() > RECENT_MAX {
            recent.pop_first();
        }
    }

    pub(super) fn at(&self, index: u64) -> Option<StateHash> {
        self.recent.lock().get(&index).cloned()
    }

    /// Returns the recent hash values by index.
    pub(super) fn values(&self) -> Vec<(u64, u64)> {
        self.recent.lock().iter().map(|(index, hash)| (*index, hash.value)).collect()
    }
}

/// Decides when to compare the newest timed hash with the peers'.
///
/// An idle cluster has no later comparison to wait for. An unconfirmed one is therefore repeated,
/// with exponential backoff, because a peer may have been down or behind.
#[derive(Debug, Default)]
pub(crate) struct ComparisonSchedule {
    index: u64,
    /// The ticks since the hash at `index` became the newest.
    ticks: u64,
    is_confirmed: bool,
}

impl ComparisonSchedule {
    /// Returns the index and the hash to compare at this tick, if any.
    pub(crate) fn next(&mut self, hashes: &TimedHashes) -> Option<(u64, StateHash)> {
        let recent = hashes.recent.lock();
        let (&index, hash) = recent.last_key_value()?;
        if index != self.index {
            *self = Self { index, ..Self::default() };
        }

        self.ticks += 1;
        let is_due = self.ticks.is_power_of_two() || self.ticks.is_multiple_of(RETRY_TICKS_MAX);
        (is_due && !self.is_confirmed).then(|| (index, hash.clone()))
    }

    /// Records that a majority shares the hash that was compared last.
    pub(crate) fn confirm(&mut self) {
        self.is_confirmed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_state_is_hashed_at_some_of_the_same_minutes() {
        let hashes = TimedHashes::new(true);
        let starts = |minute: &u64| {
            let start = minute * MINUTE_MS;
            hashes.is_due(Time::from_millis(start - 1), Time::from_millis(start))
        };
        assert_eq!(Vec::from_iter((1..=3).filter(starts)), [1, 2, 3]);
        assert!(!hashes.is_due(Time::from_millis(0), Time::from_millis(MINUTE_MS - 1)));

        hashes.set_interval_min(Duration::from_secs(150));
        assert_eq!(Vec::from_iter((1..=9).filter(starts)), [4, 8]);
    }
}
