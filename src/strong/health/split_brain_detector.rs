//! Looks for a split brain by polling the other cluster, and raises the fence if it finds one.
//!
//! The detector is the active half of split-brain detection. Inspecting messages that arrive anyway
//! is the job of `SplitBrainGuard`. The `split_brain` module defines the terms, and lists what each
//! side of a split brain does.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    error::ErrorCode,
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::strong::{Member, QUORUM_ACK_TIMEOUT, Role, Status},
    storage::PreviousCluster,
    strong::{
        addresses::tracker::AddressTracker,
        context::{NodeContext, liveness::leader_timeout},
        health::fail_stop::Lifecycle,
        probe::Prober,
        read_index::barrier::ReadBarrier,
        split_brain::{
            fence::{KnownFork, SplitBrainFence},
            guard::SplitBrainGuard,
            identify::identify,
            rules::{ClusterReport, SplitBrainAction},
        },
    },
    transport::{
        Lane, Peer,
        rpc::{self, NodeInfo, Rpc},
    },
    types::{
        ids::{ClusterId, NodeId},
        text::format_list,
    },
    why::warnings::WarningKind,
};

/// The response of a node that may belong to another cluster.
struct ForeignNode {
    report: ClusterReport,
    /// The address at which it responded.
    addr: String,
    status: Status,
}

/// Polls the nodes on the other side of a forced recovery to detect a split brain.
pub(crate) struct SplitBrainDetector<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    split_brain_guard: Arc<SplitBrainGuard<R>>,
    prober: Arc<Prober<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    addresses: Arc<AddressTracker<R>>,
    fence: Arc<SplitBrainFence>,
}

