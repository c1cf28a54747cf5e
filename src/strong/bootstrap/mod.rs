//! Cluster bootstrap.
//!
//! 1. The initial members exchange their `peers` lists.
//! 2. The member with the lowest ID becomes the coordinator and picks a random cluster ID. If some
//!    members have a backup to restore, the lowest of those is the coordinator.
//! 3. The coordinator asks every other member to commit durably to joining this cluster and no
//!    other.
//! 4. Once all have committed, the coordinator initializes Raft.
//!
//! # Invariants
//!
//! - A cluster is bootstrapped once. Every other initial member must first report that it has never
//!   been in a cluster, so a node that lost its disk cannot create a second one.
//! - Bootstrap does not proceed while the `peers` lists differ. Each node that notices raises a
//!   warning.
//! - A node takes part in at most one bootstrap.
//! - A node that may not bootstrap commits only to a cluster that is restored from a backup.

mod from_backup;
pub(super) mod restore;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;

use self::restore::PendingRestore;
use super::{
    addresses::tracker::AddressTracker, context::NodeContext, probe::Prober, raft::errors,
    shared::POLL_INTERVAL, snapshots::SnapshotService, split_brain::fence::SplitBrainFence,
};
use crate::{
    error::Error,
    runtime::{Instant, Runtime, sync::Mutex},
    status::strong::Member,
    storage::{Peers, format_peers},
    transport::rpc::{NodeInfo, ProbeRequest},
    types::ids::NodeId,
    why::{self, warnings::WarningKind},
};

/// The polling interval when this node cannot bootstrap the cluster itself.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The initial polling interval. Members that are started together come up within milliseconds.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long an initial member may be unreachable before this node warns.
const UNREACHABLE_WARN_AFTER: Duration = Duration::from_secs(2);

const FORBIDDEN: &str = "all initial members have empty data directories, and `bootstrap` \
    (SIXBELLS_BOOTSTRAP) is false, so they will not form a new cluster";

/// What this node has learned about the other initial members.
struct BootstrapProgress<R: Runtime> {
    /// When this node started waiting for them.
    waiting_since: R::Instant,
    /// The other members whose `peers` list matches the local one.
    matching_members: BTreeMap<NodeId, Member>,
    /// The members that have a backup to restore.
    members_with_backup: BTreeSet<NodeId>,
    /// Whether a peer is already in a cluster. If so, this node waits to be added.
    cluster_exists: bool,
    /// Whether all members that committed to the bootstrap support fencing tokens.
    all_support_fencing: bool,
}

/// Forms a new cluster with the other initial members, either empty or from a backup.
pub(crate) struct Bootstrap<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prober: Arc<Prober<R>>,
    addresses: Arc<AddressTracker<R>>,
    snapshots: Arc<SnapshotService<R>>,
    fence: Arc<SplitBrainFence>,
    /// The backup to bootstrap the cluster from, until the restore has finished.
    pending_restore: Mutex<Option<PendingRestore>>,
}

