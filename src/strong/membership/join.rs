//! Joins a cluster through seed addresses: the new node's requests, and the leader's response.
//!
//! The node repeats one idempotent request until it has joined, across restarts and leader changes.
//! The leader works out which steps remain, because the node's own view may be stale.
//!
//! # Invariants
//!
//! - A join passes the same checks as an operator's request to add the node.
//! - A join never promotes a reader, and never undoes the removal of a voter.
//! - A node that has applied its promotion sends no requests.

use std::{collections::BTreeSet, time::Duration};

use openraft::{ChangeMembers, Membership};

use super::{
    MembershipService, RemovedVoters, learner::JoinRole, precondition::MembershipPrecondition,
};
use crate::{
    error::{Error, ErrorCode},
    runtime::Runtime,
    status::strong::Member,
    strong::addresses::{seeds::Survey, tracker::AddressCheck},
    transport::{
        Lane, Peer, Transport,
        rpc::{self, Rpc},
    },
    types::{ids::NodeId, text::format_list},
    why::warnings::WarningKind,
};

/// How long to wait for the leader's response. The node keeps catching up between attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a join has nothing left to do for `node`. During joint consensus, the first voter set is
/// the old one, so it lacks a node that is being promoted, and has one that is being removed.
pub(crate) fn has_joined(
    node: NodeId,
    membership: &Membership<u64, Member>,
    readers: &BTreeSet<NodeId>,
) -> bool {
    membership.get_joint_config().first().is_some_and(|voters| voters.contains(&node))
        || (readers.contains(&node) && membership.get_node(&node).is_some())
}

impl<R: Runtime> MembershipService<R> {
    /// Whether this node has applied the end of its join, which no later leader can undo.
    pub(super) fn has_applied_join(&self) -> Result<bool, Error> {
        self.ctx.ensure_running()?;
        self.ctx.state.with_cached_summary(|state| {
            has_joined(self.ctx.identity.node, state.membership(), &state.readers)
        })
    }

    /// Finds the leader through the seeds and the members in the log, and sends it one request.
    pub(super) async fn request_join(
        &self,
        transport: &dyn Transport,
        cluster_id: u64,
    ) -> Result<(), Error> {
        let peers = self.addresses.seeds_and_members();
        let (leader, _) = Survey::run(transport, cluster_id, peers).await.into_leader()?;

        let node = self.ctx.identity.node;
        let addr = self.ctx.cluster_meta.addr.clone().unwrap_or_default();
        self.ask_leader(transport, &leader, rpc::Join { node, addr }).await
    }

    pub(super) async fn ask_leader<Q: Rpc>(
        &self,
        transport: &dyn Transport,
        leader: &Peer,
        request: Q,
    ) -> Result<Q::Reply, Error> {
        let timeout = ATTEMPT_TIMEOUT.max(self.ctx.config.request_timeout);
        match request.call(transport, leader, Lane::Client, timeout).await {
            Ok(result) => result,
            Err(error) if error.was_sent() => Err(Error::unknown(error.to_string())),
            Err(error) => Err(Error::Unavailable(error.to_coded_error())),
        }
    }

    pub(super) fn warn_not_joined(&self, error: &Error) {
        let node = self.ctx.identity.node;
        let text =
            format!("node {node} has not finished joining yet {}", self.explain_failure(error));
        self.ctx.warnings.raise(WarningKind::Joining, text);
    }

    pub(super) fn explain_failure(&self, error: &Error) -> String {
        // These errors come from a node that has responded, and give their own cause.
        if matches!(error, Error::Refused(_)) || error.code() == ErrorCode::Deadline {
            return format!("({})", error.message_without_outcome());
        }
        format!(
            "({}). Check that the seeds ({}) are running, and that the members can reach the node \
             at {}",
            error.message_without_outcome(),
            format_list(self.ctx.seeds().iter().map(|seed| &seed.addr)),
            self.ctx.cluster_meta.addr.as_deref().unwrap_or_default()
        )
    }

    /// Performs the remaining steps of a node's join. Runs on the leader, after a read barrier.
    pub(super) async fn handle_join(
        &self,
        node: NodeId,
        mut addr: String,
        precondition: &MembershipPrecondition,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        // An operator may have added the node under another name for its address.
        if let Some(member) = self.ctx.membership().get_node(&node)
            && self.addresses.verify_and_redirect(node, member.disk, &addr).await
                == AddressCheck::Alias
        {
            addr = self.ctx.transport.resolve(node, &member.addr);
        }

        let readers = || self.ctx.state.with_cached_summary(|state| state.readers.clone());
        let role = if readers()?.contains(&node) && !self.ctx.is_voter(node) {
            JoinRole::Reader
        } else {
            JoinRole::Voter
        };
        self.add_learner(node, &addr, role, precondition, deadline).await?;

        let promote = ChangeMembers::AddVoterIds([node].into());
        let is_needed =
            |membership: &Membership<u64, Member>| Ok(!has_joined(node, membership, &*readers()?));
        self.change_membership_if(
            promote,
            RemovedVoters::Demote,
            precondition,
            &is_needed,
            deadline,
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_finishes_a_promotion_but_leaves_a_removal_alone() {
        let joined = |sets: &[&[u64]], readers: &[u64]| {
            let sets = sets.iter().map(|set| set.iter().copied().collect()).collect();
            let membership = Membership::new_with_defaults(sets, [1, 2]);
            has_joined(2, &membership, &readers.iter().copied().collect())
        };
        assert!(!joined(&[&[1]], &[]));
        assert!(!joined(&[&[1], &[1, 2]], &[]));
        assert!(joined(&[&[1, 2]], &[]));
        assert!(joined(&[&[1, 2], &[1]], &[]));
        assert!(joined(&[&[1]], &[2]));
    }
}
