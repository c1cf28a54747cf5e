//! Which node tells a customer that an answer was revoked.
//!
//! Owns [`Letters`]. Each member hears the answers of all others, and remembers those that turn out untrue. A *letter* is such an
//! answer in the list of one node, for its program to deal with.
//!
//! In: the [`Verdicts`] of each step of finality, changes of the members, and what programs have dealt with. Out: this node's letters.
//!
//! Invariants
//! - The node that gave an answer has its letter. Once that node is removed, its *heir* has it: the lowest id that stayed a member.
//! - A member that runs on a new disk has an heir for its earlier disks: the lowest other id.
//! - The heir leaves out the letters that a program is known to have dealt with.
//! - A command that was sent twice has one letter.
//! - An answer that was not heard, or was forgotten, is never taken for true.
//!
//! Does not: number letters (`revoked` does), or write them down.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::revoked::{KEPT, Revoked};
use crate::{
    base::plant::{Bug, planted},
    eventual::replica::digest::{holds, raise},
    facts::eventual::{Author, Vector},
};

/// An answer of any node that turned out untrue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Untrue {
    pub(crate) revoked: Revoked,
    /// What all copies of the command share: its key, or its session and sequence.
    pub(crate) name: Bytes,
    /// Whether an earlier copy has the letter. In [`Verdicts`], whether there is an earlier copy.
    pub(crate) is_repeat: bool,
}

/// What became of the answers to operations that are final now.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    pub(crate) untrue: Vec<Untrue>,
    /// Of each author, the last operation whose answer was not heard.
    pub(crate) unknown: Vector,
}

/// What is remembered beside the answers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Estate {
    /// Up to here, this node cannot tell whether an answer stands.
    unknown: Vector,
    /// Up to here, a program has dealt with the letters, at any node.
    pub(crate) dealt: Vector,
    /// Up to here, this node has taken letters over.
    inherited: Vector,
    /// The removed members whose heir this node is.
    nodes: BTreeSet<u64>,
    /// The earlier starts whose heir this node is, of members whose ids are in use again.
    authors: BTreeSet<Author>,
}

/// The operation of an answer.
type Id = (Author, u64);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Letters {
    node: u64,
    pub(super) estate: Estate,
    untrue: BTreeMap<Id, Untrue>,
    /// Oldest first.
    order: VecDeque<Id>,
    /// The copy of each command that has the letter.
    names: BTreeMap<Bytes, Id>,
}

impl Letters {
    pub(super) fn of_node(node: u64) -> Self {
        Self { node, ..Self::default() }
    }

    /// Remembers the verdicts. Returns those that are new, and which of them are letters of this node.
    pub(super) fn judge(&mut self, verdicts: Verdicts) -> (Vec<Untrue>, Vec<Revoked>) {
        self.cannot_tell(&verdicts.unknown);
        let (mut fresh, mut own) = (Vec::new(), Vec::new());
        for mut untrue in verdicts.untrue {
            let Revoked { author, sequence, .. } = untrue.revoked;
            let first = self.names.get(&untrue.name).filter(|first| **first != (author, sequence));
            let first = first.and_then(|first| self.untrue.get(first));
            untrue.is_repeat &= first
                .is_some_and(|it| it.revoked.outcome == untrue.revoked.outcome)
                && !planted(Bug::LetterTwice);
            if author.node == self.node && !untrue.is_repeat {
                own.push(untrue.revoked.clone());
            }
            fresh.extend(self.add(untrue.clone()).then_some(untrue));
        }
        (fresh, own)
    }

    /// Returns whether it is new.
    pub(super) fn add(&mut self, untrue: Untrue) -> bool {
        let id = (untrue.revoked.author, untrue.revoked.sequence);
        if self.untrue.contains_key(&id) {
            return false;
        }
        if !untrue.is_repeat {
            self.names.insert(untrue.name.clone(), id);
        }
        self.untrue.insert(id, untrue);
        self.order.push_back(id);
        if self.order.len() > KEPT
            && let Some(oldest) = self.order.pop_front()
            && let Some(old) = self.untrue.remove(&oldest)
        {
            if self.names.get(&old.name) == Some(&oldest) {
                self.names.remove(&old.name);
            }
            // This node's letters are in its list.
            if oldest.0.node != self.node || old.is_repeat {
                raise(&mut self.estate.unknown, [oldest]);
            }
        }
        true
    }

