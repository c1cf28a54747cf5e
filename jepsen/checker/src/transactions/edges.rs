//! Which transaction came before which, and why.
//!
//! Owns [`Edges`]: the labels, and the graph's edges with as few of them as say it all. In: for each version of a key who wrote it, who
//! read it and who wrote the next one; and the times of transactions. Out: edges between transactions, and between them and
//! helpers, which stand for many edges at once.
//!
//! Invariants
//! - No transaction comes before itself.
//! - A way from one transaction to another over helpers alone is one edge, with the label of its first part.
//!
//! Does not: look for cycles.

use super::graph::{Edge, Label};
use super::level::Order;
use super::record::{NEVER, Record, Txn};
use crate::collection::Map;
use crate::history::Outcome;

/// The second wrote the version after one of the first.
pub(super) const WW: Label = 1;
/// The second read a version of the first.
pub(super) const WR: Label = 2;
/// The first read a version that the second overwrote.
pub(super) const RW: Label = 4;
/// The first had ended before the second began, in one process or in real time.
pub(super) const ORDER: Label = 8;
/// Goes on with the edge that led to a helper.
pub(super) const LINK: Label = 16;

/// See the module.
#[derive(Debug)]
pub(super) struct Edges {
    pub(super) edges: Vec<Edge>,
    /// The next helper. Transactions have the numbers before.
    pub(super) nodes: u32,
}

impl Edges {
    pub(super) fn among(transactions: usize) -> Self {
        Self { edges: Vec::new(), nodes: u32::try_from(transactions).unwrap_or(u32::MAX) }
    }

    fn helper(&mut self) -> u32 {
        self.nodes += 1;
        self.nodes - 1
    }

    pub(super) fn add(&mut self, from: u32, to: u32, label: Label) {
        if from != to {
            self.edges.push((from, to, label));
        }
    }

    /// Each of the first comes before each of the others.
    pub(super) fn add_all(&mut self, before: &[u32], after: &[u32], label: Label) {
        if before.len() * after.len() <= before.len() + after.len() {
            for from in before {
                after.iter().for_each(|to| self.add(*from, *to, label));
            }
            return;
        }
        // A transaction in both lists must not come before itself, so it has edges of its own. There is hardly ever more than
        // one: two that read a version and overwrite it have lost an update. Then some edges are left out, and the cycle of the
        // two is not.
        const OWN_MAX: usize = 2;
        let members: std::collections::BTreeSet<u32> = after.iter().copied().collect();
        let both: std::collections::BTreeSet<u32> =
            before.iter().copied().filter(|one| members.contains(one)).collect();
        for one in both.iter().take(OWN_MAX) {
            after.iter().for_each(|to| self.add(*one, *to, label));
            before.iter().for_each(|from| self.add(*from, *one, label));
        }
        let helper = self.helper();
        let only = |one: &&u32| !both.contains(one);
        before.iter().filter(only).for_each(|from| self.add(*from, helper, label));
        after.iter().filter(only).for_each(|to| self.add(helper, *to, LINK));
    }

    /// The order of processes, or of time. A chain of helpers, one for each end, stands for who had ended by then.
    pub(super) fn add_order(&mut self, record: &Record, happened: &[bool], order: Order) {
        let taken = |(at, txn, _): (u32, &Txn, _)| happened[at as usize].then_some((at, *txn));
        let mut txns: Vec<(u32, Txn)> = record.all().filter_map(taken).collect();
        if order == Order::None {
            return;
        }
        txns.sort_unstable_by_key(|(at, txn)| (txn.invoked, txn.index, *at));
        let mut last: Map<u64, (u32, u64)> = Map::default();
        for (at, txn) in &txns {
            let before = match txn.outcome {
                Outcome::Ok => last.insert(txn.process, (*at, txn.returned)),
                _ => last.remove(&txn.process),
            };
            // In one instant, time does not tell, and the process does.
            if let Some((before, returned)) = before
                && (order == Order::Process || returned == txn.invoked)
            {
                self.add(before, *at, ORDER);
            }
        }
        if order == Order::Process {
            return;
        }
        let mut ends: Vec<(u64, u32)> = txns
            .iter()
            .filter(|(_, txn)| txn.returned != NEVER)
            .map(|(at, txn)| (txn.returned, *at))
            .collect();
        ends.sort_unstable();
        let (mut ends, mut chain) = (ends.into_iter().peekable(), None);
        for (at, txn) in &txns {
            let mut next = None;
            while let Some((_, ended)) = ends.next_if(|(returned, _)| *returned < txn.invoked) {
                let helper = *next.get_or_insert_with(|| self.helper());
                self.add(ended, helper, ORDER);
            }
            if let Some(next) = next
                && let Some(before) = chain.replace(next)
            {
                self.add(before, next, LINK);
            }
            if let Some(chain) = chain {
                self.add(chain, *at, LINK);
            }
        }
    }
}
