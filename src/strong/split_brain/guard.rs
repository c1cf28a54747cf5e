//! Looks for a split brain in incoming messages, and raises the fence if it finds one.
//!
//! The guard is the passive half of split-brain detection, and sends no RPCs. It inspects
//! handshakes, probe responses and notices from the original cluster. Polling the other cluster is
//! the job of `SplitBrainDetector`.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;

use super::{
    fence::{CONTACT_TTL_US, ForeignContact, SplitBrainFence},
    rules::{AccidentalBootstrap, has_forked},
};
use crate::{
    config::replicas::position_of,
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::context::NodeContext,
    transport::{Caller, rpc::NodeInfo},
    types::{ids::INDEX_BUMP, text::format_list},
    why::warnings::WarningKind,
};

/// Raises the split-brain fence when an incoming message shows a conflicting cluster.
pub(crate) struct SplitBrainGuard<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    fence: Arc<SplitBrainFence>,
}

impl<R: Runtime> SplitBrainGuard<R> {
    pub(crate) fn new(ctx: &Arc<NodeContext<R>>, fence: &Arc<SplitBrainFence>) -> Arc<Self> {
        let guard = Self { ctx: ctx.clone(), fence: fence.clone() };
        guard.resume_fence();
        Arc::new(guard)
    }

    /// Raises the fence that was up when this node last stopped, as if the contact had just been
    /// repeated. Otherwise the node would accept writes until the older cluster reconnects.
    fn resume_fence(&self) {
        let Some(from) = self.ctx.cluster_meta.fenced_by() else { return };
        let to = self.ctx.identity.node;
        let contact = ForeignContact { from, to, at_us: self.ctx.uptime.now_us() };
        self.fence.record_direct_contact(contact);
        self.fence.set_read_write_fence(Some(self.sole_founder_reason(contact)));
    }

    /// Records on disk whether this node is a fenced sole founder, if that has changed.
    pub(crate) async fn persist_fence(&self) {
        let contact = self.fence.recent_contact(self.ctx.uptime.now_us());
        let fenced_by = match contact {
            Some(contact) if self.is_single_node() => Some(contact.from),
            _ => None,
        };
        if fenced_by.is_some() == self.ctx.cluster_meta.fenced_by().is_some() {
            return;
        }
        if let Err(error) = self.ctx.cluster_meta.set_fenced_by::<R>(fenced_by).await {
            tracing::debug!(%error, "failed to record the split-brain fence; will retry");
        }
    }

    /// Whether this node formed its cluster alone, and is still its only member.
    fn is_single_node(&self) -> bool {
        self.ctx.cluster_meta.is_sole_founder() && self.ctx.membership().nodes().count() == 1
    }

    /// Whether this replica listed only itself when it formed its cluster, and is still alone. It
    /// then has the ID 1, whichever position it had before it lost its disk.
    fn is_lone_replica(&self) -> bool {
        self.ctx.replica.is_some()
            && self.ctx.cluster_meta.is_sole_founder()
            && self.ctx.membership().nodes().count() <= 1
    }

    /// Handles a handshake from a peer that expected the member `expected` at this address.
    ///
    /// An earlier ID of this replica's position is as much evidence as an earlier disk. Only a
    /// replica with its first ID can have bootstrapped a cluster. The others are healing, so the
    /// caller belongs to the cluster that they will join.
    ///
    /// Any other ID counts only against a lone replica, or a reused address would fence an ordinary
    /// first start.
    pub(crate) fn on_node_id_mismatch(&self, caller: Caller, expected: u64) {
        if self.ctx.replica.is_some()
            && caller.knows_disk
            && (position_of(expected) == self.ctx.identity.node || self.is_lone_replica())
        {
            self.on_disk_id_mismatch(caller);
        }
    }

