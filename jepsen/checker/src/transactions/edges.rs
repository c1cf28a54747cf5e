//! Builds the edges of the transaction dependency graph.
//!
//! Edges are write-write, write-read and read-write dependencies, plus session or real-time order.
//! Some of these relations have quadratically many pairs, so they are routed through *auxiliary
//! nodes*. A path between two transactions that passes only through auxiliary nodes represents one
//! edge, with the label of its first hop.
//!
//! No edge may lead from a transaction to itself, even through auxiliary nodes, because it would be
//! reported as a cycle.

use super::graph::{Edge, Label};
use super::history::{NEVER, Txn, TxnHistory};
use super::level::Order;
use crate::collection::Map;
use crate::history::Outcome;

/// A write-write dependency: the target overwrote a version that the source wrote.
pub(super) const WW: Label = 1;
/// A write-read dependency: the target read a version that the source wrote.
pub(super) const WR: Label = 2;
/// A read-write anti-dependency: the target overwrote a version that the source read.
pub(super) const RW: Label = 4;
/// Session or real-time order: the source completed before the target was invoked.
pub(super) const ORDER: Label = 8;
/// Leaves an auxiliary node, continuing the edge that entered it.
pub(super) const LINK: Label = 16;

/// The edge list of a dependency graph under construction.
#[derive(Debug)]
pub(super) struct EdgeList {
    pub(super) edges: Vec<Edge>,
    /// The number of nodes. Transactions come first, followed by auxiliary nodes.
    pub(super) node_count: u32,
}

impl EdgeList {
    pub(super) fn new(transactions: usize) -> Self {
        Self { edges: Vec::new(), node_count: u32::try_from(transactions).unwrap_or(u32::MAX) }
    }

    fn add_aux_node(&mut self) -> u32 {
        self.node_count += 1;
        self.node_count - 1
    }

    pub(super) fn add(&mut self, from: u32, to: u32, label: Label) {
        if from != to {
            self.edges.push((from, to, label));
        }
    }

    /// Orders every transaction in `before` ahead of every one in `after`, with a linear number of
    /// edges.
    pub(super) fn add_all(&mut self, before: &[u32], after: &[u32], label: Label) {
        if before.len() * after.len() <= before.len() + after.len() {
            for from in before {
                after.iter().for_each(|to| self.add(*from, *to, label));
            }
            return;
        }
        // A transaction in both lists would reach itself through the auxiliary node, so it gets
        // direct edges. Two such transactions are already a lost update and form a cycle, so the
        // edges of any further ones can be omitted.
        const DIRECT_MAX: usize = 2;
        let targets: std::collections::BTreeSet<u32> = after.iter().copied().collect();
        let both: std::collections::BTreeSet<u32> =
            before.iter().copied().filter(|txn| targets.contains(txn)).collect();
        for txn in both.iter().take(DIRECT_MAX) {
            after.iter().for_each(|to| self.add(*txn, *to, label));
            before.iter().for_each(|from| self.add(*from, *txn, label));
        }
        let aux_node = self.add_aux_node();
        let in_one_list = |txn: &&u32| !both.contains(txn);
        before.iter().filter(in_one_list).for_each(|from| self.add(*from, aux_node, label));
        after.iter().filter(in_one_list).for_each(|to| self.add(aux_node, *to, LINK));
    }

    /// Adds session or real-time order. Real time uses a chain of auxiliary nodes, each of which
    /// represents all transactions that had completed by some invocation.
    pub(super) fn add_order(&mut self, history: &TxnHistory, committed: &[bool], order: Order) {
        if order == Order::None {
            return;
        }
        let mut txns: Vec<(u32, Txn)> = history
            .iter()
            .filter_map(|(index, txn, _)| committed[index as usize].then_some((index, *txn)))
            .collect();
        txns.sort_unstable_by_key(|(index, txn)| (txn.invoked, txn.index, *index));

        let mut last: Map<u64, (u32, u64)> = Map::default();
        for (index, txn) in &txns {
            let previous = match txn.outcome {
                Outcome::Ok => last.insert(txn.process, (*index, txn.returned)),
                _ => last.get(&txn.process).copied(),
            };
            // Real-time order covers session order, except when the timestamps are equal.
            if let Some((previous, returned)) = previous
                && (order == Order::Process || returned == txn.invoked)
            {
                self.add(previous, *index, ORDER);
            }
        }
        if order == Order::Process {
            return;
        }

        // A chain of auxiliary nodes expresses real-time order in a linear number of edges.
        let mut returns: Vec<(u64, u32)> = txns
            .iter()
            .filter(|(_, txn)| txn.returned != NEVER)
            .map(|(index, txn)| (txn.returned, *index))
            .collect();
        returns.sort_unstable();
        let mut returns = returns.into_iter().peekable();
        let mut chain = None;
        for (index, txn) in &txns {
            let mut next = None;
            while let Some((_, ended)) = returns.next_if(|(returned, _)| *returned < txn.invoked) {
                let aux_node = *next.get_or_insert_with(|| self.add_aux_node());
                self.add(ended, aux_node, ORDER);
            }
            if let Some(next) = next
                && let Some(previous) = chain.replace(next)
            {
                self.add(previous, next, LINK);
            }
            if let Some(chain) = chain {
                self.add(chain, *index, LINK);
            }
        }
    }
}
