//! Infers dependencies between read-write register transactions.
//!
//! A write destroys the previous value, so reads reveal only part of the version order. We use
//! Elle's inference rules (see [`super`]), each at the levels where it is sound:
//!
//! - *Initial state*, at all levels: nil precedes every other version, because nil is never
//!   written.
//! - *Writes follow reads*, above read committed: the version that a transaction read precedes the
//!   one that it wrote. Otherwise it would have read from the future.
//! - *Session order*, at levels that guarantee it: a process accesses versions in order.
//! - *Real-time order*, at levels that guarantee it: a transaction cannot access an older version
//!   than one that completed before it was invoked.
//!
//! Up to read committed, only write-read dependencies are needed. The real-time rule adds a number
//! of version pairs per access that is bounded by the concurrency, and each other rule at most one.
//! The order of blind writes may remain open, so [`super::order_search`] searches for one.

use super::edges::{EdgeList, RW, WR, WW};
use super::graph::Graph;
use super::history::{AccessKind, MicroOp, NEVER, Txn, TxnHistory};
use super::level::{Fault, Order};
use crate::collection::Map;
use crate::datum::Datum;
use crate::history::Outcome;

/// The versions of a key. The initial version comes first.
#[derive(Debug, Default)]
pub(super) struct Versions {
    pub(super) all: Vec<Version>,
    /// The number of versions after the initial one that are in known order. Only list reads reveal
    /// this.
    pub(super) ordered: usize,
}

#[derive(Debug, Default)]
pub(super) struct Version {
    /// The transaction that wrote the version, or `None` for the initial version.
    pub(super) writer: Option<u32>,
    /// The other transactions that read it.
    pub(super) readers: Vec<u32>,
}

/// The first and last version of a key that a transaction accessed.
#[derive(Clone, Copy, Debug)]
struct VersionAccess {
    txn: u32,
    first: u32,
    last: u32,
}

/// Returns whether each transaction committed: it completed with `ok`, or it crashed and another
/// transaction read one of its writes.
pub(super) fn infer_committed(history: &TxnHistory) -> Vec<bool> {
    let mut committed: Vec<bool> =
        history.txns.iter().map(|txn| txn.outcome == Outcome::Ok).collect();
    for (txn, _, ops) in history.iter().filter(|(_, txn, _)| txn.outcome == Outcome::Ok) {
        for op in ops.iter().filter(|op| !op.kind.is_write()) {
            let writer = history.writers.get(&(op.key, op.value)).map(|writer| writer.txn);
            if let Some(writer) = writer.filter(|writer| *writer != txn) {
                committed[writer as usize] |=
                    history.txns[writer as usize].outcome == Outcome::Info;
            }
        }
    }
    committed
}

/// Reports the anomalies that need no version order: garbage, aborted and intermediate reads, and
/// lost updates.
pub(super) fn report_anomalies(history: &mut TxnHistory, committed: &[bool]) {
    let mut found = Vec::new();
    let mut updates: Map<(u32, Datum), u32> = Map::default();
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        let has_written = ops.iter().any(|op| op.kind.is_write());
        for op in ops.iter().filter(|op| !op.kind.is_write()) {
            let value = history.value(op.value);
            let key = history.format_key(op.key);
            match history.writers.get(&(op.key, op.value)) {
                None if op.value == Datum::NIL => {}
                None => {
                    let text =
                        format!("{{0}} read {value} from {key}, but no transaction wrote it");
                    found.push((Fault::GarbageRead, vec![txn], text));
                }
                Some(writer) if history.txns[writer.txn as usize].outcome == Outcome::Fail => {
                    let text =
                        format!("{{0}} read {value} from {key}, which {{1}} wrote before aborting");
                    found.push((Fault::G1a, vec![txn, writer.txn], text));
                }
                Some(writer) if !writer.is_final && writer.txn != txn => {
                    let text = format!(
                        "{{0}} read {value} from {key}, an intermediate value that {{1}} wrote \
                         and then overwrote"
                    );
                    found.push((Fault::G1b, vec![txn, writer.txn], text));
                }
                Some(_) => {}
            }

            let writes = has_written
                && op.kind == AccessKind::ExternalRead
                && ops.iter().any(|other| other.key == op.key && other.kind.is_write());
            if writes && let Some(other) = updates.insert((op.key, op.value), txn) {
                let text =
                    format!("{{0}} and {{1}} both read {value} from {key}, and both overwrote it");
                found.push((Fault::LostUpdate, vec![other, txn], text));
            }
        }
    }

    for (fault, txns, text) in found {
        history.report(fault, txns, text);
    }
}

