//! Hashes the state periodically, so that members can detect divergence.
//!
//! A nondeterministic state machine, such as one that reads a clock or iterates over a hash map,
//! diverges between members, and clients may not notice until a failover. [`StateHashes`] records
//! state hashes by log index, and each mode compares them in its own way.
//!
//! Commands wait only while the state is captured. Hashing runs in the background, one state at a
//! time, for at most a tenth of the time. If it cannot keep up, the interval doubles. A doubled
//! interval is a multiple of the original one, so members with different intervals still hash some
//! of the same indexes.

use std::{collections::BTreeMap, io, mem::DropGuard, sync::Arc, time::Duration};

use tokio::sync::Notify;

use super::timed_hashes::TimedHashes;
use crate::{
    command::applier::Applier,
    encoding::payload::hasher::ListOrder,
    machine::table,
    runtime::{
        self, Instant, Runtime, low_priority,
        sync::{Mutex, MutexGuard},
    },
    status::state_hash::StateHash,
};

/// A bit set in the index under which a hash is sent to peers, which look it up there. It says that
/// the hash ignores the order of sets.
pub(crate) const UNORDERED_SETS_FLAG: u64 = 1 << 62;

/// The number of field hashes kept with each state hash. A recursive type can have far more.
const FIELDS_MAX: usize = 1_024;

/// The number of recent hashes kept for comparison with lagging members.
const RECENT_HASHES_MAX: usize = 16;

/// The pause after a hash, as a multiple of the time that the hash took.
const PAUSE_FACTOR: u32 = 9;

/// How long the replay at startup may wait for hashes in total.
const REPLAY_WAIT_MAX: Duration = Duration::from_secs(1);

/// The maximum number of times that the interval is doubled.
const BACKOFF_SHIFT_MAX: u32 = 10;

/// The interval is halved again after more than this many hashes in a row have kept up.
const RECOVERY_STREAK: u32 = 8;

impl StateHash {
    /// Hashes a state, which is slow.
    pub(crate) fn of(state: &Applier) -> io::Result<Self> {
        let value = state.hash()?;
        let machine = state.machine();
        let hashes =
            table::with_cached_hashes(|| machine.field_hashes(ListOrder::IgnoredInSets, None))?;
        state.verify_hashed_copy(&hashes)?;

        // Table rows are not visited, so only the schema can tell whether they contain sets.
        let has_sets =
            hashes.has_hash_set || hashes.has_table && machine.app_schema().state.has_set();

        let mut fields = hashes.paths();
        // Keep the shortest paths. Sorting also makes all members keep the same fields, whatever
        // the iteration order of their maps.
        fields.sort_by(|(one, _), (other, _)| (one.len(), one).cmp(&(other.len(), other)));
        fields.truncate(FIELDS_MAX);
        Ok(Self { value, has_sets, fields })
    }
}

/// Looks up the hash at `index` among a peer's [published](StateHashes::published) hashes.
pub(crate) fn published_hash(published: &BTreeMap<u64, u64>, index: u64) -> Option<u64> {
    published.get(&(index | UNORDERED_SETS_FLAG)).copied()
}

/// Schedules and stores this member's state hashes.
#[derive(Debug)]
pub(crate) struct StateHashes {
    /// The base interval in entries, or 0 if hashing is disabled.
    interval_entries: u64,
    /// Notified when a hash was attempted, and when the node closes.
    changed: Notify,
    /// The hashes that are due by time instead of by index.
    pub(crate) timed: Arc<TimedHashes>,
    inner: Mutex<StateHashesInner>,
}

#[derive(Debug, Default)]
struct StateHashesInner {
    /// Recent hashes by applied index.
    recent: BTreeMap<u64, Arc<StateHash>>,
    /// The last index at which the hash matched another member's.
    last_matched_index: Option<u64>,
    /// The index of the latest attempt, if it failed.
    failed_index: Option<u64>,
    /// Whether a hash, or the pause after it, is in progress.
    is_busy: bool,
    /// How many times the interval has been doubled.
    backoff_shift: u32,
    /// The number of hashes started since the interval was last adjusted.
    streak: u32,
    /// How much longer the replay may wait for hashes. Zero outside a replay.
    replay_wait_left: Duration,
}

