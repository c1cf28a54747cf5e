//! The API for learning the final outcome of tentative responses.
//!
//! A [`Receipt`] tracks one write, and [`RevokedAnswers`] streams all of a node's revocation
//! notices. Both only look up results: the protocol state detects revocations when operations
//! become final.
//!
//! # Invariants
//!
//! - The node that accepted a write records its response durably, so it alone resolves the receipt
//!   while it is a member. After its removal, any member that received the response can.
//! - A receipt resolves to `Final` only if the response is known to be unchanged. If the node can
//!   no longer tell, it returns an error.

use std::{fmt, marker::PhantomData, sync::Arc};

use bytes::Bytes;
use futures_util::Stream;

use crate::{
    command::{applier::Outcome, proposal::Proposal},
    encoding::{
        codec,
        payload::{self, Payload},
    },
    error::Error,
    eventual::{
        log::revocation_feed::RevocationNotice,
        propose::{ReceiptId, Token},
    },
    handle::{
        backend::{Backend, decode_response, versioned_command},
        pending_poll::PendingPoll,
        stream,
    },
    machine::StateMachine,
    runtime::BoxFuture,
    transport::{
        Kind, RequiredAccess,
        rpc::{Format, Rpc, rpc_table},
    },
};

/// The final outcome of a tentative response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled<T> {
    /// The tentative response was correct and is now final. Every member has stored the write.
    Final,
    /// The response changed, because another command was ordered before this one.
    ///
    /// Contains the final response, or `None` if the command was discarded because its session had
    /// expired or its checked idempotency key belonged to a different command.
    Revoked(Option<T>),
}

rpc_table! {
    /// A receipt or revocation request.
    enum ReceiptRequest in Kind::Admin;

    /// Submits a write.
    WriteWithReceipt { token: Token, proposal: Proposal }
        -> (Outcome, Token, ReceiptId), WRITE, PLAIN, 0;
    /// Waits for the final outcome of a write. Returns `None` if the write is still tentative.
    AwaitOutcome { receipt: ReceiptId } -> Option<ReceiptOutcome>, READ, PLAIN, 0;
    /// Waits for the revocation notices with numbers above `after`.
    ListRevocations { after: u64 } -> Vec<RevocationNotice>, READ, PLAIN, 0;
}

/// The encoded final outcome of a revoked response, or `None` if the response was confirmed.
pub(crate) type ReceiptOutcome = Option<Outcome>;

/// The backend for receipts and revocation feeds: a local node or a network client.
pub(crate) trait ReceiptBackend: Backend {
    /// Executes a command, and returns its tentative response and its receipt ID.
    fn write_for_receipt<'a>(
        &'a self,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, ReceiptId), Error>>;

    /// Waits until the write is final.
    fn final_outcome(&self, receipt: ReceiptId) -> BoxFuture<'_, Result<ReceiptOutcome, Error>>;

    /// Waits for notices with numbers above `after`. A client queries the node at `addr`, and a
    /// local node ignores it.
    fn next_notices<'a>(
        &'a self,
        addr: Option<&'a str>,
        after: u64,
    ) -> BoxFuture<'a, Result<Vec<RevocationNotice>, Error>>;
}

/// The tentative response to a write in eventual mode, with a way to await its final outcome.
pub struct Receipt<S: StateMachine> {
    /// The tentative response, which may be revoked.
    pub response: S::Response,
    id: ReceiptId,
    backend: Arc<dyn ReceiptBackend>,
}

impl<S: StateMachine> fmt::Debug for Receipt<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt").field("id", &self.id).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Receipt<S> {
    /// Submits a command and returns its receipt.
    pub(crate) async fn write(
        backend: Arc<dyn ReceiptBackend>,
        command: S::Command,
    ) -> Result<Self, Error> {
        let (response, id) = backend.write_for_receipt(&versioned_command::<S>(&command)).await?;
        Ok(Self { response: decode_response(&response)?, id, backend })
    }

    /// Returns an ID that can be saved and passed to
    /// [`EventualNode::settled`](crate::EventualNode::settled).
    pub fn id(&self) -> ReceiptId {
        self.id
    }

    /// Waits until the write is final and reports whether its response was revoked.
    ///
    /// This can take a long time, because nothing becomes final while any member is down or
    /// isolated.
    ///
    /// # Errors
    /// This call is always safe to retry. It returns [`Error::Refused`] if the node no longer knows
    /// the outcome, because it lost its disk, has discarded the revocations of that time, or
    /// caught up from a peer's snapshot.
    pub async fn settled(&self) -> Result<Settled<S::Response>, Error> {
        Self::wait_for_outcome(&*self.backend, self.id).await
    }

    pub(crate) async fn wait_for_outcome(
        backend: &dyn ReceiptBackend,
        id: ReceiptId,
    ) -> Result<Settled<S::Response>, Error> {
        Ok(match backend.final_outcome(id).await? {
            None => Settled::Final,
            Some(outcome) => Settled::Revoked(decode_final_response::<S>(outcome)?),
        })
    }
}

