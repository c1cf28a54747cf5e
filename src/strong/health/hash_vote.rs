//! Decides from the members' state hashes at one log index whether this node has diverged.
//!
//! Only voters count. The most common hash wins, and a tie goes to the leader's hash. A tie that
//! does not involve the leader's hash has no loser. During joint consensus, a node must lose in
//! both voter sets.
//!
//! # Invariants
//!
//! - A node loses only if it would also lose with every missing vote on its side. It therefore
//!   never loses if a majority of the voters share its hash.
//! - An equal hash counts whatever its version. A different hash from another version is no vote.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{ids::NodeId, quorum::is_joint_majority};

/// What a member contributes to a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ballot {
    /// A hash that equals the local one, or comes from the same application version and schema.
    Hash(u64),
    /// A hash that may differ only because of the member's application version or schema.
    OtherVersion(u64),
    /// The member responds, but has no hash for this index.
    Pending,
    /// The member is unreachable or has stopped.
    Unreachable,
}

impl Ballot {
    pub(super) fn is_missing(self) -> bool {
        matches!(self, Self::Pending | Self::Unreachable)
    }
}

/// One comparison, from the point of view of the node with `local_hash`.
#[derive(Debug)]
pub(super) struct HashVote {
    pub(super) local_hash: u64,
    /// The ballot of every member, including this node.
    pub(super) ballots: BTreeMap<NodeId, Ballot>,
    pub(super) voter_sets: Vec<BTreeSet<NodeId>>,
    pub(super) leader: Option<u64>,
}

impl HashVote {
    /// Returns the ID and the hash of a voter that outvotes this node, if it has lost.
    pub(super) fn outvoted_by(&self) -> Option<(u64, u64)> {
        let winners = self.voter_sets.iter().map(|voters| self.outvoted_in(voters));
        winners.reduce(Option::and).flatten()
    }

    fn outvoted_in(&self, voters: &BTreeSet<NodeId>) -> Option<(u64, u64)> {
        let rank = |hash| (self.votes_for(hash, voters), self.leader_hash() == Some(hash));
        let rivals = self.dissenters().filter(|(node, _)| voters.contains(node));
        let (node, hash) = rivals.max_by_key(|(_, hash)| rank(*hash))?;

        let (votes, has_leader) = rank(self.local_hash);
        let best_case = (votes + self.count(voters, Ballot::is_missing), has_leader);
        (rank(hash) > best_case).then_some((node, hash))
    }

    /// Returns the ID and the hash of a voter that differs from this node, if a majority of each
    /// voter set shares that hash.
    pub(super) fn opposed_by_majority(&self) -> Option<(u64, u64)> {
        self.dissenters().find(|(_, hash)| self.is_majority(*hash))
    }

    /// Whether a majority of each voter set shares the local hash.
    pub(super) fn has_majority(&self) -> bool {
        self.is_majority(self.local_hash)
    }

    fn is_majority(&self, hash: u64) -> bool {
        is_joint_majority(&self.voter_sets, |node| {
            self.ballots.get(node) == Some(&Ballot::Hash(hash))
        })
    }

    /// Whether any other member shares the local hash.
    pub(super) fn has_match(&self) -> bool {
        self.ballots.values().filter(|ballot| **ballot == Ballot::Hash(self.local_hash)).count() > 1
    }

    /// The voters that vote against the local hash, each with its own.
    pub(super) fn dissenters(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.voter_sets.iter().flatten().filter_map(|node| match self.ballots.get(node)? {
            Ballot::Hash(hash) if *hash != self.local_hash => Some((*node, *hash)),
            _ => None,
        })
    }

    pub(super) fn leader_hash(&self) -> Option<u64> {
        match self.ballots.get(&self.leader?)? {
            Ballot::Hash(hash) | Ballot::OtherVersion(hash) => Some(*hash),
            Ballot::Pending | Ballot::Unreachable => None,
        }
    }

    fn votes_for(&self, hash: u64, voters: &BTreeSet<NodeId>) -> usize {
        self.count(voters, |ballot| ballot == Ballot::Hash(hash))
    }

    fn count(&self, voters: &BTreeSet<NodeId>, matches: impl Fn(Ballot) -> bool) -> usize {
        self.ballots
            .iter()
            .filter(|(node, ballot)| voters.contains(node) && matches(**ballot))
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::{Ballot::*, *};

    /// The local hash is 0. The ballots are those of nodes 1, 2 and so on, and node 1 leads.
    fn vote(ballots: &[Ballot], voter_sets: &[&[u64]]) -> HashVote {
        HashVote {
            local_hash: 0,
            ballots: (1..).zip(ballots.iter().copied()).collect(),
            voter_sets: voter_sets.iter().map(|set| set.iter().copied().collect()).collect(),
            leader: Some(1),
        }
    }

    fn loses(ballots: &[Ballot], voter_sets: &[&[u64]]) -> bool {
        vote(ballots, voter_sets).outvoted_by().is_some()
    }

    #[test]
    fn tie_is_lost_only_to_the_leaders_hash() {
        assert!(!loses(&[Hash(0), Hash(0), Hash(7), Hash(7)], &[&[1, 2, 3, 4]]));
        assert!(loses(&[Hash(7), Hash(0), Hash(0), Hash(7)], &[&[1, 2, 3, 4]]));
        assert!(loses(&[Hash(7), Hash(0), Hash(8)], &[&[1, 2, 3]]));
        assert!(loses(&[OtherVersion(7), Hash(0), Hash(7)], &[&[1, 2, 3]]));
        assert!(!loses(&[OtherVersion(7), Hash(0), Hash(8)], &[&[1, 2, 3]]));
    }

    #[test]
    fn learners_and_other_versions_outvote_no_node() {
        assert!(!loses(&[Hash(0), Hash(7), Hash(7)], &[&[1]]));
        assert!(loses(&[Hash(7), Hash(0), Hash(0)], &[&[1]]));
        assert!(!loses(&[OtherVersion(7), OtherVersion(7), Hash(0)], &[&[1, 2, 3]]));
    }

    #[test]
    fn joint_consensus_needs_both_voter_sets() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4]];
        assert!(!loses(&[Hash(7), Hash(7), Hash(0), Hash(0)], joint));
        assert!(loses(&[Hash(7), Hash(7), Hash(0), Hash(7)], joint));
    }

    #[test]
    fn missing_votes_may_be_on_the_local_side() {
        for missing in [Pending, Unreachable] {
            assert!(!loses(&[Hash(7), Hash(7), Hash(0), missing, missing], &[&[1, 2, 3, 4, 5]]));
        }
    }
}
