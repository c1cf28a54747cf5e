//! The write path of [`Handle::write_many`](crate::Handle::write_many).
//!
//! The commands go into one log entry in order, so either all are logged or none is. Each is an
//! ordinary proposal with its own sequence number, so a retry neither duplicates nor reorders them.
//! The handle splits lists that are too large for one entry.

use std::sync::Arc;

use bytes::Bytes;

use super::WriteService;
use crate::{
    command::client_session::{ResendPermit, SequenceGuard},
    encoding::payload::Payload,
    error::Error,
    handle::{
        backend::{BatchResults, encode_prefix},
        require_runtime,
    },
    runtime::{Instant, Runtime},
    strong::context::cluster_view::Leader,
    transport::{
        audit,
        rpc::{self, BatchOutcomes, Rpc},
    },
    types::ids::RequestId,
};

impl<R: Runtime> WriteService<R> {
    /// Writes as many of `commands` as fit in one entry, and returns their responses.
    pub(crate) async fn write_commands(
        self: &Arc<Self>,
        request_id: RequestId,
        commands: &[&dyn Payload],
    ) -> Result<BatchResults, Error> {
        require_runtime::<R>()?;
        let result = async {
            let deadline = R::Instant::now() + self.ctx.config.request_timeout;
            let encode = |command| self.encode_command(command, deadline);
            let commands =
                encode_prefix(commands, self.ctx.config.command_bytes_max, encode).await?;
            let _permit = self.local_admission.admit(commands.iter().map(Bytes::len).sum())?;
            for command in &commands {
                self.admission.check_size("command", command)?;
            }

            let commands = &commands;
            let resend = &ResendPermit::default();
            let send = |sequences: Vec<SequenceGuard>| {
                let attempt = move || {
                    let proposals =
                        SequenceGuard::encode_proposals(&sequences, request_id, commands);
                    self.propose_or_forward_many(request_id, proposals, deadline)
                };
                self.retry_until_deadline(attempt, Some(resend), deadline)
            };
            let reserve = || self.reserve_sequence(deadline);
            self.session.write_batch(request_id, commands.len(), resend, reserve, send).await
        };
        let result: Result<BatchResults, Error> = result.await;

        // The audit log gets one record per batch, with the first command's result.
        audit::log_local_write(
            request_id,
            &result.as_ref().map_err(Error::clone).and_then(|responses| responses[0].clone()),
        );
        result.map_err(|error| error.with_request_id(request_id))
    }

    /// Handles a multi-command write from a client or a member. If a member has already `forwarded`
    /// it, it is not forwarded again.
    pub(crate) async fn handle_propose_many(
        &self,
        request_id: RequestId,
        proposals: Vec<Bytes>,
        forwarded: bool,
        deadline: R::Instant,
    ) -> Result<BatchOutcomes, Error> {
        self.ctx.ensure_running().map_err(rpc::stopped_as_not_leader)?;
        let outcomes = if forwarded {
            self.proposer.propose_many(proposals, deadline).await
        } else {
            self.propose_or_forward_many(request_id, proposals, deadline).await
        };
        outcomes.map_err(rpc::stopped_as_unknown)
    }

    /// Makes one attempt: proposes on this node if it is the leader, and otherwise forwards.
    async fn propose_or_forward_many(
        &self,
        request_id: RequestId,
        proposals: Vec<Bytes>,
        deadline: R::Instant,
    ) -> Result<BatchOutcomes, Error> {
        self.ctx.ensure_running()?;
        match self.ctx.leader() {
            Leader::Local => self.proposer.propose_many(proposals, deadline).await,
            Leader::Remote(leader_id, member) => {
                let batch = rpc::ProposeBatch { proposals, forwarded: true };
                let request = batch.with_header(request_id);
                self.ctx.call_leader(leader_id, &member, request, deadline).await
            }
            Leader::Unknown => Err(Error::NotLeader { leader: None }),
        }
    }
}