    /// Handles a handshake from a peer that expected this node ID on a different disk.
    ///
    /// If the peer belongs to another cluster, this node has probably lost its disk and
    /// bootstrapped an empty cluster while the real one still exists. This may fence writes, and
    /// all reads except local ones.
    pub(crate) fn on_disk_id_mismatch(&self, caller: Caller) {
        let node_id = self.ctx.identity.node;
        let cluster_id = self.ctx.cluster_meta.cluster_id();
        // Injected bug `WipedNodeServesAlone`: ignore the evidence that this node has lost its data.
        if let Some(from) = caller.node
            && caller.handshake_info.cluster != cluster_id
            && (from != node_id || self.is_lone_replica())
            && !bug_injected(Bug::WipedNodeServesAlone)
        {
            self.fence.record_direct_contact(ForeignContact {
                from,
                to: node_id,
                at_us: self.ctx.uptime.now_us(),
            });
            self.update_bootstrap_fence();
        }
    }

    /// Raises or lifts the read-write fence for a cluster that was bootstrapped by accident on
    /// empty disks, depending on recent contacts from an older cluster. Returns whether it raised a
    /// warning.
    pub(crate) fn update_bootstrap_fence(&self) -> bool {
        let node_id = self.ctx.identity.node;
        let now_us = self.ctx.uptime.now_us();
        let membership = self.ctx.membership();
        // Ignore contacts unless this node is a member. Until then it serves nothing anyway, and
        // the bootstrap raises its own warnings. The membership is also empty for a moment after a
        // restart, which must not lift a resumed fence.
        if membership.get_node(&node_id).is_none() {
            return false;
        }
        let Some(contact) = self.fence.recent_contact(now_us) else {
            self.fence.set_read_write_fence(None);
            return false;
        };

        let bootstrap = AccidentalBootstrap {
            is_restored: self.is_restored_or_recovered(),
            is_single_node: self.is_single_node(),
            // The first write commits a cluster version, so a version shows that the cluster has
            // been written to. A node that was added after the bootstrap may not have applied that
            // entry yet, so it assumes that the cluster is in use.
            is_in_use: !self.ctx.cluster_meta.is_founding_member()
                || self.ctx.state.version().is_some() && !self.fence.is_new_cluster(now_us),
        };

        let from = contact.from;
        let evidence = describe_contact(contact);
        let text = match (bootstrap.must_fence(), bootstrap.is_single_node) {
            (true, true) => self.sole_founder_reason(contact),
            (true, false) => {
                let members = format_list(membership.nodes().map(|(node, _)| node));
                format!(
                    "{evidence}. Unless that cluster is unrelated and is calling a reused address, \
                     the cluster of node {node_id} has formed on empty disks, and node {from} has \
                     the data. Stop that cluster (nodes {members}), and mount its old volumes. If \
                     they are lost, recover from node {from} as described in docs/recovery.md. To \
                     keep the empty cluster instead, stop node {from}"
                )
            }
            (false, _) => {
                format!(
                    "{evidence}. Node {from} may be calling a reused address, which is harmless. \
                     Otherwise, it is probably a decommissioned machine. The local cluster remains \
                     available. If node {from} was force-recovered, it may have writes that this \
                     cluster lacks. Stop node {from} of the second cluster, unless that cluster is \
                     in use or you need its data"
                )
            }
        };

        self.fence.set_read_write_fence(bootstrap.must_fence().then(|| text.clone()));
        self.ctx.warnings.raise(WarningKind::SplitBrain, text);
        true
    }

    /// Handles a notice that cluster `cluster_id` is still serving. `member` and `disk_id` identify
    /// a node of the fork that the notice is meant for.
    ///
    /// If this node's cluster is a fork of the sender's, fences writes and returns `true`.
    pub(crate) fn handle_split_brain_notice(
        &self,
        cluster_id: u64,
        member: u64,
        disk_id: u64,
    ) -> bool {
        let has_member =
            self.ctx.membership().get_node(&member).is_some_and(|known| known.disk == disk_id);
        let is_fork = has_member && cluster_id != self.ctx.cluster_meta.cluster_id();
        if is_fork {
            self.fence.record_original_serving(self.ctx.uptime.now_us());
            self.fence_writes_and_warn(
                "the local cluster was force-recovered, but its original cluster reports that it is \
                 still serving",
            );
        }
        is_fork
    }