impl<R: Runtime> SplitBrainDetector<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        split_brain_guard: &Arc<SplitBrainGuard<R>>,
        prober: &Arc<Prober<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        addresses: &Arc<AddressTracker<R>>,
        fence: &Arc<SplitBrainFence>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            split_brain_guard: split_brain_guard.clone(),
            prober: prober.clone(),
            lifecycle: lifecycle.clone(),
            addresses: addresses.clone(),
            fence: fence.clone(),
        })
    }

    /// Checks for split brain periodically. This is separate from the maintenance tick, which can
    /// block waiting for a majority.
    pub(crate) async fn split_brain_loop(&self) {
        loop {
            // The membership is empty for a moment after startup.
            if self.ctx.membership().voter_ids().next().is_none() {
                self.sleep_unless_fenced(self.ctx.config.heartbeat).await;
                continue;
            }
            self.detect_split_brain().await;
            self.split_brain_guard.persist_fence().await;
            self.sleep_unless_fenced(leader_timeout(&self.ctx.config)).await;
        }
    }

    /// Sleeps for `duration`, or until the read-write fence goes up and has to be persisted.
    async fn sleep_unless_fenced(&self, duration: Duration) {
        let _ = R::timeout(duration, self.fence.read_write_fence_raised.notified()).await;
    }

    /// Runs one split-brain check, and stops the node or updates the fence as needed.
    async fn detect_split_brain(&self) {
        let mut keep_warning = self.split_brain_guard.update_bootstrap_fence();
        // Injected bug `SplitBrainUndetected`: skip the checks for a split brain between a
        // fork and its original.
        if bug_injected(Bug::SplitBrainUndetected) {
            return;
        }

        // If this cluster is a fork, find out whether the original is still serving.
        if let Some(original) = self.ctx.cluster_meta.previous_cluster() {
            let polled = self.poll_foreign_nodes(&original.members).await;
            // If this node has moved, the original members need its address to notify it, and to
            // learn that they were removed.
            for (node, ForeignNode { addr, status, .. }) in &polled {
                let known_addr =
                    status.voters.get(&self.ctx.identity.node).map(|member| &member.addr);
                if status.id == *node
                    && known_addr.is_some()
                    && known_addr != self.ctx.cluster_meta.addr.as_ref()
                {
                    self.addresses.announce_address_to(*node, &original.members[node], addr).await;
                }
            }

            let fork_id = self.ctx.cluster_meta.cluster_id();
            let rival = describe_rival(&original, fork_id, &polled);
            let voters = self.ctx.membership().voter_ids().count();
            let reports = polled.into_iter().map(|(node, polled)| (node, polled.report)).collect();
            match original.split_brain_action(fork_id, &reports, voters) {
                SplitBrainAction::Continue => {}
                SplitBrainAction::Stop => {
                    let reason = format!(
                        "this node was force-recovered, but {rival}. Writes accepted here since \
                         the recovery exist only in this data directory. Move the directory aside. \
                         Then start a new node with an empty data directory and a new ID"
                    );
                    return self.lifecycle.fail_stop(ErrorCode::OtherCluster.with_message(reason));
                }
                SplitBrainAction::FenceWrites => {
                    self.fence.record_original_serving(self.ctx.uptime.now_us());
                    return self.split_brain_guard.fence_writes_and_warn(&format!(
                        "the local cluster was force-recovered, but {rival}"
                    ));
                }
            }
        }

        // This cluster may also be the original of other forks.
        for (node, polled) in self.poll_forks().await {
            keep_warning |= self.handle_fork(node, polled).await;
        }

        if self.fence.try_unfence_writes(self.ctx.uptime.now_us()) && !keep_warning {
            self.ctx.warnings.clear(WarningKind::SplitBrain);
        }
    }

    /// Polls the forks of this cluster. Maps each recovered member to its response or, if it is
    /// unreachable, the response of another voter in its fork.
    async fn poll_forks(&self) -> BTreeMap<NodeId, ForeignNode> {
        let forked = self.fence.forked_members().clone();
        let membership = self.ctx.membership();
        let members =
            forked.iter().filter_map(|node| Some((*node, membership.get_node(node)?.clone())));
        let members: BTreeMap<NodeId, Member> = members.collect();
        let polled = self.poll_foreign_nodes(&members).await.into_iter();
        // Once a fork has stopped, an unrelated node can take its member's ID and address.
        let polled = polled.filter(|(node, polled)| {
            polled.report.disk_id == members[node].disk
                && polled.report.cluster_id != self.ctx.cluster_meta.cluster_id()
        });
        let mut forks: BTreeMap<NodeId, ForeignNode> = polled.collect();

        for (member, fork) in self.fence.recent_forks(self.ctx.uptime.now_us()) {
            if !forks.contains_key(&member) {
                let mut voters = self.poll_foreign_nodes(&fork.voters).await.into_values();
                let voter = voters.find(|polled| polled.report.cluster_id == fork.cluster_id);
                forks.extend(voter.map(|polled| (member, polled)));
            }
        }

        for (member, ForeignNode { report, status, .. }) in &forks {
            let voters = status.voters.clone();
            let last_seen_us = self.ctx.uptime.now_us();
            let fork = KnownFork { cluster_id: report.cluster_id, voters, last_seen_us };
            self.fence.record_fork(*member, fork);
        }
        forks
    }

    /// Notifies a fork that this cluster is serving, and fences this node's writes unless
    /// `ForkedCluster::original_may_write` allows them. Returns whether the split brain is ongoing.
    async fn handle_fork(&self, node: NodeId, fork_node: ForeignNode) -> bool {
        let sent_us = self.ctx.uptime.now_us();
        if self.notify_fork(&fork_node).await {
            self.fence.record_fork_fenced(node, sent_us);
        }

        let voters = fork_node.status.voters.len();
        let now_us = self.ctx.uptime.now_us();
        let fork = self.fence.assess_fork(node, fork_node.report.has_leader && voters > 1, now_us);
        let evidence = format!(
            "node {node} was force-recovered and is now in a separate cluster of {voters} voters"
        );

        match (fork.original_may_write(), self.fence.had_leader()) {
            (true, _) if fork.has_leader_and_added_voters => {
                let text = format!(
                    "split brain: {evidence}. Stop node {node} and the rest of that recovered \
                     cluster, which is rejecting writes. The original cluster never lost its \
                     leader and remains available"
                );
                self.ctx.warnings.raise(WarningKind::SplitBrain, text);
            }
            // The fork has only one voter or no leader, so this cluster keeps serving.
            (true, _) => return false,
            (false, true) => self.split_brain_guard.fence_writes_and_warn(&evidence),
            // This node has had no leader since startup, so it is probably one that was declared
            // lost and has come back. It will soon learn that it was removed, so raise no warning.
            (false, false) => self.fence.fence_writes(
                format!(
                    "{evidence}; this node belongs to the original cluster, which has no leader"
                ),
                now_us,
            ),
        }
        true
    }

    /// Confirms that this cluster has a quorum, then notifies each voter of the fork. Returns
    /// whether the fork's leader fenced its writes.
    async fn notify_fork(&self, ForeignNode { addr, status, .. }: &ForeignNode) -> bool {
        let timeout = self.ctx.config.append_timeout;
        // Injected bug `ForkNotNotified`: do not tell the fork that this cluster serves.
        if bug_injected(Bug::ForkNotNotified) {
            return false;
        }
        // No client request is involved, so the request ID is 0.
        if self.barrier.read_barrier(0, R::Instant::now() + timeout).await.is_err() {
            return false;
        }

        let cluster = self.ctx.cluster_meta.cluster_id();
        let calls = status.voters.iter().map(async |(node, voter)| {
            let addr = if *node == status.id { addr } else { &voter.addr };
            // The disk tells this voter from an unrelated node that has taken its ID and address.
            let notice = rpc::SplitBrain { cluster, member: *node, disk: voter.disk };
            let fenced = self.call_foreign_node(Some(*node), addr, notice).await;
            fenced == Some(true) && status.leader == Some(*node)
        });
        join_all(calls).await.contains(&true)
    }

    /// Asks the node at the address of each of `members` which cluster it is in, and whether that
    /// cluster has a leader.
    async fn poll_foreign_nodes(
        &self,
        members: &BTreeMap<NodeId, Member>,
    ) -> BTreeMap<NodeId, ForeignNode> {
        let peers = members.iter().filter(|(node, _)| **node != self.ctx.identity.node);
        let calls = peers.map(async |(node, member)| {
            let addr = self.ctx.transport.resolve(*node, &member.addr);
            let configured =
                self.ctx.cluster_meta.peers.get(node).filter(|configured| **configured != addr);
            for addr in [Some(&addr), configured].into_iter().flatten() {
                let Some((info, status)) = self.poll_address(*node, addr).await else { continue };
                let NodeInfo { disk_id: disk, cluster_id: cluster, recovered_from, .. } = info;
                let recovered_from = recovered_from.map(|recovered_from| recovered_from.cluster);

                // A follower may still name a dead leader, so ask that leader whether it has a
                // quorum.
                let remote_leader = if status.role == Role::Leader { None } else { status.leader };
                let has_leader = match remote_leader {
                    None => status.leads_a_quorum(QUORUM_ACK_TIMEOUT),
                    Some(leader) => match status.voters.get(&leader) {
                        Some(Member { addr, .. }) => {
                            self.verify_foreign_leader(cluster, leader, addr).await
                        }
                        None => false,
                    },
                };

                return Some((
                    *node,
                    ForeignNode {
                        report: ClusterReport {
                            disk_id: disk,
                            cluster_id: cluster,
                            recovered_from,
                            has_leader,
                        },
                        addr: addr.clone(),
                        status,
                    },
                ));
            }
            None
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Polls the member `node_id` at `addr`, or else the node that has taken its place. A replica
    /// that has healed has another ID.
    async fn poll_address(&self, node_id: NodeId, addr: &str) -> Option<(NodeInfo, Status)> {
        let status = self.call_foreign_node(None, addr, rpc::Status).await?;
        let info = if status.id == node_id {
            self.prober.probe_node(node_id, addr).await.ok()?
        } else {
            let timeout = self.ctx.config.append_timeout;
            identify(&*self.ctx.transport, Some(status.id), addr, timeout).await.ok()?
        };
        Some((info, status))
    }

    /// Whether `node_id` leads `cluster_id` with a quorum. The cluster ID is checked because the
    /// node may have been recovered since, and may even be this node.
    async fn verify_foreign_leader(&self, cluster_id: u64, node_id: u64, addr: &str) -> bool {
        let info = self.prober.probe_node(node_id, addr).await;
        info.is_ok_and(|info| info.cluster_id == cluster_id)
            && self
                .fetch_foreign_status(node_id, addr)
                .await
                .is_some_and(|s| s.leads_a_quorum(QUORUM_ACK_TIMEOUT))
    }

    /// Fetches the status of a node in any cluster.
    async fn fetch_foreign_status(&self, node_id: NodeId, addr: &str) -> Option<Status> {
        self.call_foreign_node(Some(node_id), addr, rpc::Status).await
    }

    /// Sends a request without a disk ID, so that a node in another cluster accepts it.
    async fn call_foreign_node<Q: Rpc>(
        &self,
        node: Option<NodeId>,
        addr: &str,
        request: Q,
    ) -> Option<Q::Reply> {
        let peer = Peer { addr: addr.to_owned(), node, disk: None };
        let timeout = self.ctx.config.append_timeout;
        request.call(&*self.ctx.transport, &peer, Lane::Client, timeout).await.ok()?.ok()
    }
}

/// Names the `polled` nodes that serve the `original` of the fork `fork_id`, or else another fork.
/// The fork's own members can run at the polled addresses too.
fn describe_rival(
    original: &PreviousCluster,
    fork_id: ClusterId,
    polled: &BTreeMap<NodeId, ForeignNode>,
) -> String {
    let members = polled.iter().filter(|(node, it)| original.is_served_by(**node, &it.report));
    let members: Vec<NodeId> = members.map(|(_, it)| it.status.id).collect();
    if !members.is_empty() {
        return format!("the original cluster is still serving on nodes {}", format_list(members));
    }

    let siblings = polled.values().filter(|it| original.is_serving_sibling(fork_id, &it.report));
    let siblings = format_list(siblings.map(|it| it.status.id));
    format!("another recovered cluster is serving on nodes {siblings}")
}
