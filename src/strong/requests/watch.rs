//! Watches, which wait until the result of a query changes.
//!
//! A watcher sends its query with a cursor: the position and hash of the last result that it saw.
//! It gets the first different result from a state that is no older. A client waits in a *long
//! poll*, a request that ends after a timeout and is then renewed. The node stores no results
//! between polls. After a state change, it evaluates every watched query in turn, which is a
//! *round*.
//!
//! # Invariants
//!
//! - Identical queries are evaluated once per state change, however many watchers there are and
//!   however often they poll.
//! - Every state change is followed by an evaluation, so no watcher misses the final result.
//! - A query keeps its turn in a round of evaluations when its watchers renew their long polls.
//! - Evaluation runs in short time slices with proportional sleeps, which limits watches to a small
//!   share of the CPU.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{Either, select};
use openraft::async_runtime::Select2;
use tokio::sync::oneshot;

use super::{
    read::ReadService,
    watch_registry::{WatchRegistry, Watcher},
};
use crate::{
    admission::Admission,
    error::{Error, ErrorCode},
    handle::{backend::WaitTimer, require_runtime},
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::watch::{WatchCursor, WatchEvent},
    strong::{
        context::NodeContext,
        raft::state::{QueryLock, StateSummary},
        shared::change_buffer::end_position,
    },
    transport::{reply_budget, rpc},
    types::ids::RequestId,
    why::warnings::WarningKind,
};

/// How long to evaluate queries before sleeping.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The ratio of sleep time to evaluation time.
const SLEEP_RATIO: u32 = 15;

/// The bounds on that sleep, which delays watch events.
const SLEEP_MIN: Duration = Duration::from_millis(1);
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// How long a round of evaluations may sleep in total before the node raises a warning.
const SLOW_ROUND: Duration = Duration::from_secs(4);

/// A query misses its turn if its watchers happen to be between two long polls. This is how often a
/// long round goes back to such queries, measured in time slept.
const MISSED_TURN_INTERVAL: Duration = Duration::from_millis(500);

/// Notifies watchers when the result of their query changes.
pub(crate) struct WatchService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    reads: Arc<ReadService<R>>,
    admission: Arc<Admission>,
    watches: Arc<WatchRegistry>,
}

