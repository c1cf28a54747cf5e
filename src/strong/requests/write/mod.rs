//! The start of the write path for commands from a [`Handle`](crate::Handle) in this process.
//!
//! A command is encoded and identified by a session sequence number or an idempotency key. It then
//! goes to [`Proposer::propose`] on the leader, directly or by RPC. Attempts are retried across
//! leader changes until `Config::request_timeout`.
//!
//! # Invariants
//!
//! - All attempts carry the same sequence number or key, so the command is applied at most once.
//!   The only exception needs a [`ResendPermit`].
//! - A definite error, which guarantees that the command was not applied, is returned only if every
//!   attempt failed definitely.
//! - No retry is sent while the leader may still respond. A slow leader therefore sees one attempt
//!   per command, and no retry budget is needed, unlike in the client.

mod many;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::propose::Proposer;
use crate::{
    admission::Admission,
    command::{
        applier::Outcome,
        client_session::{ClientSession, ResendPermit, SequenceGuard},
        proposal::{IdempotencyKey, Proposal, ProposalKind},
        version::ClusterVersion,
    },
    encoding::payload::{Encoding, Payload},
    error::{Error, ErrorCode},
    handle::{leadership_backend::TermGuard, require_runtime},
    runtime::{
        BoxFuture, Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::{
        context::{NodeContext, cluster_view::Leader},
        split_brain::fence::SplitBrainFence,
        upgrade::VersionGate,
    },
    transport::{
        Kind, Message, audit,
        rpc::{self, decode_error},
    },
    types::ids::{RequestId, random_request_id},
};

/// How long to wait for the version to be applied before asking the leader again.
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Routes the writes that enter the cluster at this node to the leader, and retries them.
pub(crate) struct WriteService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    version_gate: Arc<VersionGate<R>>,
    proposer: Arc<Proposer<R>>,
    /// The node-wide limit on the proposals and queries that this node executes.
    admission: Arc<Admission>,
    fence: Arc<SplitBrainFence>,
    /// Limits writes that enter the cluster at this node, which may wait here for a remote leader.
    local_admission: Admission,
    /// The client session used by writes from this process.
    session: ClientSession,
}

