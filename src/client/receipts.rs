//! The client side of [`crate::Receipt`] and of revocation notices.
//!
//! In [eventual mode](crate::eventual), a receipt lets the caller wait until its write is final
//! (`settled` in the API). If the response changed, the node issues a [`RevocationNotice`].
//!
//! Only the node that accepted a write can report its final outcome. The client stores no receipts,
//! so it tries the nodes in turn until one recognizes the receipt as its own.

use bytes::Bytes;

use super::{
    backend::ClientCore,
    request::{ClientRequest, RouteTarget, any_node_at, normalize_addr},
};
use crate::{
    command::proposal::Proposal,
    encoding::payload::Payload,
    error::Error,
    eventual::{
        AwaitOutcome, ListRevocations, ReceiptBackend, ReceiptId, ReceiptOutcome, RevocationNotice,
        WriteWithReceipt,
    },
    runtime::{BoxFuture, Instant, Runtime},
    transport::{ANY_CLUSTER_ID, Message, rpc::Rpc},
    types::ids::RequestId,
};

impl<R: Runtime> ClientCore<R> {
    /// Writes a command, and returns its tentative response and its receipt.
    async fn propose_with_receipt(
        &self,
        id: RequestId,
        command: &[u8],
        deadline: R::Instant,
    ) -> Result<(Bytes, ReceiptId), Error> {
        let decode = |reply: &Message| {
            let (outcome, token, receipt) = WriteWithReceipt::read_reply(reply)?;
            Ok((outcome.into_response()?, token, receipt))
        };

        loop {
            let sequence = self.reserve_sequence(deadline).await?;
            let body = || {
                let proposal = Proposal::new(id, sequence.proposal_kind(), command);
                WriteWithReceipt { token: self.causal_clock().clone(), proposal }.body()
            };
            let kind = WriteWithReceipt::KIND;
            let request = ClientRequest::new(kind, id, RouteTarget::AnyNode, &body, &decode);

            match self.call_with_retry(&request, deadline).await {
                Err(Error::SessionExpired) => self.abandon_session(&sequence, deadline)?,
                written => {
                    let (response, token, receipt) = written?;
                    self.causal_clock().merge_timestamp(&token);
                    return Ok((response, receipt));
                }
            }
        }
    }
}

impl<R: Runtime> ReceiptBackend for ClientCore<R> {
    fn write_for_receipt<'a>(
        &'a self,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, ReceiptId), Error>> {
        Box::pin(async move {
            self.require_eventual_mode("a receipt")?;
            self.run_request("write_with_receipt", async |id, deadline| {
                let command = self.encode_command(command, deadline).await?;
                self.propose_with_receipt(id, &command, deadline).await
            })
            .await
        })
    }

    fn final_outcome(&self, receipt: ReceiptId) -> BoxFuture<'_, Result<ReceiptOutcome, Error>> {
        Box::pin(async move {
            self.require_eventual_mode("a receipt")?;
            loop {
                let work = async |id, deadline| {
                    let request =
                        ClientRequest::from_rpc(AwaitOutcome { receipt }, id, RouteTarget::AnyNode);
                    self.call_with_retry(&request, deadline).await
                };
                // `None` means that the write is still tentative, so poll again.
                if let Some(outcome) = self.run_without_limit("settled", work).await? {
                    return Ok(outcome);
                }
            }
        })
    }

    fn next_notices<'a>(
        &'a self,
        addr: Option<&'a str>,
        after: u64,
    ) -> BoxFuture<'a, Result<Vec<RevocationNotice>, Error>> {
        Box::pin(async move {
            self.require_eventual_mode("revoked_answers_of")?;
            let to = any_node_at(normalize_addr(addr.unwrap_or_default()));

            loop {
                let work = async |id, deadline| {
                    // `attempt` sends to `to` whatever the target is. `Nearest` only keeps this
                    // node from becoming the client's preferred node.
                    let list = ListRevocations { after };
                    let request = ClientRequest::from_rpc(list, id, RouteTarget::Nearest);
                    // Notices are specific to one node, so do not fail over.
                    Ok(self
                        .attempt(&to, ANY_CLUSTER_ID, &request, R::Instant::now(), deadline)
                        .await?)
                };

                let notices = self.run_without_limit("revoked_answers", work).await?;
                if !notices.is_empty() {
                    return Ok(notices);
                }
            }
        })
    }
}
