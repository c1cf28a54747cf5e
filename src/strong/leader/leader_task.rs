//! Leader tasks: application work that must run on one member at a time.
//!
//! `Node::while_leading` runs the task. This module decides when it starts and ends, and rejects
//! its writes once it has ended. Each run of a task is a [`LeaderTaskRun`]: a term and a fencing
//! token.
//!
//! # Invariants
//!
//! - A task starts after a read barrier, so a majority has confirmed the leader, and the state
//!   includes everything that earlier leaders committed.
//! - Each task starts with a log entry, which gives it a higher fencing token than all earlier
//!   tasks.
//! - A task's writes are logged before the next task's start entry, or not at all. Across terms,
//!   openraft checks the term when it appends. Within a term, the proposal queue rejects the writes
//!   of an ended task.
//! - A leader that loses its quorum, transfers leadership or is removed ends its task before a
//!   new leader is elected. Tasks can overlap only if the old leader is paused, its clock is slow,
//!   or its election timeout is longer than its followers'. Their terms then tell them apart.

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;

use super::{LeaderService, task_gate::PendingLeaderTransfer};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
    },
    error::Error,
    handle::leadership_backend::{LeaderTaskRun, Leadership},
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::context::liveness::last_quorum_ack,
    types::ids::random_request_id,
};

impl<R: Runtime> LeaderService<R> {
    /// Waits until this node is the leader, and starts a leader task. Returns `None` once the node
    /// has stopped.
    pub(crate) async fn wait_for_leadership(&self) -> Option<LeaderTaskRun> {
        self.task_gate.ever_used_leader_tasks.store(true, Ordering::Relaxed);
        let mut metrics = self.ctx.raft.server_metrics();
        while self.ctx.ensure_running().is_ok() {
            let deadline = R::Instant::now() + self.ctx.config.request_timeout;
            if let Some(term) = self.leader_task_term()
                && self.barrier.read_barrier(random_request_id::<R>(), deadline).await.is_ok()
            {
                let run = R::timeout_at(deadline, self.start_leader_task(term, deadline)).await;
                if self.leader_task_term() == Some(term)
                    && let Ok(Ok(run)) = run
                {
                    return Some(run);
                }
            }
            // Also poll, because `server_metrics` does not change when a quorum renews the lease.
            drop(R::timeout(self.ctx.config.heartbeat, metrics.changed()).await);
        }
        None
    }

    /// Commits a leader task's start entry, which assigns its fencing token.
    async fn start_leader_task(
        &self,
        term: u64,
        deadline: R::Instant,
    ) -> Result<LeaderTaskRun, Error> {
        let mut run = LeaderTaskRun::new(term);
        // Fail if writes are fenced because of a split brain. Otherwise make sure that the cluster
        // version is committed, because it must precede all other proposals.
        self.version_gate.check_fence_and_ensure_version(deadline).await?;

        // Injected bug `TokenRepeated`: skip the start entry, so that a task reuses a fencing
        // token.
        if bug_injected(Bug::TokenRepeated) {
            // `LeaderTaskRun::new` has set the token to the term.
            return Ok(run);
        }

        let proposal =
            Proposal::new(random_request_id::<R>(), ProposalKind::StartLeaderTask { term }, &[]);
        let result = self.proposals.submit_leader_task_start(
            proposal,
            &run.term_guard(),
            self.ctx.uptime.now_us(),
        );
        let (_log_id, mut outcomes) = self.ctx.result_or_stopped(result.await)?;

        // The start entry has one outcome. `Opened` carries the number that an entry was assigned:
        // the ID of a new session or, as here, the fencing token of a new leader task.
        match outcomes.pop() {
            Some(Outcome::Opened(token)) => {
                run.fencing_token = token;
                Ok(run)
            }
            other => Err(Error::unknown(format!(
                "internal error: starting a leader task returned the wrong kind of response \
                 ({other:?})"
            ))),
        }
    }

    /// Ends the leader tasks before a leadership transfer, because the new leader does not wait for
    /// this node's lease to expire.
    pub(super) async fn end_leader_tasks(&self) -> PendingLeaderTransfer<'_> {
        let term = self.ctx.raft.metrics().borrow_watched().current_term;
        let is_leader = self.ctx.live_leader() == Some(self.ctx.identity.node);
        // Only a leader has tasks to block. Passing term 0 blocks none.
        let transfer = self.task_gate.block_leader_tasks(if is_leader { term } else { 0 });
        if self.task_gate.ever_used_leader_tasks.load(Ordering::Relaxed) {
            // Tasks poll every half heartbeat, so each gets two chances to notice.
            R::sleep(self.ctx.config.heartbeat).await;
        }
        transfer
    }

    /// The current term, if a leader task may run in it: this node is the leader and a voter,
    /// its lease is valid, and no leadership transfer is pending or has started in this term.
    pub(crate) fn leader_task_term(&self) -> Option<u64> {
        let metrics = self.ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        // openraft uses the maximum election timeout as the leader's lease: a follower votes for no
        // other node until that long after the leader's last message. Subtract half a heartbeat,
        // the interval at which a running task checks the lease, so that the task ends in time.
        let lease = self.ctx.config.election_timeout.end - self.ctx.config.heartbeat / 2;
        let cutoff = R::Instant::now() - lease;
        // A leader whose removal is committed transfers leadership from within openraft, which
        // bypasses the task gate. Its removal shows in the membership before that.
        let node_id = self.ctx.identity.node;
        let has_lease = metrics.current_leader == Some(node_id)
            && metrics.membership_config.voter_ids().any(|voter| voter == node_id)
            && self.task_gate.allows_leader_task(metrics.current_term)
            && last_quorum_ack(&metrics).is_some_and(|acked| acked > cutoff);
        has_lease.then_some(metrics.current_term)
    }

    /// Waits until the leader or term differs from `last`. Returns `None` once the node has
    /// stopped.
    pub(crate) async fn wait_for_leadership_change(
        &self,
        last: Option<Leadership>,
    ) -> Option<Leadership> {
        let mut server_metrics = self.ctx.raft.server_metrics();
        while self.ctx.ensure_running().is_ok() {
            let current = {
                let metrics = self.ctx.raft.metrics();
                let metrics = metrics.borrow_watched();
                Leadership {
                    term: metrics.current_term,
                    leader: self.ctx.liveness.live_leader(&metrics),
                }
            };
            if last != Some(current) {
                return Some(current);
            }
            drop(R::timeout(self.ctx.config.heartbeat, server_metrics.changed()).await);
        }
        None
    }
}