    /// Only a restore or a forced recovery makes the log index jump this far.
    fn is_restored_or_recovered(&self) -> bool {
        self.ctx.raft.metrics().borrow_watched().last_log_index >= Some(INDEX_BUMP)
    }

    /// Rejects writes, and raises a warning that quotes `evidence`.
    pub(crate) fn fence_writes_and_warn(&self, evidence: &str) {
        let text = format!(
            "split brain: {evidence}. The local cluster is rejecting writes. Decide which of the \
             two clusters to keep, and stop the other"
        );
        self.ctx.warnings.raise(WarningKind::SplitBrain, text.clone());
        self.fence.fence_writes(text, self.ctx.uptime.now_us());
    }

    /// Records the split-brain evidence in a probe response, and raises a fence if that evidence
    /// calls for one. Also persists the original cluster's ID and members, if this node learns of
    /// them here.
    pub(crate) async fn update_split_brain_evidence(&self, node: u64, probe: &NodeInfo) {
        let cluster_id = self.ctx.cluster_meta.cluster_id();

        // Members that joined after the recovery learn about the original cluster here.
        if let Some(original) = &probe.recovered_from
            && probe.cluster_id == cluster_id
            && self.ctx.cluster_meta.previous_cluster().is_none()
            && let Err(error) =
                self.ctx.cluster_meta.set_previous_cluster::<R>(original.clone()).await
        {
            tracing::debug!(
                error = error.message_without_outcome(),
                "failed to record the members from before the forced recovery"
            );
        }

        // A peer in this cluster was contacted by an older cluster. Record that as indirect
        // evidence.
        if let Some(from) = probe.disk_mismatch_from
            && cluster_id != 0
            && probe.cluster_id == cluster_id
        {
            self.fence.record_reported_contact(ForeignContact {
                from,
                to: node,
                at_us: self.ctx.uptime.now_us(),
            });
            self.update_bootstrap_fence();
        }

        // Trust a peer's report: the leader may be the one member that cannot reach the original.
        // Injected bug `RivalKeptQuiet`: ignore the peer's report that the original (the rival) is
        // serving.
        if probe.split_brain && probe.cluster_id == cluster_id && !bug_injected(Bug::RivalKeptQuiet)
        {
            self.fence_writes_and_warn(&format!(
                "the local cluster was force-recovered, but node {node} reports that the original \
                 cluster is still serving"
            ));
        }

        let member = self.ctx.membership().get_node(&node).cloned();
        let is_member = member.as_ref().is_some_and(|member| member.disk == probe.disk_id);
        if is_member && probe.cluster_id == cluster_id {
            self.fence.record_member_seen(node);
        }

        if member.is_some_and(|member| has_forked(cluster_id, &member, probe)) {
            self.fence.forked_members().insert(node)
        } else {
            self.fence.forked_members().remove(&node)
        };
    }

    /// Explains why `contact` has fenced this single-node cluster, and what to do.
    fn sole_founder_reason(&self, contact: ForeignContact) -> String {
        let node_id = self.ctx.identity.node;
        // A lone replica has the ID 1, which a healthy member of the other cluster may have too.
        let node = match &self.ctx.replica {
            Some(replica) => format!("node {node_id} at {}", replica.settings.addr),
            None => format!("node {node_id}"),
        };
        format!(
            "either an unrelated cluster is calling a reused address, or {node} has lost its data \
             and formed a cluster of its own: {}. If the address was reused, keep this node's data, \
             and start the other cluster's missing member or block its calls. Otherwise, stop \
             {node}, move its directory aside, and replace it with a node that has an empty data \
             directory, a new ID and no `peers`, or with a replica that has the whole list. To keep \
             the new cluster of {node} instead, as after a deliberate restore, stop node {} and the \
             rest of the other cluster. Node {node_id} serves again once it has run for {} s \
             without contact from them",
            describe_contact(contact),
            contact.from,
            CONTACT_TTL_US / 1_000_000
        )
    }
}

fn describe_contact(ForeignContact { from, to, .. }: ForeignContact) -> String {
    format!(
        "node {from} belongs to a second cluster with the same name, and expects a different data \
         directory at the address of this cluster's node {to}"
    )
}
