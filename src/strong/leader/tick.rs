//! The leader's periodic maintenance.
//!
//! [`LeaderService::leader_tick`] runs on a live leader about once every two election timeouts.
//! Every step is idempotent, so a new leader can safely repeat it.

use std::{collections::BTreeMap, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;

use super::{
    LeaderService,
    preference::{LeaderPreference, TransferTarget, describe_misconfiguration},
};
use crate::{
    runtime::{Instant, Runtime},
    status::healing::Occupant,
    strong::context::liveness::leader_timeout,
    transport::rpc::NodeInfo,
    types::ids::NodeId,
    why::{STALLED_MEMBERSHIP_CHANGE_MS, warnings::WarningKind},
};

impl<R: Runtime> LeaderService<R> {
    /// Runs the leader's part of the maintenance tick. `leading_since` records when this node began
    /// to lead each peer.
    pub(crate) async fn leader_tick(
        &self,
        leading_since: &mut BTreeMap<NodeId, R::Instant>,
        preference: &mut LeaderPreference,
    ) {
        self.update_member_warnings(leading_since);
        self.addresses.commit_address_changes().await;
        self.clock_sync.enable_cluster_time().await;
        self.version_gate.advance_cluster_app_version().await;
        self.maybe_transfer_to_preferred(preference).await;
    }

    /// Transfers leadership to the preferred leader once the cluster is stable.
    async fn maybe_transfer_to_preferred(&self, preference: &mut LeaderPreference) {
        let Some(node) = self.preferred_leader().filter(|node| *node != self.ctx.identity.node)
        else {
            return;
        };

        let probe = match self.ctx.voter(node) {
            Some(member) => R::timeout(
                self.ctx.config.election_timeout.start,
                self.prober.probe_member(node, &member),
            )
            .await
            .ok(),
            None => None,
        };

        // The guard is held until the transfer ends, so no admin operation can start meanwhile.
        let admin_guard = self.admin_op_lock.try_write();
        let is_stable = admin_guard.is_ok() && !self.ctx.in_joint_consensus();
        let probe = probe.and_then(Result::ok).filter(|_| is_stable);
        let target = probe.map(|NodeInfo { incarnation, is_ready, preferred_leader, .. }| {
            TransferTarget { node_id: node, incarnation, is_ready, preferred_leader }
        });

        // Leave the warning unchanged while the target is unreachable or an admin operation runs.
        if is_stable && (target.is_some() || !self.ctx.is_voter(node)) {
            self.ctx.warnings.set(
                WarningKind::PreferredLeader,
                describe_misconfiguration(node, self.ctx.is_voter(node), target),
            );
        }

        let term = self.ctx.raft.metrics().borrow_watched().current_term;
        let is_leader = self.ctx.live_leader() == Some(self.ctx.identity.node);
        if preference.tick(
            Duration::from_micros(self.ctx.uptime.now_us()),
            term,
            target.filter(|_| is_leader),
        ) {
            match self
                .transfer_leader(node, R::Instant::now() + self.ctx.config.request_timeout)
                .await
            {
                Ok(()) => tracing::info!(node, "transferred leadership to the preferred leader"),
                Err(error) => {
                    tracing::info!(
                        node,
                        error = error.message_without_outcome(),
                        "leadership transfer to the preferred leader failed"
                    );
                }
            }
        }
    }

    /// Warns about unresponsive members before the quorum depends on them, and about learners that
    /// were never promoted.
    fn update_member_warnings(&self, leading_since: &mut BTreeMap<NodeId, R::Instant>) {
        let threshold = 4 * leader_timeout(&self.ctx.config);
        let ack_ages: Vec<(NodeId, Duration)> = {
            let metrics = self.ctx.raft.metrics();
            let metrics = metrics.borrow_watched();
            let Some(acks) = metrics.heartbeat.as_ref() else { return };
            let now = R::Instant::now();
            leading_since.retain(|node, _| acks.contains_key(node));
            let peers = acks.iter().filter(|(node, _)| **node != self.ctx.identity.node);
            peers
                .map(|(node, at)| {
                    // If the peer has never responded to this leader, count its silence only from
                    // the election, or from its addition if that came later.
                    let since = *leading_since.entry(*node).or_insert(now);
                    (*node, now.saturating_duration_since(at.as_ref().map_or(since, |at| at.0)))
                })
                .collect()
        };

        let change_is_stuck =
            self.ctx.track_membership_change().is_some_and(|ms| ms >= STALLED_MEMBERSHIP_CHANGE_MS);
        let unpromoted = if change_is_stuck { self.ctx.unpromoted_learners() } else { Vec::new() };

        let occupants = self.ctx.occupants();
        for (node, age) in ack_ages {
            let is_healing = matches!(occupants.get(&node), Some(Occupant::Healing { .. }));
            match self.ctx.membership().get_node(&node) {
                Some(member) if age > threshold && !is_healing => {
                    let text = format!(
                        "node {node} at {} has not responded for {} s",
                        member.addr,
                        age.as_secs()
                    );
                    self.ctx.warnings.raise(WarningKind::Unresponsive(node), text);
                }
                // Only the leader can see that a learner never became a voter. The learner does
                // respond, but the warning is stored under its `Unresponsive` key, so that each
                // member has at most one of the two warnings and the arm below clears either.
                Some(member) if unpromoted.contains(&node) => {
                    let text = format!(
                        "node {node} at {} is still a learner because the membership change that \
                         added it was interrupted. To make the node a voter, retry the change",
                        member.addr
                    );
                    self.ctx.warnings.raise(WarningKind::Unresponsive(node), text);
                }
                _ => self.ctx.warnings.clear(WarningKind::Unresponsive(node)),
            }
        }
    }

    /// The ID of the preferred leader, if any. A replica is configured with its position.
    pub(crate) fn preferred_leader(&self) -> Option<u64> {
        let preferred = *self.preferred_leader.get()?;
        if self.ctx.replica.is_none() {
            return Some(preferred);
        }
        self.ctx.voter_at(self.ctx.cluster_meta.peers.get(&preferred)?)
    }

    /// Sets the preferred leader at startup. Later calls have no effect.
    pub(crate) fn set_preferred_leader(&self, node_id: NodeId) {
        let _ = self.preferred_leader.set(node_id);
    }

    /// Prevents a transfer to the preferred leader until the guard is dropped.
    pub(crate) async fn defer_preferred_transfer(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.admin_op_lock.read().await
    }
}