impl StateHashes {
    pub(crate) fn new(interval: u64) -> Arc<Self> {
        Arc::new(Self {
            interval_entries: interval,
            changed: Notify::new(),
            timed: TimedHashes::new(interval > 0),
            inner: Mutex::default(),
        })
    }

    /// Returns the first index after `index` at which a hash may be due.
    pub(crate) fn next_candidate_index(&self, index: u64) -> Option<u64> {
        (self.interval_entries > 0)
            .then(|| (index / self.interval_entries + 1) * self.interval_entries)
    }

    /// Returns whether to hash the state at `index`: a hash is due, and none is in progress.
    /// Doubles the interval if one still is. If this returns `true`, the caller must call
    /// [`spawn_hash`](Self::spawn_hash).
    pub(crate) fn try_claim(&self, index: u64) -> bool {
        if self.interval_entries == 0 || !index.is_multiple_of(self.interval_entries) {
            return false;
        }
        let inner = &mut *self.lock();
        if !index.is_multiple_of(self.interval_entries.saturating_mul(1 << inner.backoff_shift)) {
            return false;
        }

        if inner.is_busy {
            inner.backoff_shift = (inner.backoff_shift + 1).min(BACKOFF_SHIFT_MAX);
            inner.streak = 0;
            return false;
        }

        inner.is_busy = true;
        inner.streak += 1;
        if inner.streak > RECOVERY_STREAK {
            inner.backoff_shift = inner.backoff_shift.saturating_sub(1);
            inner.streak = 0;
        }
        true
    }

    /// Hashes the result of `state` in the background.
    pub(crate) fn spawn_hash<R: Runtime>(
        self: &Arc<Self>,
        index: u64,
        state: impl FnOnce() -> io::Result<Applier> + Send + 'static,
    ) {
        // Clear the flag even if the task is cancelled because its runtime shuts down.
        let guard = DropGuard::new(self.clone(), |hashes| hashes.lock().is_busy = false);
        runtime::spawn::<R>(async move {
            let hashes = &*guard;
            let started = R::Instant::now();
            match low_priority::<R, _>(|| StateHash::of(&state()?)).await.and_then(|hash| hash) {
                Ok(hash) => hashes.record(index, hash),
                Err(error) => {
                    hashes.lock().failed_index = Some(index);
                    tracing::warn!(
                        index,
                        error = error.to_string(),
                        "failed to hash the state, so the divergence check is skipped at this \
                         index"
                    );
                }
            }

            if hashes.lock().replay_wait_left.is_zero() {
                hashes.wake();
                R::sleep((R::Instant::now() - started) * PAUSE_FACTOR).await;
            } else {
                // The replay must find the hasher free when it resumes.
                let hashes = hashes.clone();
                drop(guard);
                hashes.wake();
            }
        });
    }

    /// Runs the replay at startup, which would otherwise outrun the hasher and skip most hashes.
    /// A member that has diverged may need any of them to start again.
    pub(crate) async fn during_replay<T>(&self, replay: impl Future<Output = T>) -> T {
        self.lock().replay_wait_left = REPLAY_WAIT_MAX;
        let result = replay.await;
        self.lock().replay_wait_left = Duration::ZERO;
        result
    }

    /// Waits for the hash in progress, for as long as a [replay](Self::during_replay) still may.
    pub(crate) async fn wait_if_replaying<R: Runtime>(&self) {
        let left = self.lock().replay_wait_left;
        if left.is_zero() {
            return;
        }

        let started = R::Instant::now();
        let _ = R::timeout(left, self.changed()).await;
        self.lock().replay_wait_left = left.saturating_sub(R::Instant::now() - started);
    }

    /// Hashes a state synchronously.
    #[cfg(test)]
    pub(crate) fn hash_blocking(&self, index: u64, state: &Applier) {
        self.record(index, StateHash::of(state).expect("hashing an in-memory state cannot fail"));
        self.lock().is_busy = false;
    }

    fn record(&self, index: u64, hash: StateHash) {
        let StateHashesInner { recent, failed_index, .. } = &mut *self.lock();
        *failed_index = None;
        recent.insert(index, Arc::new(hash));
        while recent.len() > RECENT_HASHES_MAX {
            recent.pop_first();
        }
    }

