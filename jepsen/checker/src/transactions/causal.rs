//! Decides read atomic and causal consistency.
//!
//! The definitions are from Biswas and Enea, "On the Complexity of Checking Transactional
//! Consistency" (OOPSLA 2019), who show that both can be checked in polynomial time. If transaction
//! A is visible to T and wrote a key that T read from B, then A's write must precede B's. We add
//! those edges to the graph, and the level holds if and only if it stays acyclic.
//!
//! Under read atomic, the transactions that T read from are visible, and the cost is linear for
//! transactions of bounded size. Under causal consistency, T's whole causal past is visible. That
//! is tracked with vector clocks, at a cost of `O(n * s)` for `n` transactions and `s` sessions, so
//! the check is inconclusive if there are too many sessions.
//!
//! The caller must already have ruled out all other anomalies.

use super::edges::{EdgeList, ORDER, WR, WW};
use super::graph::{Edge, Graph};
use super::history::{AccessKind, NO_INDEX, TxnHistory};
use super::level::Order;
use crate::collection::Map;

/// The maximum total number of vector clock entries.
const CLOCK_ENTRIES_MAX: usize = 200_000_000;

/// The result of the check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum VisibilityResult {
    Holds,
    /// The first transaction was visible to the last, which read a version that the first had
    /// overwritten. That version's writer, if any, is listed between them.
    Violated(Vec<u32>),
    TooLarge,
}

/// Checks causal consistency if `order` includes sessions, and read atomic otherwise. `known`
/// supplies the write-write and session edges.
pub(super) fn check(
    history: &TxnHistory,
    committed: &[bool],
    order: Order,
    known: &EdgeList,
) -> VisibilityResult {
    let mut reads: Vec<(u32, u32, Option<u32>)> = Vec::new();
    let mut edges: Vec<Edge> = known
        .edges
        .iter()
        .copied()
        .filter(|(.., label)| label & (WW | ORDER | super::edges::LINK) != 0)
        .collect();
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops.iter().filter(|op| op.kind == AccessKind::ExternalRead) {
            let writer = history.writers.get(&(op.key, op.value)).map(|writer| writer.txn);
            reads.push((txn, op.key, writer));
            edges.extend(writer.filter(|writer| *writer != txn).map(|writer| (writer, txn, WR)));
        }
    }

    let constraints = match order {
        Order::None => Some(read_atomic_constraints(history, &reads)),
        _ => causal_constraints(history, committed, &reads),
    };
    let Some(constraints) = constraints else { return VisibilityResult::TooLarge };

    let mut inferred: Vec<(Edge, u32)> = Vec::new();
    for (reader, visible, writer) in constraints {
        match writer {
            Some(writer) => inferred.push(((visible, writer, WW), reader)),
            None => return VisibilityResult::Violated(vec![visible, reader]),
        }
    }

    edges.extend(inferred.iter().map(|(edge, _)| *edge));
    let components = Graph::new(known.node_count as usize, &edges).components(u8::MAX);
    let in_cycle = inferred.iter().find(|((from, to, _), _)| components.same(*from, *to));
    in_cycle.map_or(VisibilityResult::Holds, |((visible, writer, _), reader)| {
        VisibilityResult::Violated(vec![*visible, *writer, *reader])
    })
}

/// A reader of a key, a writer of that key that is visible to it, and the writer whose version it
/// actually read (`None` for the initial version).
type VisibilityConstraint = (u32, u32, Option<u32>);

/// A session ID and the session's writes to one key, as `(position in session, transaction)`.
type SessionWrites = (u32, Vec<(u32, u32)>);

/// Returns the constraints for read atomic, where only direct write-read dependencies are visible.
fn read_atomic_constraints(
    history: &TxnHistory,
    reads: &[(u32, u32, Option<u32>)],
) -> Vec<VisibilityConstraint> {
    let mut constraints = Vec::new();
    for txn_reads in reads.chunk_by(|one, other| one.0 == other.0) {
        let by_key: Map<u32, Option<u32>> =
            txn_reads.iter().map(|(_, key, writer)| (*key, *writer)).collect();
        for (reader, _, visible) in txn_reads {
            let Some(visible) = visible.filter(|visible| visible != reader) else { continue };
            for op in history.ops(visible).iter().filter(|op| op.kind == AccessKind::FinalWrite) {
                if let Some(writer) = by_key.get(&op.key).filter(|writer| **writer != Some(visible))
                {
                    constraints.push((*reader, visible, *writer));
                }
            }
        }
    }
    constraints
}

