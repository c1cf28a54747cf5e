//! Infers dependencies between list-append transactions.
//!
//! As in Elle (see [`super`]), the longest read of a key gives its version order, and every other
//! read must be a prefix of it. Appends that no read observed follow in an unknown order. This
//! yields the dependency edges, the crashed transactions that must have committed, and the
//! anomalies that need no cycle. For transactions of bounded size, the cost is near-linear in their
//! number.

use super::edges::{EdgeList, RW, WR, WW};
use super::graph::Edge;
use super::history::{AccessKind, NO_INDEX, TxnHistory};
use super::level::Fault;
use super::rw_register::{Version, Versions};
use crate::collection::Map;
use crate::datum::Datum;
use crate::history::Outcome;
use crate::plural::counted;

/// Records the non-cycle anomalies. Returns the dependency edges, whether each transaction
/// committed, and the edges of internally inconsistent reads. The latter apply only at levels that
/// allow such reads.
pub(super) fn analyse(history: &mut TxnHistory) -> (EdgeList, Vec<bool>, Vec<Edge>) {
    assign_positions(history);
    report_forked_elements(history);
    let committed = infer_committed(history);
    report_anomalies(history, &committed);
    report_reordered_appends(history, &committed);

    let mut edges = EdgeList::new(history.txns.len());
    let mut inconsistent = EdgeList::new(history.txns.len());
    // For each key, the transactions with an unobserved append, and those that read the longest
    // version.
    let mut unread: Vec<Vec<u32>> = vec![Vec::new(); history.keys.len()];
    let mut full_readers: Vec<Vec<u32>> = vec![Vec::new(); history.keys.len()];
    let mut inconsistent_full_readers = full_readers.clone();
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops {
            let key = op.key as usize;
            let list = &history.longest_reads[op.key as usize].elements;
            let writer = |position: usize| {
                history.writers.get(&(op.key, *list.get(position)?)).map(|writer| writer.txn)
            };
            if op.kind.is_write() {
                match history.writers.get(&(op.key, op.value)).map(|writer| writer.position) {
                    Some(NO_INDEX) => unread[key].push(txn),
                    Some(position) => {
                        if let Some(previous) = (position as usize).checked_sub(1).and_then(writer)
                        {
                            edges.add(previous, txn, WW);
                        }
                    }
                    None => {}
                }
                continue;
            }

            let (edges, full_readers) = match op.kind {
                AccessKind::InconsistentRead => (&mut inconsistent, &mut inconsistent_full_readers),
                _ => (&mut edges, &mut full_readers),
            };
            if let Some(last) = (op.length as usize).checked_sub(1).and_then(writer) {
                edges.add(last, txn, WR);
            }
            match writer(op.length as usize) {
                Some(next) => edges.add(txn, next, RW),
                None if op.length as usize >= list.len() => full_readers[key].push(txn),
                None => {}
            }
        }
    }

    // An append that no read observed follows the longest version and all of its readers.
    for (key, (unread, full_readers)) in unread.iter_mut().zip(&full_readers).enumerate() {
        unread.dedup();
        if unread.is_empty() {
            continue;
        }
        let key = u32::try_from(key).unwrap_or(NO_INDEX);
        let last = history.longest_reads[key as usize].elements.last();
        if let Some(last) = last.and_then(|last| history.writers.get(&(key, *last))) {
            edges.add_all(&[last.txn], unread, WW);
        }
        edges.add_all(full_readers, unread, RW);
    }

    // Both edge lists go into one graph, so their auxiliary nodes need distinct IDs.
    inconsistent.node_count = edges.node_count;
    inconsistent_full_readers
        .iter()
        .zip(&unread)
        .filter(|(_, unread)| !unread.is_empty())
        .for_each(|(full_readers, unread)| inconsistent.add_all(full_readers, unread, RW));
    edges.node_count = inconsistent.node_count;
    (edges, committed, inconsistent.edges)
}

/// Records the position of each element in its key's longest read, and reports duplicate and
/// garbage elements.
fn assign_positions(history: &mut TxnHistory) {
    for key in 0..history.longest_reads.len() {
        let key_id = u32::try_from(key).unwrap_or(NO_INDEX);
        let list = std::mem::take(&mut history.longest_reads[key]);
        for (position, element) in (0..).zip(&list.elements) {
            match history.writers.get_mut(&(key_id, *element)) {
                Some(writer) if writer.position == NO_INDEX => writer.position = position,
                _ => report_extra_element(history, key_id, *element, list.reader),
            }
        }
        history.longest_reads[key] = list;
    }
}

