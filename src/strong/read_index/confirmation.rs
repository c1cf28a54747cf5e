//! Lets a follower's request for a read index count as its confirmation of the leader.
//!
//! The reply to a heartbeat proves that the follower had seen no later term at some time after the
//! read started. A request that carries the follower's term proves the same. Among three voters,
//! the follower and the leader are a majority, so the leader can reply without sending heartbeats.
//!
//! # Invariants
//!
//! - The follower reads its term after all of the request's reads have started. Both nodes ask the
//!   Raft core, because openraft's metrics can lag behind a vote that has been granted.
//! - A confirmation serves only its own request. It may be older than any other read, so it also
//!   renews no lease, and tells the failure detector nothing.
//!
//! # Membership changes
//!
//! The two nodes must be a majority of every voter set in the leader's latest configuration. The
//! leader has committed an entry of its term, so the first later leader is elected with that
//! configuration or an adjacent one. Its voters therefore include one of the two nodes, and both
//! were still in the leader's term after the read started. So no later leader existed then.
//! `tests/model` checks this argument against [`rules`].

use openraft::Membership;
use serde::{Deserialize, Serialize};

use super::rules;
use crate::{
    error::Error,
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::strong::Member,
    strong::{context::NodeContext, raft::types::log_id_from_raft},
    types::ids::LogId,
};

/// The body of a request for a read index.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    node_id: u64,
    /// A node with another disk has forgotten its votes, so its term proves nothing.
    disk_id: u64,
    term: u64,
}

/// What a leader knows when a [`Confirmation`] arrives.
struct LeaderState<'a> {
    node_id: u64,
    term: u64,
    committed: LogId,
    membership: &'a Membership<u64, Member>,
}

impl Confirmation {
    /// Reads this node's current term.
    pub(super) async fn from_raft<R: Runtime>(ctx: &NodeContext<R>) -> Result<Self, Error> {
        let term = ctx.raft.with_raft_state(|state| state.vote_ref().leader_id.term).await;
        let term = term.map_err(|fatal| ctx.raft_stopped(&fatal))?;
        Ok(Self { node_id: ctx.identity.node, disk_id: ctx.identity.disk, term })
    }

    /// Returns the read index, if this node is the leader and needs no other confirmation.
    pub(super) async fn read_index<R: Runtime>(self, ctx: &NodeContext<R>) -> Option<LogId> {
        // A silent leader has lost its quorum, and is waiting to be replaced.
        if ctx.leader_silence.is_silent(self.term) {
            return None;
        }

        let node_id = ctx.identity.node;
        let read_index = ctx.raft.with_raft_state(move |state| {
            let leader = LeaderState {
                node_id,
                term: state.vote_ref().leader_id.term,
                committed: log_id_from_raft::<R>(state.cluster_committed()?),
                membership: state.membership_state.effective().membership(),
            };
            (state.server_state.is_leader() && self.confirms(&leader)).then_some(leader.committed)
        });
        read_index.await.ok()?
    }

    /// Whether this proves that the leader's commit index covers every acknowledged write.
    fn confirms(&self, leader: &LeaderState<'_>) -> bool {
        let disk_id = leader.membership.get_node(&self.node_id).map(|member| member.disk);
        if disk_id != Some(self.disk_id) {
            return false;
        }

        let voter_sets = if !bug_injected(Bug::MinorityConfirms) {
            leader.membership.get_joint_config().as_slice()
        } else {
            // Injected bug `MinorityConfirms`: accept any follower's confirmation.
            &[]
        };
        let LeaderState { node_id, term, committed, .. } = *leader;
        let leader = rules::Leader { node_id, term, committed, voter_sets };
        rules::confirms(&leader, self.node_id, self.term)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::encoding::codec;

    const TERM: u64 = 7;
    const THREE_VOTERS: &[&[u64]] = &[&[1, 2, 3]];
    const FOLLOWER: Confirmation = Confirmation { node_id: 2, disk_id: 20, term: TERM };

    /// Whether `confirmation` is enough for node 1, which leads nodes 1 to 5 in [`TERM`].
    fn confirms(confirmation: Confirmation, voter_sets: &[&[u64]], committed_term: u64) -> bool {
        let voter_sets = voter_sets.iter().map(|set| set.iter().copied().collect()).collect();
        let member = |id: u64| (id, Member { addr: format!("n{id}"), disk: 10 * id });
        let members: BTreeMap<_, _> = (1..=5).map(member).collect();
        confirmation.confirms(&LeaderState {
            node_id: 1,
            term: TERM,
            committed: LogId { term: committed_term, index: 100 },
            membership: &Membership::new(voter_sets, members).unwrap(),
        })
    }

    #[test]
    fn follower_must_be_in_the_leaders_term() {
        assert!(confirms(FOLLOWER, THREE_VOTERS, TERM));
        assert!(!confirms(Confirmation { term: TERM + 1, ..FOLLOWER }, THREE_VOTERS, TERM));
        assert!(!confirms(Confirmation { term: TERM - 1, ..FOLLOWER }, THREE_VOTERS, TERM));
    }

    #[test]
    fn leader_must_have_committed_in_its_term() {
        assert!(!confirms(FOLLOWER, THREE_VOTERS, TERM - 1));
    }

    #[test]
    fn follower_must_have_its_recorded_disk() {
        assert!(!confirms(Confirmation { disk_id: 21, ..FOLLOWER }, THREE_VOTERS, TERM));
        assert!(!confirms(Confirmation { node_id: 6, ..FOLLOWER }, THREE_VOTERS, TERM));
    }

    #[test]
    fn both_nodes_must_be_a_majority_of_every_voter_set() {
        assert!(confirms(FOLLOWER, &[&[1, 2, 3], &[1, 2, 4]], TERM));
        assert!(!confirms(FOLLOWER, &[&[1, 2, 3], &[1, 3, 4]], TERM));
        assert!(!confirms(FOLLOWER, &[&[1, 2, 3, 4]], TERM));
        assert!(!confirms(FOLLOWER, &[&[1, 3, 4]], TERM), "the follower is a learner");
        assert!(!confirms(FOLLOWER, &[&[2, 3, 4]], TERM), "the leader is being removed");
    }

    #[test]
    fn encoding_is_stable() {
        assert_eq!(codec::encode(&FOLLOWER), [2, 20, TERM].map(u64::to_le_bytes).concat());
    }
}
