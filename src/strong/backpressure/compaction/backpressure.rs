//! Decides, on the leader, which members get no new entries until they have applied their backlog.
//!
//! A member is *full* while it reports too many [unapplied entries](super::unapplied_log). The
//! leader then pauses its entries and snapshots, but not its heartbeats.
//!
//! # Invariants
//!
//! - A voter is paused only if the remaining voters that keep up form a majority, in both halves of
//!   a joint configuration.
//! - A pause only delays messages, so it cannot affect Raft's safety.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{runtime::sync::Mutex, types::ids::NodeId};

/// The members that are full, and what is needed to decide whether to pause them.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    /// Whether any member may be full. Saves the lock in a healthy cluster.
    any_may_be_full: AtomicBool,
    members: Mutex<MemberSets>,
}

#[derive(Debug, Default)]
struct MemberSets {
    full: BTreeSet<NodeId>,
    /// The members that acknowledge new entries promptly.
    keeping_up: BTreeSet<NodeId>,
    /// The voters. There are two sets during joint consensus.
    voter_sets: Vec<BTreeSet<NodeId>>,
}

impl MemberSets {
    /// Returns the full members that the quorum can do without. Each one that is chosen stops
    /// counting towards the quorum, so all of them can be paused at the same time.
    fn paused(&self) -> impl Iterator<Item = u64> {
        let mut available = self.keeping_up.clone();
        self.full.iter().copied().filter(move |node| {
            let is_needed = self.voter_sets.iter().any(|voters| {
                let others = voters.intersection(&available).filter(|other| *other != node);
                voters.contains(node) && others.count() <= voters.len() / 2
            });
            if !is_needed {
                available.remove(node);
            }
            !is_needed
        })
    }
}

impl Backpressure {
    /// Records whether a member's latest response reported that it is full.
    pub(crate) fn set_full(&self, node_id: NodeId, is_full: bool) {
        if !is_full && !self.any_may_be_full.load(Relaxed) {
            return;
        }
        let mut members = self.members.lock();
        if is_full {
            members.full.insert(node_id);
        } else {
            members.full.remove(&node_id);
        }
        self.any_may_be_full.store(!members.full.is_empty(), Relaxed);
    }

    /// Records the current voters and the members that keep up, and stops treating unresponsive
    /// members as full. Returns the members that are still full.
    pub(crate) fn update(
        &self,
        voter_sets: Vec<BTreeSet<NodeId>>,
        keeping_up: BTreeSet<NodeId>,
        is_responsive: impl Fn(&u64) -> bool,
    ) -> BTreeSet<NodeId> {
        let mut members = self.members.lock();
        members.voter_sets = voter_sets;
        members.keeping_up = keeping_up;
        members.full.retain(is_responsive);
        members.full.clone()
    }

    pub(crate) fn is_paused(&self, node_id: NodeId) -> bool {
        self.any_may_be_full.load(Relaxed)
            && self.members.lock().paused().any(|node| node == node_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paused(voter_sets: &[&[u64]], keeping_up: &[u64], full: &[u64]) -> Vec<u64> {
        let set = |nodes: &[u64]| nodes.iter().copied().collect::<BTreeSet<_>>();
        let voter_sets = voter_sets.iter().copied().map(set).collect();
        MemberSets { full: set(full), keeping_up: set(keeping_up), voter_sets }.paused().collect()
    }

    #[test]
    fn voter_is_paused_only_if_others_form_majority() {
        assert_eq!(paused(&[&[1, 2, 3]], &[1, 2], &[3]), [3]);
        assert!(paused(&[&[1, 2, 3]], &[1, 3], &[3]).is_empty());
        assert!(paused(&[&[1, 2, 3]], &[1], &[3]).is_empty());
        assert!(paused(&[&[1, 2, 3], &[1, 3]], &[1, 2], &[3]).is_empty());
    }

    #[test]
    fn only_one_of_two_full_followers_is_paused() {
        assert_eq!(paused(&[&[1, 2, 3]], &[1, 2, 3], &[2, 3]), [2]);
        assert_eq!(paused(&[&[1, 2, 3]], &[1, 2], &[2, 3]), [3]);
    }

    #[test]
    fn learner_is_never_needed() {
        assert_eq!(paused(&[&[1, 2, 3]], &[1, 4], &[3, 4]), [4]);
    }
}
