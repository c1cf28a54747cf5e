//! Checks a grow-only set for lost and unexpected elements.
//!
//! Each read is compared with the adds that completed before it began. There is no search for a
//! linearization, so the check is weaker than linearizability, but scales to much larger histories.
//! It needs about one set lookup per add, and per element that a read returned.
//!
//! - An element is *lost* if its add was acknowledged, but the last read began later and does not
//!   contain it. If only earlier reads miss it, those reads are *stale*.
//! - An element is *unexpected* if it was read, but its add failed or was never attempted.
//! - An element is *recovered* if its add had an unknown outcome, and a final read contains it.
//!   Such an element may also be absent. A read is *final* if it follows every acknowledged add.
//!
//! Stale reads and lost or unexpected elements make the history invalid. The verdict is unknown if
//! a loss could not have been detected: no add was acknowledged, or no read contained or followed
//! one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{Explanation, OpError, Verdict};
use crate::collection::sort_by_u64_key;
use crate::history::{Operation, Outcome, Value};
use crate::linearizable::Anomaly;
use crate::model::Action;

/// The maximum number of lost elements, and of unexpected ones, that an explanation lists.
const LISTED_ELEMENTS_MAX: usize = 5;

/// The verdict and element counts of a set workload.
#[derive(Clone, Debug, Serialize)]
pub struct SetReport {
    /// Distinct elements that clients tried to add.
    pub attempted: usize,
    /// Elements whose add was acknowledged.
    pub acknowledged: usize,
    /// Adds whose outcome is unknown.
    pub unknown: usize,
    /// Final reads that succeeded.
    pub final_reads: usize,
    /// Acknowledged elements missing from a read that began later, and from the last read.
    pub lost: usize,
    /// Elements read that were never added.
    pub unexpected: usize,
    /// Acknowledged elements that no read, final or not, ever returned.
    pub never_read: usize,
    /// Elements whose add had an unknown outcome, and that a final read contains.
    pub recovered: usize,
    /// The verdict.
    #[serde(skip)]
    pub verdict: Verdict,
}

/// Checks a history of adds and reads. Fails on any other operation, or on a malformed one.
pub fn check(operations: &[Operation]) -> Result<SetReport, OpError> {
    crate::tags::check(operations, |operation, value| {
        let elements = value.items().filter(|_| operation.f == "read");
        (None, elements.unwrap_or_else(|| vec![value]))
    })?;

    let mut adds: BTreeMap<&Value, &Operation> = BTreeMap::new();
    let mut reads: Vec<(&Operation, BTreeSet<&Value>)> = Vec::new();
    for operation in operations {
        let op_error = |reason| OpError { index: operation.index, reason };
        match (operation.f.as_str(), operation.outcome) {
            ("add", _) => {
                let element = Action::of(operation).argument().map_err(op_error)?.untagged();
                let add = adds.entry(element).or_insert(operation);
                // Of duplicate adds, keep the one most certain to have succeeded, then the
                // earliest.
                let priority = |add: &Operation| (Reverse(certainty(add.outcome)), add.returned);
                if priority(operation) < priority(add) {
                    *add = operation;
                }
            }
            ("read", Outcome::Ok) => match operation.value.items() {
                Some(items) => {
                    reads.push((operation, items.into_iter().map(Value::untagged).collect()));
                }
                None => {
                    let value = &operation.value;
                    let reason = format!("a set read must return a collection, not {value}");
                    return Err(op_error(reason));
                }
            },
            ("read", _) => {}
            (other, _) => {
                return Err(op_error(format!("a set workload has no operation `{other}`")));
            }
        }
    }

    Ok(build_report(&adds, &reads))
}

fn certainty(outcome: Outcome) -> u8 {
    match outcome {
        Outcome::Fail => 0,
        Outcome::Info => 1,
        Outcome::Ok => 2,
    }
}

/// A successful read and the elements that it returned.
type SetRead<'a> = (&'a Operation, BTreeSet<&'a Value>);

