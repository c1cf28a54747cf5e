//! Accepts local proposals by timestamping and applying them.
//!
//! This module also defines when a node must delay or reject a request. A rejected proposal gets
//! no timestamp and has no effect. The caller makes accepted operations durable.

use super::{ProtocolError, ProtocolState, backlog::Volume, ceiling_reached_error};
use crate::{
    command::{
        applier,
        proposal::{Proposal, ProposalKind},
    },
    error::{Error, ErrorCode},
    eventual::{log::Operation, types::HlcTimestamp},
};

impl ProtocolState {
    /// [`accept_all`](Self::accept_all) for one proposal.
    #[cfg(test)]
    pub(crate) fn accept(
        &mut self,
        proposal: Proposal,
        wall_ms: u64,
    ) -> Result<Result<Operation, Error>, ProtocolError> {
        let mut results = self.accept_all(vec![proposal], wall_ms)?;
        Ok(results.pop().expect("invariant: each proposal has a result"))
    }

    /// Accepts and applies proposals in order. Returns an operation or a definite error for each.
    /// The caller must make an operation durable before acknowledging it.
    pub(crate) fn accept_all(
        &mut self,
        proposals: Vec<Proposal>,
        wall_ms: u64,
    ) -> Result<Vec<Result<Operation, Error>>, ProtocolError> {
        let mut accepted = Vec::with_capacity(proposals.len());
        let physical_ms = self.hlc_physical_ms(wall_ms);
        let mut backlog = self.tentative.backlog();
        let results = proposals.into_iter().map(|proposal| {
            let timestamp = self.next_timestamp(backlog, physical_ms)?;
            let sequence = self.version_vector.get(&self.author).copied().unwrap_or(0) + 1;
            let payload = proposal.bytes().clone();
            backlog.add_operation(payload.len() as u64);
            let operation = Operation { author: self.author, sequence, timestamp, payload };
            self.register_and_queue(operation.clone());
            accepted.push((operation.clone(), proposal));
            Ok(operation)
        });
        let results = results.collect();
        self.tentative.insert(accepted)?;
        Ok(results)
    }

    /// Assigns the next timestamp. `backlog` includes the operations of this batch that are not
    /// in the tentative log yet.
    fn next_timestamp(&mut self, backlog: Volume, physical_ms: u64) -> Result<HlcTimestamp, Error> {
        self.check_writable(backlog)?;
        self.clock.next(physical_ms).ok_or_else(ceiling_reached_error)
    }

    /// Returns the reason why writes must wait, if it is a condition that should clear soon.
    pub(crate) fn write_blocker(&self, wall_ms: u64) -> Option<Error> {
        if self.is_draining {
            // Waiting would not help: `check_writable` rejects every write of a draining node.
            return None;
        }
        let untried = self.peers.awaiting_first_attempt().map(|node| {
            Error::unavailable(format!(
                "this node has just started, and accepts writes only after it has tried to \
                 contact node {node}. Retry shortly"
            ))
        });
        let reading = self.clock.peek(self.hlc_physical_ms(wall_ms));
        self.init_error()
            .or_else(|| self.initial_sync_error())
            .or(untried)
            .or_else(|| (reading >= self.clock.ceiling()).then(ceiling_reached_error))
    }

    /// Fails if this node must reject a write.
    fn check_writable(&self, backlog: Volume) -> Result<(), Error> {
        if let Some(error) = self.upgrade_required_error() {
            return Err(error);
        }
        if let Some(fence) = self.write_fence() {
            return Err(Error::unavailable(fence));
        }
        if self.is_draining {
            return Err(Error::Unavailable("the node is shutting down".into()));
        }
        if self.tentative.current().applier.next_timer_at().is_some() {
            return Err(Error::refused(
                ErrorCode::Misconfigured,
                "this state machine sets timers (`StateMachine::due`), which only strong mode \
                 supports",
            ));
        }
        self.check_backlog(backlog)
    }

    /// Returns whether this node has never had an operation or a timestamp ceiling.
    pub(crate) fn is_new(&self) -> bool {
        self.version_vector.is_empty() && self.clock.ceiling() == HlcTimestamp(0)
    }

    /// Returns an error if this node cannot serve reads, because it is new and has not caught up,
    /// or because it must be upgraded.
    pub(crate) fn read_blocker(&self) -> Option<Error> {
        // Any one member may be the only one with the data, or with the writes since a backup.
        let unsynced = self.peers.by_id.iter().find(|(_, peer)| !peer.has_synced);
        let not_caught_up = match unsynced {
            Some((node, _)) if self.is_joining() => Some(Error::unavailable(format!(
                "this node is new and has not caught up with node {node} yet"
            ))),
            _ => None,
        };
        self.init_error().or(not_caught_up).or_else(|| self.upgrade_required_error())
    }

    /// Returns an error if a proposal must be rejected instead of delayed.
    pub(crate) fn rejection_for(&self, proposal: &Proposal) -> Option<Error> {
        match proposal.kind() {
            // Reject a redundant version change. Every member proposes it, so another member's
            // proposal may have arrived first.
            ProposalKind::SetVersion(proposed) => {
                // `agreed_app_version` only decodes the application version that would be agreed if
                // this proposal were applied.
                let is_redundant = proposed
                    .agreed_app_version()
                    .map_or(self.cluster_version().is_some(), |app_version| {
                        self.has_agreed_app_version(app_version)
                    });
                is_redundant.then(|| {
                    Error::invalid("the members have already agreed on this application version")
                })
            }
            ProposalKind::Keyed { .. } if proposal.rejects_reuse() => self
                .tentative
                .current()
                .applier
                .sessions()
                .is_key_reused(proposal)
                .then(applier::key_reused_error),
            _ => (!self.knows_session(proposal)).then_some(Error::SessionExpired),
        }
    }

    /// Returns whether a proposal's session, if it has one, is known here. This node cannot tell an
    /// expired session from one that was just opened on another node and has not been replicated
    /// yet, so `rejection_for` rejects both with `SessionExpired`.
    pub(crate) fn knows_session(&self, proposal: &Proposal) -> bool {
        match proposal.kind() {
            ProposalKind::Session { session_id: session, .. } => {
                self.tentative.current().applier.sessions().contains_session(session)
            }
            ProposalKind::OpenSession { .. }
            | ProposalKind::Keyed { .. }
            | ProposalKind::SetVersion(_)
            | ProposalKind::StartLeaderTask { .. }
            | ProposalKind::SetHlcOffset { .. }
            | ProposalKind::MarkLearner { .. } => true,
        }
    }
}
