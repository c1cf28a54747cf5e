//! The core of the write path: applies a proposal, logs it and waits for the fsync.
//!
//! [`Proposer::apply_and_log`] works on batches, and a single proposal is a batch of one. Assigning
//! session sequence numbers and retrying are up to the caller.
//!
//! # Invariants
//!
//! - An operation is applied immediately, but its tentative response is returned only once it is
//!   durable on this node.
//! - A definite error is returned only before the proposal has been applied.

mod receipt_id;
mod token;

pub use self::{receipt_id::ReceiptId, token::Token};

use std::{sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{
    context::{EventualContext, halfway_to},
    log::HlcOffset,
    protocol::{ProtocolError, ProtocolState, ceiling_reached_error},
    store::{FsyncReceiver, ProtocolStore},
};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
    },
    error::{Error, ErrorCode, overloaded},
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    types::ids::random_request_id,
};

/// The first protocol version in which a logged command can reopen its session.
pub(super) const REOPEN_SESSIONS_SINCE: u16 = 20;

/// The result of trying to accept a proposal.
pub(crate) enum AcceptResult {
    Accepted(Outcome, ReceiptId),
    Rejected(Error),
    /// The proposal is temporarily blocked. Return this error if it stays blocked for too long.
    Blocked(Error),
}

pub(crate) fn fsync_timeout_error() -> Error {
    Error::Unknown("timed out waiting for fsync".into()).or_code(ErrorCode::Deadline)
}

/// Turns proposals into durable operations of this node.
pub(crate) struct Proposer<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
}

impl<R: Runtime> Proposer<R> {
    pub(crate) fn new(ctx: Arc<EventualContext<R>>, store: Arc<ProtocolStore<R>>) -> Self {
        Self { ctx, store }
    }

    /// Timestamps, applies and logs a proposal without admission control, and advances `token` to
    /// cover every operation on this node. Returns once the operation is durable.
    pub(crate) async fn accept_local(
        &self,
        proposal: Proposal,
        token: &mut Token,
        deadline: R::Instant,
    ) -> Result<(Outcome, ReceiptId), Error> {
        self.build_and_accept(move |_| proposal.clone(), token, deadline).await
    }

    /// Like [`accept_local`](Self::accept_local), for a proposal that depends on the protocol state
    /// at the moment when it is accepted.
    pub(crate) async fn build_and_accept(
        &self,
        build_proposal: impl Fn(&ProtocolState) -> Proposal,
        token: &mut Token,
        deadline: R::Instant,
    ) -> Result<(Outcome, ReceiptId), Error> {
        // Stop waiting early enough for the definite error to reach the client.
        let wait_deadline = halfway_to::<R>(deadline);
        let (outcome, receipt, synced) = loop {
            let unblocked = self.ctx.writes_unblocked.notified();
            let (mut results, synced) = self.store.with_protocol(|protocol| {
                let proposal = build_proposal(protocol);
                let accepted = self.apply_and_log(protocol, vec![Ok(proposal)])?;
                if matches!(accepted.0[..], [AcceptResult::Accepted(..)]) {
                    token.observe_protocol(protocol);
                }
                Ok(accepted)
            })?;

            let blocker = match results.pop().expect("invariant: each proposal has a result") {
                AcceptResult::Accepted(outcome, receipt) => break (outcome, receipt, synced),
                AcceptResult::Rejected(error) => return Err(error),
                AcceptResult::Blocked(blocker) => blocker,
            };
            if R::timeout_at(wait_deadline, unblocked).await.is_err() {
                // The reason may have changed meanwhile, because that alone wakes nobody.
                let wall_ms = self.ctx.wall_clock.now_ms();
                let current = self.store.inspect(|protocol| protocol.write_blocker(wall_ms))?;
                return Err(self.ctx.with_peer_error(current.unwrap_or(blocker)));
            }
        };

        if bug_injected(Bug::AckBeforeSync) {
            // Injected bug: acknowledges the write before its fsync.
            return Ok((outcome, receipt));
        }
        match R::timeout_at(deadline, self.store.wait_for_fsync(synced)).await {
            Ok(synced) => synced?,
            Err(_elapsed) => return Err(fsync_timeout_error()),
        }

        self.ctx.wake_replication();
        Ok((outcome, receipt))
    }