fn build_report(adds: &BTreeMap<&Value, &Operation>, reads: &[SetRead<'_>]) -> SetReport {
    let with_outcome = |outcome| adds.iter().filter(move |(_, add)| add.outcome == outcome);
    let mut acked_adds: Vec<(&Value, &Operation)> =
        with_outcome(Outcome::Ok).map(|(element, add)| (*element, *add)).collect();
    sort_by_u64_key(&mut acked_adds, |(_, add)| add.returned.unwrap_or(0));

    let last_read = reads.iter().max_by_key(|(read, _)| (read.invoked, read.index));
    let (stale, lost): (Vec<_>, Vec<_>) = find_missed(&acked_adds, reads)
        .into_iter()
        .partition(|(element, ..)| last_read.is_some_and(|(_, seen)| seen.contains(element)));
    let ever_read: BTreeSet<&Value> =
        reads.iter().flat_map(|(_, seen)| seen.iter().copied()).collect();
    let unexpected: Vec<&Value> = ever_read
        .iter()
        .copied()
        .filter(|element| adds.get(element).is_none_or(|add| add.outcome == Outcome::Fail))
        .collect();

    let acknowledged = acked_adds.len();
    let seen = acked_adds.iter().any(|(element, _)| ever_read.contains(element));
    // If a read follows any add, it follows the add that completed first.
    let has_later_read =
        acked_adds.first().is_some_and(|(_, add)| reads.iter().any(|(read, _)| follows(read, add)));
    let verdict = if !lost.is_empty() || !unexpected.is_empty() {
        Verdict::Invalid { explanation: explain(&lost, &unexpected) }
    } else if let Some((element, add, read)) = stale.iter().min_by_key(|(.., read)| read.returned) {
        Verdict::Invalid { explanation: explain_stale_read(element, add, read) }
    } else if acknowledged == 0 {
        Verdict::Unknown { why: "cannot detect lost elements: no add was acknowledged".to_owned() }
    } else if !seen && !has_later_read {
        let why = "cannot detect lost elements: no read succeeded after an acknowledged add";
        Verdict::Unknown { why: why.to_owned() }
    } else {
        Verdict::Valid { operations: adds.len() + reads.len(), partitions: 1 }
    };

    let end = acked_adds.last().and_then(|(_, add)| add.returned);
    let last = acked_adds.partition_point(|(_, add)| add.returned < end);
    let is_final = |read: &Operation| acked_adds[last..].iter().all(|(_, add)| follows(read, add));
    let finals: Vec<_> = reads.iter().filter(|(read, _)| is_final(read)).collect();
    let maybe_added: BTreeSet<&Value> =
        with_outcome(Outcome::Info).map(|(element, _)| *element).collect();
    let recovered: BTreeSet<_> =
        finals.iter().flat_map(|(_, seen)| seen.intersection(&maybe_added)).collect();
    SetReport {
        attempted: adds.len(),
        acknowledged,
        unknown: maybe_added.len(),
        final_reads: finals.len(),
        lost: lost.len(),
        unexpected: unexpected.len(),
        never_read: with_outcome(Outcome::Ok)
            .filter(|(element, _)| !ever_read.contains(*element))
            .count(),
        recovered: recovered.len(),
        verdict,
    }
}

/// Whether `read` began after `add` returned. Equal timestamps are ordered only within a process.
fn follows(read: &Operation, add: &Operation) -> bool {
    let in_process_order = read.process == add.process && add.index < read.index;
    add.returned.is_some_and(|end| end < read.invoked || in_process_order && end == read.invoked)
}

/// Returns each missed element, with its add and the first read that missed it. `acked_adds` must
/// be sorted by return time, so that each read is compared with only a prefix.
fn find_missed<'a>(
    acked_adds: &[(&'a Value, &'a Operation)],
    reads: &'a [SetRead<'a>],
) -> Vec<(&'a Value, &'a Operation, &'a Operation)> {
    let mut later = acked_adds.iter().copied().peekable();
    // An element is not looked up again once it was missed, so empty reads cost nothing.
    let mut expected = Vec::new();
    let mut missed = BTreeMap::new();
    for (read, seen) in reads {
        while let Some(add) = later.next_if(|(_, add)| add.returned <= Some(read.invoked)) {
            expected.push(add);
        }
        let absent = expected
            .extract_if(.., |(element, add)| !seen.contains(*element) && follows(read, add));
        missed.extend(absent.map(|(element, add)| (element, (element, add, *read))));
    }
    missed.into_values().collect()
}

fn explain_stale_read(element: &Value, add: &Operation, read: &Operation) -> Explanation {
    let facts = format!(
        "process {}'s add of {element} was acknowledged, but the element is missing from process \
         {}'s later read, although the last read contains it",
        add.process, read.process
    );
    Explanation {
        key: None,
        sentence: Anomaly::StaleRead.describe(None, &facts),
        operations: vec![format!("missed: {element}")],
        culprits: vec![add.index, read.index],
    }
}

fn explain(lost: &[(&Value, &Operation, &Operation)], unexpected: &[&Value]) -> Explanation {
    let mut parts = Vec::new();
    if let Some((element, add, read)) = lost.first() {
        let adder = add.process;
        let reader = read.process;
        let others = match lost.len() {
            1 => String::new(),
            2 => "; 1 more acknowledged element was lost".to_owned(),
            count => format!("; {} more acknowledged elements were lost", count - 1),
        };
        parts.push(format!(
            "process {adder}'s add of {element} was acknowledged, but the element is missing \
             from process {reader}'s later read{others}"
        ));
    }
    if let Some(element) = unexpected.first() {
        let others = match unexpected.len() {
            1 => String::new(),
            2 => ", and so was 1 other element".to_owned(),
            count => format!(", and so were {} other elements", count - 1),
        };
        parts.push(format!("{element} was read, but never successfully added{others}"));
    }

    let anomaly = if lost.is_empty() { Anomaly::UnwrittenValue } else { Anomaly::LostWrite };
    let sentence = anomaly.describe(None, &parts.join("; "));
    let culprits = lost.first().map(|(_, add, read)| vec![add.index, read.index]);
    let culprits = culprits.unwrap_or_default();

    let name = |kind: &str, element: &Value| format!("{kind}: {element}");
    let lost = lost.iter().take(LISTED_ELEMENTS_MAX).map(|(element, ..)| name("lost", element));
    let unexpected = unexpected.iter().take(LISTED_ELEMENTS_MAX).map(|e| name("unexpected", e));
    let operations = lost.chain(unexpected).collect();
    Explanation { key: None, sentence, operations, culprits }
}
