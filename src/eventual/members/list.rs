//! The list of members, and the contacts to them.
//!
//! Owns [`Members`], a list that an operator decided on. Before the first change, the members are those in `peers`.
//!
//! Invariant: of two lists, all nodes prefer the same one.
//!
//! Does not: change the list; `change` does.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::{
    base::{
        error::Error,
        fact::{Explained, Fact},
        runtime::Runtime,
    },
    transport::Peer,
};

/// The bits of an odd id behind its date.
const RANDOM_BITS: u32 = 22;

/// Earlier builds drew the whole id. A date that is further ahead is taken for one of those.
const DAY_MS: u64 = 86_400_000;

/// For how long after a `recover` the lost members are expected to live after all.
const DOUBTED_MS: u64 = 30 * DAY_MS;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// Random. 0 for the list in `peers`. Odd for a list that `recover` made without a vote, and then it begins with the date.
    id: u64,
    /// The lists before this one.
    past: BTreeSet<u64>,
    /// Where they listen.
    pub(in crate::eventual) nodes: BTreeMap<u64, String>,
    /// The removed members, and where they listened.
    pub(in crate::eventual) removed: BTreeMap<u64, String>,
}

impl Members {
    pub(in crate::eventual) fn given(nodes: BTreeMap<u64, String>) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// Whether this node is a member, or was one.
    pub(in crate::eventual) fn has_known(&self, node: u64) -> bool {
        self.nodes.contains_key(&node) || self.removed.contains_key(&node)
    }

    pub(in crate::eventual) fn ids(&self) -> BTreeSet<u64> {
        self.nodes.keys().copied().collect()
    }

    /// What tells it from others. `peers` may differ.
    pub(in crate::eventual) fn name(&self) -> (u64, BTreeSet<u64>) {
        (self.id, self.ids())
    }

    /// The list after this one, under a random id.
    pub(super) fn next(&self, id: u64) -> Self {
        let mut next = Self { id: id & !1, ..self.clone() };
        next.past.insert(self.id);
        next
    }

    /// The next list, without the `lost` members. Its odd id says that there was no vote, and when.
    pub(super) fn after_all(&self, drawn: u64, date_ms: u64, lost: &BTreeSet<u64>) -> Self {
        let id = (date_ms << RANDOM_BITS) | (drawn % (1 << RANDOM_BITS));
        let next = lost.iter().fold(self.next(id), |next, node| next.without(id, *node));
        Self { id: id | 1, ..next }
    }

    pub(super) fn with(&self, id: u64, node: u64, addr: String) -> Self {
        let mut next = self.next(id);
        next.removed.remove(&node);
        next.nodes.insert(node, addr);
        next
    }

    pub(super) fn without(&self, id: u64, node: u64) -> Self {
        let mut next = self.next(id);
        next.removed.extend(next.nodes.remove(&node).map(|addr| (node, addr)));
        next
    }

    /// Whether this list replaces the other one.
    pub(in crate::eventual) fn replaces(&self, other: &Self) -> bool {
        if self.id == other.id || other.past.contains(&self.id) {
            return false;
        }
        self.past.contains(&other.id) || self.weight_against(other) > other.weight_against(self)
    }
}

impl Members {
    /// Whether `recover` made this list, without a vote.
    pub(in crate::eventual) fn went_on_alone(&self) -> bool {
        self.id & 1 == 1
    }

    /// The ids of this list and its past that the other one does not have.
    fn since_parting<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u64> + 'a {
        let own = self.past.iter().chain([&self.id]).copied();
        own.filter(|id| *id != other.id && !other.past.contains(id))
    }

    /// How long ago each `recover` was that made this list and not the other one.
    pub(super) fn recovered_ms<'a>(
        &'a self,
        other: &'a Self,
        date_ms: u64,
    ) -> impl Iterator<Item = u64> + 'a {
        let dates = self.since_parting(other).filter(|id| id & 1 == 1).map(|id| id >> RANDOM_BITS);
        dates.filter(move |at| *at <= date_ms + DAY_MS).map(move |at| date_ms.saturating_sub(at))
    }

    /// Whether this list follows from the other one by a `recover`, and does not have `node`.
    pub(super) fn gave_up(&self, node: u64, other: &Self) -> bool {
        let is_lost = self.past.contains(&other.id) && !self.nodes.contains_key(&node);
        is_lost && self.since_parting(other).any(|id| id & 1 == 1)
    }

    /// Whether a `recover` was so recent that the lost members may still turn out to live.
    pub(in crate::eventual) fn may_be_overruled(&self, date_ms: u64) -> bool {
        self.recovered_ms(&Self::default(), date_ms).any(|ago_ms| ago_ms < DOUBTED_MS)
    }

    /// Whether the `next` list has members that this one has given up without a vote, and does not follow from it.
    pub(super) fn is_overruled_by(&self, next: &Self) -> bool {
        self.since_parting(next).any(|id| id & 1 == 1)
            && self.removed.keys().any(|node| next.nodes.contains_key(node))
    }

    /// Ranks two lists of which neither follows the other. A list ranks first if every change since they parted was voted for.
    fn weight_against(&self, other: &Self) -> impl Ord + use<> {
        let lowest = Reverse(self.nodes.keys().next().copied());
        (self.since_parting(other).all(|id| id & 1 == 0), self.nodes.len(), lowest, self.id)
    }
}