    /// Returns a warning if the latest hash failed. It omits the cause, which may quote the
    /// application's data.
    pub(crate) fn failure_warning(&self) -> Option<String> {
        let index = self.lock().failed_index?;
        Some(format!(
            "cannot hash the state at index {index}, so divergence goes undetected. To find the \
             cause, search this node's log for `failed to hash the state`"
        ))
    }

    /// Waits for a new hash, or for [`wake`](Self::wake).
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Wakes the task that is waiting for a new hash.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Returns the recent hash values by applied index.
    pub(crate) fn recent(&self) -> BTreeMap<u64, u64> {
        self.lock().recent.iter().map(|(index, hash)| (*index, hash.value)).collect()
    }

    /// Returns the recent hashes to send to a peer, by index with [`UNORDERED_SETS_FLAG`] set.
    pub(crate) fn published(&self) -> BTreeMap<u64, u64> {
        let hashes = self.timed.values().into_iter().chain(self.recent());
        hashes.map(|(index, hash)| (index | UNORDERED_SETS_FLAG, hash)).collect()
    }

    /// Returns the hash at `index`, if it is still retained.
    pub(crate) fn at(&self, index: u64) -> Option<StateHash> {
        let hash = self.lock().recent.get(&index).map(|hash| StateHash::clone(hash));
        hash.or_else(|| self.timed.at(index))
    }

    /// Returns the last index at which the state matched another member's.
    pub(crate) fn last_matched_index(&self) -> Option<u64> {
        self.lock().last_matched_index
    }

    /// Returns the latest hash as `(applied index, hash)`.
    pub(crate) fn newest(&self) -> Option<(u64, Arc<StateHash>)> {
        self.lock().recent.last_key_value().map(|(index, hash)| (*index, hash.clone()))
    }

    /// Records that the state at `index` matched another member's.
    pub(crate) fn record_match(&self, index: u64) {
        let last = &mut self.lock().last_matched_index;
        *last = Some(index).max(*last);
    }

    fn lock(&self) -> MutexGuard<'_, StateHashesInner> {
        self.inner.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{command::test_machine::Sum, machine::erased::TypedMachine, runtime::TokioRuntime};

    #[test]
    fn keeps_only_recent_hashes() {
        let hashes = StateHashes::new(10);
        (1..=20)
            .for_each(|n| hashes.record(n * 10, StateHash { value: n, ..StateHash::default() }));
        assert_eq!(hashes.newest().map(|(index, hash)| (index, hash.value)), Some((200, 20)));
        assert_eq!(hashes.recent().len(), RECENT_HASHES_MAX);
        assert!(!StateHashes::new(0).try_claim(0));
    }

    #[test]
    fn hash_is_published_under_its_flagged_index() {
        let hashes = StateHashes::new(10);
        hashes.record(10, StateHash { value: 7, ..StateHash::default() });
        let published = hashes.published();
        assert_eq!(published, [((1 << 62) + 10, 7)].into());
        assert_eq!(published_hash(&published, 10), Some(7));
    }

    /// Hashing a large state under load must not occupy a core, and members that skip different
    /// hashes must still have some in common.
    #[test]
    fn interval_backs_off_and_recovers() {
        let hashes = StateHashes::new(10);
        let due =
            |up_to: u64| (1..=up_to).filter(|index| hashes.try_claim(*index)).collect::<Vec<_>>();
        assert_eq!(due(40), [10], "the others are skipped while the first is running");
        assert_eq!(hashes.lock().backoff_shift, 2, "backed off at 20 and at 40");
        let mut hashed = Vec::new();
        for index in 41..=1_000 {
            hashes.lock().is_busy = false;
            hashed.extend(hashes.try_claim(index).then_some(index));
        }
        assert_eq!(hashed[..3], [80, 120, 160], "every fourth");
        assert_eq!(hashed[hashed.len() - 3..], [980, 990, 1_000], "every one");
    }

    /// A hash may start on a caller's runtime, which may shut down before the hash completes.
    #[test]
    fn cancelled_hash_releases_hasher() {
        let hashes = StateHashes::new(10);
        assert!(hashes.try_claim(10));
        let caller = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let state = Applier::new(TypedMachine::<Sum>::boxed());
        caller.block_on(async { hashes.spawn_hash::<TokioRuntime>(10, || Ok(state)) });
        assert!(hashes.lock().is_busy, "the hash is in progress");
        drop(caller);
        assert!(hashes.try_claim(20));
    }
}
