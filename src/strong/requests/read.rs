//! The read path: linearizable, bounded-staleness and local reads, on any member.
//!
//! Linearizable reads use Raft's `ReadIndex` protocol:
//!
//! 1. The leader notes its commit index, and confirms with a majority that it is still the leader.
//! 2. The node that serves the read waits until it has applied that index.
//! 3. The node runs the query on its local state.
//!
//! The first two steps form the [read barrier](ReadBarrier). After it, the state includes every
//! write that was acknowledged before the read started. This guarantee does not depend on clocks.
//!
//! A bounded-staleness read does use clocks: it skips the barrier if one completed recently enough.
//! A local read always skips it, but fails on a node that has never had any data. No read writes
//! anything, so a failed read is safe to retry.

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{
    running_queries::RunningQueries,
    staleness::{ClockPair, StalenessBound},
};
use crate::{
    admission::{
        Admission, AdmissionPermit,
        pending::{self, AdmittedRequest},
    },
    encoding::payload::Payload,
    error::{Error, ErrorCode, expired},
    handle::{
        backend::{Aged, encode_query},
        require_runtime,
    },
    machine::erased::StateReader,
    runtime::{
        Instant, Runtime, spawn,
        test_hooks::injected_bugs::{Bug, bug_injected},
        yield_now,
    },
    strong::{
        context::NodeContext, raft::state::QueryLock, read_index::barrier::ReadBarrier,
        split_brain::fence::SplitBrainFence, stats::slow_code,
    },
    transport::{Message, Request, reply_budget, rpc},
    types::ids::RequestId,
    why::warnings::WarningKind,
};

/// How long to run queries before yielding to other tasks.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// Runs queries on the local state, at the requested consistency level.
pub(crate) struct ReadService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    admission: Arc<Admission>,
    fence: Arc<SplitBrainFence>,
    staleness: StalenessBound,
    running: RunningQueries,
    /// Set if the node started with a log, or once a read has seen it apply an entry.
    has_data: AtomicBool,
}