impl<R: Runtime> Bootstrap<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        prober: &Arc<Prober<R>>,
        addresses: &Arc<AddressTracker<R>>,
        snapshots: &Arc<SnapshotService<R>>,
        fence: &Arc<SplitBrainFence>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            prober: prober.clone(),
            addresses: addresses.clone(),
            snapshots: snapshots.clone(),
            fence: fence.clone(),
            pending_restore: Mutex::default(),
        })
    }

    /// Takes part in the bootstrap, as the coordinator if that role falls to this node. Returns
    /// once the node is initialized or closed, or immediately if it is not an initial member.
    pub(super) async fn run(&self) -> Result<(), Error> {
        let node_id = self.ctx.identity.node;
        let peers = &self.ctx.cluster_meta.peers;
        if !peers.contains_key(&node_id) {
            return Ok(());
        }

        let since = R::Instant::now();
        let mut interval = FIRST_POLL_INTERVAL;
        let mut progress = BootstrapProgress {
            waiting_since: since,
            matching_members: BTreeMap::new(),
            members_with_backup: BTreeSet::new(),
            cluster_exists: false,
            all_support_fencing: false,
        };

        while !self.ctx.is_closed() && !self.is_initialized().await? {
            // A replica that has found a cluster claims its position instead.
            progress.cluster_exists = self.ctx.reported_voters().is_some();
            if progress.cluster_exists {
                for node in peers.keys() {
                    self.ctx.warnings.clear(WarningKind::PeerMismatch(*node));
                    self.ctx.warnings.clear(WarningKind::AwaitedFounder(*node));
                }
            } else {
                self.poll_initial_members(&mut progress).await;
            }
            if progress.cluster_exists {
                R::sleep(IDLE_POLL_INTERVAL).await;
                continue;
            }

            if progress.matching_members.len() + 1 == peers.len() {
                if self.is_restoring() {
                    progress.members_with_backup.insert(node_id);
                }
                // A member with a backup must coordinate, or the cluster would start empty.
                let coordinator = progress.members_with_backup.first().or(peers.keys().next());
                let is_forbidden =
                    !self.ctx.may_bootstrap && progress.members_with_backup.is_empty();
                if is_forbidden {
                    self.ctx.warnings.raise(WarningKind::BootstrapForbidden, FORBIDDEN.into());
                } else {
                    self.ctx.warnings.clear(WarningKind::BootstrapForbidden);
                }
                if is_forbidden || coordinator != Some(&node_id) {
                    // Poll all peers again, because one may restart with or without a backup.
                    progress.matching_members.clear();
                    progress.members_with_backup.clear();
                    R::sleep(IDLE_POLL_INTERVAL).await;
                    continue;
                }

                if let Some(members) = self.collect_commitments(&mut progress).await {
                    if self.is_restoring() {
                        match self
                            .bootstrap_from_backup(members, progress.all_support_fencing)
                            .await
                        {
                            Ok(()) => {
                                self.finish_restore().await;
                                return Ok(());
                            }
                            Err(error @ Error::Stopped(_)) => return Err(error),
                            Err(error) => {
                                self.warn_bootstrap_blocked(
                                    node_id,
                                    &format!(
                                        "cannot restore the backup. Cause: {}",
                                        error.message_without_outcome()
                                    ),
                                );
                            }
                        }
                        R::sleep(IDLE_POLL_INTERVAL).await;
                        continue;
                    }

                    let result = self.ctx.raft.initialize(members).await;
                    return result.map_err(|e| errors::bootstrap_failed(&e));
                }
            }

            R::sleep(interval).await;
            interval = POLL_INTERVAL.min(interval * 2);
        }

        if !self.ctx.is_closed() {
            // Another member has formed the cluster.
            peers.keys().for_each(|it| self.ctx.warnings.clear(WarningKind::AwaitedFounder(*it)));
            self.ctx.warnings.clear(WarningKind::BootstrapForbidden);
            self.warn_if_backup_unused();
            self.finish_restore().await;
        }
        Ok(())
    }

    /// Exchanges `peers` lists with the members whose list is not known to match yet.
    async fn poll_initial_members(&self, progress: &mut BootstrapProgress<R>) {
        let id = self.ctx.identity.node;
        for (node, addr) in &self.ctx.cluster_meta.peers {
            if *node == id || progress.matching_members.contains_key(node) {
                continue;
            }
            // Cluster ID 0 only exchanges lists, without asking the peer to commit to a cluster.
            let response = self.prober.probe_with_identity(*node, addr, 0).await;
            if response.is_ok() {
                self.ctx.warnings.clear(WarningKind::AwaitedFounder(*node));
            }
            match response {
                // This is the cluster that this node committed to. Its log will arrive shortly.
                Ok(NodeInfo { initialized: true, cluster_id: cluster, .. })
                    if cluster != 0 && cluster == self.ctx.cluster_meta.cluster_id() =>
                {
                    progress.cluster_exists = true;
                }
                Ok(NodeInfo { initialized: true, .. }) if self.ctx.replica.is_some() => {
                    progress.cluster_exists = true;
                }
                Ok(NodeInfo { initialized: true, peers, removed, .. }) => {
                    progress.cluster_exists = true;
                    let text = match peer_list_mismatch(*node, &peers, &self.ctx.cluster_meta.peers)
                    {
                        _ if removed => format!(
                            "node {node} is in a cluster that has removed node {id}. If node {id} \
                             is no longer needed, stop it. Otherwise, start it with a new ID, then \
                             add it to that cluster"
                        ),
                        Some(mismatch) => {
                            format!(
                                "{mismatch}. Node {node} has already formed a cluster without \
                                 node {id}. If node {id} should not join, stop it"
                            )
                        }
                        None => format!(
                            "node {node} is already in a cluster, so node {id} is waiting to be \
                             added to that cluster. If node {id} was a member, check that its \
                             volume is mounted. If it has lost its disk, replace it using a new \
                             ID"
                        ),
                    };
                    self.ctx.warnings.raise_with_cause(
                        WarningKind::PeerMismatch(*node),
                        why::Cause::NotAMember,
                        text,
                    );
                }
                Ok(probe) => {
                    if self.check_peer_list(*node, &probe.peers) {
                        self.ctx.warnings.clear(WarningKind::PeerMismatch(*node));
                        if probe.has_backup {
                            progress.members_with_backup.insert(*node);
                        }
                        progress
                            .matching_members
                            .insert(*node, Member { addr: addr.clone(), disk: probe.disk_id });
                    }
                }
                // The peer may still be starting.
                Err(_) if R::Instant::now() - progress.waiting_since < UNREACHABLE_WARN_AFTER => {}
                Err(error) => {
                    let reason = failure_reason(&error);
                    let text = format!(
                        "the cluster cannot form until node {node} at {addr} responds. Start \
                         that node, or correct {}. Cause: {reason}",
                        if self.ctx.replica.is_some() { "the list of replicas" } else { "`peers`" }
                    );
                    self.ctx.warnings.clear(WarningKind::PeerMismatch(*node));
                    self.ctx.warnings.raise(WarningKind::AwaitedFounder(*node), text);
                }
            }
        }
    }

    /// Asks every initial member to commit to the new cluster. Returns the membership if all do.
    async fn collect_commitments(
        &self,
        progress: &mut BootstrapProgress<R>,
    ) -> Option<BTreeMap<NodeId, Member>> {
        let node_id = self.ctx.identity.node;
        let peers = &self.ctx.cluster_meta.peers;

        // ID 0 means that this node has not committed to a cluster yet, so a new ID is non-zero.
        let cluster_id = match self.ctx.cluster_meta.cluster_id() {
            0 => 1 + R::random_below(u64::MAX - 1),
            committed => committed,
        };
        if let Err(error) =
            self.ctx.cluster_meta.commit_to_bootstrap::<R>(cluster_id, peers.clone()).await
        {
            self.warn_bootstrap_blocked(node_id, &failure_reason(&error));
            return None;
        }
        self.fence.record_bootstrap(self.ctx.uptime.now_us());

        progress.all_support_fencing = true;
        let mut members = BTreeMap::from([(node_id, self.local_member(peers[&node_id].clone()))]);
        for (node, addr) in peers.iter().filter(|(node, _)| **node != node_id) {
            let reason = match self.prober.probe_with_identity(*node, addr, cluster_id).await {
                Ok(probe) if probe.has_backup && !self.is_restoring() => {
                    "is restoring from a backup".into()
                }
                // A build that predates cluster IDs cannot commit, and reports ID 0 and no peers.
                Ok(probe)
                    if probe.cluster_id == cluster_id
                        || (probe.cluster_id == 0 && probe.peers.is_empty()) =>
                {
                    members.insert(*node, Member { addr: addr.clone(), disk: probe.disk_id });
                    // Fencing tokens shipped together with the probe field `moved_peers`, so a
                    // build that reports that field supports them.
                    progress.all_support_fencing &= probe.moved_peers.is_some();
                    continue;
                }
                Ok(_) => "has already agreed to form another cluster".into(),
                Err(error) => failure_reason(&error),
            };

            progress.matching_members.remove(node);
            self.warn_bootstrap_blocked(*node, &reason);
            return None;
        }

        Some(members)
    }

    /// Warns while this node is one of several members, but has only itself in `peers`.
    pub(super) fn update_lone_founder_warning(&self) {
        let id = self.ctx.identity.node;
        let is_at_risk = self.ctx.may_bootstrap
            && self.ctx.cluster_meta.peers.keys().eq([&id])
            && self.ctx.membership().nodes().count() > 1;
        let (list, remedy) = match self.ctx.replica {
            Some(_) => ("as a replica", "the whole list"),
            None => ("in `peers`", "`join` instead of `peers`"),
        };
        let text = is_at_risk.then(|| {
            format!(
                "node {id} lists only itself {list}, so it would form a second cluster if it lost \
                 its disk. Restart it with {remedy}, or with SIXBELLS_BOOTSTRAP=false"
            )
        });
        self.ctx.warnings.set(WarningKind::LoneFounder, text);
    }

    fn warn_bootstrap_blocked(&self, node: NodeId, reason: &str) {
        let text = format!("the cluster cannot form: node {node} {reason}");
        self.ctx.warnings.raise_with_cause(
            WarningKind::PeerMismatch(node),
            why::Cause::NoMajority,
            text,
        );
    }

    /// Handles a probe in which the caller identifies itself. On an initialized node, that may
    /// announce the caller's new address. Otherwise it is a step of the bootstrap, and a node that
    /// is asked to commit to a cluster returns `Ok` only once it has.
    pub(super) async fn handle_announcement(&self, request: ProbeRequest) -> Result<(), Error> {
        let ProbeRequest { node_id: node, disk_id: disk, cluster_id: cluster, peers, addr } =
            request;
        if self.is_initialized().await? {
            let is_member = self.ctx.membership().get_node(&node).is_some();
            if let Some(addr) = addr {
                self.addresses.on_announcement(node, disk, &addr, &peers).await;
            } else if !is_member
                && self.ctx.replica.is_none()
                && let Some(mismatch) =
                    peer_list_mismatch(node, &peers, &self.ctx.cluster_meta.peers)
            {
                // The cluster already exists, so correcting the caller's `peers` list would not
                // make it a member.
                let text = format!(
                    "{mismatch}. Node {node} is not a member of this cluster. If node {node} \
                     should not join, stop it"
                );
                self.ctx.warnings.raise_with_cause(
                    WarningKind::PeerMismatch(node),
                    why::Cause::NotAMember,
                    text,
                );
            }
            return Ok(());
        }

        let peers_match = self.check_peer_list(node, &peers);
        // The caller asks for no commitment (ID 0), or this node has already made it.
        if cluster == 0 || self.ctx.cluster_meta.cluster_id() == cluster {
            return Ok(());
        }
        if !peers_match {
            return Err(Error::invalid("has a different `peers` list"));
        }
        if !self.ctx.may_bootstrap && !self.has_backup(node, &peers).await {
            return Err(Error::invalid("may not bootstrap, because SIXBELLS_BOOTSTRAP is false"));
        }

        // Two clusters that use the same node IDs may both list this node. If the two `peers` lists
        // disagree on the caller's address, probe the locally listed address to verify that the
        // caller is the node that runs there.
        if let Some(addr) =
            self.ctx.cluster_meta.peers.get(&node).filter(|addr| Some(*addr) != peers.get(&node))
        {
            let info = self.prober.probe_node(node, addr).await;
            let info = info.map_err(|e| {
                Error::invalid(format!(
                    "expects node {node} at {addr}, but could not confirm that address: {}",
                    e.message_without_outcome()
                ))
            })?;
            if info.disk_id != disk {
                return Err(Error::invalid(format!(
                    "expects node {node} at {addr}, as listed in its `peers`, but the node at that \
                     address has a different data directory than the caller. Two nodes may be \
                     using the same ID"
                )));
            }
        }

        self.fence.record_bootstrap(self.ctx.uptime.now_us());
        self.ctx.cluster_meta.commit_to_bootstrap::<R>(cluster, peers).await
    }

    /// Whether the coordinator `node`, whose list is `peers`, is restoring a backup.
    async fn has_backup(&self, node: NodeId, peers: &Peers) -> bool {
        let Some(addr) = self.ctx.cluster_meta.peers.get(&node).or(peers.get(&node)) else {
            return false;
        };
        self.prober.probe_node(node, addr).await.is_ok_and(|info| info.has_backup)
    }

    /// Returns whether a node's `peers` list matches, and raises a warning if not.
    ///
    /// Only IDs are compared, because nodes may reach each other at different addresses. A node
    /// with an empty list joins any cluster that lists it.
    fn check_peer_list(&self, node_id: NodeId, remote_peers: &Peers) -> bool {
        match peer_list_mismatch(node_id, remote_peers, &self.ctx.cluster_meta.peers) {
            Some(mismatch) => {
                let advice =
                    "To fix this, give all initial members the same list, then restart them";
                self.ctx
                    .warnings
                    .raise(WarningKind::PeerMismatch(node_id), format!("{mismatch}. {advice}"));
                false
            }
            None => true,
        }
    }

    /// Whether Raft has been initialized on this node, by a bootstrap or by another member.
    pub(super) async fn is_initialized(&self) -> Result<bool, Error> {
        // The metrics are cheaper to read, and initialization is never undone.
        if self.ctx.raft.metrics().borrow_watched().last_log_index.is_some() {
            return Ok(true);
        }
        // A restore persists its vote before installing the backup. After a crash in between,
        // openraft would wrongly report the node as initialized.
        if self.is_restoring() {
            return Ok(false);
        }
        self.ctx.raft.is_initialized().await.map_err(|e| errors::stopped(&e))
    }

    fn local_member(&self, addr: String) -> Member {
        Member { addr, disk: self.ctx.identity.disk }
    }
}

/// Returns the text of `error` for use after "node N" in a warning. A refusal or unavailability
/// error is reduced to its own message.
fn failure_reason(error: &Error) -> String {
    match error {
        Error::Refused(_) | Error::Unavailable(_) => error.to_coded().text,
        error => error.to_string(),
    }
}

/// Describes the mismatch between two `peers` lists, if any.
fn peer_list_mismatch(node: NodeId, remote_peers: &Peers, local_peers: &Peers) -> Option<String> {
    let lists_match = remote_peers.keys().eq(local_peers.keys())
        || remote_peers.is_empty()
        || local_peers.is_empty();
    (!lists_match).then(|| {
        format!(
            "node {node} has a different `peers` list than this node. Its list is {}, but the \
             local list is {}",
            format_peers(remote_peers),
            format_peers(local_peers)
        )
    })
}
