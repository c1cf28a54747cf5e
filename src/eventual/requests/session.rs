//! Causal sessions.
//!
//! An [`EventualSession`] carries a [`Token`] that records the operations it has seen. A node
//! serves the session only once it has all of them, and timestamps the session's writes after them.
//! This provides read-your-writes, monotonic reads, writes-follow-reads and monotonic writes, as
//! defined by Terry et al., "Session Guarantees for Weakly Consistent Replicated Data" (PDIS 1994).
//!
//! A token tracks operations, not their results. Another client's operation can still be ordered
//! earlier and change a result. Only `read_stable`, which reads the final state, is never
//! invalidated.
//!
//! # Invariants
//!
//! - Every operation in a token is durable on the node that issued it, so a crash cannot strand the
//!   session. Writes wait for an fsync anyway. A read that observed unsynced operations must add
//!   them to the token, so it waits too.
//! - A token cannot push a node's hybrid logical clock more than `Config::clock_ahead_max` ahead.
//!   Only peers can.

use std::{marker::PhantomData, sync::Arc};

use bytes::Bytes;

use crate::{
    encoding::payload::Payload,
    error::Error,
    eventual::propose::Token,
    handle::backend::{self, decode_response, versioned_command},
    machine::StateMachine,
    runtime::BoxFuture,
};

/// The backend of a causal session: a local node or a network client.
pub(crate) trait CausalSessionBackend: Send + Sync {
    /// Executes a command after everything in `token`. Returns the response and the updated token.
    fn write_after<'a>(
        &'a self,
        token: Token,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, Token), Error>>;

    /// Queries a state that includes everything in `token`. Returns the result and the updated
    /// token.
    fn read_after<'a>(
        &'a self,
        token: Token,
        query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, Token), Error>>;
}

/// A causal session in eventual mode: each request observes everything that the session has already
/// read or written.
///
/// A session uses either one local node ([`EventualNode::session`](crate::EventualNode::session))
/// or any reachable node ([`Client::session`](crate::Client::session)). Pass its
/// [`token`](Self::token) to resume it elsewhere.
#[doc(alias = "causal consistency", alias = "read-your-writes")]
pub struct EventualSession<S> {
    backend: Arc<dyn CausalSessionBackend>,
    token: Token,
    machine: PhantomData<fn() -> S>,
}

impl<S> std::fmt::Debug for EventualSession<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventualSession").field("token", &self.token).finish_non_exhaustive()
    }
}

impl<S: StateMachine> EventualSession<S> {
    pub(crate) fn new(backend: Arc<dyn CausalSessionBackend>, token: Token) -> Self {
        Self { backend, token, machine: PhantomData }
    }

    /// Submits a command that is ordered after everything this session has seen. The response is
    /// tentative.
    ///
    /// # Errors
    /// Returns [`Error::NotYet`] if no node catches up with the session in time. A local node waits
    /// for `Config::request_timeout`; a client tries each node in turn until
    /// [`ClientConfig::deadline`](crate::ClientConfig::deadline). Otherwise fails like
    /// [`Handle::write`](crate::Handle::write) or [`Client::write`](crate::Client::write).
    ///
    /// If that `NotYet` is not [retryable](Error::is_retryable), the session has seen a write that
    /// the cluster no longer has. Start a new session.
    ///
    /// An error leaves the token unchanged. If the outcome is unknown, the command may still be
    /// applied.
    pub async fn write(&mut self, command: S::Command) -> Result<S::Response, Error> {
        let written =
            self.backend.write_after(self.token.clone(), &versioned_command::<S>(&command)).await;
        let (response, token) = written?;
        self.token = token;
        decode_response(&response)
    }

    /// Reads a state that includes everything this session has read or written. Waits until that
    /// state is durable on the serving node.
    ///
    /// # Errors
    /// Returns [`Error::NotYet`] if the node does not catch up, as for [`write`](Self::write), or
    /// does not fsync in time. Reads are always safe to retry.
    pub async fn read(&mut self, query: S::Query) -> Result<S::Answer, Error> {
        let (result, token) =
            self.backend.read_after(self.token.clone(), &query).await.map_err(Error::of_read)?;
        self.token = token;
        backend::decode_query_result(&result)
    }

    /// Returns the token that records what this session has seen.
    pub fn token(&self) -> &Token {
        &self.token
    }
}
