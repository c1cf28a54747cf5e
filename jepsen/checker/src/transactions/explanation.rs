//! Formats transactional anomalies for reports.
//!
//! The summary names the level that fails and the strongest one that holds. For each cycle, the
//! details list its transactions and the read or write that proves each edge.

use super::edges::{LINK, ORDER, RW, WR, WW};
use super::graph::Edge;
use super::history::{AccessKind, MicroOp, NEVER, TxnHistory, Workload};
use super::level::{Anomaly, Level};
use super::{LevelResult, explanation};
use crate::Explanation;
use crate::datum::Datum;
use crate::history::{Clock, Outcome};
use crate::time_format::format_time;

/// The maximum number of micro-operations shown per transaction, and of transactions listed when no
/// valid order exists.
const SHOWN_MAX: usize = 8;

/// The explanation of a dependency cycle. Each transaction must precede the next, and the last must
/// precede the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CycleExplanation {
    /// The anomaly, such as `G-single (read skew)`.
    pub name: String,
    /// The transactions.
    pub steps: Vec<StepExplanation>,
}

/// A transaction of a [`CycleExplanation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepExplanation {
    /// The index of the transaction's invocation in the history.
    pub index: usize,
    /// Its number in the explanation, as in `T1`.
    pub number: usize,
    /// Its process and time interval.
    pub subject: String,
    /// Its reads and writes.
    pub operations: String,
    /// The evidence that it precedes the next transaction.
    pub why: String,
}

/// Explains each cycle. Transactions are numbered in history order, as in the HTML report.
pub(super) fn explain_cycles(
    history: &TxnHistory,
    clock: Clock,
    result: &LevelResult,
) -> Vec<CycleExplanation> {
    let culprits = result.culprits(history);
    let number = |txn: u32| {
        let index = history.txns[txn as usize].index;
        culprits.binary_search(&index).unwrap_or(0) + 1
    };

    let mut explanations = Vec::new();
    for found in &result.cycles {
        let mut steps = Vec::new();
        for edge in collapse_aux_nodes(&found.cycle) {
            let (from, to, _) = edge;
            let [one, other] = [from, to].map(|txn| format!("T{}", number(txn)));
            steps.push(StepExplanation {
                index: history.txns[from as usize].index,
                number: number(from),
                subject: format_txn(history, clock, from),
                operations: format_ops(history, from),
                why: format!(
                    "{one} came before {other}: {}",
                    explain_edge(history, clock, edge, &one, &other)
                ),
            });
        }

        let name = format!("{} ({})", found.anomaly, found.anomaly.known_as());
        let first = (0..steps.len()).min_by_key(|position| steps[*position].number);
        steps.rotate_left(first.unwrap_or(0));
        explanations.push(CycleExplanation { name, steps });
    }
    explanations
}

/// Explains all anomalies found at a level.
pub(super) fn explain(
    history: &TxnHistory,
    clock: Clock,
    result: &LevelResult,
    cycles: &[CycleExplanation],
    fails: Level,
    holds: Option<Level>,
) -> Explanation {
    let names: Vec<String> = result
        .anomalies
        .iter()
        .map(|anomaly| format!("{anomaly} ({})", anomaly.known_as()))
        .collect();
    let holds = holds.map_or(String::new(), |holds| format!(", though {} holds", holds.name()));
    let mut sentence = format!("not {}{holds}: {}", fails.name(), names.join(", "));

    let mut lines = Vec::new();
    for anomaly in result.anomalies.iter().filter(|anomaly| matches!(anomaly, Anomaly::Fault(_))) {
        let Some(direct) =
            result.direct.iter().find(|direct| Anomaly::Fault(direct.fault) == *anomaly)
        else {
            continue;
        };
        let text = fill_template(history, clock, &direct.template, &direct.txns);
        lines.push(format!("{anomaly}: {text}"));
    }
    if let Some(first) = lines.first() {
        sentence = format!("{sentence}. {first}");
    }

    for CycleExplanation { name, steps } in cycles {
        lines.push(format!("{name}:"));
        for StepExplanation { number, subject, operations, .. } in steps {
            lines.push(format!("  T{number} is {subject}: {operations}"));
        }
        for (index, StepExplanation { why, .. }) in steps.iter().enumerate() {
            let but = if index + 1 == steps.len() { "but " } else { "" };
            lines.push(format!("  {but}{why}"));
        }
    }

    if let Some((txns, text)) = &result.unorderable {
        lines.push(fill_template(history, clock, text, txns));
        lines.extend(txns.iter().take(SHOWN_MAX).map(|txn| {
            format!("  {}: {}", format_txn(history, clock, *txn), format_ops(history, *txn))
        }));
        if txns.len() > SHOWN_MAX {
            lines.push(format!("  and {} more", txns.len() - SHOWN_MAX));
        }
    }

    explanation(sentence, lines, result.culprits(history))
}

