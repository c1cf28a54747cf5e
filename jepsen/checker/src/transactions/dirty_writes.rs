//! Finds dirty writes (G0) among list appends, at the levels that allow aborted reads.
//!
//! At those levels, reads prove less than [`super::list_append`] assumes:
//!
//! - A read of an append does not show that it committed. Only `ok` transactions can be blamed, so
//!   the appends of all others are removed from every read.
//! - The remaining reads of a key may still disagree. Each read that no other read extends is then a
//!   *candidate* for the key's version order, and the level holds if no choice of candidates has a
//!   cycle. It is violated if every choice has one, and otherwise the verdict is unknown. There can be
//!   exponentially many choices, so the search has a step limit.

use std::cmp::Reverse;

use super::cycles::{DependencyCycle, find_cycles};
use super::edges::{EdgeList, WW};
use super::graph::Graph;
use super::history::TxnHistory;
use super::level::Level;
use crate::collection::Map;
use crate::datum::Datum;
use crate::history::Outcome;

/// The maximum total size of the graphs that the search builds.
const STEPS_MAX: usize = 1_000_000;

/// Why the reads neither show nor rule out a dirty write.
pub(super) enum Undecided {
    /// Only some choices of version orders have a cycle.
    Ambiguous,
    TooManyChoices,
}

/// Returns the cycles that `level` forbids, if all choices of version orders agree that some exist.
pub(super) fn find(history: &TxnHistory, level: &Level) -> Result<Vec<DependencyCycle>, Undecided> {
    let committed: Vec<bool> = history.txns.iter().map(|txn| txn.outcome == Outcome::Ok).collect();
    let candidates: Vec<Vec<Vec<Datum>>> =
        (0..).take(history.keys.len()).map(|key| candidates(history, &committed, key)).collect();
    let cycles_of = |orders: Vec<&[Datum]>| {
        let mut edges = write_edges(history, &committed, &orders);
        edges.add_order(history, &committed, level.order);
        find_cycles(&Graph::new(edges.node_count as usize, &edges.edges), level).0
    };
    let orders_of = |choice: &[usize]| -> Vec<&[Datum]> {
        candidates.iter().zip(choice).map(|(orders, index)| &orders[*index][..]).collect()
    };

    let mut choice = vec![0; candidates.len()];
    let in_longest_reads = cycles_of(orders_of(&choice));
    if candidates.iter().all(|orders| orders.len() == 1) {
        return Ok(in_longest_reads);
    }

    let in_every_choice = cycles_of(candidates.iter().map(|all| common_prefix(all)).collect());
    if !in_every_choice.is_empty() {
        return Ok(in_every_choice);
    }

    let size = history.txns.len() + history.writers.len() + history.keys.len();
    let mut steps_left = STEPS_MAX;
    while let Some(key) = (0..choice.len()).find(|key| choice[*key] + 1 < candidates[*key].len()) {
        steps_left = steps_left.checked_sub(size).ok_or(Undecided::TooManyChoices)?;
        choice[..key].fill(0);
        choice[key] += 1;
        if cycles_of(orders_of(&choice)).is_empty() != in_longest_reads.is_empty() {
            return Err(Undecided::Ambiguous);
        }
    }
    Ok(in_longest_reads)
}

/// Returns the candidates for the version order of `key`, longest first. There is at least one.
fn candidates(history: &TxnHistory, committed: &[bool], key: u32) -> Vec<Vec<Datum>> {
    let is_committed = |element: &Datum| {
        history.writers.get(&(key, *element)).is_some_and(|writer| committed[writer.txn as usize])
    };
    let forks = history.forks.get(&key).into_iter().flatten();
    let mut orders: Vec<Vec<Datum>> = forks
        .chain([&history.longest_reads[key as usize]])
        .map(|read| read.elements.iter().copied().filter(is_committed).collect())
        .collect();

    // In descending order, a prefix directly follows a list that extends it.
    orders.sort_unstable_by(|one, other| other.cmp(one));
    orders.dedup_by(|prefix, longer| longer.starts_with(prefix));
    orders.sort_by_key(|order| Reverse(order.len()));
    orders
}

fn common_prefix(orders: &[Vec<Datum>]) -> &[Datum] {
    let first = &orders[0];
    let is_common =
        |index: &usize| orders.iter().all(|order| order.get(*index) == first.get(*index));
    &first[..(0..first.len()).take_while(is_common).count()]
}

/// Returns the write-write edges, given the start of each key's version order. All other committed
/// appends to the key come later.
fn write_edges(history: &TxnHistory, committed: &[bool], orders: &[&[Datum]]) -> EdgeList {
    let mut edges = EdgeList::new(history.txns.len());
    let mut ordered: Map<(u32, Datum), ()> = Map::default();
    let mut last_writers = vec![None; orders.len()];
    for (key, order) in (0..).zip(orders) {
        for element in *order {
            // A repeated element is an anomaly of its own.
            if ordered.insert((key, *element), ()).is_some() {
                continue;
            }
            let writer = history.writers[&(key, *element)].txn;
            if let Some(previous) = last_writers[key as usize].replace(writer) {
                edges.add(previous, writer, WW);
            }
        }
    }

    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops.iter().filter(|op| op.kind.is_write()) {
            if let Some(last) = last_writers[op.key as usize]
                && !ordered.contains_key(&(op.key, op.value))
            {
                edges.add(last, txn, WW);
            }
        }
    }
    edges
}