    /// Returns an error if some member's schema would ignore a field of the command, which would
    /// make its state diverge permanently.
    fn ignored_field_error(&self, protocol: &ProtocolState, proposal: &Proposal) -> Option<Error> {
        let command = Some(proposal.command()).filter(|command| !command.is_empty())?;
        let (node, field) = self
            .ctx
            .schemas
            .find_ignored_field(command, |node| protocol.members().contains(&node))?;
        Some(Error::refused(
            ErrorCode::OlderRelease,
            format!(
                "node {node} last ran a different application version, which would ignore the \
                 field `{field}` of this command. That node must support the field, so upgrade it \
                 first"
            ),
        ))
    }

    /// Returns an error if the command has fields inside an opaque type, which a member with an
    /// older application version might ignore.
    fn hidden_field_error(&self, protocol: &ProtocolState, proposal: &Proposal) -> Option<Error> {
        let schema = self.ctx.schemas.local_schema();
        let release = schema.app_version;
        let is_at_risk = release > 0
            && protocol.may_have_member_before(release)
            && self.ctx.schemas.oldest_app_version().is_some_and(|oldest| oldest < release)
            && schema.command.has_hidden_fields(proposal.command());
        is_at_risk.then(|| {
            Error::refused(
                ErrorCode::OlderRelease,
                format!(
                    "this command has fields inside an opaque type, which a member that does not \
                     run release {release} might ignore. Finish the rolling upgrade first"
                ),
            )
        })
    }

    /// Returns why commands must be rejected, if revoking `proposals` and all tentative operations
    /// could evict an unread notice.
    fn unread_notices_problem(
        &self,
        protocol: &ProtocolState,
        proposals: &[Result<Proposal, Error>],
    ) -> Option<String> {
        let mut revocable = protocol.tentative().backlog();
        for proposal in proposals.iter().flatten() {
            revocable.add_operation(proposal.bytes().len() as u64);
        }
        self.store.log()?.unread_notices_problem(revocable.count, revocable.bytes)
    }

