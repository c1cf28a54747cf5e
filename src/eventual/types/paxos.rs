//! Single-decree Paxos for membership changes: the messages, the acceptor and the quorum rule.
//!
//! The members of each membership run one instance (Lamport, "Paxos Made Simple", 2001) to choose
//! the next membership. Any two quorums intersect (see [`is_quorum`]), so at most one side of a
//! partition can change it.
//!
//! This module does no I/O. The caller must persist [`AcceptorState`] before it sends a positive
//! [`PaxosResponse`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{membership::EventualMembership, membership_id::MembershipId};
use crate::types::ids::{ClusterId, NodeId};

/// A ballot number, `(round, proposer)`. Including the proposer's node ID makes it unique.
pub(crate) type Ballot = (u64, NodeId);

/// A Paxos prepare or accept request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PaxosRequest {
    pub(crate) ballot: Ballot,
    /// The current membership, which identifies the Paxos instance.
    pub(crate) current: EventualMembership,
    /// The proposed membership in the accept phase, or `None` in the prepare phase.
    pub(crate) proposed: Option<EventualMembership>,
    /// The members to remove. An acceptor that can still reach one of them vetoes the change in the
    /// prepare phase, before any value is accepted.
    pub(crate) removed: BTreeSet<NodeId>,
    pub(crate) cluster_id: ClusterId,
}

/// An acceptor's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PaxosResponse {
    /// The request succeeded. Contains the latest accepted proposal, if any.
    Granted(Option<(Ballot, EventualMembership)>),
    /// The acceptor has promised this higher ballot.
    Preempted(Ballot),
    /// The acceptor has a different current membership.
    MembershipMismatch(EventualMembership),
    /// The acceptor can still reach this member, which the change would remove.
    StillRunning(u64),
}

/// An acceptor's durable state for one Paxos instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcceptorState {
    /// The ID and members of the membership that is being replaced.
    instance: (MembershipId, BTreeSet<NodeId>),
    promised: Ballot,
    accepted: Option<(Ballot, EventualMembership)>,
}

impl AcceptorState {
    /// Returns a round that this node has not used as a proposer.
    pub(crate) fn next_round(&self) -> u64 {
        let (round, _) = self.promised;
        round + 1
    }

    /// Handles a request, given the acceptor's current membership `current`.
    pub(crate) fn handle_request(
        &mut self,
        current: &EventualMembership,
        request: &PaxosRequest,
    ) -> PaxosResponse {
        if request.current.key() != current.key() {
            return PaxosResponse::MembershipMismatch(current.clone());
        }
        if self.instance != current.key() {
            *self = Self { instance: current.key(), ..Self::default() };
        }
        if request.ballot < self.promised {
            return PaxosResponse::Preempted(self.promised);
        }
        self.promised = request.ballot;
        if let Some(next) = &request.proposed {
            self.accepted = Some((request.ballot, next.clone()));
        }
        PaxosResponse::Granted(self.accepted.clone())
    }
}

/// Returns whether `agreed` is a quorum of `members`: more than half of it, or exactly half
/// including the lowest ID.
pub(crate) fn is_quorum(members: &BTreeSet<NodeId>, agreed: &BTreeSet<NodeId>) -> bool {
    let doubled_votes = 2 * agreed.intersection(members).count();
    let has_lowest = members.first().is_some_and(|lowest| agreed.contains(lowest));
    doubled_votes > members.len() || doubled_votes == members.len() && has_lowest
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn membership(ids: &[u64]) -> EventualMembership {
        EventualMembership::initial(ids.iter().map(|id| (*id, format!("n{id}"))).collect())
    }

    #[test]
    fn any_two_quorums_intersect() {
        for size in 1..=6_u32 {
            let all: BTreeSet<u64> = (1..=size.into()).collect();
            let set = |bits: u32| -> BTreeSet<u64> {
                all.iter().copied().filter(|id| bits >> (id - 1) & 1 == 1).collect()
            };
            let quorums: Vec<_> =
                (0..1 << size).map(set).filter(|subset| is_quorum(&all, subset)).collect();
            assert!(quorums.contains(&all));
            for (one, other) in quorums.iter().flat_map(|a| quorums.iter().map(move |b| (a, b))) {
                assert!(!one.is_disjoint(other), "{one:?} and {other:?}");
            }
        }
        assert!(is_quorum(&[1, 2].into(), &[1].into()), "the lowest ID breaks the tie");
        assert!(!is_quorum(&[1, 2].into(), &[2].into()));
    }

    #[test]
    fn acceptor_follows_paxos_rules_per_membership() {
        let (before, one, other) =
            (membership(&[1, 2, 3]), membership(&[1, 2]), membership(&[2, 3]));
        let request = |ballot, next: Option<&EventualMembership>| PaxosRequest {
            ballot,
            current: before.clone(),
            proposed: next.cloned(),
            removed: BTreeSet::new(),
            cluster_id: 0,
        };
        let mut acceptor = AcceptorState::default();
        assert_eq!(
            acceptor.handle_request(&before, &request((1, 1), None)),
            PaxosResponse::Granted(None)
        );
        assert_matches!(
            acceptor.handle_request(&before, &request((1, 1), Some(&one))),
            PaxosResponse::Granted(Some(_))
        );
        assert_eq!(
            acceptor.handle_request(&before, &request((2, 3), None)),
            PaxosResponse::Granted(Some(((1, 1), one.clone()))),
            "a later proposer learns the accepted value"
        );
        assert_eq!(
            acceptor.handle_request(&before, &request((1, 2), Some(&other))),
            PaxosResponse::Preempted((2, 3))
        );
        assert_eq!(
            acceptor.handle_request(&one, &request((9, 9), None)),
            PaxosResponse::MembershipMismatch(one.clone()),
            "outdated"
        );
        let after = PaxosRequest { current: one.clone(), ..request((1, 1), None) };
        assert_eq!(
            acceptor.handle_request(&one, &after),
            PaxosResponse::Granted(None),
            "a new instance starts empty"
        );
    }
}
