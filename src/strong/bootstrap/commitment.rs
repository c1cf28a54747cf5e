//! Changes the cluster ID of a node without a log: by a commitment, its release, or a leader that
//! adds the node.

use futures_util::future::join_all;

use super::{
    Bootstrap,
    rules::{self, Coordination},
};
use crate::{
    error::Error,
    runtime::Runtime,
    storage::{Peers, format_peers},
    strong::split_brain::identify::identify,
    transport::rpc::{NodeInfo, ProbeRequest},
    types::{
        affiliation::{Affiliation, Attempt},
        ids::{ClusterId, NodeId},
    },
    why::{Cause, warnings::WarningKind},
};

impl<R: Runtime> Bootstrap<R> {
    /// Handles a probe in which the caller identifies itself. On an initialized node, that may
    /// announce the caller's new address. Otherwise it is a step of the bootstrap. A node that is
    /// asked to commit to an attempt returns `Ok` only once it has.
    pub(crate) async fn handle_announcement(&self, request: ProbeRequest) -> Result<(), Error> {
        let ProbeRequest { node_id: node, disk_id: disk, cluster_id, peers, addr } = request;
        if cluster_id != 0 {
            let attempt = Attempt { cluster_id, coordinator: node, coordinator_disk: disk };
            self.check_coordinator(&attempt, &peers).await?;
            return self.commit(attempt, peers).await;
        }

        if !self.is_initialized() {
            self.check_peer_list(node, &peers);
        } else if let Some(addr) = addr {
            self.addresses.on_announcement(node, disk, &addr, &peers).await;
        } else if self.ctx.membership().get_node(&node).is_none()
            && self.ctx.replica.is_none()
            && let Some(mismatch) = self.peer_list_mismatch(node, &peers)
        {
            // The cluster already exists, so correcting the caller's `peers` list would not make it
            // a member.
            let text = format!(
                "{mismatch}. Node {node} is not a member of this cluster. If node {node} should \
                 not join, stop it"
            );
            let kind = WarningKind::PeerMismatch(node);
            self.ctx.warnings.raise_with_cause(kind, Cause::NotAMember, text);
        }
        Ok(())
    }

    /// Checks that this node's settings allow `attempt`, whose coordinator has the list `peers`.
    async fn check_coordinator(&self, attempt: &Attempt, peers: &Peers) -> Result<(), Error> {
        let node = attempt.coordinator;
        if self.is_initialized() {
            return Err(Error::invalid("is already part of a cluster"));
        }
        if !self.check_peer_list(node, peers) {
            return Err(Error::invalid("has a different `peers` list"));
        }

        let listed_addr = self.ctx.cluster_meta.peers.get(&node);
        if !self.may_bootstrap_with(attempt)
            && !self.has_backup(node, listed_addr.or(peers.get(&node))).await
        {
            return Err(Error::invalid(format!(
                "has not confirmed that node {node} has a backup. A new cluster without one needs \
                 `sixbells init`"
            )));
        }

        // Two clusters that use the same node IDs may both list this node. If the two `peers` lists
        // disagree on the caller's address, probe the locally listed address to verify that the
        // caller is the node that runs there.
        let Some(addr) = listed_addr.filter(|addr| Some(*addr) != peers.get(&node)) else {
            return Ok(());
        };
        let info = self.prober.probe_node(node, addr).await.map_err(|e| {
            Error::invalid(format!(
                "expects node {node} at {addr}, but could not confirm that address: {}",
                e.message_without_outcome()
            ))
        })?;
        if info.disk_id != attempt.coordinator_disk {
            return Err(Error::invalid(format!(
                "expects node {node} at {addr}, as listed in its `peers`, but the node at that \
                 address has a different data directory than the caller. Two nodes may be using \
                 the same ID"
            )));
        }
        Ok(())
    }

    /// Whether the coordinator `node` is restoring a backup.
    async fn has_backup(&self, node: NodeId, addr: Option<&String>) -> bool {
        let Some(addr) = addr else { return false };
        self.prober.probe_node(node, addr).await.is_ok_and(|info| info.has_backup)
    }

    /// Durably commits to `attempt`, whose founders are `peers`.
    pub(super) async fn commit(&self, attempt: Attempt, peers: Peers) -> Result<(), Error> {
        let _lock = self.affiliation_lock.lock().await;
        let affiliation = self.ctx.cluster_meta.affiliation();
        let founders = peers.keys().copied().collect();
        if !rules::may_commit(&affiliation, self.has_voted(), &attempt, &founders) {
            return Err(Error::invalid(match self.ctx.cluster_meta.founders() {
                Some(agreed) => format!(
                    "has already agreed to bootstrap a cluster with {}, and that attempt may still \
                     succeed. If this lasts, run `sixbells why` on that node",
                    format_peers(&agreed)
                ),
                None => "is already part of a cluster".into(),
            }));
        }

        self.fence.record_bootstrap(self.ctx.uptime.now_us());
        if affiliation == Affiliation::Committed(attempt) {
            return Ok(());
        }
        self.ctx.cluster_meta.commit_to_bootstrap::<R>(attempt, peers).await
    }

    /// Joins the cluster of a caller that has this node in its membership, if the node is free to.
    pub(crate) async fn join_if_free(&self, cluster_id: ClusterId) -> Result<(), Error> {
        let _lock = self.affiliation_lock.lock().await;
        if self.is_initialized() || !rules::may_join(&self.ctx.cluster_meta.affiliation()) {
            return Ok(());
        }
        self.ctx.cluster_meta.join::<R>(cluster_id).await
    }