/// Reports duplicate and garbage elements in the reads that disagree with the longest one.
fn report_forked_elements(history: &mut TxnHistory) {
    let forks = std::mem::take(&mut history.forks);
    for (key, forks) in &forks {
        for fork in forks {
            let mut seen: Map<Datum, ()> = Map::default();
            for element in &fork.elements {
                let is_repeated = seen.insert(*element, ()).is_some();
                if is_repeated || !history.writers.contains_key(&(*key, *element)) {
                    report_extra_element(history, *key, *element, fork.reader);
                }
            }
        }
    }
    history.forks = forks;
}

/// Reports that `reader` saw `element` more often than it was appended.
fn report_extra_element(history: &mut TxnHistory, key: u32, element: Datum, reader: u32) {
    let shown = history.value(element);
    let key_name = history.format_key(key);
    match history.writers.get(&(key, element)) {
        Some(writer) => {
            let text =
                format!("{{0}} read {shown} twice in {key_name}, but {{1}} appended it only once");
            history.report(Fault::DuplicateElements, vec![reader, writer.txn], text);
        }
        None => {
            let text = format!("{{0}} read {shown} in {key_name}, but no transaction appended it");
            history.report(Fault::GarbageRead, vec![reader], text);
        }
    }
}

/// Returns whether each transaction committed: it completed with `ok`, or it crashed and one of its
/// appends was read.
fn infer_committed(history: &TxnHistory) -> Vec<bool> {
    let mut committed: Vec<bool> =
        history.txns.iter().map(|txn| txn.outcome == Outcome::Ok).collect();
    let forked = history.forked_elements();
    let forked = forked.filter_map(|(key, element, _)| history.writers.get(&(key, element)));
    let placed = history.writers.values().filter(|writer| writer.position != NO_INDEX);
    for writer in placed.chain(forked) {
        let crashed = history.txns[writer.txn as usize].outcome == Outcome::Info;
        committed[writer.txn as usize] |= crashed;
    }
    committed
}

/// Reports a read that has an append without the same transaction's previous append before it. No
/// edge shows that, because both of its ends would be that transaction.
fn report_reordered_appends(history: &mut TxnHistory, committed: &[bool]) {
    let mut found = Vec::new();
    // An append that no read observed has the highest position.
    let position = |key, value| history.writers.get(&(key, value)).map(|writer| writer.position);
    let mut previous_appends: Map<u32, Datum> = Map::default();
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops {
            let previous = match op.kind {
                AccessKind::IntermediateWrite => previous_appends.insert(op.key, op.value),
                AccessKind::FinalWrite => previous_appends.remove(&op.key),
                AccessKind::ExternalRead | AccessKind::InconsistentRead => None,
            };
            if let Some(previous) = previous
                && position(op.key, previous) > position(op.key, op.value)
            {
                let first = history.value(previous);
                let second = history.value(op.value);
                let key = history.format_key(op.key);
                let text = format!(
                    "{{0}} read {second} in {key} without {first} before it, but {{1}} appended \
                     {first} first"
                );
                found.push((vec![history.longest_reads[op.key as usize].reader, txn], text));
            }
        }
    }

    for (txns, text) in found {
        history.report(Fault::IncompatibleOrder, txns, text);
    }
}