    /// This node has not heard the answers of other nodes up to here.
    pub(super) fn cannot_tell(&mut self, upto: &Vector) {
        let others = upto.iter().filter(|(author, _)| author.node != self.node);
        raise(&mut self.estate.unknown, others.map(|(author, sequence)| (*author, *sequence)));
    }

    /// A snapshot hides what became of this node's own answers up to here.
    pub(super) fn hide(&mut self, upto: Vector) {
        raise(&mut self.estate.unknown, upto);
    }

    /// What became of an answer that is final, if it was revoked.
    pub(crate) fn of(&self, author: Author, sequence: u64) -> Option<&Revoked> {
        self.untrue.get(&(author, sequence)).map(|untrue| &untrue.revoked)
    }

    /// Whether an answer may have been revoked, though [`of`](Self::of) does not have it.
    pub(crate) fn is_unknown(&self, author: Author, sequence: u64) -> bool {
        holds(&self.estate.unknown, author, sequence)
    }

    pub(super) fn all(&self) -> impl ExactSizeIterator<Item = &Untrue> {
        self.order.iter().map(|id| &self.untrue[id])
    }

    /// The members change from `before` to `now`. `have` is what this node holds.
    pub(super) fn succeed(
        &mut self,
        (before, now): (&BTreeSet<u64>, &BTreeSet<u64>),
        have: &Vector,
    ) {
        let Estate { nodes, authors, .. } = &mut self.estate;
        if before.intersection(now).next() == Some(&self.node) && !planted(Bug::NoHeir) {
            nodes.extend(before.difference(now));
            // Their heir may be gone, or they were members of a side that has given way.
            nodes.extend(
                have.keys()
                    .map(|author| author.node)
                    .filter(|it| !now.contains(it) && !before.is_subset(now)),
            );
        }
        let is_back = |node: &u64| nodes.contains(node) && now.contains(node);
        authors.extend(have.keys().filter(|author| is_back(&author.node)));
        nodes.retain(|node| !now.contains(node));
    }

    /// This node is the heir of these starts, whose disks are lost.
    pub(super) fn adopt(&mut self, orphans: Vec<Author>) {
        self.estate.authors.extend(orphans);
    }

    /// Whether this node is the heir of this start of a member whose id is still in use.
    pub(crate) fn has_adopted(&self, author: Author) -> bool {
        self.estate.authors.contains(&author)
    }

    /// Whether this node is the heir of a removed member, and has not heard all its answers.
    pub(super) fn may_lack(&self, node: u64) -> bool {
        self.estate.nodes.contains(&node)
            && self.estate.unknown.keys().any(|author| author.node == node)
    }

    /// The letters of removed members that are this node's from now on.
    pub(super) fn inherit(&mut self) -> Vec<Revoked> {
        let Estate { dealt, inherited, nodes, authors, .. } = &mut self.estate;
        let mut letters = Vec::new();
        let mut next = self.untrue.keys().next().map(|(author, _)| *author);
        while let Some(author) = next.filter(|_| !nodes.is_empty() || !authors.is_empty()) {
            let end = (author, u64::MAX);
            if nodes.contains(&author.node) || authors.contains(&author) {
                let done = dealt.get(&author).max(inherited.get(&author)).copied().unwrap_or(0);
                let open = self.untrue.range((author, done.saturating_add(1))..=end);
                letters
                    .extend(open.filter(|(_, it)| !it.is_repeat).map(|(_, it)| it.revoked.clone()));
            }
            let behind = self.untrue.range((Excluded(end), Unbounded));
            next = behind.map(|((author, _), _)| *author).next();
        }
        raise(inherited, letters.iter().map(|letter| (letter.author, letter.sequence)));
        letters
    }
}

#[cfg(test)]
#[path = "letters_test.rs"]
mod tests;
