//! The read path: queries against the tentative or the final state, and causal reads.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::{
    admission::Admission,
    encoding::payload::{Encoding, Payload},
    error::{Error, panic::catch_panic},
    eventual::{
        context::EventualContext,
        propose::Token,
        protocol::{ProtocolState, tentative_log::AppliedState},
        store::ProtocolStore,
    },
    handle::{
        backend::{encode_query, query_error},
        require_runtime,
    },
    machine::erased::StateReader,
    runtime::{Instant, Runtime, yield_now},
    transport::reply_budget,
};

/// Runs queries, and holds requests back until this node has caught up with their tokens.
pub(crate) struct ReadService<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    admission: Arc<Admission>,
}

impl<R: Runtime> ReadService<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        admission: Arc<Admission>,
    ) -> Self {
        Self { ctx, store, admission }
    }

    /// Whether any write or waiting read is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.admission.in_flight() > 0
    }

    /// Returns the encoding for local queries.
    pub(crate) fn encoding(&self) -> Result<Encoding, Error> {
        let version = self.store.inspect(|protocol| protocol.cluster_version())?;
        Ok(version.map_or(self.ctx.machine.encoding, |version| version.encoding))
    }

    pub(crate) fn validate_query(&self, query: &[u8]) -> Result<(), Error> {
        let version = self.store.inspect(|protocol| protocol.cluster_version())?;
        self.admission.validate_query(query, version)
    }

    /// Runs a client's query with `read`, once there is room for its result.
    pub(crate) async fn handle_read(
        &self,
        query: &[u8],
        read: fn(&Self, &[u8]) -> Result<Bytes, Error>,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        self.validate_query(query)?;
        let _charge = reply_budget::reserve::<R>(deadline).await?;
        read(self, query)
    }

    /// Runs a query against the current state, including tentative operations.
    pub(crate) fn read_local(&self, query: &[u8]) -> Result<Bytes, Error> {
        self.admission.check_size("query", query)?;
        self.store.inspect(|protocol| match protocol.read_blocker() {
            Some(reason) => Err(reason),
            None => run_query(protocol.tentative().current(), query),
        })?
    }

    /// Like [`read_local`](Self::read_local), but waits for a new node to catch up with its peers.
    pub(crate) async fn read_when_ready(&self, query: &dyn Payload) -> Result<Bytes, Error> {
        self.when_ready(|| self.read_local(&encode_query(query, self.encoding()?)?)).await
    }

    /// Like [`read_when_ready`](Self::read_when_ready), but passes the state to the application's
    /// closure instead of running a query.
    pub(crate) async fn read_with(&self, read: StateReader<'_>) -> Result<(), Error> {
        let try_read = |protocol: &ProtocolState| match protocol.read_blocker() {
            Some(reason) => Err(reason),
            None => catch_panic(|| protocol.tentative().current().applier.read_with(read))
                .map_err(Error::query_panicked),
        };
        // A read may complete without waiting, so a loop of reads would starve other tasks.
        yield_now().await;
        self.when_ready(|| self.store.with_protocol(|protocol| Ok(try_read(protocol)))?).await
    }

    /// Retries `read` after each exchange with a peer, while this node cannot serve reads yet.
    async fn when_ready<T>(&self, read: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        loop {
            let exchanged = self.ctx.peer_exchanged.notified();
            let result = read();
            // Retry only an `Unavailable` read, and only if this thread has a runtime to wait on.
            if !matches!(result, Err(Error::Unavailable(_)))
                || require_runtime::<R>().is_err()
                || R::timeout_at(deadline, exchanged).await.is_err()
            {
                return result.map_err(|error| self.ctx.with_peer_error(error));
            }
        }
    }

    /// Runs a query against the final state, which is never rolled back. Fails on a new node,
    /// whose final state may lack writes that are long final elsewhere.
    pub(crate) fn read_stable(&self, query: &[u8]) -> Result<Bytes, Error> {
        self.admission.check_size("query", query)?;
        self.store.with_protocol(|protocol| {
            Ok(match protocol.read_blocker().or_else(|| protocol.initial_sync_error()) {
                Some(reason) => Err(reason),
                None => run_query(protocol.final_state()?.0, query),
            })
        })?
    }

    /// Returns the reason why this node cannot serve `token` yet, if any.
    pub(crate) fn token_blocker(&self, protocol: &ProtocolState, token: &Token) -> Option<String> {
        let ahead_max_ms = self.ctx.config.clock_ahead_max.as_millis();
        token.not_ready_reason(
            protocol,
            protocol.hlc_physical_ms(self.ctx.wall_clock.now_ms()),
            u64::try_from(ahead_max_ms).unwrap_or(u64::MAX),
        )
    }

    /// Waits until this node has everything in `token`, then advances the hybrid logical clock past
    /// it, so that the client's next write is ordered later.
    pub(crate) async fn wait_for_token(
        &self,
        token: &Token,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let blocker = |protocol: &mut ProtocolState| {
            let blocker = self.token_blocker(protocol, token);
            if blocker.is_none() {
                token.advance_clock_of(protocol);
            }
            blocker
        };
        self.wait_while_blocked(token, blocker, deadline).await
    }

    /// Like [`wait_for_token`](Self::wait_for_token), but leaves the clock alone.
    pub(crate) async fn wait_for_operations(
        &self,
        token: &Token,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        self.wait_while_blocked(token, |protocol| token.missing_operations(protocol), deadline)
            .await
    }

    /// Waits until `blocker` returns `None`. Fails at once if `token` can never be served.
    async fn wait_while_blocked(
        &self,
        token: &Token,
        blocker: impl Fn(&mut ProtocolState) -> Option<String>,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let mut permit = None;
        loop {
            let exchanged = self.ctx.peer_exchanged.notified();
            let missing = self.store.with_protocol(|protocol| {
                Ok(match blocker(protocol) {
                    Some(missing) => token.ensure_not_lost(protocol).map(|()| Some(missing)),
                    None => Ok(None),
                })
            })??;
            let Some(missing) = missing else { return Ok(()) };
            if permit.is_none() {
                // Waiting requests count towards the in-flight limit, with a size of 0 bytes.
                permit = Some(self.admission.admit_read(0)?);
            }
            if R::timeout_at(deadline, exchanged).await.is_err() {
                return Err(Error::NotYet(missing.into()));
            }
        }
    }

    /// Runs a query, then waits until the state that it observed is durable. This node must already
    /// have everything in `token`.
    pub(crate) async fn read_causal(
        &self,
        mut token: Token,
        query: &[u8],
        deadline: R::Instant,
    ) -> Result<(Bytes, Token), Error> {
        let (fsync_tx, synced) = oneshot::channel();
        let result = self.store.with_protocol(|protocol| {
            if let Some(reason) = protocol.read_blocker() {
                return Ok(Err(reason));
            }
            token.observe_protocol(protocol);
            if protocol.arrivals().all_durable() {
                drop(fsync_tx.send(Ok(())));
            } else {
                // An empty append is a barrier that completes once all earlier writes are durable.
                let on_durable = self.store.flush_callback(protocol, fsync_tx);
                if let Some(log) = self.store.log() {
                    log.append(Vec::new(), Vec::new(), on_durable);
                }
            }
            Ok(run_query(protocol.tentative().current(), query))
        })??;
        let synced = R::timeout_at(deadline, self.store.wait_for_fsync(synced)).await;
        synced.map_err(|_elapsed| Error::NotYet("timed out waiting for fsync".into()))??;
        Ok((result, token))
    }

    /// Encodes and runs a query of a local causal session.
    pub(crate) async fn read_after(
        &self,
        token: Token,
        query: &dyn Payload,
    ) -> Result<(Bytes, Token), Error> {
        require_runtime::<R>()?;
        let query = encode_query(query, self.encoding()?)?;
        self.admission.check_size("query", &query)?;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        self.wait_for_token(&token, deadline).await?;
        self.read_causal(token, &query, deadline).await
    }
}

fn run_query(state: &AppliedState, query: &[u8]) -> Result<Bytes, Error> {
    // A query changes nothing, so its panic need not stop the node.
    let result = catch_panic(|| state.applier.query(query)).map_err(Error::query_panicked)?;
    result.map_err(query_error).inspect(|result| reply_budget::record_result(result))
}