/// Returns each key's versions, and a map from key and value to version index.
/// `include_inconsistent` includes internally inconsistent reads.
pub(super) fn versions(
    history: &TxnHistory,
    committed: &[bool],
    include_inconsistent: bool,
) -> (Vec<Versions>, Map<(u32, Datum), u32>) {
    let mut versions: Vec<Versions> = (0..history.keys.len())
        .map(|_| Versions { all: vec![Version::default()], ordered: 0 })
        .collect();
    let mut positions: Map<(u32, Datum), u32> = Map::default();

    let committed_txns = || history.iter().filter(|(txn, ..)| committed[*txn as usize]);
    for (txn, _, ops) in committed_txns() {
        for op in ops.iter().filter(|op| op.kind == AccessKind::FinalWrite) {
            let all = &mut versions[op.key as usize].all;
            positions.insert((op.key, op.value), u32::try_from(all.len()).unwrap_or(u32::MAX));
            all.push(Version { writer: Some(txn), readers: Vec::new() });
        }
    }

    for (txn, _, ops) in committed_txns() {
        for op in ops.iter().filter(|op| {
            op.kind == AccessKind::ExternalRead
                || include_inconsistent && op.kind == AccessKind::InconsistentRead
        }) {
            let Some(position) = version_index(&positions, op) else { continue };
            let version = &mut versions[op.key as usize].all[position as usize];
            if op.kind == AccessKind::ExternalRead || version.writer != Some(txn) {
                version.readers.push(txn);
            }
        }
    }
    (versions, positions)
}

fn version_index(positions: &Map<(u32, Datum), u32>, op: &MicroOp) -> Option<u32> {
    if op.value == Datum::NIL { Some(0) } else { positions.get(&(op.key, op.value)).copied() }
}

/// Returns only the write-read edges. Up to read committed, any write order that forms no cycle
/// with them is valid.
pub(super) fn write_read_edges(
    history: &TxnHistory,
    committed: &[bool],
    include_inconsistent: bool,
) -> EdgeList {
    let mut edges = EdgeList::new(history.txns.len());
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops.iter().filter(|op| {
            op.kind == AccessKind::ExternalRead
                || include_inconsistent && op.kind == AccessKind::InconsistentRead
        }) {
            if let Some(writer) = history.writers.get(&(op.key, op.value)) {
                edges.add(writer.txn, txn, WR);
            }
        }
    }
    edges
}

