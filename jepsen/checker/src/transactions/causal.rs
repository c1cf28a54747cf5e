//! Decides read atomic and causal consistency.
//!
//! The definitions are from Biswas and Enea, "On the Complexity of Checking Transactional
//! Consistency" (OOPSLA 2019), who show that both can be checked in polynomial time. If transaction
//! A is visible to T and wrote a register that T read from B, then A's write must precede B's. We
//! add those edges to the graph, and the level holds if and only if it stays acyclic. An append
//! overwrites nothing, so a list read observes the writers of all its elements, and must contain
//! the appends of every visible transaction.
//!
//! Under read atomic, the transactions that T observed are visible, and the cost is linear in the
//! size of the reads for transactions of bounded size. Under causal consistency, T's whole causal
//! past is visible. That is tracked with vector clocks, at a cost of `O(n * s)` for `n` transactions
//! and `s` sessions, so the check is inconclusive if there are too many sessions.
//!
//! The caller must already have ruled out all other anomalies.

use super::edges::{EdgeList, RW, WW};
use super::graph::{Edge, Graph};
use super::history::{AccessKind, MicroOp, NO_INDEX, TxnHistory, Workload};
use super::level::Order;
use crate::collection::Map;
use crate::history::Outcome;

/// The maximum total number of vector clock entries.
const CLOCK_ENTRIES_MAX: usize = 200_000_000;

/// The result of the check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum VisibilityResult {
    Holds,
    /// The first transaction was visible to the last, which missed one of its writes. The writer of
    /// the register value that it read instead, if any, is listed between them.
    Violated(Vec<u32>),
    TooLarge,
}

/// A transaction's first read of a key that shows the writes of other transactions.
struct Read<'a> {
    reader: u32,
    key: u32,
    /// The writer of each element of a list, or of the value of a register.
    writers: &'a [u32],
}

/// A reader of a key, a writer of that key that is visible to it, and the writer that must have
/// overwritten it. If there is none, the reader missed the write.
type VisibilityConstraint = (u32, u32, Option<u32>);

/// Checks causal consistency if `order` includes sessions, and read atomic otherwise. `known`
/// supplies the dependency and session edges.
pub(super) fn check(
    history: &TxnHistory,
    committed: &[bool],
    order: Order,
    known: &EdgeList,
) -> VisibilityResult {
    let node_count = known.node_count as usize;
    let mut edges: Vec<Edge> =
        known.edges.iter().copied().filter(|(.., label)| *label != RW).collect();
    let list_writers = list_writers(history);
    let reads = reads(history, &list_writers);

    let constraints = match order {
        Order::None => Some(read_atomic_constraints(history, &reads)),
        _ => causal_constraints(history, committed, &reads, &Graph::new(node_count, &edges)),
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
    let components = Graph::new(node_count, &edges).components(u8::MAX);
    let in_cycle = inferred.iter().find(|((from, to, _), _)| components.same(*from, *to));
    in_cycle.map_or(VisibilityResult::Holds, |((visible, writer, _), reader)| {
        VisibilityResult::Violated(vec![*visible, *writer, *reader])
    })
}

/// Returns the writer of each element of each key's longest read.
fn list_writers(history: &TxnHistory) -> Vec<Vec<u32>> {
    let mut writers = Vec::with_capacity(history.longest_reads.len());
    for (key, list) in (0..).zip(&history.longest_reads) {
        let elements = list.elements.iter();
        writers.push(elements.map(|element| history.writers[&(key, *element)].txn).collect());
    }
    writers
}

/// Returns all reads, sorted by reader.
fn reads<'a>(history: &'a TxnHistory, list_writers: &'a [Vec<u32>]) -> Vec<Read<'a>> {
    let prefix = |key: u32, length: u32| &list_writers[key as usize][..length as usize];
    let mut reads = Vec::new();
    for (reader, _, ops) in history.iter() {
        for op in ops.iter().filter(|op| op.kind == AccessKind::ExternalRead) {
            let writers = match (history.workload, history.writers.get(&(op.key, op.value))) {
                (Workload::ListAppend, _) => prefix(op.key, op.length),
                (Workload::RwRegister, Some(writer)) => std::slice::from_ref(&writer.txn),
                (Workload::RwRegister, None) => &[],
            };
            reads.push(Read { reader, key: op.key, writers });
        }
    }
    for &(reader, key, length) in &history.reads_after_append {
        reads.push(Read { reader, key, writers: prefix(key, length) });
    }
    reads.sort_by_key(|read| read.reader);
    reads
}

impl Read<'_> {
    /// Iterates over the other transactions that the read observed, latest first.
    fn observed(&self) -> impl Iterator<Item = u32> {
        self.writers.iter().rev().copied().filter(|writer| *writer != self.reader)
    }

    /// Returns what follows from `visible`'s last `write` to the key, unless the read shows it.
    fn constraint(
        &self,
        history: &TxnHistory,
        visible: u32,
        write: &MicroOp,
    ) -> Option<VisibilityConstraint> {
        match history.workload {
            Workload::ListAppend => {
                let position = history.writers[&(write.key, write.value)].position as usize;
                (position >= self.writers.len()).then_some((self.reader, visible, None))
            }
            Workload::RwRegister => {
                let writer = self.writers.last().copied();
                (writer != Some(visible)).then_some((self.reader, visible, writer))
            }
        }
    }
}