    /// Releases a commitment whose attempt was abandoned. Warns if this node is bound to a cluster
    /// that may never reach it.
    pub(super) async fn review_commitment(&self, coordination: Option<&Coordination>) {
        let Affiliation::Committed(attempt) = self.ctx.cluster_meta.affiliation() else {
            return self.update_stall_warning(self.is_bound_elsewhere()).await;
        };

        let disk_id = self.ctx.identity.disk;
        let mut is_abandoned =
            rules::is_own_abandoned(&attempt, disk_id, self.ctx.has_log(), coordination);
        let mut is_orphaned = false;
        if attempt.coordinator_disk != disk_id {
            match self.probe_coordinator(&attempt).await {
                Some(info) => {
                    is_abandoned = rules::is_abandoned(&attempt, &self.to_founder(&info));
                    is_orphaned = info.recovered_from.is_some();
                }
                None => is_orphaned = true,
            }
        }

        if is_abandoned && let Err(error) = self.release(attempt).await {
            self.warn_bootstrap_blocked(self.ctx.identity.node, &super::failure_reason(&error));
        }
        self.update_stall_warning(is_orphaned).await;
    }

    /// Returns the report of the coordinator's disk, if it responds at the listed address, or at the
    /// address that it had when this node committed.
    async fn probe_coordinator(&self, attempt: &Attempt) -> Option<NodeInfo> {
        let node = attempt.coordinator;
        let listed = self.ctx.cluster_meta.peers.get(&node);
        let agreed = self.ctx.cluster_meta.founders()?.remove(&node);
        for addr in listed.into_iter().chain(agreed.iter().filter(|addr| Some(*addr) != listed)) {
            match self.identify(addr).await {
                Some(info) if info.disk_id == attempt.coordinator_disk => return Some(info),
                _ => {}
            }
        }
        None
    }

    /// Probes whichever node runs at `addr`, because a replica's node ID can change.
    pub(super) async fn identify(&self, addr: &str) -> Option<NodeInfo> {
        identify(&*self.ctx.transport, None, addr, self.ctx.config.append_timeout).await.ok()
    }

    async fn release(&self, attempt: Attempt) -> Result<(), Error> {
        let _lock = self.affiliation_lock.lock().await;
        // The node may have committed to another attempt, or received a log, since the poll.
        let is_committed = self.ctx.cluster_meta.affiliation() == Affiliation::Committed(attempt);
        if !is_committed || self.ctx.has_log() {
            return Ok(());
        }
        self.ctx.cluster_meta.join::<R>(0).await
    }

    /// Waits until a node that a leader has added has a log. If that leader's cluster is lost first,
    /// this node keeps the other founders from forming a new one, so it must say why.
    pub(super) async fn wait_for_first_entry(&self) {
        while !self.ctx.has_log() && !self.ctx.is_closed() {
            self.update_stall_warning(self.is_bound_elsewhere()).await;
            R::sleep(super::IDLE_POLL_INTERVAL).await;
        }
        self.ctx.warnings.clear(WarningKind::BootstrapStalled);
    }

    /// Whether a node without a known coordinator cannot commit to an attempt of its `peers`.
    fn is_bound_elsewhere(&self) -> bool {
        let peers = &self.ctx.cluster_meta.peers;
        match self.ctx.cluster_meta.affiliation() {
            // A replica that was assigned a new ID is no longer one of the founders.
            _ if !peers.contains_key(&self.ctx.identity.node) => self.ctx.replica.is_some(),
            Affiliation::None | Affiliation::Committed(_) => false,
            Affiliation::CommittedToUnknown { founders } => {
                self.has_voted() || !founders.iter().eq(peers.keys())
            }
            Affiliation::Joined => true,
        }
    }

    /// Warns if this node `is_bound` to a cluster, but all listed nodes respond and none has a log.
    /// While one is down or has a log, that cluster may still need this node.
    async fn update_stall_warning(&self, is_bound: bool) {
        let mut is_stalled = is_bound && self.ctx.live_leader().is_none();
        if is_stalled {
            let id = self.ctx.identity.node;
            let position = self.ctx.replica.as_ref().map_or(id, |it| it.settings.position);
            let mut listed = self.ctx.cluster_meta.peers.clone();
            if listed.is_empty() {
                listed = self.ctx.cluster_meta.founders().unwrap_or_default();
            }
            let others = listed.iter().filter(|(node, _)| **node != position);
            let reports = join_all(others.map(|(_, addr)| self.identify(addr))).await;
            is_stalled = reports.iter().all(|info| info.as_ref().is_some_and(|it| !it.initialized));
        }
        self.ctx
            .warnings
            .set(WarningKind::BootstrapStalled, is_stalled.then(|| self.stall_reason()));
    }

    fn stall_reason(&self) -> String {
        let id = self.ctx.identity.node;
        let cause = match self.ctx.cluster_meta.affiliation() {
            Affiliation::Committed(Attempt { coordinator, .. }) => format!(
                "agreed to form a cluster with node {coordinator}, whose data directory no longer \
                 responds"
            ),
            _ => "agreed to join a cluster that none of the listed nodes is in".into(),
        };
        format!(
            "node {id} {cause}. That cluster may have acknowledged writes, so node {id} will not \
             form another. If the missing volumes still exist, start their nodes on them. \
             Otherwise, restart node {id} on an empty data directory: it has no data yet. If the \
             cluster was being restored, first restore the backup again, into an empty directory"
        )
    }
}