    /// Applies the proposals that need not wait, and logs them in one append. Returns each
    /// proposal's result and a receiver for the fsync.
    ///
    /// An `Err` in `proposals` is a placeholder for a proposal that the caller has held back. Its
    /// result is `Blocked`, so the results line up with the caller's batch.
    pub(crate) fn apply_and_log(
        &self,
        protocol: &mut ProtocolState,
        proposals: Vec<Result<Proposal, Error>>,
    ) -> Result<(Vec<AcceptResult>, FsyncReceiver), ProtocolError> {
        let wall_ms = self.ctx.wall_clock.now_ms();
        self.update_hlc_offset(protocol, wall_ms)?;
        let node_blocker = protocol.write_blocker(wall_ms);
        let may_reopen_sessions =
            self.store.log().is_some_and(|log| log.agreed_protocol() >= REOPEN_SESSIONS_SINCE);

        let unread_notices = self.unread_notices_problem(protocol, &proposals);

        let mut ready = Vec::with_capacity(proposals.len());
        let mut rejects_reuse_flags = Vec::with_capacity(proposals.len());
        // First, find the proposals that are blocked or rejected. `None` marks one that is ready.
        let classify = |proposal: Result<Proposal, Error>| match proposal {
            Err(blocker) => Some(AcceptResult::Blocked(blocker)),
            Ok(proposal) => {
                let rejection = protocol
                    .rejection_for(&proposal)
                    .or_else(|| self.ignored_field_error(protocol, &proposal))
                    .or_else(|| self.hidden_field_error(protocol, &proposal))
                    .or_else(|| match &unread_notices {
                        Some(problem) if proposal.is_command() => {
                            Some(overloaded("notices", problem.clone()))
                        }
                        _ => None,
                    })
                    .map(AcceptResult::Rejected);
                let result = rejection.or_else(|| node_blocker.clone().map(AcceptResult::Blocked));
                if result.is_none() {
                    // For `write_once_checked`, `rejection_for` has just checked the key. The flag
                    // that requests this check is never logged, so clear it. Remember it for the
                    // recorded response, which must be revoked if a different command ends up
                    // owning the key.
                    rejects_reuse_flags.push(proposal.rejects_reuse());
                    let mut proposal = proposal.with_reject_reuse(false);

                    // Another node may evict the session earlier in the final order. That must not
                    // discard an acknowledged command, or apply a known duplicate again.
                    let sessions = protocol.tentative().current().applier.sessions();
                    if may_reopen_sessions
                        && matches!(proposal.kind(), ProposalKind::Session { .. })
                    {
                        proposal = if sessions.is_new_in_session(proposal.kind()) {
                            proposal.with_session_reopening()
                        } else {
                            proposal.into_known_retry()
                        };
                    }
                    ready.push(proposal);
                }
                result
            }
        };
        let results: Vec<Option<AcceptResult>> = proposals.into_iter().map(classify).collect();

        // Then apply the ready ones, and fill in their results in order.
        let mut accepted =
            protocol.accept_all(ready, wall_ms)?.into_iter().zip(rejects_reuse_flags);
        let mut operations = Vec::with_capacity(accepted.len());
        let mut responses = Vec::with_capacity(accepted.len());
        let mut next_accepted_result =
            || match accepted.next().expect("invariant: one for each fresh proposal") {
                (Ok(operation), is_checked) => {
                    let (outcome, mut response) = protocol.record_local_response(&operation);
                    if is_checked {
                        response = protocol.arrivals_mut().mark_key_checked(&operation, response);
                    }
                    let receipt = ReceiptId::from_operation(&operation);
                    responses.push(response);
                    operations.push(operation);
                    AcceptResult::Accepted(outcome, receipt)
                }
                // Earlier proposals in this batch used up the timestamps below the ceiling.
                (Err(rejection), _) if rejection == ceiling_reached_error() => {
                    AcceptResult::Blocked(rejection)
                }
                (Err(rejection), _) => AcceptResult::Rejected(rejection),
            };
        let results = results
            .into_iter()
            .map(|result| result.unwrap_or_else(&mut next_accepted_result))
            .collect();
        debug_assert_eq!(accepted.len(), 0, "every accepted operation is logged");

        let (fsync_tx, fsync_rx) = oneshot::channel();
        if let Some(log) = self.store.log()
            && !operations.is_empty()
        {
            log.append(operations, responses, self.store.flush_callback(protocol, fsync_tx));
        }
        Ok((results, fsync_rx))
    }

    /// If a wrong clock has pushed timestamps far ahead, proposes an HLC offset: an amount that
    /// all members subtract from later timestamps, so that commands see the correct time.
    pub(crate) fn update_hlc_offset(
        &self,
        protocol: &mut ProtocolState,
        wall_ms: u64,
    ) -> Result<(), ProtocolError> {
        let new_offset = protocol.next_hlc_offset(wall_ms);
        if new_offset.is_none() && protocol.hlc_offset_ms() == 0 {
            return Ok(());
        }
        let Some(log) = self.store.log() else { return Ok(()) };

        if let Some(ms) = new_offset
            && protocol.write_blocker(wall_ms).is_none()
        {
            let proposal = Proposal::new(
                random_request_id::<R>(),
                ProposalKind::SetHlcOffset { offset_ms: ms },
                &[],
            );
            // A rejection can be ignored: the next command is rejected too, so it cannot see the
            // wrong time.
            if let Some(Ok(operation)) = protocol.accept_all(vec![proposal], wall_ms)?.pop() {
                tracing::warn!(
                    node = self.ctx.identity.node,
                    lead = ?Duration::from_millis(ms),
                    "an incorrect wall clock pushed timestamps into the future, and timestamps \
                     cannot move back. Members will now subtract an offset from each timestamp, so \
                     that new commands still see the correct time. The `lead` field of this log \
                     line shows that offset"
                );
                let responses = vec![protocol.record_local_response(&operation).1];
                log.append(
                    vec![operation],
                    responses,
                    self.store.flush_callback(protocol, oneshot::channel().0),
                );
            }
        }

        log.save_hlc_offset(HlcOffset {
            effective_from: protocol.last_timestamp(),
            offset_ms: protocol.hlc_offset_ms(),
        });
        Ok(())
    }
}
