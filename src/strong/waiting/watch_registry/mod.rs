//! The registry of watchers that are waiting on this node.
//!
//! A *watcher* waits for the result of a query to change. Its *cursor* holds the log position and
//! hash of the last result that it saw. Watchers are grouped by query, so that each query is
//! evaluated once for the whole group. A result is stored only if it has missed a watcher.
//!
//! The registry hands out queries for [`Evaluation`] in three ways:
//!
//! - A *round* is a [`Pass`] over all queries.
//! - A wake starts a pass over the queries that have its [key](crate::machine::hints).
//! - A query is *due* once it gets a watcher that may have missed a change.
//!
//! # Invariants
//!
//! - A pass that finds no watcher for a query forgets its cursor, so the next watcher makes it due.
//!   A watcher that is between two long polls thus misses neither a round nor a wake.
//! - An evaluation that outlasts a long poll delivers its result to the next poll.
//! - No method visits all queries. The node's Raft tasks would wait meanwhile.
//! - One task evaluates and prunes, so no pass meets a query whose watchers are being evaluated.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry},
    mem,
    ops::Bound::{self, Excluded, Included, Unbounded},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use crate::{
    admission::limiter::{ConcurrencyLimit, LimitPermit},
    error::{Error, overloaded},
    runtime::sync::Mutex,
    status::watch::{WatchCursor, WatchEvent},
    types::ids::RequestId,
};

/// The limit on concurrent client watchers, which is half the limit on all client requests.
const CLIENT_WATCHERS_MAX: usize = 1 << 15;

/// The number of queries that one call of `prune` visits.
const PRUNE_BATCH: usize = 512;

/// The watchers that are waiting for their query result to change.
#[derive(Debug)]
pub(crate) struct WatchRegistry {
    queries: Mutex<WatchedQueries>,
    /// Whether there is any query, for `apply` to read without the lock.
    has_queries: AtomicBool,
    /// Notified when a query becomes due.
    pub(crate) due: Notify,
    /// Notified when `next_woken` may have a query.
    pub(crate) woken: Notify,
    /// Notifies all waiters when the node may have lost its quorum, or has stopped.
    pub(crate) may_be_stale: Notify,
    client_limit: ConcurrencyLimit,
}

#[derive(Debug, Default)]
struct WatchedQueries {
    groups: BTreeMap<Bytes, WatcherGroup>,
    /// The wake keys of each query.
    by_key: BTreeSet<(u64, Bytes)>,
    /// The queries that have become due, oldest first.
    due: VecDeque<Bytes>,
    /// The unfinished wakes, by key.
    wakes: BTreeMap<u64, Wake>,
    /// The keys of `wakes`, which take turns, so that a key of many queries delays no other.
    wake_order: VecDeque<u64>,
    /// Whether the state machine has been seen to call `At::wake`.
    uses_wakes: bool,
    closed: bool,
}

/// The watchers of one query.
#[derive(Debug, Default)]
struct WatcherGroup {
    watchers: Vec<Watcher>,
    wake_keys: Vec<u64>,
    /// The cursor from the last evaluation, unless a pass has skipped the query since.
    latest_cursor: Option<WatchCursor>,
    /// The outcome of the last evaluation, if a watcher's poll had ended by then.
    missed: Option<Result<WatchEvent, Error>>,
    is_due: bool,
    /// Whether the last `prune` left the group empty, and no watcher has been added since.
    is_unused: bool,
}

#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) cursor: WatchCursor,
    /// The ID of a client's long poll, or 0 for a watcher in this process.
    pub(crate) poll: RequestId,
    pub(crate) sender: oneshot::Sender<Result<WatchEvent, Error>>,
}

/// A walk through queries in their order.
#[derive(Debug)]
pub(crate) struct Pass {
    /// A query is skipped if it has been evaluated at this position or a later one.
    position: u64,
    /// Where the next query is.
    from: Bound<Bytes>,
}

impl Pass {
    pub(crate) fn new(position: u64) -> Self {
        Self { position, from: Unbounded }
    }
}

#[derive(Debug)]
struct Wake {
    pass: Pass,
    /// The position of the key's latest wake. If it is beyond that of `pass`, another pass follows.
    position: u64,
}

/// A query with the watchers that were taken out of the registry for its evaluation. There are none
/// if it needs no evaluation. Otherwise, they must be returned with [`WatchRegistry::park`].
#[derive(Debug)]
pub(crate) struct Evaluation {
    pub(crate) query: Bytes,
    pub(crate) watchers: Vec<Watcher>,
    /// An outcome that came too late for a watcher, which is likely to poll again.
    pub(crate) missed: Option<Result<WatchEvent, Error>>,
}

impl Evaluation {
    fn new(query: Bytes, watchers: Vec<Watcher>) -> Self {
        Self { query, watchers, missed: None }
    }
}

impl Default for WatchRegistry {
    fn default() -> Self {
        Self {
            queries: Mutex::default(),
            has_queries: AtomicBool::new(false),
            due: Notify::new(),
            woken: Notify::new(),
            may_be_stale: Notify::new(),
            client_limit: ConcurrencyLimit::new(CLIENT_WATCHERS_MAX),
        }
    }
}

