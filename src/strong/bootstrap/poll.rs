//! Polls the founders, and warns of those that keep the cluster from forming.

use std::time::Duration;

use futures_util::future::join_all;

use super::{
    Bootstrap, failure_reason,
    rules::{Founder, Poll},
};
use crate::{
    error::Error,
    runtime::{Instant, Runtime},
    storage::{Peers, format_peers},
    transport::rpc::NodeInfo,
    types::ids::NodeId,
    why::{Cause, warnings::WarningKind},
};

/// How long a founder may be unreachable before this node warns.
const UNREACHABLE_WARN_AFTER: Duration = Duration::from_secs(2);

impl<R: Runtime> Bootstrap<R> {
    /// Asks every founder for its report. Nothing is kept from an earlier round, because a founder
    /// may have restarted since.
    pub(super) async fn poll_founders(&self, waiting_since: R::Instant) -> Poll {
        let reports = self.ctx.cluster_meta.peers.iter().map(async |(node, addr)| {
            if *node == self.ctx.identity.node {
                return (*node, Some(self.local_founder()));
            }

            // Cluster ID 0 only exchanges lists, without asking the peer to commit.
            let response = self.prober.probe_with_identity(*node, addr, 0).await;
            match &response {
                Ok(info) => self.on_founder_response(*node, info),
                // The peer may still be starting.
                Err(_) if waiting_since.elapsed() < UNREACHABLE_WARN_AFTER => {}
                Err(error) => self.warn_founder_unreachable(*node, addr, error),
            }
            (*node, response.ok().map(|info| self.to_founder(&info)))
        });
        join_all(reports).await.into_iter().collect()
    }

    fn local_founder(&self) -> Founder {
        Founder {
            disk_id: self.ctx.identity.disk,
            cluster_id: self.ctx.cluster_meta.cluster_id(),
            has_log: self.is_initialized(),
            has_backup: self.is_restoring(),
            has_same_peers: true,
            is_recovered: false,
        }
    }

    pub(super) fn to_founder(&self, info: &NodeInfo) -> Founder {
        Founder {
            disk_id: info.disk_id,
            cluster_id: info.cluster_id,
            has_log: info.initialized,
            has_backup: info.has_backup,
            has_same_peers: are_same_peers(&info.peers, &self.ctx.cluster_meta.peers),
            is_recovered: info.recovered_from.is_some(),
        }
    }

    /// Updates the warnings about the founder `node`, which has responded with `info`.
    fn on_founder_response(&self, node: NodeId, info: &NodeInfo) {
        self.ctx.warnings.clear(WarningKind::AwaitedFounder(node));
        if !info.initialized {
            if self.check_peer_list(node, &info.peers) {
                self.ctx.warnings.clear(WarningKind::PeerMismatch(node));
            }
            return;
        }

        // The log of the cluster that this node has committed to will arrive shortly. A replica
        // claims its position in any other cluster.
        let is_own_cluster =
            info.cluster_id != 0 && info.cluster_id == self.ctx.cluster_meta.cluster_id();
        if is_own_cluster || self.ctx.replica.is_some() {
            return;
        }

        let id = self.ctx.identity.node;
        let text = match self.peer_list_mismatch(node, &info.peers) {
            _ if info.removed => format!(
                "node {node} is in a cluster that has removed node {id}. If node {id} is no longer \
                 needed, stop it. Otherwise, start it with a new ID, then add it to that cluster"
            ),
            Some(mismatch) => format!(
                "{mismatch}. Node {node} has already formed a cluster without node {id}. If node \
                 {id} should not join, stop it"
            ),
            None => format!(
                "node {node} is already in a cluster, so node {id} is waiting to be added to that \
                 cluster. If node {id} was a member, check that its volume is mounted. If it has \
                 lost its disk, replace it using a new ID"
            ),
        };
        self.ctx.warnings.raise_with_cause(
            WarningKind::PeerMismatch(node),
            Cause::NotAMember,
            text,
        );
    }

    fn warn_founder_unreachable(&self, node: NodeId, addr: &str, error: &Error) {
        let list = if self.ctx.replica.is_some() { "the list of replicas" } else { "`peers`" };
        let text = format!(
            "the cluster cannot form until node {node} at {addr} responds. Start that node, or \
             correct {list}. Cause: {}",
            failure_reason(error)
        );
        self.ctx.warnings.clear(WarningKind::PeerMismatch(node));
        self.ctx.warnings.raise(WarningKind::AwaitedFounder(node), text);
    }

    /// Returns whether the `peers` list of `node` matches, and raises a warning if not.
    pub(super) fn check_peer_list(&self, node: NodeId, remote_peers: &Peers) -> bool {
        let Some(mismatch) = self.peer_list_mismatch(node, remote_peers) else { return true };
        let advice = "To fix this, give all founders the same list, then restart them";
        self.ctx.warnings.raise(WarningKind::PeerMismatch(node), format!("{mismatch}. {advice}"));
        false
    }

    /// Describes how the `peers` list of `node` differs from the local one, if it does.
    pub(super) fn peer_list_mismatch(&self, node: NodeId, remote_peers: &Peers) -> Option<String> {
        let local_peers = &self.ctx.cluster_meta.peers;
        (!are_same_peers(remote_peers, local_peers)).then(|| {
            format!(
                "node {node} has a different `peers` list than this node. Its list is {}, but the \
                 local list is {}",
                format_peers(remote_peers),
                format_peers(local_peers)
            )
        })
    }
}

/// Compares only the IDs, because nodes may reach each other at different addresses. A node with an
/// empty list joins any cluster that lists it.
fn are_same_peers(one: &Peers, other: &Peers) -> bool {
    one.keys().eq(other.keys()) || one.is_empty() || other.is_empty()
}