/// Replaces the placeholders `{0}`, `{1}` and so on with descriptions of `txns`.
fn fill_template(history: &TxnHistory, clock: Clock, text: &str, txns: &[u32]) -> String {
    let mut text = text.to_owned();
    for (index, txn) in txns.iter().enumerate() {
        text = text.replace(&format!("{{{index}}}"), &format_txn(history, clock, *txn));
    }
    text
}

/// Collapses paths through auxiliary nodes into direct edges between transactions.
fn collapse_aux_nodes(cycle: &[Edge]) -> Vec<Edge> {
    let mut steps: Vec<Edge> = Vec::new();
    for (from, to, label) in cycle {
        match steps.last_mut() {
            Some(last) if *label == LINK => last.1 = *to,
            _ => steps.push((*from, *to, *label)),
        }
    }
    steps
}

/// Formats a transaction: "process 3's transaction (12.204 s to 12.206 s)".
fn format_txn(history: &TxnHistory, clock: Clock, txn: u32) -> String {
    let txn = &history.txns[txn as usize];
    let from = format_time(clock, txn.invoked);
    let interval = match (txn.outcome, txn.returned) {
        // The history has no timestamps.
        (_, 0) => return format!("process {}'s transaction", txn.process),
        (Outcome::Fail, _) if has_no_timestamps(history, clock) => "failed".to_owned(),
        (_, NEVER) if has_no_timestamps(history, clock) => "outcome unknown".to_owned(),
        (Outcome::Fail, _) => format!("called at {from}, failed"),
        (_, NEVER) => format!("called at {from}, outcome unknown"),
        (_, returned) => format!("{from} to {}", format_time(clock, returned)),
    };
    format!("process {}'s transaction ({interval})", txn.process)
}

/// Whether the history has no invocation events, in which case the parser sets every timestamp to
/// 0.
fn has_no_timestamps(history: &TxnHistory, clock: Clock) -> bool {
    clock == Clock::Nanoseconds
        && history.txns.iter().all(|txn| txn.invoked == 0 && matches!(txn.returned, 0 | NEVER))
}

fn format_ops(history: &TxnHistory, txn: u32) -> String {
    let ops = history.ops(txn);
    let mut formatted: Vec<String> =
        ops.iter().take(SHOWN_MAX).map(|op| format_op(history, op)).collect();
    if ops.len() > SHOWN_MAX {
        formatted.push(format!("and {} more", ops.len() - SHOWN_MAX));
    }
    formatted.join(", ")
}

fn format_op(history: &TxnHistory, op: &MicroOp) -> String {
    let key = history.format_key(op.key);
    let value = history.value(op.value);
    match (op.kind, history.workload) {
        (AccessKind::ExternalRead | AccessKind::InconsistentRead, Workload::RwRegister) => {
            format!("read {key} = {value}")
        }
        (AccessKind::ExternalRead | AccessKind::InconsistentRead, Workload::ListAppend)
            if op.length == 0 =>
        {
            format!("read {key} = []")
        }
        (AccessKind::ExternalRead | AccessKind::InconsistentRead, Workload::ListAppend) => {
            format!("read {key} = {}", format_list(history, op.key, op.length))
        }
        (_, Workload::RwRegister) => format!("wrote {key} = {value}"),
        (_, Workload::ListAppend) => format!("appended {value} to {key}"),
    }
}

