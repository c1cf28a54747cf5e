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
    base::{error::Error, runtime::Runtime},
    transport::Peer,
};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// Random. 0 for the list in `peers`, and odd for a list that `recover` made without a vote.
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

    /// The next list, without the `lost` members. Its odd id says that there was no vote.
    pub(super) fn after_all(&self, id: u64, lost: &BTreeSet<u64>) -> Self {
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

    /// Ranks two lists of which neither follows the other. A list ranks first if every change since they parted was voted for.
    fn weight_against(&self, other: &Self) -> impl Ord + use<> {
        let own = self.past.iter().chain([&self.id]);
        let mut own = own.filter(|id| **id != other.id && !other.past.contains(id));
        let lowest = Reverse(self.nodes.keys().next().copied());
        (own.all(|id| id & 1 == 0), self.nodes.len(), lowest, self.id)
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
    pub(super) contacts: BTreeMap<u64, Arc<Contact>>,
}

impl<R: Runtime> Known<R> {
    /// Starts without contacts to the other members.
    pub(in crate::eventual) fn of(members: Members) -> Self {
        Self { members, left_out: None, contacts: BTreeMap::new() }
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
        let alone = first.after_all(9, &[1, 2].into());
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
}
