//! Takes every change of the voters through joint consensus.
//!
//! openraft would add or remove a single voter in one step. The admin operations and their
//! diagnosis recognize an unfinished change by its joint configuration.

use std::collections::BTreeMap;

use openraft::{
    ChangeMembers, EntryPayload, Membership, Precondition,
    alias::StoredMembershipOf,
    errors::{ClientWriteError, ForwardReason, RaftError},
    membership::RaftMembershipEdit,
};

use super::{MembershipService, RemovedVoters, precondition::MembershipPrecondition};
use crate::{
    runtime::{Instant, Runtime},
    status::strong::Member,
    strong::{raft::types::TypeConfig, shared::POLL_INTERVAL},
};

impl<R: Runtime> MembershipService<R> {
    /// Leaves a joint configuration whose admin operation was interrupted. Runs on the leader.
    ///
    /// Until then, writes need a majority of the old voters too, one of which may be gone for good.
    pub(crate) async fn finish_joint_change(&self) {
        let interrupted = self.ctx.membership();
        let [old, new] = &interrupted.get_joint_config()[..] else { return };
        if self.ctx.membership_change_lock.try_lock().is_err() {
            // The operation is still running.
            return;
        }

        let finished = self
            .change_membership_if(
                ChangeMembers::RemoveVoters(old - new),
                RemovedVoters::Evict,
                &MembershipPrecondition::default(),
                &|latest| Ok(*latest == interrupted),
                R::Instant::now() + self.ctx.config.request_timeout,
            )
            .await;
        match finished {
            Ok(()) => tracing::info!(voters = ?new, "finished an interrupted membership change"),
            Err(error) => tracing::debug!(%error, "failed to leave the joint configuration"),
        }
    }

    /// Commits `change`, provided that the membership is still `current`. The caller must set a
    /// timeout, because this waits for as long as the leader has no quorum.
    pub(super) async fn commit_change(
        &self,
        current: &StoredMembershipOf<TypeConfig<R>>,
        change: ChangeMembers<u64, Member>,
        removed_voters: RemovedVoters,
        same_term: Precondition<TypeConfig<R>>,
    ) -> Result<(), RaftError<TypeConfig<R>, ClientWriteError<TypeConfig<R>>>> {
        let goal = change.apply(current.membership(), removed_voters == RemovedVoters::Demote);
        let goal = goal.map_err(|error| {
            let error = error.map_user_defined(|never| match never {});
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error.into()))
        })?;

        let mut last_membership_log_id = *current.log_id();
        for step in joint_step(current.membership(), &goal).into_iter().chain([goal]) {
            let conditions =
                [same_term.clone(), Precondition::LastMembershipLogId { last_membership_log_id }];
            let committed = loop {
                let appended = self.ctx.raft.append_membership(
                    step.clone(),
                    EntryPayload::Blank,
                    conditions.clone(),
                );
                match appended.await {
                    // One slow round trip lets the lease expire, and the next heartbeat renews it.
                    Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal)))
                        if refusal.reason == ForwardReason::LeaseExpired =>
                    {
                        R::sleep(POLL_INTERVAL).await;
                    }
                    result => break result?,
                }
            };
            last_membership_log_id = Some(committed.log_id);
        }
        Ok(())
    }
}

/// Returns the joint configuration between `current` and `goal`. Returns `None` if `current`
/// already has the voter set of `goal`, or if `goal` is invalid, which openraft then reports.
fn joint_step(
    current: &Membership<u64, Member>,
    goal: &Membership<u64, Member>,
) -> Option<Membership<u64, Member>> {
    let old_voters = current.get_joint_config().last()?;
    let new_voters = goal.get_joint_config().last()?;
    if current.get_joint_config().contains(new_voters) {
        return None;
    }

    let old_nodes = current.nodes().filter(|(node, _)| old_voters.contains(node));
    let nodes: BTreeMap<_, _> =
        old_nodes.chain(goal.nodes()).map(|(node, member)| (*node, member.clone())).collect();
    Membership::new(vec![old_voters.clone(), new_voters.clone()], nodes).ok()
}