impl WatchRegistry {
    /// Drops all watchers, which tells them that the node has stopped.
    pub(crate) fn close(&self) {
        let closed = WatchedQueries { closed: true, ..WatchedQueries::default() };
        let _dropped = mem::replace(&mut *self.queries.lock(), closed);
        self.has_queries.store(false, SeqCst);
        self.may_be_stale.notify_waiters();
    }

    /// Adds a watcher, or drops it if the registry is closed. Calls `wake_keys` for a new query.
    pub(crate) fn register(
        &self,
        query: &Bytes,
        watcher: Watcher,
        wake_keys: impl FnOnce() -> Vec<u64>,
    ) {
        let mut queries = self.queries.lock();
        if let Some(group) = queries.groups.get_mut(query) {
            if group.add(watcher) {
                self.push_due(&mut queries, query);
            }
            return;
        }

        // The keys come from the application's code, which must not run under the lock.
        drop(queries);
        let wake_keys = wake_keys();
        let queries = &mut *self.queries.lock();
        if queries.closed {
            return;
        }

        // A client's query shares the buffer of the connection, which the group must not retain.
        let query = Bytes::copy_from_slice(query);
        let group = queries.groups.entry(query.clone()).or_insert_with(|| {
            queries.by_key.extend(wake_keys.iter().map(|key| (*key, query.clone())));
            WatcherGroup { wake_keys, ..WatcherGroup::default() }
        });
        self.has_queries.store(true, SeqCst);
        if group.add(watcher) {
            self.push_due(queries, &query);
        }
    }

    /// Drops the watcher of a client's `poll`. One that is being evaluated stays until its poll ends.
    pub(crate) fn remove(&self, query: &Bytes, poll: RequestId) {
        if poll != 0
            && let Some(WatcherGroup { watchers, .. }) = self.queries.lock().groups.get_mut(query)
            && let Some(index) = watchers.iter().rposition(|watcher| watcher.poll == poll)
        {
            watchers.swap_remove(index);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queries.lock().closed
    }

    fn push_due(&self, queries: &mut WatchedQueries, query: &Bytes) {
        queries.due.push_back(query.clone());
        self.due.notify_one();
        if queries.uses_wakes {
            self.woken.notify_one();
        }
    }

    /// Starts a pass for each of the `keys`, which the entry that ends at `position` has woken.
    pub(crate) fn wake(&self, keys: &[u64], position: u64) {
        if keys.is_empty() {
            return;
        }
        let queries = &mut *self.queries.lock();
        queries.uses_wakes = true;
        for key in keys {
            if first_with_key(&queries.by_key, *key, &Unbounded).is_none() {
                continue;
            }
            match queries.wakes.entry(*key) {
                Entry::Occupied(mut wake) => wake.get_mut().position = position,
                Entry::Vacant(wake) => {
                    wake.insert(Wake { pass: Pass::new(position), position });
                    queries.wake_order.push_back(*key);
                }
            }
        }
        if !queries.wakes.is_empty() || !queries.due.is_empty() {
            self.woken.notify_one();
        }
    }

    /// Returns the next query of a round, or `None` at its end.
    pub(crate) fn next_in_round(&self, round: &mut Pass) -> Option<Evaluation> {
        let mut queries = self.queries.lock();
        let (query, group) =
            queries.groups.range_mut::<Bytes, _>((round.from.as_ref(), Unbounded)).next()?;
        round.from = Excluded(query.clone());
        Some(Evaluation::new(query.clone(), group.take_if_before(round.position)))
    }

    pub(crate) fn next_due(&self) -> Option<Evaluation> {
        self.queries.lock().next_due()
    }

    /// Returns the next query that was woken, or that may have missed a wake.
    pub(crate) fn next_woken(&self) -> Option<Evaluation> {
        let queries = &mut *self.queries.lock();
        while let Some(key) = queries.wake_order.pop_front() {
            let Some(Wake { pass, position }) = queries.wakes.get_mut(&key) else { continue };
            let Some(query) = first_with_key(&queries.by_key, key, &pass.from) else {
                if pass.position < *position {
                    *pass = Pass::new(*position);
                    queries.wake_order.push_back(key);
                } else {
                    queries.wakes.remove(&key);
                }
                continue;
            };

            pass.from = Excluded(query.clone());
            queries.wake_order.push_back(key);
            let Some(group) = queries.groups.get_mut(&query) else { continue };
            return Some(Evaluation::new(query, group.take_if_before(pass.position)));
        }
        if queries.uses_wakes { queries.next_due() } else { None }
    }

    /// Whether a wake that is younger than `round` is about to reach `query`.
    pub(crate) fn is_woken_since(&self, query: &Bytes, round: &Pass) -> bool {
        let queries = self.queries.lock();
        let Some(group) = queries.groups.get(query) else { return false };
        let mut wakes = group.wake_keys.iter().filter_map(|key| queries.wakes.get(key));
        wakes.any(|wake| wake.pass.position > round.position)
    }

    /// Returns the watchers that are up to date. `latest` is `None` if the evaluation failed.
    pub(crate) fn park(&self, evaluation: Evaluation, latest: Option<WatchCursor>) {
        let Evaluation { query, watchers, missed } = evaluation;
        let mut queries = self.queries.lock();
        let Some(group) = queries.groups.get_mut(&query) else { return };
        group.latest_cursor = latest;
        group.missed = missed;
        group.is_due = false;

        // Watchers that registered during the evaluation were compared with the previous cursor.
        let mut is_due = false;
        for newcomer in mem::replace(&mut group.watchers, watchers) {
            is_due |= group.add(newcomer);
        }
        if is_due {
            self.push_due(&mut queries, &query);
        }
    }

    /// Removes the closed watchers of the next queries in `pass`, and those queries that are no
    /// longer watched. Returns whether the pass has further queries.
    pub(crate) fn prune(&self, pass: &mut Pass) -> bool {
        let queries = &mut *self.queries.lock();
        let mut unwatched = Vec::new();
        let mut visited = 0;
        let batch = queries.groups.range_mut((pass.from.clone(), Unbounded)).take(PRUNE_BATCH);
        for (query, group) in batch {
            visited += 1;
            if visited == PRUNE_BATCH {
                pass.from = Excluded(query.clone());
            }
            if !group.prune() {
                unwatched.push(query.clone());
            }
        }

        for query in unwatched {
            for key in queries.groups.remove(&query).unwrap_or_default().wake_keys {
                queries.by_key.remove(&(key, query.clone()));
            }
        }
        self.has_queries.store(!queries.groups.is_empty(), SeqCst);
        visited == PRUNE_BATCH
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.has_queries.load(SeqCst)
    }

    pub(crate) fn uses_wakes(&self) -> bool {
        self.queries.lock().uses_wakes
    }

    pub(crate) fn query_count(&self) -> usize {
        self.queries.lock().groups.len()
    }

    /// Acquires a permit for a client's watcher, so that watchers cannot occupy every request slot.
    pub(crate) fn acquire_permit(&self) -> Result<LimitPermit<'_>, Error> {
        self.client_limit.try_acquire(1).ok_or_else(|| {
            overloaded(
                "watches",
                format!("this node has reached its limit of {CLIENT_WATCHERS_MAX} watchers"),
            )
        })
    }
}