fn decode_final_response<S: StateMachine>(outcome: Outcome) -> Result<Option<S::Response>, Error> {
    match outcome {
        Outcome::Response(bytes) => decode_response(&bytes).map(Some),
        _ => Ok(None),
    }
}

/// A revocation notice: a write's final response differs from the tentative one that its client
/// received.
#[doc(alias = "revocation")]
#[non_exhaustive]
pub struct RevokedAnswer<S: StateMachine> {
    /// The notice's sequence number. Save it after processing the notice, so that you can resume
    /// from it. Numbers increase, but start at a random value and skip ahead after a restart.
    pub number: u64,
    /// The command whose response was revoked.
    pub command: S::Command,
    /// The final response, or `None` if the command was discarded because its session had expired
    /// or its checked idempotency key belonged to a different command.
    pub response: Option<S::Response>,
    /// Identifies the write. Use it to deduplicate notices.
    pub receipt: ReceiptId,
}

impl<S: StateMachine> fmt::Debug for RevokedAnswer<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("RevokedAnswer");
        out.field("number", &self.number).field("receipt", &self.receipt).finish_non_exhaustive()
    }
}

/// An ordered feed of a node's revocation notices, including those that it took over from removed
/// members.
///
/// A notice can be delivered more than once, for example by a node that has taken it over.
/// Deduplicate notices by [`RevokedAnswer::receipt`], across all nodes.
///
/// Once a node has had a consumer, it rejects writes with [`Error::Overloaded`] when more of them
/// could evict an unread notice.
pub struct RevokedAnswers<S> {
    backend: Arc<dyn ReceiptBackend>,
    /// The address of the node to query, or `None` for a local node.
    addr: Option<String>,
    /// The number of the last notice consumed, or 0 to start from the beginning.
    last_number: u64,
    buffered: std::vec::IntoIter<RevocationNotice>,
    pending: PendingPoll<Result<Vec<RevocationNotice>, Error>>,
    machine: PhantomData<fn() -> S>,
}

impl<S> fmt::Debug for RevokedAnswers<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevokedAnswers").field("after", &self.last_number).finish_non_exhaustive()
    }
}

impl<S: StateMachine> RevokedAnswers<S> {
    pub(crate) fn new(backend: Arc<dyn ReceiptBackend>, addr: Option<String>, after: u64) -> Self {
        Self {
            backend,
            addr,
            last_number: after,
            buffered: Vec::new().into_iter(),
            pending: PendingPoll::default(),
            machine: PhantomData,
        }
    }

    async fn poll(&mut self) -> Result<Vec<RevocationNotice>, Error> {
        let Self { backend, addr, pending, .. } = self;
        let after = self.last_number;
        let Some(spawn) = backend.poll_spawner() else {
            return backend.next_notices(addr.as_deref(), after).await;
        };

        let start = || -> BoxFuture<'static, _> {
            let (backend, addr) = (backend.clone(), addr.clone());
            Box::pin(async move { backend.next_notices(addr.as_deref(), after).await })
        };
        pending.wait(spawn, start).await
    }

    /// Converts this into a stream of the results of [`next`](Self::next).
    ///
    /// The stream yields every error. It resumes after a short delay if the error [is
    /// retryable](Error::is_retryable), and otherwise ends.
    ///
    /// Polling for a notice acknowledges the earlier ones, so do not buffer this stream.
    pub fn into_stream(self) -> impl Stream<Item = Result<RevokedAnswer<S>, Error>> + Send + Unpin {
        stream::from_feed(self.backend.clone(), self, |feed| Box::pin(feed.next()))
    }

    /// Waits for the next revocation notice.
    ///
    /// # Errors
    /// This call is always safe to retry. It returns [`Error::Refused`] if the next notice is
    /// unavailable, because a node retains only the latest 100,000 notices and about 256 MiB, or
    /// 8 MiB once they are acknowledged, or because its data directory was replaced or rolled back.
    /// [`Error::resume_from`] returns the number to resume from.
    ///
    /// If a notice cannot be decoded as this application's types, the call returns an error, and
    /// the next call continues after that notice. To read it later, stop consuming, and resume from
    /// the last notice that you processed with a build that can decode it.
    pub async fn next(&mut self) -> Result<RevokedAnswer<S>, Error> {
        let notice = loop {
            match self.buffered.next() {
                Some(notice) => break notice,
                None => self.buffered = self.poll().await?.into_iter(),
            }
        };
        let RevocationNotice { number, author, sequence, timestamp, command, outcome } = notice;
        self.last_number = number;
        let command = payload::read(&command).map_err(|e| {
            Error::unknown(format!(
                "revocation notice {number} was received, but the command in the notice cannot \
                 be decoded as this application's command type: {e}"
            ))
        })?;
        let receipt = ReceiptId { author, sequence, stamp: timestamp };
        Ok(RevokedAnswer {
            number,
            command,
            response: decode_final_response::<S>(outcome)?,
            receipt,
        })
    }
}
