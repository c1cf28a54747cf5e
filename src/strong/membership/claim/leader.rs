//! The leader's side of a claim.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;

use super::rules::{self, Incumbents, Statuses, not_now};
use crate::{
    error::{Error, ErrorCode},
    runtime::Runtime,
    status::healing::{Assignment, HealingStatus, Occupant, PositionClaim},
    strong::{context::cluster_view::Leader, membership::MembershipService, raft::types::to_peer},
    transport::{
        Lane,
        rpc::{self, AdminRequest, Rpc},
    },
    types::ids::{NodeId, random_request_id},
    why::warnings::WarningKind,
};

impl<R: Runtime> MembershipService<R> {
    /// Performs the remaining steps of a claim, or returns the ID that the claimant needs first.
    pub(crate) async fn handle_claim(
        &self,
        claim: PositionClaim,
        deadline: R::Instant,
    ) -> Result<Option<Assignment>, Error> {
        let Some(replica) = &self.ctx.replica else {
            return Err(not_now(
                "the leader is not a replica. Restart the members with SIXBELLS_REPLICAS first",
            ));
        };
        let position = rules::claimed_position(&claim, &replica.settings.list)?;
        let turn = R::timeout_at(self.ctx.request_deadline(deadline), self.claim_lock.lock()).await;
        let _turn = turn.map_err(|_elapsed| not_now("the leader is busy with another claim"))?;

        self.check_claimant(&claim).await?;
        if !matches!(self.ctx.leader(), Leader::Local) {
            return Err(Error::NotLeader { leader: None });
        }
        let barrier_deadline = self.ctx.request_deadline(deadline);
        self.barrier.read_barrier(random_request_id::<R>(), barrier_deadline).await?;

        let membership = self.ctx.membership();
        let [voters] = &membership.get_joint_config()[..] else {
            return Err(not_now("a membership change is in progress"));
        };
        let readers = self.ctx.reader_ids();
        let incumbents = Incumbents::find(&claim, &membership, &readers);
        let mut members: BTreeSet<NodeId> = membership.nodes().map(|(node, _)| *node).collect();

        if membership.get_node(&claim.node).is_none_or(|member| member.disk != claim.disk) {
            let assignment = self.ctx.state.with_cached_summary(|state| {
                let is_used = |node| members.contains(&node) || state.is_removed(node);
                incumbents.assign_id(claim.node, position, is_used)
            })?;
            if assignment.is_some() {
                return Ok(assignment);
            }
        }

        let statuses = self.poll_members().await;
        incumbents.check_gone(&statuses)?;
        for &node in &incumbents.learners {
            self.execute_if(&members, AdminRequest::Remove { node }, deadline).await?;
            members.remove(&node);
        }

        if voters.contains(&claim.node) || readers.contains(&claim.node) {
            return Ok(None);
        }

        let interval = replica.settings.heal_interval;
        let admission = rules::check_admission(&claim, &incumbents, voters, &statuses, interval);
        let PositionClaim { node, addr, .. } = claim;
        let Some(lost) = incumbents.voter else {
            admission?;
            self.execute_if(&members, AdminRequest::Add { node, addr }, deadline).await?;
            return Ok(None);
        };
        admission.inspect_err(|error| self.record_unfinished(lost, node, error))?;

        // Keep the cause of the last failure visible, because this attempt may fail alike.
        if !matches!(self.ctx.occupants().get(&lost), Some(Occupant::Waiting { .. })) {
            self.ctx.record_occupant(lost, Occupant::Healing { node });
        }
        let replace =
            self.execute_if(&members, AdminRequest::Replace { lost, node, addr }, deadline);
        replace.await.inspect_err(|error| self.record_unfinished(lost, node, error))?;
        Ok(None)
    }

    /// Checks that the claimed address leads to the claimant, and that it has no other data.
    async fn check_claimant(&self, claim: &PositionClaim) -> Result<(), Error> {
        let addr = &claim.addr;
        let found = self.prober.probe_node(claim.node, addr).await.map_err(|error| {
            let cause = error.message_without_outcome();
            not_now(format!("the leader cannot reach this replica at {addr}: {cause}"))
        })?;

        if found.disk_id != claim.disk {
            return Err(not_now(format!("the leader reaches another data directory at {addr}")));
        }
        if found.has_backup {
            return Err(not_now(
                "this replica has a backup to restore, but a cluster is running. To restore, stop \
                 all replicas, and start the others on empty directories. To join instead, start \
                 this one on an empty directory",
            ));
        }
        if found.initialized && found.cluster_id != self.ctx.cluster_meta.cluster_id() {
            return Err(Error::refused(
                ErrorCode::OtherCluster,
                "this data directory belongs to another cluster than the leader's; see \
                 docs/runbook.md#two-clusters",
            ));
        }
        if found.is_other_founder(claim.node, self.ctx.cluster_meta.cluster_id()) {
            return Err(not_now(
                "this replica has agreed to bootstrap another cluster than the leader's. If that \
                 cluster is not needed, start this replica on an empty directory",
            ));
        }
        Ok(())
    }

    /// Records for `why` that `node` has not replaced `lost`. An unknown outcome means that the
    /// attempt ended while the node was catching up.
    fn record_unfinished(&self, lost: NodeId, node: NodeId, error: &Error) {
        let occupant = if error.is_definite() {
            Occupant::Waiting { node, reason: error.to_coded().text }
        } else {
            Occupant::Healing { node }
        };
        self.ctx.record_occupant(lost, occupant);
    }

    /// Executes `op`, unless an operator has changed the `members` on which the decision was based.
    async fn execute_if(
        &self,
        members: &BTreeSet<NodeId>,
        op: AdminRequest,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let op = AdminRequest::IfMembers { members: members.clone(), op: Box::new(op) };
        self.execute_admin_op(op, deadline).await
    }

    /// Polls the members over the connections of the heartbeats, which may outlast a DNS change.
    async fn poll_members(&self) -> Statuses {
        let membership = self.ctx.membership();
        let polls = membership.nodes().map(async |(&node, member)| {
            if node == self.ctx.identity.node {
                return Some((node, self.healing_status()));
            }
            let peer = to_peer(node, member);
            let timeout = self.ctx.config.append_timeout;
            let call = rpc::PollHealing.call(&*self.ctx.transport, &peer, Lane::Control, timeout);
            Some((node, call.await.ok()?))
        });
        join_all(polls).await.into_iter().flatten().collect()
    }

    /// Returns this member's response to the leader's poll.
    pub(crate) fn healing_status(&self) -> Result<HealingStatus, Error> {
        self.ctx.ensure_running()?;
        let marker = self.ctx.replica.as_ref().and_then(|replica| *replica.heal_marker.lock());
        Ok(HealingStatus {
            healed_ago: marker.map(|_| Duration::ZERO),
            state_differs: self.ctx.warnings.message(WarningKind::StateDiffers).is_some(),
        })
    }
}
