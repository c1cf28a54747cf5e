//! The sending side of the probe RPC, which asks a node for its identity, versions and progress.
//!
//! Every response also updates the estimate of the peer's wall clock, the split-brain evidence, and
//! the peer's applied index and schema, whatever the purpose of the probe. Any probe can therefore
//! make this node reject requests because of a split brain.

use std::sync::Arc;

use super::{
    context::NodeContext, raft::types::to_peer, schemas::SchemaChecker,
    split_brain::guard::SplitBrainGuard,
};
use crate::{
    error::Error,
    runtime::Runtime,
    status::strong::Member,
    transport::{
        Lane, Peer, Transport, cluster_ids_compatible,
        rpc::{self, NodeInfo, ProbeRequest, Rpc},
    },
    why::warnings::WarningKind,
};

/// Sends probes, and records what each response reveals about the peer.
pub(crate) struct Prober<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    split_brain_guard: Arc<SplitBrainGuard<R>>,
    schema_checker: Arc<SchemaChecker<R>>,
}

impl<R: Runtime> Prober<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        split_brain_guard: &Arc<SplitBrainGuard<R>>,
        schema_checker: &Arc<SchemaChecker<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            split_brain_guard: split_brain_guard.clone(),
            schema_checker: schema_checker.clone(),
        })
    }

    /// Asks a member to describe itself. Fails if another node with its ID responds at its address.
    pub(super) async fn probe_member(
        &self,
        node_id: u64,
        member: &Member,
    ) -> Result<NodeInfo, Error> {
        let probe = self.probe_node(node_id, &member.addr).await?;
        if !self.is_from(member, &probe) {
            return Err(Error::unavailable(format!(
                "node {node_id} at {} has another data directory, or belongs to another cluster",
                member.addr
            )));
        }
        Ok(probe)
    }

    fn is_from(&self, member: &Member, probe: &NodeInfo) -> bool {
        member.disk == probe.disk_id
            && cluster_ids_compatible(probe.cluster_id, self.ctx.cluster_meta.cluster_id())
    }

    /// Asks whichever node has `node_id` at `addr` to describe itself. It may be empty, or belong to
    /// another cluster, so use [`probe_member`](Self::probe_member) to trust the response.
    pub(super) async fn probe_node(&self, node_id: u64, addr: &str) -> Result<NodeInfo, Error> {
        self.send_probe(node_id, addr, rpc::Probe(None)).await
    }

    /// Probes a node, sending this node's ID and `peers` list. A non-zero `cluster_id` asks it to
    /// commit to bootstrapping that cluster.
    pub(super) async fn probe_with_identity(
        &self,
        node_id: u64,
        addr: &str,
        cluster_id: u64,
    ) -> Result<NodeInfo, Error> {
        self.send_probe(node_id, addr, rpc::Probe(Some(self.probe_request(cluster_id)))).await
    }

    /// Builds the body of a probe that identifies this node. `cluster_id` is 0 except in a request
    /// to commit to a bootstrap.
    pub(super) fn probe_request(&self, cluster_id: u64) -> ProbeRequest {
        ProbeRequest {
            node_id: self.ctx.identity.node,
            disk_id: self.ctx.identity.disk,
            cluster_id,
            peers: self.ctx.cluster_meta.peers.clone(),
            addr: None,
        }
    }

    /// Sends a probe, and feeds the response to the cluster clock, split-brain detection and
    /// version tracking.
    pub(super) async fn send_probe(
        &self,
        node_id: u64,
        addr: &str,
        request: rpc::Probe,
    ) -> Result<NodeInfo, Error> {
        let peer = Peer { addr: addr.to_owned(), node: Some(node_id), disk: None };
        let timeout = self.ctx.config.append_timeout;
        // The highest commit index that this node has seen, which may be beyond the end of its log.
        let committed = self.ctx.log_indexes().committed.max(self.ctx.stats.lag.commit_index());
        let sent_us = self.ctx.uptime.now_us();
        let reply = request.call(&*self.ctx.transport, &peer, Lane::Control, timeout).await;
        let probe = reply.map_err(|e| Error::unavailable(e.to_string()))??;

        // A node that only shares a member's ID must not speak for that member.
        let is_impostor =
            self.ctx.membership().get_node(&node_id).is_some_and(|it| !self.is_from(it, &probe));
        if !is_impostor && let Some(wall_ms) = probe.wall_time_ms {
            self.ctx.clock.record_sample(node_id, wall_ms, sent_us, self.ctx.uptime.now_us());
        }
        self.on_member_response(node_id, &probe, committed);
        self.split_brain_guard.update_split_brain_evidence(node_id, &probe).await;
        if !is_impostor {
            self.schema_checker.record_peer_app_version(node_id, probe.app_version);
            self.schema_checker.update_peer_schema(node_id, addr, &probe).await;
        }
        Ok(probe)
    }

    /// Records how far a member's applied index lags behind `committed`, our commit index when the
    /// probe was sent, and keeps the connections to the member open. Ignores a node that belongs to
    /// another cluster or has lost its disk.
    fn on_member_response(&self, node_id: u64, probe: &NodeInfo, committed: u64) {
        let membership = self.ctx.membership();
        let progress = &self.ctx.stats.apply_progress;
        progress.retain_peers(|node| membership.get_node(&node).is_some());
        if node_id != self.ctx.identity.node
            && let Some(member) = membership.get_node(&node_id)
            && self.is_from(member, probe)
        {
            self.ctx.forget_occupant(node_id);
            let voter_sets = membership.get_joint_config();
            self.ctx.compaction.disk_quota.record(node_id, probe.disk_room, voter_sets);
            let applied = probe.applied.map_or(0, |id| id.index);
            progress.record_peer(node_id, applied, committed, self.ctx.uptime.now_us());
            if probe.is_ready && applied >= committed {
                // The member is back on its own volume, which nobody must be told to discard.
                self.ctx.warnings.clear(WarningKind::LostEntries(node_id));
            }

            // A new connection takes up to three round trips, and a leader change would open three
            // in a row: for the votes, for the entries and for forwarded requests.
            let peer = to_peer(node_id, member);
            self.ctx.transport.preconnect(&peer, Lane::Client);
            if self.ctx.is_voter(node_id) && self.ctx.is_voter(self.ctx.identity.node) {
                self.ctx.transport.preconnect(&peer, Lane::Control);
                self.ctx.transport.preconnect(&peer, Lane::Log);
            }
        }
    }
}
