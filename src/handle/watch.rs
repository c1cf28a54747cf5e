//! The consumer side of watches.
//!
//! A [`Watch`] keeps a cursor and polls the backend with it. The node evaluates the query, and
//! compares the hashes of its results.
//!
//! # Guarantees
//!
//! - A watch's results are monotonic, whichever node serves them. If a new cluster replaces the old
//!   one, the watch restarts from the new cluster's state.
//! - A watch may skip intermediate results, but never the latest one.

use std::{fmt, sync::Arc};

use futures_util::Stream;

use super::{
    backend::{Backend, WaitTimer, decode_query_result},
    pending_poll::PendingPoll,
    stream,
};
use crate::{
    error::{Error, ErrorCode},
    machine::StateMachine,
    runtime::{
        BoxFuture,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::watch::{WatchCursor, WatchEvent},
};

/// The result of a poll, with the ID of the cluster that the backend was connected to by then.
pub(super) type Polled<T> = Result<(T, u64), Error>;

/// A subscription to a query's result, returned by [`Handle::watch`](crate::Handle::watch).
///
/// A client's watch is a long poll. The client renews it every few seconds, or up to seven times
/// less often if it has thousands of watches. Dropping the watch ends its poll at once. If the
/// client's host vanishes, a node on Linux closes the connection within about 40 s.
pub struct Watch<S: StateMachine> {
    backend: Arc<dyn Backend>,
    query: S::Query,
    cursor: Option<WatchCursor>,
    /// The ID of the cluster that issued the cursor, or 0 if unknown.
    cluster_id: u64,
    timer: WaitTimer,
    pending: PendingPoll<Polled<WatchEvent>>,
}

impl<S: StateMachine> Watch<S> {
    pub(crate) fn new(backend: Arc<dyn Backend>, query: S::Query) -> Self {
        Self {
            backend,
            query,
            cursor: None,
            cluster_id: 0,
            timer: WaitTimer::default(),
            pending: PendingPoll::default(),
        }
    }

    /// Returns the current result on the first call, then waits for each new result.
    ///
    /// A result is new if it serializes differently, apart from the order of a hash map or hash set.
    /// Your `PartialEq` plays no part. Under `#[serde(flatten)]` or a hand-written `Serialize`, the
    /// order of a hash map can count too, so a result may repeat.
    ///
    /// The first result reflects every previously acknowledged write. Results never go back in
    /// time, even after a failover. A slow caller may skip intermediate results, but always sees
    /// the latest one. This method is cancel safe, so it can be used in `tokio::select!`.
    /// Cancelling it does not keep the watch from noticing that its node has failed. A client's
    /// request stays in flight, and the next call gets its result.
    ///
    /// On a node's own handle, the first call performs a linearizable read, which starts over if
    /// you cancel it, so allow that call a full round trip. Such a handle cannot switch nodes, and
    /// returns a retryable error once its node has had no quorum for
    /// [`Config::request_timeout`](crate::Config::request_timeout).
    ///
    /// # Errors
    /// If the error [is retryable](Error::is_retryable), call `next` again to resume. Otherwise the
    /// watch cannot continue, for example because the node has stopped or is in eventual mode.
    pub async fn next(&mut self) -> Result<S::Answer, Error> {
        self.next_with(|event| decode_query_result(&event.query_result)).await
    }

    /// Like [`next`](Self::next), with another decoder. If `decode` fails, the watch does not advance.
    pub(crate) async fn next_with<T>(
        &mut self,
        decode: impl FnOnce(WatchEvent) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            // Do not send a cursor to a cluster that did not issue it.
            let event = match check_same_cluster(self.cluster_id, self.backend.cluster_id()) {
                Err(replaced) if self.cursor.is_some() => Err(replaced),
                _ => self.poll().await,
            };
            let (event, cluster_id) = match event {
                // The cluster that issued the cursor has been replaced, so start over.
                // Injected bug: keeps the stale cursor, so the watch never resumes.
                Err(error)
                    if error.code() == ErrorCode::NoLongerKept
                        && self.cursor.is_some()
                        && !bug_injected(Bug::WatchDeaf) =>
                {
                    self.cursor = None;
                    self.pending = PendingPoll::default();
                    continue;
                }
                event => event.map_err(|error| self.backend.annotate_read_error(error))?,
            };

            let cursor = event.cursor;
            let result = decode(event)?;
            self.cursor = Some(cursor);
            self.cluster_id = cluster_id;
            return Ok(result);
        }
    }

    async fn poll(&mut self) -> Polled<WatchEvent> {
        let Self { backend, query, cursor, timer, pending, .. } = self;
        let Some(spawn) = backend.poll_spawner() else {
            return Ok((backend.watch(query, *cursor, timer).await?, backend.cluster_id()));
        };

        let start = || -> BoxFuture<'static, _> {
            let (backend, query, cursor) = (backend.clone(), query.clone(), *cursor);
            Box::pin(async move {
                let event = backend.watch(&query, cursor, &mut WaitTimer::default()).await?;
                Ok((event, backend.cluster_id()))
            })
        };
        pending.wait(spawn, start).await
    }

    /// Converts this into a stream of the results of [`next`](Self::next).
    ///
    /// The stream yields every error. It resumes after a short delay if the error [is
    /// retryable](Error::is_retryable), and otherwise ends.
    pub fn into_stream(self) -> impl Stream<Item = Result<S::Answer, Error>> + Send + Unpin {
        stream::from_feed(self.backend.clone(), self, |feed| Box::pin(feed.next()))
    }

    /// Returns the position of the latest result in the command sequence, or 0 before the first
    /// result.
    ///
    /// Pass it to [`changes`](crate::Handle::changes) to receive the commands that the result does
    /// not yet reflect.
    pub fn position(&self) -> u64 {
        self.cursor.map_or(0, |cursor| cursor.position)
    }
}

impl<S: StateMachine> fmt::Debug for Watch<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("query", &self.query).finish_non_exhaustive()
    }
}

/// Fails if the cluster that issued a position is not the current one. Both arguments are cluster
/// IDs. An `issuer` of 0 means unknown, and is accepted.
pub(crate) fn check_same_cluster(issuer: u64, current: u64) -> Result<(), Error> {
    if issuer == 0 || issuer == current {
        Ok(())
    } else {
        Err(Error::refused(
            ErrorCode::NoLongerKept,
            "this position comes from a cluster that has since been replaced by a new cluster. To \
             continue, read the current state and resume from the position of that read",
        ))
    }
}
