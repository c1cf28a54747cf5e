//! The client side of [`crate::Watch`] and [`crate::Changes`], implemented by long polling.
//!
//! A [change feed](crate::status::watch) can resume from a position as long as some node still
//! retains the commands after it.
//!
//! Every poll carries the watcher's position, so the client keeps no state and any node can serve
//! the next poll. A node reports "no change" only while it is in contact with a majority, so a
//! watch cannot get stuck on a partitioned node. [`WATCHES_MAX`] keeps pending polls from starving
//! other requests.

use super::{
    backend::ClientCore,
    request::{AttemptFailure, ClientRequest, RouteTarget, TimeoutPolicy, any_node_at},
};
use crate::{
    config::mode::Mode,
    encoding::payload::Payload,
    error::{Error, ErrorCode, overloaded},
    handle::{
        backend::watch_unsupported,
        require_runtime,
        watch::{check_same_cluster, missing_changes_error},
    },
    runtime::{Instant, Runtime},
    status::watch::{AppliedCommand, WatchCursor, WatchEvent},
    transport::{
        ANY_CLUSTER_ID, LONG_POLLS_MAX, Message,
        rpc::{self, Rpc},
    },
    types::ids::random_request_id,
};

/// The maximum number of watches and change feeds that wait for a response at once. It is well
/// below the number of requests that a node accepts on one connection before applying backpressure.
pub(super) const WATCHES_MAX: usize = LONG_POLLS_MAX;

/// A long poll's deadline is this many times `ClientConfig::deadline`, because each node that it
/// tries may hold it for one such period.
const LONG_POLL_DEADLINE_FACTOR: u32 = 3;

impl<R: Runtime> ClientCore<R> {
    /// Waits for a query result that differs from the one at `cursor`, or for the first result.
    pub(super) async fn poll_watch(
        &self,
        query: &dyn Payload,
        cursor: Option<WatchCursor>,
    ) -> Result<WatchEvent, Error> {
        require_runtime::<R>()?;
        self.require_strong_mode()?;
        let query = self.encode_query(query, R::Instant::now() + self.config.deadline).await?;
        // A position is valid only in the cluster that issued it. Without one, any cluster will do.
        let cluster_id = if cursor.is_some() { self.current_cluster_id() } else { ANY_CLUSTER_ID };
        self.long_poll("watch", rpc::Watch { query, seen: cursor }, cluster_id).await
    }

    /// Waits for the commands applied after position `from`.
    pub(super) async fn poll_changes(&self, from: u64) -> Result<Vec<AppliedCommand>, Error> {
        require_runtime::<R>()?;
        self.require_strong_mode()?;
        // The feed needs the other members' addresses to fail over.
        self.await_discovery(R::Instant::now() + self.config.deadline).await?;

        loop {
            let cluster_id = self.current_cluster_id();
            let result = self.long_poll("changes", rpc::Changes { from }, cluster_id).await;
            // Here, `NotYet` means that the node does not retain the changes at this position.
            let Err(Error::NotYet(gap_message)) = result else { return result };
            // `None` means that another node retains this position, but has no new changes yet.
            if let Some(result) =
                Box::pin(self.fetch_changes_from_any_node(gap_message, from)).await?
            {
                return Ok(result);
            }
        }
    }

    /// Asks each node once for the changes at `from`. Called after one node has reported, with
    /// `gap_message`, that it no longer has them, because another may retain more history.
    async fn fetch_changes_from_any_node(
        &self,
        gap_message: String,
        from: u64,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        let id = random_request_id::<R>();
        let request = ClientRequest::from_rpc(rpc::Changes { from }, id, RouteTarget::Nearest);

        let cluster_id = self.current_cluster_id();
        let addrs = self.addrs_by_health();
        let mut unreachable = Vec::new();
        for addr in &addrs {
            if self.selector().detector.is_silent(addr) {
                unreachable.push(addr);
                continue;
            }
            let now = R::Instant::now();
            let deadline = now + self.config.attempt_timeout;
            match self.attempt(&any_node_at(addr), cluster_id, &request, now, deadline).await {
                Ok(result) => return Ok(result),
                Err(AttemptFailure::Response(Error::NotYet(_) | Error::Refused(_))) => {}
                Err(_) => unreachable.push(addr),
            }
        }

        // An unreachable address may be retired, or hidden behind a load balancer. Only a node knows
        // the members, so have it query them.
        if !unreachable.is_empty() {
            let poll = rpc::ChangesFromPeers { from };
            let request = ClientRequest::from_rpc(poll, id, RouteTarget::Leader)
                .with_timeout(TimeoutPolicy::LongPoll);
            match self.call_with_retry(&request, R::Instant::now() + self.config.deadline).await {
                // An older build cannot do that, so assume that each address is a member.
                Err(error) if error.code() == ErrorCode::OlderBuild => {}
                result => return result,
            }
        }

        Err(missing_changes_error(&gap_message, &unreachable, addrs.len()))
    }

    fn require_strong_mode(&self) -> Result<(), Error> {
        if self.config.mode == Mode::Eventual { Err(watch_unsupported()) } else { Ok(()) }
    }

    /// Repeats a long poll until it returns an event or an error. Fails if the client has moved to
    /// another cluster than `cluster_id`.
    async fn long_poll<T, Q: Rpc<Reply = Option<T>>>(
        &self,
        op: &'static str,
        poll: Q,
        cluster_id: u64,
    ) -> Result<T, Error> {
        let poll = poll.body();
        let _permit = self.watch_limit.try_acquire(1).ok_or_else(|| {
            overloaded(
                "client",
                format!("the limit of {WATCHES_MAX} pending watches has been reached"),
            )
        })?;

        loop {
            let work = async |id, _| {
                let deadline = R::Instant::now() + LONG_POLL_DEADLINE_FACTOR * self.config.deadline;
                let body = &|| poll.clone();
                // Wrap `NotYet` in `Ok`, so that it reaches the caller instead of being retried.
                let decode = &|reply: &Message| match Q::read_reply(reply) {
                    Err(Error::NotYet(reason)) => Ok(Err(Error::NotYet(reason))),
                    result => result.map(Ok),
                };
                let request = ClientRequest::new(Q::KIND, id, RouteTarget::Leader, body, decode)
                    .with_timeout(TimeoutPolicy::LongPoll);
                self.call_with_retry(&request, deadline).await?
            };

            let result = self.run_without_limit(op, work).await.map_err(explain_older_build)?;
            check_same_cluster(cluster_id, self.current_cluster_id())?;
            if let Some(result) = result {
                return Ok(result);
            }
        }
    }
}

/// Explains the error from a node whose build does not support watches.
fn explain_older_build(error: Error) -> Error {
    match error.code() {
        ErrorCode::OlderBuild => Error::refused(
            ErrorCode::OlderBuild,
            "a node runs an older sixbells build that does not support watches or change feeds",
        ),
        _ => error,
    }
}
