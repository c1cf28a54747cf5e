//! Causal ordering of a client's writes in eventual mode.
//!
//! Eventual mode has no leader. Any node accepts a write and gives it a hybrid logical clock
//! timestamp, and writes are ordered by timestamp. A [`Token`] records what its holder has
//! observed.
//!
//! A client and its clones share one *clock*: the highest timestamp in any write response. Each
//! command carries the clock, and the accepting node assigns a later timestamp. A *causal session*,
//! which provides read-your-writes, also sends its own token. A plain *session* here is the one
//! that deduplicates retries.
//!
//! Deduplication depends on this order. Each command carries its session's
//! [floor](crate::command::client_session), and any command ordered after it with a lower sequence
//! number is dropped. Suppose that one node acknowledges a write, and the client sends its next
//! write to a node with a slow clock. The second write's floor is above the first write's sequence
//! number. If the second write got the earlier timestamp, the first would be ordered after it and
//! dropped, although it was acknowledged.
//!
//! # Invariants
//!
//! - A command's timestamp is higher than those of all writes acknowledged before its floor was
//!   read. To ensure this, the floor is read before the clock, and the clock is advanced before a
//!   sequence number is released.
//! - A command is resent in a new session only if no attempt in the old session took effect.

use bytes::Bytes;

use super::{
    backend::ClientCore,
    request::{ClientRequest, RouteTarget, any_node_at, eventual_status_request, normalize_addr},
};
use crate::{
    command::{applier::Outcome, client_session::SequenceGuard, proposal::Proposal},
    config::mode::Mode,
    encoding::{codec, payload::Payload},
    error::{Error, ErrorCode},
    eventual::{CausalSessionBackend, Token},
    runtime::{BoxFuture, Instant, Runtime},
    status::eventual::EventualStatus,
    transport::{ANY_CLUSTER_ID, Kind, Message, rpc},
    types::ids::RequestId,
};

impl<R: Runtime> ClientCore<R> {
    /// Submits a proposal that is ordered after `causal_token` and after the client's clock.
    /// Returns the result and the node's token.
    pub(super) async fn propose_after<T>(
        &self,
        request_id: RequestId,
        causal_token: &Token,
        proposal: &(dyn Fn() -> Proposal + Send + Sync),
        extract: fn(Outcome) -> Result<T, Error>,
        deadline: R::Instant,
    ) -> Result<(T, Token), Error> {
        let body = || {
            // Building the proposal reads the floor, which must happen before reading the clock.
            let proposal = proposal();
            let mut token = causal_token.clone();
            token.merge_timestamp(&self.causal_clock());
            codec::encode(&(token, proposal)).into()
        };
        let decode = |reply: &Message| {
            let (outcome, token): (Outcome, Token) = rpc::read_reply(reply)?;
            Ok((extract(outcome)?, token))
        };
        let request = ClientRequest::new(
            Kind::ProposeAfter,
            request_id,
            RouteTarget::AnyNode,
            &body,
            &decode,
        );

        let (result, token) = self.call_with_retry(&request, deadline).await?;
        self.causal_clock().merge_timestamp(&token);
        Ok((result, token))
    }

    /// Writes a command that is ordered after `causal_token`, opening a new session if necessary.
    pub(super) async fn write_causal(
        &self,
        request_id: RequestId,
        causal_token: &Token,
        command: &[u8],
        deadline: R::Instant,
    ) -> Result<(Bytes, Token), Error> {
        loop {
            let sequence = self.reserve_sequence(deadline).await?;
            let proposal = || Proposal::new(request_id, sequence.proposal_kind(), command);
            let extract = Outcome::into_response;
            let written =
                self.propose_after(request_id, causal_token, &proposal, extract, deadline).await;
            if !matches!(written, Err(Error::SessionExpired)) {
                return written;
            }
            self.abandon_session(&sequence, deadline)?;
        }
    }

    /// Abandons a session that the node does not know, probably because it is partitioned from the
    /// node that opened the session. No attempt took effect, so the command may be resent in a new
    /// session. Fails if no time or retry budget is left for that.
    pub(super) fn abandon_session(
        &self,
        sequence: &SequenceGuard,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        self.session.on_expired(sequence);
        if R::Instant::now() >= deadline || !self.try_acquire_retry() {
            return Err(Error::Unavailable(
                "the contacted node does not know this client's session, and the client has no \
                 time or retry budget left to resend the command in a new session"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Returns the status of the node at `addr`, or of the client's current node.
    pub(super) async fn eventual_status_of(
        &self,
        addr: Option<String>,
    ) -> Result<EventualStatus, Error> {
        self.run_request("status", async |_id, deadline| match &addr {
            Some(addr) => {
                // `attempt` sends to `addr` whatever the target is. With the target `AnyNode`, a
                // response would make this node the client's preferred node, so use `Nearest`.
                let request = eventual_status_request(RouteTarget::Nearest);
                Ok(self
                    .attempt(
                        &any_node_at(normalize_addr(addr)),
                        ANY_CLUSTER_ID,
                        &request,
                        R::Instant::now(),
                        deadline,
                    )
                    .await?)
            }
            None => {
                self.call_with_retry(&eventual_status_request(RouteTarget::AnyNode), deadline).await
            }
        })
        .await
    }

    /// Returns an error unless the client is configured for eventual mode.
    pub(super) fn require_eventual_mode(&self, feature: &str) -> Result<(), Error> {
        match self.config.mode {
            Mode::Eventual => Ok(()),
            Mode::Strong => Err(Error::refused(
                ErrorCode::Misconfigured,
                format!("{feature} requires ClientConfig::mode to be eventual"),
            )),
        }
    }
}

impl<R: Runtime> CausalSessionBackend for ClientCore<R> {
    fn write_after<'a>(
        &'a self,
        token: Token,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, Token), Error>> {
        Box::pin(async move {
            self.require_eventual_mode("a session")?;
            self.run_request("write_after", async |id, deadline| {
                let command = self.encode_command(command, deadline).await?;
                self.write_causal(id, &token, &command, deadline).await
            })
            .await
        })
    }

    fn read_after<'a>(
        &'a self,
        token: Token,
        query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, Token), Error>> {
        Box::pin(async move {
            self.require_eventual_mode("a session")?;
            self.run_request("read_after", async |id, deadline| {
                let query = self.encode_query(query, deadline).await?;
                let body = || codec::encode(&(&token, &query)).into();
                let request = ClientRequest::new(
                    Kind::ReadAfter,
                    id,
                    RouteTarget::AnyNode,
                    &body,
                    &rpc::read_reply,
                );
                self.call_with_retry(&request, deadline).await
            })
            .await
        })
    }
}
