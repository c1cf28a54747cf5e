//! The registry of watchers that are waiting on this node.
//!
//! A *watcher* waits for the result of a query to change. Its *cursor* holds the log position and
//! hash of the last result that it saw. Watchers are grouped by query, so that each query is
//! evaluated once for the whole group. Only cursors are stored, not query results.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use crate::{
    admission::limiter::{ConcurrencyLimit, LimitPermit},
    error::{Error, overloaded},
    runtime::sync::{Mutex, MutexGuard},
    status::watch::{WatchCursor, WatchEvent},
};

/// The limit on concurrent client watchers, which is half the limit on all client requests.
const CLIENT_WATCHERS_MAX: usize = 1 << 15;

/// The watchers that are waiting for their query result to change.
#[derive(Debug)]
pub(crate) struct WatchRegistry {
    queries: Mutex<WatchedQueries>,
    /// Notified when a watcher registers.
    pub(super) registered: Notify,
    client_limit: ConcurrencyLimit,
    /// Held by the watcher that runs a read barrier on behalf of all.
    pub(super) barrier_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct WatchedQueries {
    /// Watchers that registered after the last evaluation.
    pending: WatcherGroups,
    /// Watchers that were up to date at the last evaluation.
    parked: WatcherGroups,
    closed: bool,
}

/// Watchers, keyed by their encoded query.
pub(super) type WatcherGroups = BTreeMap<Bytes, WatcherGroup>;

/// The watchers of one query.
#[derive(Debug, Default)]
pub(super) struct WatcherGroup {
    pub(super) watchers: Vec<Watcher>,
    /// The cursor from the last evaluation.
    latest_cursor: Option<WatchCursor>,
    /// Whether the last `prune` left the group empty, and no watcher has been added since.
    is_unused: bool,
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) cursor: WatchCursor,
    pub(super) sender: oneshot::Sender<Result<WatchEvent, Error>>,
}

impl Default for WatchRegistry {
    fn default() -> Self {
        Self {
            queries: Mutex::default(),
            registered: Notify::new(),
            client_limit: ConcurrencyLimit::new(CLIENT_WATCHERS_MAX),
            barrier_lock: tokio::sync::Mutex::default(),
        }
    }
}

impl WatchRegistry {
    /// Drops all watchers, which tells them that the node has stopped.
    pub(crate) fn close(&self) {
        *self.queries() = WatchedQueries { closed: true, ..WatchedQueries::default() };
    }

    /// Queues a watcher for the next evaluation, or drops it if the registry is closed.
    pub(super) fn register(&self, query: Bytes, watcher: Watcher) {
        let mut queries = self.queries();
        if !queries.closed {
            queries.pending.entry(query).or_default().add(vec![watcher]);
            drop(queries);
            self.registered.notify_one();
        }
    }

    /// Takes the newly registered watchers, or all watchers if `state_changed` is set.
    pub(super) fn take_for_evaluation(&self, state_changed: bool) -> WatcherGroups {
        let mut queries = self.queries();
        let pending = mem::take(&mut queries.pending);
        if !state_changed {
            return pending;
        }
        // Merge into the parked map, which is usually the larger one.
        let mut all = mem::take(&mut queries.parked);
        for (query, group) in pending {
            all.entry(query).or_default().watchers.extend(group.watchers);
        }
        all
    }

    /// Takes the watchers of `query` that have registered since the round of evaluations started.
    pub(super) fn take_pending(&self, query: &Bytes) -> Vec<Watcher> {
        self.queries().pending.remove(query).map(|group| group.watchers).unwrap_or_default()
    }

    /// Takes the newly registered watchers of the `missed` queries, which had no open long poll
    /// when their turn to be evaluated came. Removes those queries from `missed`.
    pub(super) fn take_renewed(&self, missed: &mut BTreeSet<Bytes>) -> WatcherGroups {
        self.queries().pending.extract_if(.., |query, _| missed.remove(query)).collect()
    }

    /// Parks up-to-date watchers until the next state change.
    pub(super) fn park(&self, query: Bytes, latest: WatchCursor, watchers: Vec<Watcher>) {
        let mut queries = self.queries();
        if !queries.closed {
            let group = queries.parked.entry(query).or_default();
            group.latest_cursor = Some(latest);
            group.add(watchers);
        }
    }

