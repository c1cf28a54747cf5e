//! Looks up the final outcomes of writes, for the API in [`receipt`](super::receipt).

use std::sync::Arc;

use super::receipt::{ListRevocations, ReceiptOutcome};
use crate::{
    error::{Error, ErrorCode},
    eventual::{
        context::{EventualContext, halfway_to},
        log::revocation_feed::RevocationNotice,
        propose::ReceiptId,
        protocol::OperationStatus,
        store::ProtocolStore,
    },
    runtime::Runtime,
    transport::{
        Message,
        rpc::{Rpc, stopped_as_unavailable},
    },
    types::ids::RequestId,
};

/// Resolves receipts and serves the revocation feed.
pub(crate) struct ReceiptService<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
}

impl<R: Runtime> ReceiptService<R> {
    pub(crate) fn new(ctx: Arc<EventualContext<R>>, store: Arc<ProtocolStore<R>>) -> Self {
        Self { ctx, store }
    }

    /// Calls `poll` now, and again whenever more writes become final, until it returns a value.
    /// Returns `None` at the deadline.
    pub(crate) async fn poll_on_finality<T>(
        &self,
        deadline: Option<R::Instant>,
        poll: impl Fn() -> Result<Option<T>, Error>,
    ) -> Result<Option<T>, Error> {
        loop {
            let finalized = self.ctx.finalized.notified();
            if let Some(value) = poll()? {
                return Ok(Some(value));
            }
            match deadline {
                None => finalized.await,
                Some(deadline) if R::timeout_at(deadline, finalized).await.is_err() => {
                    return Ok(None);
                }
                Some(_) => {}
            }
        }
    }

    /// Returns the outcome of a receipt: `None` if its write is not final yet, `Some(None)` if the
    /// response was confirmed, and `Some(Some(_))` if it was revoked.
    pub(crate) fn receipt_outcome(&self, id: ReceiptId) -> Result<Option<ReceiptOutcome>, Error> {
        let node = self.ctx.identity.node;
        let issuer = id.node();
        let is_local = issuer == node;
        let (is_member, is_removed) = {
            let members = &self.ctx.membership().members;
            (members.nodes.contains_key(&issuer), members.removed.contains_key(&issuer))
        };
        let wrong_node = || {
            Err(Error::unavailable(format!(
                "this receipt must be checked on node {issuer}, which issued it"
            )))
        };
        let log = self.store.log().ok_or_else(Error::shut_down)?;

        // A current member checks its own receipts. The exception is a write from a disk that the
        // member has since lost, if this node took over that disk's revocations.
        if !is_local
            && is_member
            && !log.with_revocations(|_, outbox| outbox.has_adopted(id.author))
        {
            return wrong_node();
        }

        let refused = |reason: &str| {
            Err(Error::refused(ErrorCode::NoLongerKept, format!("node {node} {reason}")))
        };
        let (status, is_synced) = self.store.inspect(|protocol| {
            (
                protocol.operation_status(id.author, id.sequence, id.stamp),
                protocol.peers().is_synced_with_all(),
            )
        })?;
        match status {
            _ if is_local
                && (status == OperationStatus::Missing || !log.has_all_responses_of(id.author)) =>
            {
                return refused(
                    "does not know whether its response to this write was revoked, because its \
                     data directory was replaced or rolled back. If it was replaced, ask the \
                     other member with the lowest ID. After a rollback or a restore, or if that \
                     member does not know either, no member can tell, so query the state instead",
                );
            }
            // The issuer may be a new member that this node does not know yet.
            OperationStatus::Missing if !is_removed => return wrong_node(),
            // The issuer was removed and no peer has the write, so the write is lost.
            OperationStatus::Missing if is_synced => {
                return refused(&format!(
                    "does not have this write, so the receipt cannot be checked. Node {issuer} \
                     accepted the write, but was removed before the write was replicated"
                ));
            }
            // The write may still arrive, or is still tentative.
            OperationStatus::Missing | OperationStatus::Tentative => return Ok(None),
            OperationStatus::Final => {}
        }

        // The write is final. Its response is confirmed unless a revocation is on record, or the
        // records may be incomplete.
        let ReceiptId { author, sequence, stamp: timestamp } = id;
        log.with_revocations(|feed, outbox| {
            match feed.get(author, sequence).or(outbox.get(author, sequence)) {
                Some(notice) => Ok(Some(Some(notice.outcome.clone()))),
                None if !is_local && outbox.is_unknown(author, sequence) => {
                    // Return a retryable error, because another member may have the response.
                    Err(Error::unavailable(format!(
                        "node {node} cannot check the receipt, because it has no record of the \
                         response that node {issuer} returned for this write. Another member may \
                         have that record"
                    )))
                }
                None if is_local
                    && (feed.may_have_evicted(node, timestamp)
                        || outbox.is_unknown(author, sequence)) =>
                {
                    refused(
                        "has revoked too many answers since this write and discarded the oldest \
                         records, or it has caught up from a snapshot. As a result, it no longer \
                         knows whether the response to this write was revoked",
                    )
                }
                None => Ok(Some(None)),
            }
        })
    }

    /// Records that the application has handled this node's revocations up to `number`.
    pub(crate) fn acknowledge_notices(&self, number: u64) {
        if let Some(log) = self.store.log() {
            // If the node has stopped, the listing that follows reports it.
            let _ = self.store.with_protocol(|protocol| {
                log.on_consumer_polled();
                log.ack_notices(number, protocol.version_vector());
                Ok(())
            });
        }
    }

    /// Replies with the revocations that follow `after_number`, and acknowledges none.
    pub(crate) async fn list_notices(
        &self,
        id: RequestId,
        after_number: u64,
        deadline: R::Instant,
    ) -> Message {
        let poll_deadline = Some(halfway_to::<R>(deadline));
        let notices = self
            .poll_on_finality(poll_deadline, || self.notices_after(after_number, usize::MAX))
            .await;
        let notices = notices.map(Option::unwrap_or_default).map_err(stopped_as_unavailable);
        ListRevocations::reply(id, &notices)
    }

    /// Returns up to `max` notices with numbers above `after_number`, or `None` if the caller must
    /// wait.
    pub(crate) fn notices_after(
        &self,
        after_number: u64,
        max: usize,
    ) -> Result<Option<Vec<RevocationNotice>>, Error> {
        let log = self.store.log().ok_or_else(Error::shut_down)?;
        let is_draining = self.store.inspect(|protocol| protocol.is_draining())?;
        match log.with_revocations(|feed, _| feed.read_after(after_number, max)) {
            // A draining node delivers no more notices. It has reported its acknowledgements to its
            // peers, and its successor will deliver the rest.
            Ok(notices) if notices.is_empty() || is_draining => Ok(None),
            Ok(notices) => Ok(Some(notices)),
            Err(reason) => {
                Err(Error::Refused(reason.with_prefix(format!("node {} ", self.ctx.identity.node))))
            }
        }
    }
}
