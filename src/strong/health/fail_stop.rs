//! Fail-stop: how a node takes itself out of the cluster after a fatal error or its removal.
//!
//! [`Lifecycle::fail_stop`] neither exits the process nor changes data on disk.
//!
//! # Invariants
//!
//! - A stopped node rejects every request with the reason. It neither votes nor acknowledges
//!   entries.
//! - The reason is logged, shown in `Status::fault` and returned by `Node::stopped`.
//! - `Node::stopped` returns only after the peers have had time to learn the reason, so that `why`
//!   can report it once the process is gone.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use openraft::errors::RaftError;

use crate::{
    error::{CodedError, Error, panic::task_panicked},
    runtime::{self, Runtime, supervisor::log_without_panic},
    state_checks::state_hash::StateHashes,
    strong::{
        backpressure::proposal_queue::ProposalQueue,
        context::{NodeContext, liveness::leader_timeout},
        probe::Prober,
        raft::{errors, types::TypeConfig},
        split_brain::{
            fence::SplitBrainFence,
            rules::{self, RemovalClaim, RemovalVerdict},
        },
    },
    transport::Transport,
};

/// The minimum time for which a stopped node keeps responding with its stop reason.
const LINGER_MIN: Duration = Duration::from_secs(1);

/// Takes the node out of service: on shutdown, after a fatal error, or after its removal.
pub(crate) struct Lifecycle<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prober: Arc<Prober<R>>,
    fence: Arc<SplitBrainFence>,
    proposals: Arc<ProposalQueue>,
    state_hashes: Arc<StateHashes>,
}

impl<R: Runtime> Lifecycle<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        prober: &Arc<Prober<R>>,
        fence: &Arc<SplitBrainFence>,
        proposals: &Arc<ProposalQueue>,
        state_hashes: &Arc<StateHashes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            prober: prober.clone(),
            fence: fence.clone(),
            proposals: proposals.clone(),
            state_hashes: state_hashes.clone(),
        })
    }

    /// Stops this node permanently, unless it has already failed.
    pub(crate) fn fail_stop(self: &Arc<Self>, reason: CodedError) {
        if self.ctx.state.fault().is_none() {
            self.begin_fail_stop(reason);
        }
    }

    /// Makes a panic in a supervised task stop this node.
    pub(crate) fn stop_on_task_panic(self: &Arc<Self>) {
        let lifecycle = Arc::downgrade(self);
        self.ctx.state.supervisor.on_panic(move || {
            // A failed table read also panics, but has a more specific reason.
            if let Some(lifecycle) = lifecycle.upgrade()
                && !lifecycle.ctx.is_closed()
                && !lifecycle.stop_if_tables_failed()
            {
                lifecycle.fail_stop(task_panicked());
            }
        });
    }

    /// Stops this node if the tables have had a fatal error, and returns whether they have. This
    /// catches failed reads in queries and state hashing, which do not go through Raft.
    pub(crate) fn stop_if_tables_failed(self: &Arc<Self>) -> bool {
        self.ctx
            .state
            .checkpointer
            .fatal_error()
            .map(|reason| self.begin_fail_stop(reason))
            .is_some()
    }

    /// Returns the error that tells a peer why Raft has stopped on this node.
    pub(crate) fn raft_stopped(&self, error: RaftError<TypeConfig<R>>) -> Error {
        self.ctx.raft_stopped(&errors::into_fatal(error))
    }

    /// Records the fault, then stops Raft and closes the node in the background.
    fn begin_fail_stop(self: &Arc<Self>, reason: CodedError) {
        log_without_panic(|| {
            tracing::error!(node = self.ctx.identity.node, reason = reason.text, "stopped");
        });
        self.ctx.state.fail(reason);
        let lifecycle = self.clone();
        runtime::spawn::<R>(async move {
            // Stop Raft first, so that it sends no more RPCs while the transport keeps responding.
            if let Err(error) = lifecycle.ctx.raft.shutdown().await {
                log_without_panic(|| tracing::warn!(%error, "Raft did not shut down cleanly"));
            }
            lifecycle.linger_for_peers().await;
            lifecycle.close();
        });
    }

    /// Waits long enough for the peers to contact this node and learn why it stopped. If it was the
    /// leader, they must first elect a new one.
    pub(crate) async fn linger_for_peers(&self) {
        R::sleep(LINGER_MIN.max(leader_timeout(&self.ctx.config) * 3 / 2)).await;
    }

    /// Stops this node if it was removed.
    ///
    /// A removed member may never receive the entry that removes it. So just after startup, and
    /// whenever it has no leader, the node also asks its peers.
    pub(crate) async fn stop_if_removed(self: &Arc<Self>, just_started: bool) {
        let node_id = self.ctx.identity.node;
        let mut removed = self.ctx.was_removed(node_id).unwrap_or(false);
        let has_leader = self.ctx.live_leader().is_some();
        if has_leader {
            // A node that has had a leader since startup ignores a fork's claim that it is removed.
            self.fence.record_leader_seen(self.ctx.uptime.now_us());
        }

        if !removed && (just_started || !has_leader) {
            let membership = self.ctx.membership();
            let peers = membership.nodes().filter(|(node, _)| **node != node_id);
            let probes = peers.map(|(node, member)| async {
                let addr = self.ctx.transport.resolve(*node, &member.addr);
                let no_bootstrap = 0;
                let info = self.prober.probe_with_identity(*node, &addr, no_bootstrap).await.ok();
                // The address may now belong to an unrelated cluster that has removed the same ID.
                let info = info.filter(|info| info.disk_id == member.disk)?;
                Some((*node, RemovalClaim { cluster_id: info.cluster_id, removed: info.removed }))
            });
            let claims = join_all(probes).await.into_iter().flatten().collect();

            let voters = membership.get_joint_config();
            let cluster_id = self.ctx.cluster_meta.cluster_id();
            removed = match rules::removal_verdict(node_id, cluster_id, voters, has_leader, &claims)
            {
                RemovalVerdict::NotRemoved => false,
                RemovalVerdict::ByOwnCluster => true,
                // A fork considers every other member removed. Believe it only after a grace
                // period, because the rest of this cluster may still be starting.
                RemovalVerdict::ByFork => self.fence.accept_removal_claim(self.ctx.uptime.now_us()),
            };
        }

        if removed {
            self.fail_stop(self.ctx.removal_reason());
        }
    }

    /// Returns the stop reason, as an error for a peer, if this node has failed.
    pub(crate) fn ensure_not_failed(&self) -> Result<(), Error> {
        self.ctx.state.fault().map_or(Ok(()), |reason| Err(self.ctx.stopped_error(reason)))
    }

    /// Stops serving requests and signals the background tasks to exit. Does not wait for them.
    pub(crate) fn close(&self) {
        self.ctx.closing.store(true, Ordering::Relaxed);
        self.ctx.transport.close();
        self.state_hashes.wake();
        self.proposals.close();
        self.ctx.compaction.wake();
        self.ctx.liveness.shut_down();
        self.ctx.state.watches.close();
        self.ctx.schemas.stop();
    }
}