    /// Parks the watchers that are up to date with the query's last evaluation, and returns the
    /// rest. If the state has changed since, another evaluation is already due.
    pub(super) fn park_up_to_date(
        &self,
        query: &Bytes,
        mut watchers: Vec<Watcher>,
    ) -> Vec<Watcher> {
        let mut queries = self.queries();
        let Some(group) = queries.parked.get_mut(query) else { return watchers };
        let Some(latest) = group.latest_cursor else { return watchers };
        let outdated =
            watchers.extract_if(.., |watcher| watcher.cursor.is_superseded_by(latest)).collect();
        group.add(watchers);
        outdated
    }

    /// Removes closed watchers, and the queries that are no longer watched.
    pub(super) fn prune(&self) {
        let queries = &mut *self.queries();
        queries.pending.retain(|_, group| group.prune());
        // During a long round of evaluations, watchers that have renewed their long poll wait in
        // `pending`. Dropping their query's latest cursor would cause another long round, even if
        // the state has not changed.
        queries.parked.retain(|query, group| group.prune() || queries.pending.contains_key(query));
    }

    pub(super) fn is_idle(&self) -> bool {
        let queries = self.queries();
        queries.pending.is_empty() && queries.parked.is_empty()
    }

    /// Acquires a permit for a client's watcher, so that watchers cannot occupy every request slot.
    pub(super) fn acquire_permit(&self) -> Result<LimitPermit<'_>, Error> {
        self.client_limit.try_acquire(1).ok_or_else(|| {
            overloaded(
                "watches",
                format!("this node has reached its limit of {CLIENT_WATCHERS_MAX} watchers"),
            )
        })
    }

    fn queries(&self) -> MutexGuard<'_, WatchedQueries> {
        self.queries.lock()
    }
}

impl WatcherGroup {
    fn add(&mut self, watchers: Vec<Watcher>) {
        // Each long poll leaves a closed watcher behind. Remove those before growing.
        if self.watchers.len() + watchers.len() > self.watchers.capacity() {
            self.watchers.retain(|watcher| !watcher.sender.is_closed());
        }
        self.is_unused = false;
        self.watchers.extend(watchers);
    }

    /// Removes closed watchers, and returns whether to keep the group. An empty group survives one
    /// call, because its watchers may be between two long polls.
    fn prune(&mut self) -> bool {
        self.watchers.retain(|watcher| !watcher.sender.is_closed());
        let was_unused = mem::replace(&mut self.is_unused, self.watchers.is_empty());
        !(was_unused && self.is_unused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_is_forgotten_once_it_stays_unwatched() {
        let watches = WatchRegistry::default();
        let cursor = WatchCursor { position: 1, result_hash: 1 };
        let (sender, receiver) = oneshot::channel();
        watches.park(Bytes::from("q"), cursor, vec![Watcher { cursor, sender }]);
        watches.prune();
        watches.prune();
        drop(receiver);
        watches.prune();
        assert!(!watches.is_idle(), "the watcher may be about to poll again");
        watches.prune();
        assert!(watches.is_idle());
    }

    #[test]
    fn renewed_poll_needs_no_evaluation_after_pruning() {
        let watches = WatchRegistry::default();
        let query = Bytes::from("q");
        let cursor = WatchCursor { position: 1, result_hash: 1 };
        watches.park(query.clone(), cursor, Vec::new());
        let (sender, _receiver) = oneshot::channel();
        watches.register(query.clone(), Watcher { cursor, sender });
        watches.prune();
        watches.prune();
        assert!(watches.park_up_to_date(&query, watches.take_pending(&query)).is_empty());
    }

    /// Closed watchers must not accumulate on a node that receives no writes.
    #[test]
    fn closed_watchers_are_pruned_without_writes() {
        let (watches, query) = (WatchRegistry::default(), Bytes::from("q"));
        let cursor = WatchCursor { position: 1, result_hash: 1 };
        let (sender, open) = oneshot::channel();
        watches.park(query.clone(), cursor, vec![Watcher { cursor, sender }]);
        for _ in 0..1_000 {
            let (sender, _closed) = oneshot::channel();
            assert!(watches.park_up_to_date(&query, vec![Watcher { cursor, sender }]).is_empty());
        }
        let group = watches.take_for_evaluation(true).remove(&query).unwrap();
        assert!(group.watchers.len() < 10, "{} are left", group.watchers.len());
        assert!(group.watchers.iter().any(|watcher| !watcher.sender.is_closed()));
        drop(open);
    }
}
