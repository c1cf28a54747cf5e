//! Batches client writes that arrive together.
//!
//! A batch shares one acquisition of the protocol lock, one log append and one returned token.
//! Batching does not change any result: each request is admitted, rejected or timed out
//! individually. A command that has to wait, for example for the operations in its token, leaves
//! the batch and runs separately.

use futures_util::future::{join, join_all};

use super::WriteService;
use crate::{
    admission::{
        AdmissionPermit,
        pending::{self, AdmittedRequest},
    },
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    error::Error,
    eventual::{
        propose::{AcceptResult, Token, fsync_timeout_error},
        store::FsyncReceiver,
    },
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    transport::{
        Request,
        rpc::{self, decode_request, stopped_as_unavailable},
    },
};

impl<R: Runtime> WriteService<R> {
    /// Admits, applies and logs a batch of write requests, and responds to each one.
    pub(crate) async fn handle_propose_batch(&self, requests: Vec<Request>) {
        let longest_timeout =
            requests.iter().map(|request| request.remaining).max().unwrap_or_default();
        let version = self
            .versions
            .ensure_cluster_version(R::Instant::now() + longest_timeout)
            .await
            .map_err(stopped_as_unavailable);
        let (callers, commands) = pending::admit_batch::<R, _>(requests, |body, _| {
            version.clone().and_then(|version| self.admit_command(&body, version))
        });

        let (results, batch_token, fsync_rx) = match self.accept_batch(&commands) {
            Ok(accepted) => accepted,
            Err(error) => {
                let error = rpc::stopped_as_unknown(error);
                let all = callers.into_iter().flatten();
                return all.for_each(|caller| caller.reply::<()>(&Err(error.clone())));
            }
        };

        let mut accepted = Vec::new();
        let mut outcomes = Vec::new();
        let mut waiting = Vec::new();
        for ((caller, result), command) in callers.into_iter().flatten().zip(results).zip(commands)
        {
            match result {
                AcceptResult::Accepted(outcome, _) => {
                    accepted.push(Some(caller));
                    outcomes.push(outcome);
                }
                AcceptResult::Rejected(error) => caller.reply::<()>(&Err(error)),
                AcceptResult::Blocked(_) => waiting.push(self.propose_unbatched(caller, command)),
            }
        }

        join(self.acknowledge_batch(accepted, outcomes, batch_token, fsync_rx), join_all(waiting))
            .await;
    }

    /// Decodes a write request, and passes it through admission control.
    fn admit_command(
        &self,
        body: &[u8],
        version: ClusterVersion,
    ) -> Result<((Token, Proposal), AdmissionPermit<'_>), Error> {
        let (token, proposal) = decode_request(body)?;
        let (proposal, permit) =
            self.admission.admit_proposal(proposal, self.ctx.machine.validate_command, version)?;
        self.ctx.disk_quota.admit(&[proposal.command().len()], || self.ctx.uptime())?;
        Ok(((token, proposal), permit))
    }

    /// Applies and logs the commands that need not wait. Returns each command's result, the batch's
    /// token, and a receiver for the fsync.
    fn accept_batch(
        &self,
        commands: &[(Token, Proposal)],
    ) -> Result<(Vec<AcceptResult>, Token, FsyncReceiver), Error> {
        self.store.with_protocol(|protocol| {
            let check_batchable = |(token, proposal): &(Token, Proposal)| {
                // Opening a session may evict another one that a command in this batch uses.
                let opens_session = matches!(proposal.kind(), ProposalKind::OpenSession { .. });
                // A checked key may collide with another key in this batch.
                let has_checked_key = proposal.rejects_reuse();
                if opens_session
                    || has_checked_key
                    || self.reads.token_blocker(protocol, token).is_some()
                {
                    // The client never sees this error. The command runs separately instead.
                    return Err(Error::NotYet("this command cannot be batched".into()));
                }
                token.advance_clock_of(protocol);
                Ok(proposal.clone())
            };
            let proposals = commands.iter().map(check_batchable).collect();
            let (results, fsync_rx) = self.proposer.apply_and_log(protocol, proposals)?;
            let mut batch_token = Token::default();
            batch_token.observe_protocol(protocol);
            Ok((results, batch_token, fsync_rx))
        })
    }

    /// Responds to the applied commands once the batch is durable.
    async fn acknowledge_batch(
        &self,
        mut accepted: pending::AdmittedBatch<'_, R::Instant>,
        outcomes: Vec<Outcome>,
        batch_token: Token,
        synced: FsyncReceiver,
    ) {
        let on_timeout =
            |_, caller: AdmittedRequest<'_, _>| caller.reply::<()>(&Err(fsync_timeout_error()));
        let synced = async {
            if !bug_injected(Bug::AckBeforeSync) {
                self.store.wait_for_fsync(synced).await.map_err(rpc::stopped_as_unknown)
            } else {
                // Injected bug: acknowledges the batch before its fsync.
                Ok(())
            }
        };
        let Some(synced) =
            pending::wait_with_deadlines::<R, _, _>(&mut accepted, synced, on_timeout).await
        else {
            return;
        };
        self.ctx.wake_replication();
        for (caller, outcome) in accepted.into_iter().zip(outcomes) {
            // `None` marks a caller that has timed out and already has its response.
            let Some(caller) = caller else { continue };
            caller.reply(&synced.clone().map(|()| (outcome, &batch_token)));
        }
    }

    /// Runs a command that could not be part of its batch, and responds to it.
    async fn propose_unbatched(
        &self,
        caller: AdmittedRequest<'_, R::Instant>,
        (token, proposal): (Token, Proposal),
    ) {
        // Release the permit, because the unbatched path admits the request again.
        let AdmittedRequest { request_id: id, deadline, responder: respond, _permit } = caller;
        drop(_permit);
        respond(rpc::reply(id, &self.handle_propose(token, proposal, deadline).await));
    }
}

#[cfg(test)]
mod tests;