impl<R: Runtime> WriteService<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        version_gate: &Arc<VersionGate<R>>,
        proposer: &Arc<Proposer<R>>,
        admission: &Arc<Admission>,
        fence: &Arc<SplitBrainFence>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            version_gate: version_gate.clone(),
            proposer: proposer.clone(),
            admission: admission.clone(),
            fence: fence.clone(),
            local_admission: Admission::new(&ctx.config).reporting_to(admission),
            session: ClientSession::default(),
        })
    }

    /// Whether this node is executing or forwarding any request.
    pub(crate) fn is_busy(&self) -> bool {
        self.local_admission.in_flight() + self.admission.in_flight() > 0
    }

    /// Performs a write and records it in the audit log. Errors carry the request ID for tracing.
    pub(crate) async fn write_audited(
        self: &Arc<Self>,
        request_id: RequestId,
        key: Option<IdempotencyKey>,
        command: &dyn Payload,
    ) -> Result<Bytes, Error> {
        let result = self.write_command(request_id, key, command).await;
        audit::log_local_write(request_id, &result);
        result.map_err(|error| error.with_request_id(request_id))
    }

    /// Writes a command and returns its response. Retries are deduplicated by `key` if there is
    /// one, and otherwise by a sequence number in this node's session.
    async fn write_command(
        self: &Arc<Self>,
        request_id: RequestId,
        key: Option<IdempotencyKey>,
        command: &dyn Payload,
    ) -> Result<Bytes, Error> {
        require_runtime::<R>()?;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        let command = self.encode_command(command, deadline).await?;
        self.admission.check_size("command", &command)?;
        let _permit = self.local_admission.admit(command.len())?;
        let extract = Outcome::into_response;
        if let Some(key) = key {
            let proposal = key.proposal(request_id, self.ctx.config.keys_max, &command);
            return self.propose_with_retry(|| proposal.clone(), extract, None, deadline).await;
        }

        let command = &command;
        let resend = &ResendPermit::default();
        let send = |sequence: SequenceGuard| {
            let proposal = move || Proposal::new(request_id, sequence.proposal_kind(), command);
            self.propose_with_retry(proposal, extract, Some(resend), deadline)
        };
        self.session.write(resend, || self.reserve_sequence(deadline), send).await
    }

    /// Reserves a sequence number in this node's session, opening a session first if necessary.
    async fn reserve_sequence(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> Result<SequenceGuard, Error> {
        let open = || {
            let writes = self.clone();
            // The session outlives the request that opens it, so it does not take that request's ID.
            let open = Proposal::new(
                random_request_id::<R>(),
                ProposalKind::OpenSession { sessions_max: self.ctx.config.sessions_max },
                &[],
            );
            async move { writes.propose_with_retry(|| open.clone(), Ok, None, deadline).await }
        };
        self.session.reserve::<R, _>(deadline, |task| self.ctx.spawner.spawn(task), open).await
    }

    /// Proposes on the current leader, and retries if leadership changes.
    fn propose_with_retry<T>(
        &self,
        proposal: impl Fn() -> Proposal + Send + Sync,
        map_outcome: fn(Outcome) -> Result<T, Error>,
        resend: Option<&ResendPermit>,
        deadline: R::Instant,
    ) -> impl Future<Output = Result<T, Error>> {
        let attempt = move || {
            let proposal = proposal();
            async move { map_outcome(self.propose_or_forward(proposal, deadline).await?) }
        };
        self.retry_until_deadline(attempt, resend, deadline)
    }

    /// Retries `attempt` until it succeeds, fails with a non-retryable error or runs out of time.
    /// Revokes `resend` before it retries an attempt that may have been applied.
    async fn retry_until_deadline<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
        resend: Option<&ResendPermit>,
        deadline: R::Instant,
    ) -> Result<T, Error> {
        // The first indefinite error. That attempt may have been applied, so its error overrides a
        // later definite one.
        let mut first_indefinite = None;
        let mut is_retry = false;
        loop {
            let error = match attempt().await {
                Ok(response) => return Ok(response),
                // The search for a leader has used up the time, which is no sign of overload.
                Err(error @ Error::Overloaded(_))
                    if is_retry && error.code() == ErrorCode::Deadline =>
                {
                    Error::NotLeader { leader: None }
                }
                Err(error) => error,
            };

            let retryable = match &error {
                Error::NotLeader { .. } => true,
                Error::Unknown(_) => !error.is_applied_without_response(),
                _ => false,
            };
            if retryable && self.ctx.back_off(deadline).await {
                first_indefinite =
                    first_indefinite.or_else(|| (!error.is_definite()).then_some(error));
                if first_indefinite.is_some()
                    && let Some(resend) = resend
                {
                    resend.revoke();
                }
                is_retry = true;
                continue;
            }

            // `Skipped` means that the command panicked in `apply` and an operator had it skipped.
            // The session caches that error as the response to all attempts, so no earlier attempt
            // was applied either.
            let error = if error.is_definite() && error.code() != ErrorCode::Skipped {
                first_indefinite.unwrap_or(error)
            } else {
                error
            };
            // Only the deadline ends the retries of a retryable error.
            return Err(if retryable { error.or_code(ErrorCode::Deadline) } else { error });
        }
    }

    /// Proposes on this node if it is the leader, and otherwise forwards the proposal to the
    /// leader.
    async fn propose_or_forward(
        &self,
        proposal: Proposal,
        deadline: R::Instant,
    ) -> Result<Outcome, Error> {
        self.ctx.ensure_running()?;
        match self.ctx.leader() {
            Leader::Local => self.proposer.propose(None, proposal, deadline).await,
            Leader::Remote(leader_id, member) => {
                let request = Message {
                    kind: Kind::Propose,
                    request: proposal.request_id(),
                    body: proposal.bytes().clone(),
                };
                self.ctx.call_leader(leader_id, &member, request, deadline).await
            }
            Leader::Unknown => Err(Error::NotLeader { leader: None }),
        }
    }

    /// Forwards a client's proposal to the leader. It is sent on as a plain `Kind::Propose`, which
    /// the receiver never forwards, so it takes at most one extra hop.
    pub(crate) async fn handle_forward_proposal(
        &self,
        proposal: Bytes,
        deadline: R::Instant,
    ) -> Result<Outcome, Error> {
        self.ctx.ensure_running().map_err(rpc::stopped_as_not_leader)?;
        let _permit = self.local_admission.admit(proposal.len())?;
        let proposal = Proposal::from_bytes(proposal).map_err(|e| decode_error(&e))?;
        self.propose_or_forward(proposal, deadline).await.map_err(rpc::stopped_as_unknown)
    }

    /// Writes a command on behalf of a leader task, without forwarding. The command is appended
    /// only if the task is still current.
    pub(crate) async fn write_as_leader(
        self: &Arc<Self>,
        request_id: RequestId,
        term_guard: &TermGuard,
        key: Option<IdempotencyKey>,
        command: &dyn Payload,
    ) -> Result<Bytes, Error> {
        require_runtime::<R>()?;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        let command = self.encode_command(command, deadline).await?;
        // Injected bug `TaskOutlivesLeadership`: let a leader task outlive its leadership.
        let term_guard =
            if !bug_injected(Bug::TaskOutlivesLeadership) { Some(term_guard) } else { None };

        let propose = |proposal| async move {
            self.proposer.propose(term_guard, proposal, deadline).await?.into_response()
        };
        let response = if let Some(key) = key {
            propose(key.proposal(request_id, self.ctx.config.keys_max, &command)).await
        } else {
            // There is only one attempt, so the permit is never revoked.
            let resend = &ResendPermit::default();
            let command = &command;
            let send = |sequence: SequenceGuard| async move {
                propose(Proposal::new(request_id, sequence.proposal_kind(), command)).await
            };
            self.session.write(resend, || self.reserve_sequence(deadline), send).await
        };

        audit::log_local_write(request_id, &response);
        response.map_err(|error| error.with_request_id(request_id))
    }

    /// Encodes a command for the cluster version. A command from a newer application version is
    /// downgraded, which means that the member with the oldest version decodes and re-encodes it.
    /// Commands in the `Bincode` encoding are never downgraded.
    async fn encode_command(
        self: &Arc<Self>,
        command: &dyn Payload,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        let version = self.cluster_version(deadline).await?;
        let encoded = command.encode(version.encoding);
        let encoded = encoded.map_err(Error::invalid)?;
        if command.app_version() <= version.app_version || version.encoding == Encoding::Bincode {
            if !self.ctx.schemas.schemas_differ() {
                return Ok(encoded);
            }
            // Omit default values, whose fields another member may not know.
            return Ok(self.ctx.schemas.strip_unknown_defaults(&encoded));
        }
        // Boxed, because this only runs during a rolling upgrade.
        Box::pin(self.version_gate.downgrade_with_retry(command, encoded, deadline)).await
    }

    /// Returns the cluster version, waiting for it to be negotiated if necessary.
    ///
    /// # Errors
    /// All errors except `Stopped` are definite.
    async fn cluster_version(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        match self.ctx.state.version() {
            Some(version) => Ok(version),
            None => self.wait_for_version_boxed(deadline).await,
        }
    }

    /// Boxed, because this rare path would otherwise enlarge the future of every write.
    fn wait_for_version_boxed(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> BoxFuture<'_, Result<ClusterVersion, Error>> {
        Box::pin(self.wait_for_version(deadline))
    }

    /// Prompts the leader to negotiate the cluster version, and waits until this node knows it.
    async fn wait_for_version(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        // Count this caller against the request limit. Its size is unknown until it is encoded.
        let _permit = self.local_admission.admit(0)?;
        // Subscribe outside the loop, because a new receiver always reports a change.
        let mut applied = self.ctx.watch_applied();

        loop {
            self.ctx.ensure_running()?;
            self.fence.check_write()?;

            let result = match self.ctx.leader() {
                Leader::Local => self.version_gate.negotiate_version(deadline).await.map(Some),
                // Opening a session makes the leader negotiate the version.
                Leader::Remote(..) => {
                    self.reserve_sequence(deadline).await.map(|_| self.ctx.state.version())
                }
                Leader::Unknown => Ok(None),
            };
            match result {
                Ok(Some(version)) => return Ok(version),
                Err(error @ (Error::Stopped(_) | Error::Refused(_))) => return Err(error),
                Ok(None) | Err(_) => {}
            }

            if let Some(version) = self.ctx.state.version() {
                return Ok(version);
            }
            if R::Instant::now() + VERSION_POLL_INTERVAL >= deadline {
                return Err(Error::NotLeader { leader: None });
            }
            let _ = R::timeout(VERSION_POLL_INTERVAL, applied.changed()).await;
        }
    }
}
