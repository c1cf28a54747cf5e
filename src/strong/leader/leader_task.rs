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
//!   tasks. This requires every member to support that entry.
//! - A task's writes are logged before the next task's start entry, or not at all. Across terms,
//!   openraft checks the term when it appends. Within a term, the proposal queue rejects the writes
//!   of an ended task.
//! - A leader that loses its quorum, transfers leadership or is removed ends its task before a
//!   new leader is elected. Tasks can overlap only if the old leader is paused or its clock is slow,
//!   and their terms then tell them apart.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;

use super::{LeaderService, task_gate::PendingLeaderTransfer};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
    },
    error::Error,
    handle::leadership::{LeaderTaskRun, Leadership},
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::context::liveness::last_quorum_ack,
    transport::protocol_version::FENCING_TOKEN_PROTOCOL,
    types::ids::random_request_id,
};

/// How long after an election to wait for all live members to connect.
const PEER_CONNECT_GRACE: Duration = Duration::from_secs(3);

impl<R: Runtime> LeaderService<R> {
    /// Waits until this node is the leader, and starts a leader task. Returns `None` once the node
    /// has stopped.
    pub(crate) async fn wait_for_leadership(self: &Arc<Self>) -> Option<LeaderTaskRun> {
        self.task_gate.ever_used_leader_tasks.store(true, Ordering::Relaxed);
        let mut metrics = self.ctx.raft.server_metrics();
        // Since when this node has been allowed to run a leader task, or `None` while it is not.
        let mut leader_since = None;
        while self.ctx.ensure_running().is_ok() {
            let now = R::Instant::now();
            let deadline = now + self.ctx.config.request_timeout;
            leader_since = self.leader_task_term().map(|_| leader_since.unwrap_or(now));
            let wait_for_peers =
                leader_since.is_some_and(|leader_since| now < leader_since + PEER_CONNECT_GRACE);
            if let Some(term) = self.leader_task_term()
                && self.barrier.read_barrier(random_request_id::<R>(), deadline).await.is_ok()
            {
                // A caller that is no longer polled must not hold the membership change lock.
                let leadership = self.clone();
                let run = self.ctx.spawner.run(async move {
                    leadership.start_leader_task(term, wait_for_peers, deadline).await
                });
                let run = R::timeout_at(deadline, run).await;
                if self.leader_task_term() == Some(term)
                    && let Ok(Ok(Ok(run))) = run
                {
                    return Some(run);
                }
            }
            // Also poll, because `server_metrics` does not change when a quorum renews the lease.
            drop(R::timeout(self.ctx.config.heartbeat, metrics.changed()).await);
        }
        None
    }

    /// Commits a leader task's start entry, which assigns its fencing token. While some member may
    /// not support that entry, the token is the term, as it is in older builds.
    ///
    /// If `wait_for_peers` is set and some member's build is still unknown, this fails instead of
    /// falling back to the term, so that the caller retries.
    async fn start_leader_task(
        &self,
        term: u64,
        wait_for_peers: bool,
        deadline: R::Instant,
    ) -> Result<LeaderTaskRun, Error> {
        let mut run = LeaderTaskRun::new(term);
        // Fail if writes are fenced because of a split brain. Otherwise make sure that the cluster
        // version is committed, because it must precede all other proposals.
        self.version_gate.check_fence_and_ensure_version(deadline).await?;

        // Hold the lock so that no member with an older build is added after the check.
        let _guard = self.ctx.membership_change_lock.lock().await;
        // A committed start entry proves that all members can decode one.
        let tokens_enabled =
            self.ctx.state.with_cached_summary(|summary| summary.fencing_token)? > 0;
        let all_support = self.ctx.peers_support(FENCING_TOKEN_PROTOCOL);
        if !tokens_enabled && all_support.is_none() && wait_for_peers {
            return Err(Error::Unavailable(
                "the leader task cannot start yet, because the leader does not know \
                 whether every member supports fencing tokens"
                    .into(),
            ));
        }

        let can_log_start = tokens_enabled || all_support == Some(true);
        // Injected bug `TokenRepeated`: skip the start entry, so that a task reuses a fencing
        // token.
        if !can_log_start || bug_injected(Bug::TokenRepeated) {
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
            other => Err(Error::Unknown(format!(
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