/// Formats the last few elements of the key's version with `length` elements.
fn format_list(history: &TxnHistory, key: u32, length: u32) -> String {
    const SHOWN: usize = 4;
    let elements = &history.longest_reads[key as usize].elements;
    let end = (length as usize).min(elements.len());
    let shown: Vec<String> = elements[end.saturating_sub(SHOWN)..end]
        .iter()
        .map(|element| history.value(*element).to_string())
        .collect();
    let more = if end > SHOWN { ".. " } else { "" };
    format!("[{more}{}]", shown.join(" "))
}

/// Describes the evidence for one edge.
fn explain_edge(
    history: &TxnHistory,
    clock: Clock,
    (from, to, label): Edge,
    one: &str,
    other: &str,
) -> String {
    if label == ORDER {
        let [ended, began] =
            [history.txns[from as usize].returned, history.txns[to as usize].invoked]
                .map(|time| format_time(clock, time));
        let same = history.txns[from as usize].process == history.txns[to as usize].process;
        let prefix = if same { "in the same process, " } else { "" };
        if has_no_timestamps(history, clock) {
            return format!("{prefix}{one} ended before {other} began");
        }
        return format!("{prefix}{one} ended at {ended}, and {other} began at {began}");
    }

    let first = history.ops(from);
    let second = history.ops(to);
    let pairs = first.iter().flat_map(|one| second.iter().map(move |other| (one, other)));
    let shared = pairs.filter(|(one, other)| one.key == other.key);
    let position = |op: &MicroOp| {
        history.writers.get(&(op.key, op.value)).map_or(u32::MAX, |writer| writer.position)
    };
    let is_list = history.workload == Workload::ListAppend;

    // Prefer a key with an evident version order. For registers, that means that the earlier
    // version is nil or was read by the later writer.
    let is_evident = |a: &MicroOp| {
        let overwrote = |b: &MicroOp| {
            b.kind == AccessKind::ExternalRead && (b.key, b.value) == (a.key, a.value)
        };
        is_list || a.value == Datum::NIL || second.iter().any(overwrote)
    };
    let found = shared.clone().filter(|(a, _)| is_evident(a)).chain(shared).find_map(|(a, b)| {
        let key = history.format_key(a.key);
        let [seen, written] = [a, b].map(|op| history.value(op.value));
        match label {
            WR if a.kind.is_write()
                && !b.kind.is_write()
                && a.value == b.value
                && (!is_list || b.length > 0) =>
            {
                Some(format!("{other} read {seen} from {key}, which {one} wrote"))
            }
            RW if !a.kind.is_write()
                && b.kind.is_write()
                && is_list
                && (position(b) == u32::MAX || position(b) >= a.length) =>
            {
                let list = format_op(history, a).replacen("read ", "", 1);
                Some(format!("{one} saw {list}, without {other}'s {written}"))
            }
            RW if !a.kind.is_write()
                && b.kind == AccessKind::FinalWrite
                && !is_list
                && a.value != b.value =>
            {
                Some(format!("{one} read {seen} from {key}, and {other} later wrote {written}"))
            }
            WW if a.kind.is_write()
                && b.kind.is_write()
                && is_list
                && position(a) < position(b) =>
            {
                let reader = history.longest_reads[a.key as usize].reader;
                let reader = history.txns.get(reader as usize).map_or(String::new(), |reader| {
                    let index = if has_no_timestamps(history, clock) {
                        String::new()
                    } else {
                        format!(" at {}", format_time(clock, reader.returned))
                    };
                    format!(", as read by process {}{index}", reader.process)
                });
                Some(format!("{other}'s {written} follows {one}'s {seen} in {key}{reader}"))
            }
            WW if a.kind.is_write() && b.kind == AccessKind::FinalWrite && !is_list => {
                Some(format!(
                    "{one} wrote {seen} to {key}, and {other} wrote {written} after that write was \
                 observed"
                ))
            }
            _ => None,
        }
    });
    found.unwrap_or_else(|| "implied by the reads of other transactions".into())
}