impl<R: Runtime> WatchService<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        reads: &Arc<ReadService<R>>,
        admission: &Arc<Admission>,
        watches: &Arc<WatchRegistry>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            reads: reads.clone(),
            admission: admission.clone(),
            watches: watches.clone(),
        })
    }

    /// Waits for a result that differs from the cursor's, for a watcher in this process. Without a
    /// cursor, returns the current result.
    pub(crate) async fn watch_query(
        &self,
        request_id: RequestId,
        query: Bytes,
        cursor: Option<WatchCursor>,
    ) -> Result<WatchEvent, Error> {
        self.admission.check_size("query", &query)?;
        match cursor {
            None => {
                // The closure says whether to return the result as well as its cursor.
                let evaluate = |lock: QueryLock<'_, R>| lock.query_for_watch(&query, &|_| true);
                let (cursor, query_result) =
                    self.reads.read_with_retry(request_id, query.len(), evaluate).await?;
                Ok(WatchEvent { cursor, query_result: query_result.unwrap_or_default() })
            }
            Some(cursor) => {
                self.check_position_with_retry(request_id, cursor.position).await?;
                self.next_watch_event(query, cursor).await
            }
        }
    }

    /// Waits for `event` for a watcher in this process. Fails if the node cannot confirm for
    /// `Config::request_timeout` that its state is fresh.
    pub(crate) async fn while_fresh<T>(
        &self,
        request_id: RequestId,
        timer: &mut WaitTimer,
        event: impl Future<Output = Result<T, Error>> + Send,
    ) -> Result<T, Error> {
        require_runtime::<R>()?;
        let result = match select(pin!(event), pin!(self.wait_until_stale(request_id, timer))).await
        {
            Either::Left((result, _)) => result,
            Either::Right((error, _)) => Err(error),
        };
        *timer = WaitTimer::default();
        result
    }

    /// Completes when a freshness check fails. A healthy node needs no check, because it runs read
    /// barriers in the background.
    async fn wait_until_stale(&self, request_id: RequestId, timer: &mut WaitTimer) -> Error {
        let check_time = self.ctx.config.request_timeout / 5;
        let max_age = 4 * check_time;
        loop {
            let now = Duration::from_micros(self.ctx.uptime.now_us());
            let started_at = *timer.started_at.get_or_insert(now);
            let check_at = started_at.max(self.reads.fresh_at()) + max_age;
            if now < check_at {
                timer.confirm_by = None;
                R::sleep(check_at - now).await;
                continue;
            }

            // A paused process wakes up late, so measure the time for the check from its start.
            let confirm_by = *timer.confirm_by.get_or_insert(now + check_time);
            let deadline = R::Instant::now() + confirm_by.saturating_sub(now);
            match Box::pin(self.ensure_fresh(request_id, check_time, deadline)).await {
                Ok(()) => *timer = WaitTimer::default(),
                Err(Error::NotLeader { .. } | Error::Unknown(_))
                    if self.ctx.back_off(deadline).await => {}
                Err(error) => return error,
            }
        }
    }

    /// Registers a watcher and waits until its result changes.
    async fn next_watch_event(
        &self,
        query: Bytes,
        cursor: WatchCursor,
    ) -> Result<WatchEvent, Error> {
        self.ctx.ensure_running()?;
        let (sender, receiver) = oneshot::channel();
        self.watches.register(query, Watcher { cursor, sender });
        receiver.await.unwrap_or_else(|_| Err(Error::Stopped("it was shut down or dropped".into())))
    }

    /// Handles a client's long poll on a watch. Returns `None` if the result did not change in
    /// time.
    pub(crate) async fn handle_watch(
        &self,
        request_id: RequestId,
        query: Bytes,
        cursor: Option<WatchCursor>,
        deadline: R::Instant,
    ) -> Result<Option<WatchEvent>, Error> {
        self.admission.validate_query(&query, self.ctx.state.version())?;
        let Some(cursor) = cursor else {
            let permit = self.admission.admit_read(query.len())?;
            let evaluate = |lock: QueryLock<'_, R>| lock.query_for_watch(&query, &|_| true);
            let (cursor, query_result) = self
                .reads
                .read_after_barrier(request_id, deadline, Some(permit), evaluate)
                .await??;
            return Ok(query_result.map(|query_result| WatchEvent { cursor, query_result }));
        };
        // Injected bug `WatchGoesBack`: allow a result from an older state than the watcher has
        // seen.
        let position = if !bug_injected(Bug::WatchGoesBack) { cursor.position } else { 0 };
        let _watch_permit = self.watches.acquire_permit()?;
        let cursor = WatchCursor { position, ..cursor };
        let event = self.next_watch_event(query, cursor);
        let event = self.long_poll(request_id, cursor.position, event, deadline).await;
        event.map_err(rpc::stopped_as_not_leader)
    }

    /// Waits for an event for most of the time until `deadline`.
    ///
    /// Returns `None` only after confirming that the state is fresh. Otherwise a partitioned node
    /// would keep reporting that nothing has changed.
    pub(super) async fn long_poll<T>(
        &self,
        request_id: RequestId,
        position: u64,
        event: impl Future<Output = Result<T, Error>> + Send,
        deadline: R::Instant,
    ) -> Result<Option<T>, Error> {
        self.check_position(request_id, position, deadline).await?;
        // Reserve the last fifth of the time for the freshness check.
        let poll_time = deadline.saturating_duration_since(R::Instant::now());
        match R::timeout(poll_time * 4 / 5, event).await {
            Ok(event) => {
                // Watchers share an event until it is encoded, which copies it for each of them.
                drop(reply_budget::reserve::<R>(deadline).await?);
                event.map(Some)
            }
            Err(_elapsed) => self.confirm_fresh(request_id, poll_time).await.map(|()| None),
        }
    }

    /// Confirms that the state is fresh enough for a long poll with a timeout of `poll_time` to
    /// report no change.
    pub(crate) async fn confirm_fresh(
        &self,
        request_id: RequestId,
        poll_time: Duration,
    ) -> Result<(), Error> {
        // A busy machine wakes watchers late and all at once, when the poll's own deadline may have
        // passed. So measure the time for this check from now.
        let deadline = R::Instant::now() + poll_time / 5;
        self.ensure_fresh(request_id, poll_time * 4 / 5, deadline).await
    }

    /// Lets one watcher run the read barrier, after which the others find the state fresh.
    async fn ensure_fresh(
        &self,
        request_id: RequestId,
        max_age: Duration,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let _guard = self.watches.barrier_lock.lock().await;
        self.reads.ensure_fresh(request_id, max_age, deadline).await
    }

    /// Like [`check_position`](Self::check_position), but waits out an election.
    pub(super) async fn check_position_with_retry(
        &self,
        request_id: RequestId,
        position: u64,
    ) -> Result<(), Error> {
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        loop {
            match self.check_position(request_id, position, deadline).await {
                Err(Error::NotLeader { .. } | Error::Unknown(_))
                    if self.ctx.back_off(deadline).await => {}
                result => return result,
            }
        }
    }

    /// Rejects a position that this cluster has not reached, since the watcher would otherwise hang
    /// until the log grows that far.
    async fn check_position(
        &self,
        request_id: RequestId,
        position: u64,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let applied_position =
            |state: &StateSummary<R>| state.applied().map_or(0, |last| end_position(last.index));
        if position > self.ctx.state.with_cached_summary(applied_position)? {
            // This node may only be lagging, so catch up before rejecting the position.
            self.reads.read_barrier(request_id, deadline).await?;
            if position > self.ctx.state.with_cached_summary(applied_position)? {
                let message = format!(
                    "position {position} is beyond the log's end, so it must come from another cluster"
                );
                return Err(Error::refused(ErrorCode::NoLongerKept, message));
            }
        }
        Ok(())
    }

    /// Frees dropped watches. While nothing is written, no evaluation would remove them.
    pub(crate) fn prune_watches(&self) {
        self.watches.prune();
    }

    /// Evaluates watched queries when the state changes or a watcher registers, until Raft stops.
    pub(crate) async fn watch_loop(&self) {
        let mut applied = self.ctx.watch_applied();
        let mut state_changed = true;
        loop {
            self.evaluate_watches(state_changed).await;
            let registered = self.watches.registered.notified();
            if self.watches.is_idle() {
                registered.await;
                state_changed = true;
                continue;
            }
            state_changed = match R::select2(pin!(applied.changed()), pin!(registered)).await {
                Select2::First(Ok(())) => true,
                Select2::First(Err(_ended)) => return self.watches.close(),
                Select2::Second(()) => false,
            };
        }
    }

    /// Evaluates the new watchers' queries, or all watched queries if the state has changed.
    async fn evaluate_watches(&self, state_changed: bool) {
        let mut groups = self.watches.take_for_evaluation(state_changed);
        let query_count = groups.len();
        // Count only the planned sleeps, so that a paused process does not blame its watches.
        let mut slept = Duration::ZERO;
        // The queries that had no open long poll when their turn came.
        let mut missed = BTreeSet::new();
        let mut retry_missed_at = MISSED_TURN_INTERVAL;

        while !groups.is_empty() {
            if slept >= retry_missed_at {
                retry_missed_at = slept + MISSED_TURN_INTERVAL;
                // These queries sort before the remaining ones, so they are evaluated next.
                groups.extend(self.watches.take_renewed(&mut missed));
            }
            if slept >= SLOW_ROUND {
                self.warn_of_slow_round(query_count);
            }

            let started = R::Instant::now();
            while R::Instant::now() < started + TIME_SLICE
                && let Some((query, mut group)) = groups.pop_first()
            {
                // In a long round, the original polls have expired and been renewed by now.
                group.watchers.extend(self.watches.take_pending(&query));
                group.watchers.retain(|watcher| !watcher.sender.is_closed());
                if group.watchers.is_empty() {
                    missed.insert(query);
                } else {
                    self.evaluate_watch(query, group.watchers);
                }
            }

            let elapsed = R::Instant::now() - started;
            let sleep = (elapsed * SLEEP_RATIO).clamp(SLEEP_MIN, SLEEP_MAX);
            slept += sleep;
            R::sleep(sleep).await;
        }
    }

    fn warn_of_slow_round(&self, query_count: usize) {
        let text = format!(
            "watch notifications are delayed, because node {} needs more than {} s to evaluate \
             {query_count} distinct watched queries",
            self.ctx.identity.node,
            SLOW_ROUND.as_secs()
        );
        self.ctx.warnings.raise(WarningKind::SlowWatches, text);
    }

    /// Evaluates one query, notifies the watchers whose result is out of date, and parks the rest
    /// until the next state change.
    fn evaluate_watch(&self, query: Bytes, watchers: Vec<Watcher>) {
        let mut watchers = self.watches.park_up_to_date(&query, watchers);
        if watchers.is_empty() {
            return;
        }

        let any_outdated =
            |current| watchers.iter().any(|watcher| watcher.cursor.is_superseded_by(current));
        let lock = self.ctx.state.blocking_query_lock();
        let (current, query_result) = match lock.query_for_watch(&query, &any_outdated) {
            Ok(found) => found,
            Err(error) => {
                // A send fails if its watcher was cancelled, which is harmless.
                watchers.into_iter().for_each(|w| drop(w.sender.send(Err(error.clone()))));
                return;
            }
        };

        if let Some(query_result) = query_result {
            for watcher in
                watchers.extract_if(.., |watcher| watcher.cursor.is_superseded_by(current))
            {
                drop(
                    watcher.sender.send(Ok(WatchEvent {
                        cursor: current,
                        query_result: query_result.clone(),
                    })),
                );
            }
        }

        if !watchers.is_empty() {
            self.watches.park(query, current, watchers);
        }
    }
}
