//! Which list of members comes after another one: the members of that one decide, and on one successor alone.
//!
//! Owns [`Voted`], how a member has voted, and [`decides`], whose votes are enough. It is Lamport's "Paxos Made Simple" (2001),
//! once for each list.
//!
//! In: the [`Motion`]s of a member that proposes a list. Out: [`Vote`]s.
//!
//! Invariants
//! - Any two sets of members that are enough have a member in common. So in a partition, one side at most changes the members.
//! - A vote is durable before it is told.
//!
//! Does not: send anything, or know who can be reached.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::list::Members;

/// The higher one wins. The second number is the node that proposes, so no two propose under one ballot.
pub(in crate::eventual) type Ballot = (u64, u64);

/// What is asked of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Motion {
    pub(in crate::eventual) ballot: Ballot,
    /// The list whose successor is to be decided on.
    pub(in crate::eventual) after: Members,
    /// `None` asks what was accepted before, and for a promise to accept nothing of a lower ballot.
    pub(in crate::eventual) next: Option<Members>,
    /// The members that are to be removed. A voter that reaches one of them says so in the first phase, before any list is accepted.
    pub(in crate::eventual) gone: BTreeSet<u64>,
    /// The number of the cluster, or 0.
    pub(in crate::eventual) cluster: u64,
}

/// What a member answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Vote {
    /// It agrees, and this is what it had accepted.
    Yes(Option<(Ballot, Members)>),
    /// It has heard of a higher ballot.
    Outbid(Ballot),
    /// It goes by another list.
    Other(Members),
    /// It reaches this member, which is to be removed.
    Lives(u64),
}

/// How a member has voted on the successor of one list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Voted {
    after: (u64, BTreeSet<u64>),
    promised: Ballot,
    accepted: Option<(Ballot, Members)>,
}

impl Voted {
    /// A round in which this node has proposed nothing.
    pub(in crate::eventual) fn next_round(&self) -> u64 {
        self.promised.0 + 1
    }

    /// Votes as a member that goes by this `list`.
    pub(in crate::eventual) fn vote(&mut self, list: &Members, motion: &Motion) -> Vote {
        if motion.after.name() != list.name() {
            return Vote::Other(list.clone());
        }
        if self.after != list.name() {
            *self = Self { after: list.name(), ..Self::default() };
        }
        if motion.ballot < self.promised {
            return Vote::Outbid(self.promised);
        }
        self.promised = motion.ballot;
        if let Some(next) = &motion.next {
            self.accepted = Some((motion.ballot, next.clone()));
        }
        Vote::Yes(self.accepted.clone())
    }
}

/// Whether these members decide on what comes after a list: more than half of it, or half of it with the lowest id.
pub(in crate::eventual) fn decides(list: &BTreeSet<u64>, agreed: &BTreeSet<u64>) -> bool {
    let count = 2 * agreed.intersection(list).count();
    let has_lowest = list.first().is_some_and(|lowest| agreed.contains(lowest));
    count > list.len() || count == list.len() && has_lowest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(ids: &[u64]) -> Members {
        Members::given(ids.iter().map(|id| (*id, format!("n{id}"))).collect())
    }

    #[test]
    fn any_two_sets_that_decide_have_a_member_in_common() {
        for size in 1..=6_u32 {
            let all: BTreeSet<u64> = (1..=size.into()).collect();
            let set = |bits: u32| -> BTreeSet<u64> {
                all.iter().copied().filter(|id| bits >> (id - 1) & 1 == 1).collect()
            };
            let enough: Vec<_> =
                (0..1 << size).map(set).filter(|some| decides(&all, some)).collect();
            assert!(enough.contains(&all));
            for (one, other) in enough.iter().flat_map(|a| enough.iter().map(move |b| (a, b))) {
                assert!(!one.is_disjoint(other), "{one:?} and {other:?}");
            }
        }
        assert!(decides(&[1, 2].into(), &[1].into()), "one of two can go on");
        assert!(!decides(&[1, 2].into(), &[2].into()));
    }

    #[test]
    fn a_member_votes_for_one_successor_of_its_list() {
        let (before, one, other) = (list(&[1, 2, 3]), list(&[1, 2]), list(&[2, 3]));
        let motion = |ballot, next: Option<&Members>| Motion {
            ballot,
            after: before.clone(),
            next: next.cloned(),
            gone: BTreeSet::new(),
            cluster: 0,
        };
        let mut voted = Voted::default();
        assert_eq!(voted.vote(&before, &motion((1, 1), None)), Vote::Yes(None));
        assert!(matches!(voted.vote(&before, &motion((1, 1), Some(&one))), Vote::Yes(Some(_))));
        assert_eq!(
            voted.vote(&before, &motion((2, 3), None)),
            Vote::Yes(Some(((1, 1), one.clone()))),
            "whoever proposes next has to propose the same"
        );
        assert_eq!(voted.vote(&before, &motion((1, 2), Some(&other))), Vote::Outbid((2, 3)));
        assert_eq!(voted.vote(&one, &motion((9, 9), None)), Vote::Other(one.clone()), "it went on");
        let after = Motion { after: one.clone(), ..motion((1, 1), None) };
        assert_eq!(voted.vote(&one, &after), Vote::Yes(None), "each list has its own vote");
    }
}
