//! Leadership transfers, on request and before a shutdown.
//!
//! No node accepts writes during a transfer, so the leader first checks that the target can take
//! over. It also ends its leader tasks (`Node::while_leading`), because the new leader does not
//! wait for the old leader's lease to expire.

use std::{cmp::Reverse, pin::pin, time::Duration};

use futures_util::future::{Either, select};
use openraft::async_runtime::watch::WatchReceiver;

use super::LeaderService;
use crate::{
    error::{Error, ErrorCode},
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::{
        context::{cluster_view::Leader, liveness::leader_timeout},
        raft::{errors, types::to_peer},
    },
    types::ids::NodeId,
};

impl<R: Runtime> LeaderService<R> {
    /// Transfers leadership to node `to`. No node accepts writes during a transfer, so this first
    /// checks that the target can take over.
    pub(crate) async fn transfer_leader(&self, to: u64, deadline: R::Instant) -> Result<(), Error> {
        if to == self.ctx.identity.node {
            return Ok(());
        }
        self.check_transfer_target(to, leader_timeout(&self.ctx.config)).await?;
        // Injected bug `IgnoreApplyBacklog`: accept a target with any backlog.
        if !bug_injected(Bug::IgnoreApplyBacklog) {
            self.check_apply_backlog(to).await?;
        }
        self.check_two_way_quorum_of(to).await?;
        self.run_transfer(to, deadline).await
    }

    /// Waits briefly for `node` to apply as much as this leader has, and fails if it does not. As
    /// the new leader, it could not respond to any write until it had worked off its backlog.
    async fn check_apply_backlog(&self, node: NodeId) -> Result<(), Error> {
        let Some(member) = self.ctx.voter(node) else {
            return Err(Error::invalid(format!("node {node} is not a voter")));
        };
        let required = self.ctx.log_indexes().applied;
        let deadline = R::Instant::now() + leader_timeout(&self.ctx.config);
        loop {
            let reason = match self.prober.probe_member(node, &member).await {
                Ok(info) => match required.saturating_sub(info.applied.map_or(0, |id| id.index)) {
                    0 => return Ok(()),
                    lag => format!(
                        "node {node} has an apply backlog of {lag} log entries. Wait until it has \
                         caught up, or choose another voter"
                    ),
                },
                Err(error) => {
                    format!("cannot get the applied index of node {node}: {}", error.to_coded())
                }
            };
            if !self.ctx.back_off(deadline).await {
                return Err(Error::refused(ErrorCode::NotNow, reason));
            }
        }
    }

    /// Starts a transfer, and waits until node `to` is the leader.
    async fn run_transfer(&self, to: u64, deadline: R::Instant) -> Result<(), Error> {
        // Injected bug `TransferForgotten`: never start the transfer.
        if !bug_injected(Bug::TransferForgotten) {
            let transfer = self.end_leader_tasks().await;
            self.ctx
                .raft
                .trigger()
                .transfer_leader(to)
                .await
                .map_err(|e| self.ctx.raft_stopped(&e))?;
            transfer.mark_started();
        }

        let observed_locally = async {
            let mut metrics = self.ctx.raft.metrics();
            loop {
                match metrics.borrow_watched().current_leader {
                    Some(leader) if leader == to => return Ok(()),
                    Some(leader) if leader != self.ctx.identity.node => {
                        let reason =
                            format!("node {leader} became the leader instead of node {to}");
                        return Err(Error::unknown(reason));
                    }
                    Some(_) | None => {}
                }
                metrics
                    .changed()
                    .await
                    .map_err(|_closed| Error::Stopped(errors::SHUT_DOWN.into()))?;
            }
        };

        match R::timeout_at(
            deadline,
            select(pin!(observed_locally), pin!(self.poll_until_leader(to))),
        )
        .await
        {
            Ok(Either::Left((result, _))) => result,
            Ok(Either::Right(_)) => Ok(()),
            Err(_elapsed) => {
                tracing::warn!(to, "the leadership transfer timed out");
                Err(Error::unknown(format!("timed out waiting for node {to} to become the leader")))
            }
        }
    }