/// Reports intermediate reads, lost updates, aborted reads and dirty updates.
fn report_anomalies(history: &mut TxnHistory, committed: &[bool]) {
    let mut found = Vec::new();
    let failed = |txn: u32| history.txns[txn as usize].outcome == Outcome::Fail;
    let mut updates: Map<(u32, u32), u32> = Map::default();
    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        let has_written = ops.iter().any(|op| op.kind.is_write());
        for op in ops.iter().filter(|op| !op.kind.is_write()) {
            let writer = history.writers.get(&(op.key, op.value)).filter(|_| op.length > 0);
            if let Some(writer) = writer.filter(|writer| !writer.is_final && writer.txn != txn) {
                let value = history.value(op.value);
                let key = history.format_key(op.key);
                let text = format!(
                    "{{0}} read {key} up to {value}, an intermediate state: {{1}} appended more \
                     after it"
                );
                found.push((Fault::G1b, vec![txn, writer.txn], text));
            }

            let writes = has_written
                && op.kind == AccessKind::ExternalRead
                && ops.iter().any(|other| other.key == op.key && other.kind.is_write());
            if writes && let Some(other) = updates.insert((op.key, op.length), txn) {
                let key = history.format_key(op.key);
                let text = format!(
                    "{{0}} and {{1}} both read {key} when it had {}, and both appended to it",
                    counted(op.length, "element")
                );
                found.push((Fault::LostUpdate, vec![other, txn], text));
            }
        }
    }

    for (key, list) in (0..).zip(&history.longest_reads) {
        let mut aborted = None;
        for element in &list.elements {
            let Some(writer) = history.writers.get(&(key, *element)) else { continue };
            let value = history.value(*element);
            let key_name = history.format_key(key);
            if failed(writer.txn) {
                let text = format!(
                    "{{0}} read {value} in {key_name}, which {{1}} appended before aborting"
                );
                found.push((Fault::G1a, vec![list.reader, writer.txn], text));
                aborted = Some(writer.txn);
            } else if let Some(aborted) = aborted
                && history.txns[writer.txn as usize].outcome == Outcome::Ok
            {
                let text = format!(
                    "{{0}} appended {value} to {key_name} after an element from {{1}}, which aborted"
                );
                found.push((Fault::DirtyUpdate, vec![writer.txn, aborted], text));
                break;
            }
        }
    }

    for (key, element, reader) in history.forked_elements() {
        let Some(writer) = history.writers.get(&(key, element)) else { continue };
        if failed(writer.txn) {
            let value = history.value(element);
            let key_name = history.format_key(key);
            let text =
                format!("{{0}} read {value} in {key_name}, which {{1}} appended before aborting");
            found.push((Fault::G1a, vec![reader, writer.txn], text));
        }
    }

    for (fault, txns, text) in found {
        history.report(fault, txns, text);
    }
}

/// Returns each key's versions and the known write-write edges, or `None` unless some key has
/// several unobserved appends. Their order then has to be searched, because snapshot isolation does
/// not allow their transactions to overlap.
pub(super) fn versions(
    history: &TxnHistory,
    committed: &[bool],
) -> Option<(Vec<Versions>, Vec<Edge>)> {
    let mut versions: Vec<Versions> = history
        .keys
        .iter()
        .map(|_| Versions { all: vec![Version::default()], ordered: 0 })
        .collect();

    // Maps a key and a list length to a version index.
    let mut lengths: Map<(u32, u32), usize> = Map::default();
    let mut edges = Vec::new();
    for (key, list) in (0..).zip(&history.longest_reads) {
        let all = &mut versions[key as usize].all;
        lengths.insert((key, 0), 0);
        for (length, element) in (1..).zip(&list.elements) {
            // The last element's writer installs the next version, even if it appended further
            // elements that no read observed.
            let is_last = length as usize == list.elements.len();
            let writer = history.writers.get(&(key, *element));
            let Some(writer) = writer.filter(|writer| writer.is_final || is_last) else { continue };
            if let Some(previous) = all.last().and_then(|version| version.writer) {
                edges.push((previous, writer.txn, WW));
            }
            lengths.insert((key, length), all.len());
            all.push(Version { writer: Some(writer.txn), readers: Vec::new() });
        }
    }
    versions.iter_mut().for_each(|versions| versions.ordered = versions.all.len() - 1);

    for (txn, _, ops) in history.iter().filter(|(txn, ..)| committed[*txn as usize]) {
        for op in ops {
            let Versions { all, ordered } = &mut versions[op.key as usize];
            let position = history.writers.get(&(op.key, op.value)).map(|writer| writer.position);
            if op.kind == AccessKind::ExternalRead {
                if let Some(version) = lengths.get(&(op.key, op.length)) {
                    all[*version].readers.push(txn);
                }
            } else if op.kind == AccessKind::FinalWrite && position == Some(NO_INDEX) {
                match all[*ordered].writer {
                    Some(last) if last == txn => continue,
                    Some(last) => edges.push((last, txn, WW)),
                    None => {}
                }
                all.push(Version { writer: Some(txn), readers: Vec::new() });
            }
        }
    }

    let is_ambiguous = versions.iter().any(|versions| versions.all.len() > versions.ordered + 2);
    edges.retain(|(from, to, _)| from != to);
    is_ambiguous.then_some((versions, edges))
}