/// Returns the dependency edges that can be inferred under `order`, and reports cyclic version
/// orders.
pub(super) fn dependency_edges(
    history: &mut TxnHistory,
    committed: &[bool],
    versions: &[Versions],
    positions: &Map<(u32, Datum), u32>,
    order: Order,
) -> EdgeList {
    let mut edges = EdgeList::new(history.txns.len());
    // The accesses to each key.
    let mut accesses_by_key: Vec<Vec<VersionAccess>> = vec![Vec::new(); versions.len()];
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops {
            let is_external = matches!(op.kind, AccessKind::ExternalRead | AccessKind::FinalWrite);
            let Some(position) = version_index(positions, op).filter(|_| is_external) else {
                continue;
            };
            let accesses = &mut accesses_by_key[op.key as usize];
            match accesses.last_mut().filter(|access| access.txn == txn) {
                Some(access) => access.last = position,
                None => accesses.push(VersionAccess { txn, first: position, last: position }),
            }
        }
    }

    let mut cyclic = Vec::new();
    for (key, (accesses, versions)) in accesses_by_key.iter().zip(versions).enumerate() {
        let writers: Vec<u32> = versions.all.iter().filter_map(|version| version.writer).collect();
        edges.add_all(&versions.all[0].readers, &writers, RW);
        for Version { writer, readers } in &versions.all {
            if let Some(writer) = writer {
                readers.iter().for_each(|reader| edges.add(*writer, *reader, WR));
            }
        }

        let read_then_written = accesses.iter().map(|access| (access.first, access.last));
        let mut known: Vec<(u32, u32)> = read_then_written.collect();
        let unconditional = known.len();
        known.extend(ordered_version_pairs(history, accesses, order));
        // The version graph. Label 1 is writes-follow-reads, and label 2 is session or real-time
        // order.
        let mut pairs: Vec<(u32, u32, u8)> = Vec::with_capacity(known.len());
        for (index, (first, second)) in known.iter().enumerate() {
            // Skip edges into nil. A stale read of nil already causes a dependency cycle.
            if first != second && *second != 0 {
                pairs.push((*first, *second, if index < unconditional { 1 } else { 2 }));
            }
        }
        pairs.sort_unstable();
        pairs.dedup();

        let components = Graph::new(versions.all.len(), &pairs).components(u8::MAX);
        let in_cycle = |(one, other, _): &(u32, u32, u8)| components.same(*one, *other);
        if let Some((first, second, _)) = pairs.iter().find(|pair| pair.2 == 2 && in_cycle(pair)) {
            cyclic.push((key, [*first, *second].map(|index| versions.all[index as usize].writer)));
        }
        for (first, second, _) in pairs.iter().filter(|pair| !in_cycle(pair) && pair.0 != 0) {
            let before = &versions.all[*first as usize];
            let after = &versions.all[*second as usize];
            let Some(writer) = after.writer else { continue };
            before.writer.iter().for_each(|before| edges.add(*before, writer, WW));
            before.readers.iter().for_each(|reader| edges.add(*reader, writer, RW));
        }
    }

    for (key, writers) in cyclic {
        let key = history.format_key(u32::try_from(key).unwrap_or(0));
        let text = format!("the writes of {{0}} and {{1}} to {key} were observed in both orders");
        let writers: Vec<u32> = writers.into_iter().flatten().collect();
        if writers.len() == 2 {
            history.report(Fault::CyclicVersions, writers, text);
        }
    }
    edges
}

/// Returns the `(earlier, later)` version pairs implied by session or real-time order.
fn ordered_version_pairs(
    history: &TxnHistory,
    accesses: &[VersionAccess],
    order: Order,
) -> Vec<(u32, u32)> {
    let mut pairs = Vec::new();
    if order == Order::None {
        return pairs;
    }
    let txn = |access: &VersionAccess| -> &Txn { &history.txns[access.txn as usize] };
    let mut accesses = accesses.to_vec();
    accesses.sort_unstable_by_key(|access| (txn(access).invoked, txn(access).index));

    let mut sessions: Map<u64, VersionAccess> = Map::default();
    for access in &accesses {
        let previous = match txn(access).outcome {
            Outcome::Ok => sessions.insert(txn(access).process, *access),
            _ => sessions.get(&txn(access).process).copied(),
        };
        pairs.extend(previous.map(|previous| (previous.last, access.first)));
    }
    if order == Order::Process {
        return pairs;
    }

    // The completed accesses that no other completed access follows. The rest are implied by
    // transitivity.
    let mut frontier: Vec<VersionAccess> = Vec::new();
    let mut running: Vec<VersionAccess> = Vec::new();
    for access in &accesses {
        running.sort_by_key(|access| txn(access).returned);
        let finished = running.partition_point(|other| txn(other).returned < txn(access).invoked);
        for finished in running.drain(..finished) {
            frontier.retain(|other| txn(other).returned >= txn(&finished).invoked);
            frontier.push(finished);
        }

        // Many transactions access the same version, so deduplicate.
        let mut last_versions: Vec<u32> = frontier.iter().map(|previous| previous.last).collect();
        last_versions.sort_unstable();
        last_versions.dedup();
        pairs.extend(last_versions.into_iter().map(|last| (last, access.first)));
        if txn(access).returned != NEVER {
            running.push(*access);
        }
    }
    pairs
}