impl<R: Runtime> ReadService<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        admission: &Arc<Admission>,
        fence: &Arc<SplitBrainFence>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            admission: admission.clone(),
            fence: fence.clone(),
            staleness: StalenessBound::default(),
            running: RunningQueries::default(),
            has_data: AtomicBool::new(ctx.has_log()),
        })
    }

    /// Performs a linearizable read for this process.
    pub(crate) async fn linearizable_read(
        &self,
        request_id: RequestId,
        query: &dyn Payload,
    ) -> Result<Bytes, Error> {
        let query = self.prepare_query(query)?;
        self.admission.check_size("query", &query)?;
        self.read_with_retry(request_id, query.len(), |lock| self.run_query(lock, &query)).await
    }

    /// Performs a linearizable read with the application's closure.
    pub(crate) async fn read_with(
        &self,
        request_id: RequestId,
        read: StateReader<'_>,
    ) -> Result<(), Error> {
        let timed_read = |state: &dyn Any| {
            let started = R::Instant::now();
            read(state);
            let elapsed = R::Instant::now() - started;
            if elapsed >= slow_code::SLOW_CALL_THRESHOLD {
                slow_code::report_read_with(&self.ctx.warnings, elapsed);
            }
        };
        self.read_with_retry(request_id, 0, |lock| lock.read_with(&timed_read)).await
    }

    /// Admits a query of `bytes` bytes and runs it after a read barrier. Retries the barrier while
    /// there is no leader.
    pub(super) async fn read_with_retry<T: Send>(
        &self,
        request_id: RequestId,
        bytes: usize,
        run_query: impl Fn(QueryLock<'_, R>) -> Result<T, Error> + Send + Sync,
    ) -> Result<T, Error> {
        require_runtime::<R>()?;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        let _permit = self.admission.admit_read(bytes)?;
        loop {
            match self.read_after_barrier(request_id, deadline, None, &run_query).await {
                Ok(result) => return result,
                Err(Error::NotLeader { .. } | Error::Unknown(_))
                    if self.ctx.back_off(deadline).await => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the local state if it is known to be within the staleness bound, and otherwise
    /// performs a linearizable read.
    pub(crate) async fn bounded_staleness_read(
        &self,
        request_id: RequestId,
        max_age: Duration,
        query: &dyn Payload,
    ) -> Result<Bytes, Error> {
        let query = self.prepare_query(query)?;
        self.admission.check_size("query", &query)?;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        if let Some(result) = self.query_if_fresh(None, max_age, &query, deadline).await? {
            return Ok(result);
        }
        let started = self.read_clocks();
        let result = self
            .read_with_retry(request_id, query.len(), |lock| self.run_query(lock, &query))
            .await?;
        self.staleness.mark_fresh(started);
        Ok(result)
    }

    /// Handles a client's bounded-staleness read. See
    /// [`bounded_staleness_read`](Self::bounded_staleness_read).
    pub(crate) async fn handle_bounded_staleness_read(
        &self,
        request_id: RequestId,
        max_age: Duration,
        query: &[u8],
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        self.admission.validate_query(query, self.ctx.state.version())?;
        if let Some(result) =
            self.query_if_fresh(Some(request_id), max_age, query, deadline).await?
        {
            return Ok(result);
        }
        let started = self.read_clocks();
        let result = self.query_after_barrier(request_id, query, deadline).await?;
        self.staleness.mark_fresh(started);
        Ok(result)
    }

    /// Runs the query if the local state is within the staleness bound.
    async fn query_if_fresh(
        &self,
        client_request: Option<RequestId>,
        max_age: Duration,
        query: &[u8],
        deadline: R::Instant,
    ) -> Result<Option<Bytes>, Error> {
        if !self.staleness.is_within(max_age, self.read_clocks()) {
            return Ok(None);
        }
        let run = |lock: QueryLock<'_, R>| {
            self.fence.check_read()?;
            self.run_query_timed(lock, client_request, query).0
        };
        let result = self.lock_before(deadline, None, run).await?.ok_or_else(query_expired)??;
        // Check again, because the process may have been paused since the first check.
        Ok(self.staleness.is_within(max_age, self.read_clocks()).then_some(result))
    }

    /// Queries the local state, and returns an upper bound on its staleness with the result.
    pub(crate) fn local_read_with_age(
        &self,
        lock: QueryLock<'_, R>,
        query: &[u8],
    ) -> Result<Aged<Bytes>, Error> {
        // Read the bound first: a barrier that completes during the query says nothing about the
        // state that the query saw.
        let fresh_at = self.staleness.fresh_at();
        // A cluster that was bootstrapped by accident lacks the writes of the real one.
        let fresh_at = if self.fence.check_read().is_ok() { fresh_at } else { None };
        let query_result = self.local_read(lock, query)?;
        Ok(Aged {
            answer: query_result,
            age: fresh_at.map(|confirmed_at| self.read_clocks().since(confirmed_at)),
        })
    }

    /// Handles a client's request for [`local_read_with_age`](Self::local_read_with_age).
    pub(crate) async fn handle_local_read_with_age(
        &self,
        query: &[u8],
        deadline: R::Instant,
    ) -> Result<(Bytes, Option<Duration>), Error> {
        self.admission.validate_query(query, self.ctx.state.version())?;
        self.ensure_has_data()?;
        let read = self.lock_before(deadline, None, |lock| self.local_read_with_age(lock, query));
        let Aged { answer, age } = read.await?.ok_or_else(query_expired)??;
        Ok((answer, age))
    }

    /// Runs a read barrier periodically, so that the node has a staleness bound if it becomes
    /// partitioned.
    pub(crate) async fn staleness_bound_loop(&self) {
        loop {
            let started = self.read_clocks();
            let now = R::Instant::now();
            // No client request is involved, so the request ID is 0.
            let interval =
                match self.barrier.read_barrier(0, now + self.ctx.config.request_timeout).await {
                    Ok(()) => {
                        self.staleness.mark_fresh(started);
                        self.ctx.config.election_timeout.end
                    }
                    Err(_) if self.ctx.live_leader().is_none() => self.ctx.config.heartbeat,
                    Err(_) => self.ctx.config.election_timeout.end,
                };
            R::sleep(interval).await;
        }
    }

    /// Reads both clocks, because the monotonic clock stops while the machine is suspended.
    fn read_clocks(&self) -> ClockPair {
        ClockPair { monotonic: Duration::from_micros(self.ctx.uptime.now_us()), wall: R::wall() }
    }

    /// The node's uptime when its state was last known to be up to date, or zero if it never was.
    pub(super) fn fresh_at(&self) -> Duration {
        self.staleness.fresh_at().map_or(Duration::ZERO, |clocks| clocks.monotonic)
    }

    /// Runs a read barrier unless the state is already within the staleness bound.
    pub(super) async fn ensure_fresh(
        &self,
        request_id: RequestId,
        max_age: Duration,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        if !self.staleness.is_within(max_age, self.read_clocks()) {
            let started = self.read_clocks();
            self.read_barrier(request_id, deadline).await?;
            self.staleness.mark_fresh(started);
        }
        Ok(())
    }

    /// Admits a query and runs it after a read barrier, without retrying.
    async fn query_after_barrier(
        &self,
        request_id: RequestId,
        query: &[u8],
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        let permit = self.admission.admit_read(query.len())?;
        self.read_barrier(request_id, deadline).await?;
        #[cfg(any(test, feature = "plant"))]
        self.simulate_query_cost(request_id).await;
        let read = self.lock_before(deadline, Some(permit), |lock| {
            self.run_query_timed(lock, Some(request_id), query).0
        });
        read.await?.ok_or(Error::NotLeader { leader: None })?
    }

    /// Waits for a read barrier, and then calls `read` under the state's lock.
    pub(super) async fn read_after_barrier<T: Send>(
        &self,
        request_id: RequestId,
        deadline: R::Instant,
        permit: Option<AdmissionPermit<'_>>,
        read: impl Fn(QueryLock<'_, R>) -> T + Send + Sync,
    ) -> Result<T, Error> {
        self.read_barrier(request_id, deadline).await?;
        // Report a timeout as `NotLeader`, which callers treat as safe to retry.
        self.lock_before(deadline, permit, read).await?.ok_or(Error::NotLeader { leader: None })
    }

    /// Waits until the state includes every write that was acknowledged before this call.
    pub(super) async fn read_barrier(
        &self,
        request_id: RequestId,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        // Injected bug `LocalRead`: skip the read barrier.
        if !bug_injected(Bug::LocalRead) {
            self.barrier.read_barrier(request_id, deadline).await?;
        }
        Ok(())
    }

    /// Calls `read` under the state's lock, once the [`reply_budget`] has room for its result. Returns
    /// `None` if the deadline passes while it waits for the lock.
    async fn lock_before<T: Send>(
        &self,
        deadline: R::Instant,
        mut permit: Option<AdmissionPermit<'_>>,
        read: impl Fn(QueryLock<'_, R>) -> T + Send + Sync,
    ) -> Result<Option<T>, Error> {
        let read_if_room = |lock: QueryLock<'_, R>| {
            let _charge = reply_budget::try_reserve()?;
            Some(read(lock))
        };
        // The lock is usually free, which saves the timer.
        if let Some(result) = self.ctx.state.try_query_lock().and_then(read_if_room) {
            return Ok(Some(result));
        }

        loop {
            match R::timeout_at(deadline, self.ctx.state.with_query_lock(read_if_room)).await {
                Ok(Some(result)) => return Ok(Some(result)),
                Ok(None) => {}
                Err(_elapsed) => return Ok(None),
            }
            // A frozen client must not use up the permits of the others.
            drop(permit.take());
            drop(reply_budget::reserve::<R>(deadline).await?);
        }
    }

    /// Fails if this node has never had any data. Its initial state is no stale copy of the
    /// cluster's: the node may have lost its volume, and would deny every acknowledged write.
    fn ensure_has_data(&self) -> Result<(), Error> {
        if self.has_data.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.ctx.has_applied_entry()? {
            self.has_data.store(true, Ordering::Release);
            return Ok(());
        }
        self.ctx.ensure_running()?;
        let cause = self.ctx.no_leader_reason();
        Err(Error::unavailable(format!("this node has no data yet: {cause}"))
            .or_code(ErrorCode::NoLeader))
    }

    /// Waits up to the request timeout until this node has data, because its cluster may be forming.
    /// A client's read does not wait, so that the client can try another node.
    pub(crate) async fn wait_for_data(&self) -> Result<(), Error> {
        if self.ensure_has_data().is_ok() {
            return Ok(());
        }
        require_runtime::<R>()?;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        loop {
            match self.ensure_has_data() {
                Err(Error::Unavailable(_)) if self.ctx.back_off(deadline).await => {}
                result => return result,
            }
        }
    }

    /// Performs a local read, which queries the state without a barrier. It promises nothing about
    /// freshness, so it ignores the split-brain fence. It works even after a disk failure has
    /// stopped the node.
    pub(crate) fn local_read(&self, lock: QueryLock<'_, R>, query: &[u8]) -> Result<Bytes, Error> {
        self.admission.check_size("query", query)?;
        self.run_query(lock, query)
    }

    /// Runs a query on the local state, and raises a warning if it is slow.
    fn run_query(&self, lock: QueryLock<'_, R>, query: &[u8]) -> Result<Bytes, Error> {
        self.run_query_timed(lock, None, query).0
    }

    /// Like [`run_query`](Self::run_query), but also returns the end time, to save a clock read.
    /// A `client_request` is listed as running meanwhile.
    fn run_query_timed(
        &self,
        lock: QueryLock<'_, R>,
        client_request: Option<RequestId>,
        query: &[u8],
    ) -> (Result<Bytes, Error>, R::Instant) {
        let started = R::Instant::now();
        let _running = client_request.map(|id| self.running.begin(id));
        let result = lock.query(query);

        let ended = R::Instant::now();
        let elapsed = ended - started;
        if elapsed >= slow_code::SLOW_CALL_THRESHOLD {
            slow_code::report_query(
                &self.ctx.warnings,
                &self.ctx.state.app_schema.query,
                query,
                elapsed,
            );
        }
        (result, ended)
    }

    /// The request IDs of the client queries that have started, and have not finished.
    pub(crate) fn running_queries(&self) -> Vec<RequestId> {
        self.running.ids()
    }

    /// Holds up `apply` for the time that the simulator charges for a client's query.
    #[cfg(any(test, feature = "plant"))]
    async fn simulate_query_cost(&self, request_id: RequestId) {
        use crate::runtime::test_hooks::apply_cost::{query_cost, simulate_call};

        let node_id = self.ctx.identity.node;
        if query_cost(node_id).is_zero() {
            return;
        }
        let query = async {
            let _lock = self.ctx.state.simulated_lock.read().await;
            let _running = self.running.begin(request_id);
            simulate_call::<R>(query_cost, node_id).await;
        };
        Box::pin(query).await;
    }

    /// Encodes a query from this process and checks that its key belongs to this shard.
    pub(crate) fn prepare_query(&self, query: &dyn Payload) -> Result<Bytes, Error> {
        let query = encode_query(query, self.ctx.encoding())?;
        self.admission.check_query_shard(&query).map(|()| query)
    }

    /// Handles a client's linearizable read. The client does any retrying.
    pub(crate) async fn handle_read(
        &self,
        request_id: RequestId,
        query: &[u8],
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        self.admission.validate_query(query, self.ctx.state.version())?;
        self.query_after_barrier(request_id, query, deadline).await
    }

    /// Handles a client's request for `local_read`.
    pub(crate) async fn handle_local_read(
        &self,
        id: RequestId,
        query: &[u8],
        deadline: R::Instant,
    ) -> Message {
        let result = async {
            self.admission.validate_query(query, self.ctx.state.version())?;
            self.ensure_has_data()?;
            let read = self.lock_before(deadline, None, |lock| self.local_read(lock, query));
            read.await?.ok_or_else(query_expired)?
        };
        rpc::reply(id, &result.await)
    }

    /// Handles linearizable reads that arrived together, with one read barrier for all of them.
    pub(crate) async fn handle_read_batch(self: &Arc<Self>, requests: Vec<Request>) {
        let started = R::Instant::now();
        let longest_timeout =
            requests.iter().map(|request| request.remaining).max().unwrap_or_default();
        let (mut callers, queries) = pending::admit_batch::<R, _>(requests, |query, _| {
            self.admission.validate_query(&query, self.ctx.state.version())?;
            let permit = self.admission.admit_read(query.len())?;
            Ok((query, permit))
        });

        let first_id =
            callers.iter().flatten().map(|caller| caller.request_id).next().unwrap_or_default();
        let barrier = self.read_barrier(first_id, started + longest_timeout);
        // As for a single read, a timeout means that no leader was confirmed. Retrying is safe.
        let on_timeout = |_, caller: AdmittedRequest<'_, _>| {
            caller.reply::<Bytes>(&Err(Error::NotLeader { leader: None }));
        };
        let Some(barrier_result) =
            pending::wait_with_deadlines::<R, _, _>(&mut callers, barrier, on_timeout).await
        else {
            return; // Every caller has timed out.
        };

        let mut slice_start = R::Instant::now();
        let mut now = slice_start;
        let mut is_slow = self.is_user_code_slow();
        for (caller, query) in callers.into_iter().zip(queries) {
            let Some(caller) = caller else { continue };
            if let Err(error) = &barrier_result {
                caller.reply::<Bytes>(&Err(error.clone()));
                continue;
            }
            // Slow queries get their own tasks, so that they do not delay each other.
            if is_slow {
                self.spawn_query(caller, query);
                continue;
            }
            if now >= caller.deadline {
                caller.reply::<Bytes>(&Err(query_expired()));
                continue;
            }

            #[cfg(any(test, feature = "plant"))]
            self.simulate_query_cost(caller.request_id).await;
            let run = |lock: QueryLock<'_, R>| {
                let _charge = reply_budget::try_reserve()?;
                Some(self.run_query_timed(lock, Some(caller.request_id), &query))
            };
            // A query that has to wait gets its own task too, which enforces its deadline.
            let Some((result, ended)) = self.ctx.state.try_query_lock().and_then(run) else {
                self.spawn_query(caller, query);
                continue;
            };
            now = ended;
            caller.reply(&result);

            if now - slice_start >= TIME_SLICE {
                yield_now().await;
                slice_start = R::Instant::now();
                now = slice_start;
                is_slow = self.is_user_code_slow();
            }
        }
    }

    /// Whether user code was recently slow.
    fn is_user_code_slow(&self) -> bool {
        self.ctx.warnings.message(WarningKind::SlowCode).is_some()
    }

    /// Runs a query in its own task. The caller must already have passed the read barrier.
    fn spawn_query(
        self: &Arc<Self>,
        AdmittedRequest { request_id: id, deadline, responder: respond, .. }: AdmittedRequest<
            '_,
            R::Instant,
        >,
        query: Bytes,
    ) {
        let reads = self.clone();
        spawn::<R>(reply_budget::on_behalf_of(reply_budget::current_account(), async move {
            let result = async {
                // The caller's admission permit cannot move into this task, so take a new one.
                let permit = reads.admission.admit_read(query.len())?;
                #[cfg(any(test, feature = "plant"))]
                reads.simulate_query_cost(id).await;
                let read = reads.lock_before(deadline, Some(permit), |lock| {
                    reads.run_query_timed(lock, Some(id), &query).0
                });
                read.await?.ok_or_else(query_expired)?
            };
            respond(rpc::reply(id, &result.await));
        }));
    }
}

/// The error for a caller whose deadline passed before its query could run.
fn query_expired() -> Error {
    expired("the deadline passed before the query could run")
}