/// Returns the first query from `from` on that has the wake key `key`.
fn first_with_key(by_key: &BTreeSet<(u64, Bytes)>, key: u64, from: &Bound<Bytes>) -> Option<Bytes> {
    let from = match from {
        Unbounded => Included((key, Bytes::new())),
        from => from.clone().map(|query| (key, query)),
    };
    let (found, query) = by_key.range((from, Unbounded)).next()?;
    (*found == key).then(|| query.clone())
}

impl WatchedQueries {
    fn next_due(&mut self) -> Option<Evaluation> {
        let query = self.due.pop_front()?;
        let watchers = match self.groups.get_mut(&query) {
            Some(group) if group.is_due => group.take(),
            _ => Vec::new(),
        };
        Some(Evaluation::new(query, watchers))
    }
}

impl WatcherGroup {
    /// Adds a watcher, and returns whether the query has thereby become due.
    fn add(&mut self, watcher: Watcher) -> bool {
        self.is_unused = false;
        if let Some(missed) = &self.missed
            && missed
                .as_ref()
                .ok()
                .is_none_or(|event| watcher.cursor.is_superseded_by(event.cursor))
        {
            // A send fails if its watcher was cancelled, which is harmless.
            drop(watcher.sender.send(missed.clone()));
            return false;
        }

        // Each long poll leaves a closed watcher behind. Remove those before growing, and leave
        // enough room that the next renewals do not each scan all watchers.
        if self.watchers.len() == self.watchers.capacity() {
            self.watchers.retain(|watcher| !watcher.sender.is_closed());
            self.watchers.reserve_exact(self.watchers.len() + 1);
        }

        let is_current =
            self.latest_cursor.is_some_and(|latest| !watcher.cursor.is_superseded_by(latest));
        self.watchers.push(watcher);
        !is_current && !mem::replace(&mut self.is_due, true)
    }

    /// Takes the watchers, unless the query has been evaluated at `position` or later.
    fn take_if_before(&mut self, position: u64) -> Vec<Watcher> {
        match self.latest_cursor {
            Some(latest) if latest.position >= position => Vec::new(),
            _ => self.take(),
        }
    }

    fn take(&mut self) -> Vec<Watcher> {
        self.latest_cursor = None;
        self.missed = None;
        self.is_due = false;
        self.watchers.retain(|watcher| !watcher.sender.is_closed());
        mem::take(&mut self.watchers)
    }

    /// Removes closed watchers, and returns whether to keep the group. An empty group survives one
    /// call, because its watchers may be between two long polls.
    fn prune(&mut self) -> bool {
        self.watchers.retain(|watcher| !watcher.sender.is_closed());
        self.missed = None;
        let was_unused = mem::replace(&mut self.is_unused, self.watchers.is_empty());
        !(was_unused && self.is_unused)
    }
}

#[cfg(test)]
mod tests;
