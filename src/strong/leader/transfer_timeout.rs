//! Ends a leadership transfer that no node completes.
//!
//! Once a transfer has started, openraft rejects all requests and sends no heartbeats until it sees
//! a higher term. Usually a follower wins an election. If none can, for example because it cannot
//! open connections, the old leader must step down so that it can campaign itself.
//!
//! openraft has no call to step down, so the leader votes for the transfer's target in the next
//! term. That is safe even if the target's log is behind: the vote counts only if the target
//! requests it, and each request is checked against this node's log.

use openraft::{alias::VoteOf, async_runtime::Instant, raft::VoteRequest};

use super::LeaderService;
use crate::{
    runtime::Runtime,
    strong::{
        context::liveness::leader_timeout,
        raft::types::{TypeConfig, log_id_to_raft},
    },
    types::ids::LogId,
};

/// A transfer that the heartbeat loop has found in progress.
pub(super) struct ObservedTransfer<R: Runtime> {
    term: u64,
    deadline: R::Instant,
}

impl<R: Runtime> LeaderService<R> {
    /// Records that a transfer to `target` is in progress in `term`, and steps down if it is
    /// overdue.
    pub(super) async fn enforce_transfer_timeout(
        &self,
        observed: &mut Option<ObservedTransfer<R>>,
        term: u64,
        target: u64,
    ) {
        let now = R::Instant::now();
        let timeout = leader_timeout(&self.ctx.config);
        observed.take_if(|transfer| transfer.term != term);
        let transfer = observed.get_or_insert(ObservedTransfer { term, deadline: now + timeout });
        if now < transfer.deadline {
            return;
        }
        // Send this node a vote request on the target's behalf. The maximal log index makes it pass
        // the up-to-date check. openraft rejects it if the node has since voted for another node.
        let request = VoteRequest {
            vote: VoteOf::<TypeConfig<R>>::new(term + 1, target),
            last_log_id: Some(log_id_to_raft::<R>(LogId { term, index: u64::MAX })),
            leadership_transfer: true,
        };
        // The response waits for the disk, which may be stalled.
        drop(R::timeout(timeout, self.ctx.raft.vote(request)).await);
        tracing::warn!(to = target, "the leadership transfer timed out; stepping down");
    }
}