/// Another member, and how to wake who tells it something.
#[derive(Debug)]
pub(in crate::eventual) struct Contact {
    pub(in crate::eventual) node: u64,
    pub(in crate::eventual) peer: Peer,
    pub(in crate::eventual) news: Notify,
    /// Why it was not told anything the last time.
    pub(super) trouble: Mutex<Option<Error>>,
}

impl Contact {
    /// Why the last call failed, if one of the two refuses the other's name.
    pub(in crate::eventual) fn shuts_out(&self) -> Option<Explained> {
        let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        trouble.as_ref().map(Error::explained).filter(|why| why.fact == Fact::ShutOut)
    }

    pub(in crate::eventual) fn is_in_trouble(&self, why: Option<Error>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }
}

/// The members, and the contacts to those that are spoken to.
#[derive(Debug)]
pub(in crate::eventual) struct Known<R: Runtime> {
    pub(in crate::eventual) members: Members,
    /// Since when there is a list without this node.
    pub(super) left_out: Option<R::Instant>,
    /// Whether this node has gone on alone in vain, and hands its writes to the others.
    pub(super) gives_way: bool,
    pub(super) contacts: BTreeMap<u64, Arc<Contact>>,
}

impl<R: Runtime> Known<R> {
    /// Starts without contacts to the other members.
    pub(in crate::eventual) fn of(members: Members) -> Self {
        Self { members, left_out: None, gives_way: false, contacts: BTreeMap::new() }
    }

    pub(in crate::eventual) fn others(&self) -> impl Iterator<Item = Arc<Contact>> + '_ {
        self.contacts.values().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeMap<u64, String> {
        ids.iter().map(|id| (*id, format!("n{id}"))).collect()
    }

    #[test]
    fn a_later_list_replaces_its_past_and_one_that_was_voted_for_wins() {
        let first = Members::given(nodes(&[1, 2, 3, 4, 5]));
        let voted = first.without(8, 5).without(10, 4).without(12, 3);
        let alone = first.after_all(9, 0, &[1, 2].into());
        assert!(voted.replaces(&first) && !first.replaces(&voted) && alone.replaces(&first));
        assert_eq!(alone.ids(), [3, 4, 5].into());
        assert!(
            voted.replaces(&alone) && !alone.replaces(&voted),
            "a list that was made without a vote"
        );
        let grown = alone.with(14, 6, "n6".into());
        assert!(voted.replaces(&grown) && grown.replaces(&alone), "also if a vote came after that");
        let back = voted.with(14, 3, "n3".into());
        assert!(back.replaces(&voted) && back.replaces(&first) && !first.replaces(&back));
    }

    #[test]
    fn a_list_says_when_its_members_were_given_up() {
        let (first, then) = (Members::given(nodes(&[1, 2, 3])), 1_800_000_000_000);
        let alone = first.after_all(u64::MAX, then, &[2, 3].into()).with(8, 4, "n4".into());
        assert!(alone.gave_up(2, &first) && !alone.gave_up(1, &first));
        assert!(!alone.gave_up(2, &first.next(6)), "its list was voted for");
        assert!(!first.without(8, 2).gave_up(2, &first), "it was voted out");
        assert_eq!(alone.recovered_ms(&first, then + 7).max(), Some(7));
        assert_eq!(alone.recovered_ms(&first, then - 2 * DAY_MS).max(), None, "that is no date");
        assert!(
            alone.may_be_overruled(then + DAY_MS) && !alone.may_be_overruled(then + DOUBTED_MS)
        );

        assert!(alone.is_overruled_by(&first.next(6)));
        assert!(!alone.is_overruled_by(&alone.with(10, 2, "n2".into())), "it was added again");
        let [one, other] = [1, 3].map(|drawn| first.after_all(drawn, then, &[3].into()));
        assert!(!one.is_overruled_by(&other), "both survivors were told the same");
    }
}