    /// Polls `node_id` until it reports that it is the leader. The local metrics show a new leader
    /// only after this node has persisted its vote, and its disk may be stalled.
    async fn poll_until_leader(&self, node_id: NodeId) {
        loop {
            R::sleep(self.ctx.config.heartbeat).await;
            let Some(member) = self.ctx.membership().get_node(&node_id).cloned() else { continue };
            if let Ok(Some(status)) = self.ctx.fetch_status(node_id, &member).await
                && status.leader == Some(node_id)
            {
                return;
            }
        }
    }

    /// Checks that `node` is a reachable voter that has this leader's current log, or gets it
    /// within `timeout`. The committed entries are not enough: a target campaigns only once it has
    /// the whole log, and until then the leader serves neither writes nor reads.
    async fn check_transfer_target(&self, node: NodeId, timeout: Duration) -> Result<(), Error> {
        let Some(member) = self.ctx.voter(node) else {
            return Err(Error::invalid(format!("node {node} is not a voter")));
        };

        let deadline = R::Instant::now() + timeout;
        let mut metrics = self.ctx.raft.metrics();
        let last_index = metrics.borrow_watched().last_log_index;

        let peer = to_peer(node, &member);
        let rtt =
            R::timeout(self.ctx.config.election_timeout.start, self.ctx.measure_rtt(&peer)).await;
        let rtt =
            rtt.map_or_else(|_elapsed| Err("no response".into()), |rtt| rtt.map_err(|e| e.text));
        if let Err(reason) = rtt {
            let addr = member.addr;
            return Err(Error::refused(
                ErrorCode::NotNow,
                format!("cannot reach node {node} at {addr}: {reason}"),
            ));
        }

        loop {
            let matched = {
                let metrics = metrics.borrow_watched();
                let matched = metrics.replication.as_ref().and_then(|all| all.get(&node).copied());
                matched.flatten().map(|id| id.index)
            };
            if matched >= last_index {
                return Ok(());
            }

            if !matches!(R::timeout_at(deadline, metrics.changed()).await, Ok(Ok(()))) {
                let next_index = |index: Option<u64>| index.map_or(0, |index| index + 1);
                let lag = next_index(last_index).saturating_sub(next_index(matched));
                return Err(Error::refused(
                    ErrorCode::NotNow,
                    match matched {
                        Some(_) => format!(
                            "node {node} still lacks {lag} log entries. Wait until it has caught \
                             up, or choose another voter. If no voter catches up, run `sixbells why`"
                        ),
                        None => format!(
                            "node {node} still lacks log entries: it has not acknowledged any \
                             from this leader"
                        ),
                    },
                ));
            }
        }
    }

    /// Transfers leadership to the most up-to-date voter that can take over, before a shutdown.
    /// A voter with an apply backlog is the last choice, but is still better than no leader.
    pub(crate) async fn transfer_leader_before_shutdown(&self) {
        let deadline = R::Instant::now() + self.ctx.config.election_timeout.end;

        // The best target goes last, because targets are popped from the end.
        let mut targets: Vec<NodeId> = {
            let metrics = self.ctx.raft.metrics();
            let metrics = metrics.borrow_watched();
            let mut voters: Vec<NodeId> = metrics.membership_config.voter_ids().collect();
            voters.sort_by_key(|node| {
                metrics.replication.as_ref().and_then(|all| all.get(node).copied().flatten())
            });
            voters
        };
        targets.retain(|node| *node != self.ctx.identity.node);

        // Injected bug `IgnoreApplyBacklog`: choose by the log alone.
        if !bug_injected(Bug::IgnoreApplyBacklog) {
            let peers = self.ctx.apply_lag().peers;
            // The sort is stable, so the log still decides between voters without a backlog.
            targets.sort_by_key(|node| {
                Reverse(peers.get(node).map_or(Duration::ZERO, |peer| peer.delay))
            });
        }

        while let (Leader::Local, Some(to)) = (self.ctx.leader(), targets.pop()) {
            let transfer = async {
                self.check_transfer_target(to, self.ctx.config.election_timeout.start).await?;
                self.run_transfer(to, deadline).await
            };
            match transfer.await {
                Err(error @ Error::Refused(_)) if R::Instant::now() < deadline => {
                    tracing::debug!(
                        error = error.message_without_outcome(),
                        "leadership transfer rejected; trying another voter"
                    );
                }
                Err(error) => {
                    return tracing::info!(
                        error = error.message_without_outcome(),
                        "shutting down without transferring leadership"
                    );
                }
                Ok(()) => return,
            }
        }
    }
}