/// Returns the constraints for causal consistency, or `None` if the vector clocks would be too
/// large. Only the latest visible write of each session matters.
fn causal_constraints(
    history: &TxnHistory,
    committed: &[bool],
    reads: &[(u32, u32, Option<u32>)],
) -> Option<Vec<VisibilityConstraint>> {
    let mut sessions: Map<u64, u32> = Map::default();
    let mut lengths: Vec<u32> = Vec::new();
    let count = history.txns.len();
    let mut position = vec![(NO_INDEX, 0); count];
    let mut predecessors = vec![Vec::new(); count];
    let mut last: Vec<u32> = Vec::new();
    let mut all: Vec<u32> = (0..).take(count).filter(|txn| committed[*txn as usize]).collect();
    all.sort_unstable_by_key(|txn| {
        (history.txns[*txn as usize].invoked, history.txns[*txn as usize].index)
    });

    // A transaction follows the previous one of its session, and the writers that it read from.
    for txn in &all {
        let next = u32::try_from(lengths.len()).unwrap_or(NO_INDEX);
        let session = *sessions.entry(history.txns[*txn as usize].process).or_insert(next);
        if session == next {
            lengths.push(0);
            last.push(*txn);
        } else {
            predecessors[*txn as usize].push(last[session as usize]);
            last[session as usize] = *txn;
        }
        position[*txn as usize] = (session, lengths[session as usize]);
        lengths[session as usize] += 1;
    }
    if count.saturating_mul(lengths.len()) > CLOCK_ENTRIES_MAX {
        return None;
    }
    for (reader, _, writer) in reads {
        predecessors[*reader as usize].extend(writer.filter(|writer| writer != reader));
    }

    // The writes to each key, grouped by session.
    let mut written: Map<u32, Vec<SessionWrites>> = Map::default();
    for txn in &all {
        let (session, index) = position[*txn as usize];
        for op in history.ops(*txn).iter().filter(|op| op.kind == AccessKind::FinalWrite) {
            let sessions = written.entry(op.key).or_default();
            match sessions.iter_mut().find(|(other, _)| *other == session) {
                Some((_, positions)) => positions.push((index, *txn)),
                None => sessions.push((session, vec![(index, *txn)])),
            }
        }
    }

    let clocks = vector_clocks(&all, &predecessors, &position, lengths.len());
    let mut constraints = Vec::new();
    for (reader, key, writer) in reads {
        for (session, positions) in written.get(key).into_iter().flatten() {
            let visible_len = clocks[*reader as usize].get(*session as usize).copied().unwrap_or(0);
            let end = positions.partition_point(|(index, _)| *index < visible_len);
            let Some((_, other)) = end.checked_sub(1).map(|index| positions[index]) else {
                continue;
            };
            if Some(other) != *writer && other != *reader {
                constraints.push((*reader, other, *writer));
            }
        }
    }
    Some(constraints)
}

/// Computes the vector clock of each of `txns`, in topological order. A cycle would already have
/// been reported as G1c. `position` gives a transaction's session and its index in that session.
fn vector_clocks(
    txns: &[u32],
    predecessors: &[Vec<u32>],
    position: &[(u32, u32)],
    session_count: usize,
) -> Vec<Vec<u32>> {
    let edges: Vec<Edge> = (0..)
        .zip(predecessors)
        .flat_map(|(txn, all)| all.iter().map(move |predecessor| (*predecessor, txn, WR)))
        .collect();
    let graph = Graph::new(predecessors.len(), &edges);
    let mut in_degree: Vec<usize> = predecessors.iter().map(Vec::len).collect();
    let mut ready: Vec<u32> =
        txns.iter().copied().filter(|txn| in_degree[*txn as usize] == 0).collect();

    let mut clocks: Vec<Vec<u32>> = vec![Vec::new(); predecessors.len()];
    while let Some(txn) = ready.pop() {
        let mut clock = vec![0; session_count];
        for predecessor in &predecessors[txn as usize] {
            for (clock, other) in clock.iter_mut().zip(&clocks[*predecessor as usize]) {
                *clock = (*clock).max(*other);
            }
            let (session, index) = position[*predecessor as usize];
            let clock = &mut clock[session as usize];
            *clock = (*clock).max(index + 1);
        }
        clocks[txn as usize] = clock;

        for (next, _) in graph.edges(txn, u8::MAX) {
            in_degree[next as usize] -= 1;
            if in_degree[next as usize] == 0 {
                ready.push(next);
            }
        }
    }
    clocks
}