fn final_writes(history: &TxnHistory, txn: u32) -> impl Iterator<Item = &MicroOp> {
    history.ops(txn).iter().filter(|op| op.kind == AccessKind::FinalWrite)
}

/// Returns the constraints for read atomic, where only the observed transactions are visible.
fn read_atomic_constraints(history: &TxnHistory, reads: &[Read<'_>]) -> Vec<VisibilityConstraint> {
    let mut constraints = Vec::new();
    for txn_reads in reads.chunk_by(|one, other| one.reader == other.reader) {
        let by_key: Map<u32, &Read<'_>> = txn_reads.iter().map(|read| (read.key, read)).collect();
        let observed: Map<u32, ()> =
            txn_reads.iter().flat_map(Read::observed).map(|txn| (txn, ())).collect();
        for visible in observed.into_keys() {
            for write in final_writes(history, visible) {
                let Some(read) = by_key.get(&write.key) else { continue };
                constraints.extend(read.constraint(history, visible, write));
            }
        }
    }
    constraints
}

/// A transaction's place in its session.
#[derive(Clone, Copy)]
struct SessionPosition {
    session: usize,
    index: u32,
    previous: Option<u32>,
}

/// A session and its writes to one key, as `(index in session, transaction, write)`.
type SessionWrites<'a> = (usize, Vec<(u32, u32, &'a MicroOp)>);

/// Returns the constraints for causal consistency, or `None` if the vector clocks would be too
/// large. Only the latest visible write of each session matters. `graph` must be acyclic, and lead
/// to each transaction from its whole causal past.
fn causal_constraints(
    history: &TxnHistory,
    committed: &[bool],
    reads: &[Read<'_>],
    graph: &Graph,
) -> Option<Vec<VisibilityConstraint>> {
    let count = history.txns.len();
    let mut all: Vec<u32> = (0..).take(count).filter(|txn| committed[*txn as usize]).collect();
    all.sort_unstable_by_key(|txn| {
        (history.txns[*txn as usize].invoked, history.txns[*txn as usize].index)
    });

    let mut positions =
        vec![SessionPosition { session: 0, index: NO_INDEX, previous: None }; count];
    let mut last_of_process: Map<u64, u32> = Map::default();
    let mut session_count = 0;
    for txn in &all {
        let last = last_of_process.insert(history.txns[*txn as usize].process, *txn);
        positions[*txn as usize] = match last.map(|last| (last as usize, positions[last as usize]))
        {
            Some((ended, before)) if history.txns[ended].outcome == Outcome::Ok => {
                SessionPosition { index: before.index + 1, previous: last, ..before }
            }
            // A transaction with an unknown outcome ends its session, because it may commit later.
            unended => {
                let previous = unended.and_then(|(_, before)| before.previous);
                session_count += 1;
                SessionPosition { session: session_count - 1, index: 0, previous }
            }
        };
    }
    if count.saturating_mul(session_count) > CLOCK_ENTRIES_MAX {
        return None;
    }

    // The writes to each key, grouped by session.
    let mut written: Map<u32, Vec<SessionWrites<'_>>> = Map::default();
    for txn in &all {
        let SessionPosition { session, index, .. } = positions[*txn as usize];
        for write in final_writes(history, *txn) {
            let sessions = written.entry(write.key).or_default();
            match sessions.iter_mut().find(|(other, _)| *other == session) {
                Some((_, writes)) => writes.push((index, *txn, write)),
                None => sessions.push((session, vec![(index, *txn, write)])),
            }
        }
    }

    let topological = graph.topological_positions()?;
    all.sort_unstable_by_key(|txn| topological[*txn as usize]);
    let clocks = vector_clocks(&all, reads, &positions, session_count);
    let mut constraints = Vec::new();
    for read in reads {
        for (session, writes) in written.get(&read.key).into_iter().flatten() {
            let visible_len = clocks[read.reader as usize][*session];
            let end = writes.partition_point(|(index, ..)| *index < visible_len);
            if let Some((_, visible, write)) = writes[..end].last() {
                constraints.extend(read.constraint(history, *visible, write));
            }
        }
    }
    Some(constraints)
}

/// Computes the vector clock of each of `txns`, which must be in topological order. A clock counts
/// the transactions of each session that are in the causal past.
fn vector_clocks(
    txns: &[u32],
    reads: &[Read<'_>],
    positions: &[SessionPosition],
    session_count: usize,
) -> Vec<Vec<u32>> {
    let mut clocks: Vec<Vec<u32>> = vec![Vec::new(); positions.len()];
    for txn in txns {
        let first_read = reads.partition_point(|read| read.reader < *txn);
        let own_reads = reads[first_read..].iter().take_while(|read| read.reader == *txn);
        let previous = positions[*txn as usize].previous;

        let mut clock = vec![0; session_count];
        for predecessor in previous.into_iter().chain(own_reads.flat_map(Read::observed)) {
            let SessionPosition { session, index, .. } = positions[predecessor as usize];
            // A transaction that is already in the past brought its own past along.
            if index < clock[session] {
                continue;
            }
            for (clock, other) in clock.iter_mut().zip(&clocks[predecessor as usize]) {
                *clock = (*clock).max(*other);
            }
            clock[session] = index + 1;
        }
        clocks[*txn as usize] = clock;
    }
    clocks
}
