//! The write path up to the proposal: encoding, deduplication sessions and admission control.

mod batching;

use std::sync::Arc;

use bytes::Bytes;

use super::read::ReadService;
use crate::{
    admission::Admission,
    command::{
        applier::Outcome,
        client_session::{ClientSession, ResendPermit, SequenceGuard},
        proposal::{IdempotencyKey, Proposal, ProposalKind},
    },
    encoding::payload::Payload,
    error::Error,
    eventual::{
        context::{EventualContext, halfway_to},
        membership::version::VersionNegotiator,
        propose::{Proposer, ReceiptId, Token},
        store::ProtocolStore,
    },
    runtime::{Instant, Runtime},
    transport::{
        audit,
        rpc::{self, stopped_as_unavailable},
    },
    types::ids::{RequestId, random_request_id},
};

/// Runs admission control on the commands of local and remote clients, and passes them to the
/// [`Proposer`].
pub(crate) struct WriteService<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    admission: Arc<Admission>,
    proposer: Arc<Proposer<R>>,
    versions: Arc<VersionNegotiator<R>>,
    reads: Arc<ReadService<R>>,
    /// The deduplication session for writes through a local handle.
    session: ClientSession,
}

impl<R: Runtime> WriteService<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        admission: Arc<Admission>,
        proposer: Arc<Proposer<R>>,
        versions: Arc<VersionNegotiator<R>>,
        reads: Arc<ReadService<R>>,
    ) -> Self {
        Self { ctx, store, admission, proposer, versions, reads, session: ClientSession::default() }
    }

    /// Executes a command for a handle in this process. Retries are deduplicated by `key`, or else
    /// by this node's session.
    pub(crate) async fn write_local(
        self: &Arc<Self>,
        request_id: RequestId,
        key: Option<IdempotencyKey>,
        command: &dyn Payload,
    ) -> Result<Bytes, Error> {
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        let command = self.versions.encode_command(command, deadline).await?;
        if let Some(key) = key {
            let proposal = key.proposal(request_id, self.ctx.config.keys_max, &command);
            let written = self.propose(proposal, &mut Token::default(), deadline).await;
            let response = written.and_then(|(outcome, _)| outcome.into_response());
            audit::log_local_write(request_id, &response);
            return response;
        }
        let mut token = Token::default();
        let (response, ..) =
            self.write_in_session(request_id, &command, &mut token, deadline).await?;
        Ok(response)
    }

    /// Executes a command in this node's own deduplication session.
    pub(crate) async fn write_in_session(
        self: &Arc<Self>,
        request_id: RequestId,
        command: &[u8],
        token: &mut Token,
        deadline: R::Instant,
    ) -> Result<(Bytes, ReceiptId), Error> {
        let resend = ResendPermit::default();
        loop {
            let sequence_guard = self.reserve_sequence(deadline).await?;
            let proposal = Proposal::new(request_id, sequence_guard.proposal_kind(), command);
            let accepted = self.propose(proposal, token, deadline).await;
            // Resend only a rejected command. An accepted one is in the log whatever its tentative
            // outcome, and may take effect in the final order.
            let should_resend = resend.take_if_expired([&accepted]);

            let response =
                accepted.and_then(|(outcome, receipt)| Ok((outcome.into_response()?, receipt)));
            if response == Err(Error::SessionExpired) {
                self.session.on_expired(&sequence_guard);
            }
            if !should_resend {
                audit::log_local_write(request_id, &response);
                return response;
            }
        }
    }

    /// Reserves a sequence number for a command, opening a session if necessary.
    async fn reserve_sequence(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> Result<SequenceGuard, Error> {
        let open = || {
            let this = self.clone();
            let sessions_max = self.ctx.config.sessions_max;
            async move {
                let open = Proposal::new(
                    random_request_id::<R>(),
                    ProposalKind::OpenSession { sessions_max },
                    &[],
                );
                let (outcome, _) = this.propose(open, &mut Token::default(), deadline).await?;
                Ok(outcome)
            }
        };
        self.session.reserve::<R, _>(deadline, |task| self.ctx.spawner.spawn(task), open).await
    }

    /// Handles a remote client's write, and returns its outcome and the updated token.
    pub(crate) async fn handle_propose(
        &self,
        token: Token,
        proposal: Proposal,
        deadline: R::Instant,
    ) -> Result<(Outcome, Token), Error> {
        let (outcome, token, _) =
            self.handle_propose_with_receipt(token, proposal, deadline).await?;
        Ok((outcome, token))
    }

    /// Like [`handle_propose`](Self::handle_propose), but also returns the receipt ID.
    pub(crate) async fn handle_propose_with_receipt(
        &self,
        mut token: Token,
        proposal: Proposal,
        deadline: R::Instant,
    ) -> Result<(Outcome, Token, ReceiptId), Error> {
        self.reads
            .wait_for_token(&token, halfway_to::<R>(deadline))
            .await
            .map_err(stopped_as_unavailable)?;
        let proposed = self.propose(proposal, &mut token, deadline).await;
        let (outcome, receipt) = proposed.map_err(rpc::stopped_as_unknown)?;
        Ok((outcome, token, receipt))
    }

    /// Passes a proposal through admission control, then timestamps, applies and logs it. Advances
    /// `token` to cover all of this node's writes and those it has received, and returns once they
    /// are durable.
    async fn propose(
        &self,
        proposal: Proposal,
        token: &mut Token,
        deadline: R::Instant,
    ) -> Result<(Outcome, ReceiptId), Error> {
        let version = self.versions.ensure_cluster_version(deadline).await?;
        let (proposal, _permit) =
            self.admission.admit_proposal(proposal, self.ctx.machine.validate_command, version)?;
        self.ctx.disk_quota.admit(&[proposal.command().len()], || self.ctx.uptime())?;
        self.proposer.accept_local(proposal, token, deadline).await
    }
}
