//! Checks a grow-only set for lost and unexpected elements.
//!
//! Each read is compared with the adds that completed before it began. There is no search for a
//! linearization, so the check is weaker than linearizability, but scales to much larger histories.
//! Its time is linear in the number of adds and the total size of the reads.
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

use serde::Serialize;

use super::{Explanation, OpError, Verdict};
use crate::collection::{Map, sort_by_u64_key};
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

    let mut table = ElementTable::default();
    let mut reads = Vec::new();
    for operation in operations {
        let op_error = |reason| OpError { index: operation.index, reason };
        match (operation.f.as_str(), operation.outcome) {
            ("add", _) => {
                let element = Action::of(operation).argument().map_err(op_error)?.untagged();
                let id = table.intern(element);
                let add = table.elements[id].add.get_or_insert(operation);
                // Of duplicate adds, keep the one most certain to have succeeded, then the
                // earliest.
                let priority = |add: &Operation| (Reverse(certainty(add.outcome)), add.returned);
                if priority(operation) < priority(add) {
                    *add = operation;
                }
            }
            ("read", Outcome::Ok) => match operation.value.items() {
                Some(items) => {
                    let seen = items.into_iter().map(|item| table.intern(item.untagged()));
                    reads.push((operation, seen.collect()));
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

    Ok(build_report(&table.elements, &reads))
}

fn certainty(outcome: Outcome) -> u8 {
    match outcome {
        Outcome::Fail => 0,
        Outcome::Info => 1,
        Outcome::Ok => 2,
    }
}

/// A value that was added or read.
struct Element<'a> {
    value: &'a Value,
    add: Option<&'a Operation>,
}

impl Element<'_> {
    fn outcome(&self) -> Option<Outcome> {
        self.add.map(|add| add.outcome)
    }
}

/// The distinct elements of a history. An element's index is its ID.
#[derive(Default)]
struct ElementTable<'a> {
    elements: Vec<Element<'a>>,
    ids: Map<&'a Value, usize>,
}

impl<'a> ElementTable<'a> {
    fn intern(&mut self, value: &'a Value) -> usize {
        *self.ids.entry(value).or_insert_with(|| {
            self.elements.push(Element { value, add: None });
            self.elements.len() - 1
        })
    }
}

/// A successful read and the IDs of the elements that it returned.
type SetRead<'a> = (&'a Operation, Vec<usize>);

/// Returns, for each of `count` elements, whether one of `reads` contains it.
fn contained_in<'a>(reads: impl IntoIterator<Item = &'a SetRead<'a>>, count: usize) -> Vec<bool> {
    let mut is_contained = vec![false; count];
    for id in reads.into_iter().flat_map(|(_, seen)| seen) {
        is_contained[*id] = true;
    }
    is_contained
}

fn build_report(elements: &[Element<'_>], reads: &[SetRead<'_>]) -> SetReport {
    let count = elements.len();
    let with_outcome =
        |outcome| (0..count).filter(move |id| elements[*id].outcome() == Some(outcome));
    let mut acked_adds: Vec<(usize, &Operation)> =
        with_outcome(Outcome::Ok).filter_map(|id| Some((id, elements[id].add?))).collect();
    sort_by_u64_key(&mut acked_adds, |(_, add)| add.returned.unwrap_or(0));

    let last_read = reads.iter().max_by_key(|(read, _)| (read.invoked, read.index));
    let in_last_read = contained_in(last_read, count);
    let mut missed = find_missed(&acked_adds, reads, count);
    missed.sort_by_key(|(id, ..)| elements[*id].value);
    let mut stale = Vec::new();
    let mut lost = Vec::new();
    for (id, add, read) in missed {
        let list = if in_last_read[id] { &mut stale } else { &mut lost };
        list.push((elements[id].value, add, read));
    }

    let was_read = contained_in(reads, count);
    let mut unexpected: Vec<&Value> = (0..count)
        .filter(|id| was_read[*id] && matches!(elements[*id].outcome(), None | Some(Outcome::Fail)))
        .map(|id| elements[id].value)
        .collect();
    unexpected.sort_unstable();

    let attempted = elements.iter().filter(|element| element.add.is_some()).count();
    let acknowledged = acked_adds.len();
    let never_read = acked_adds.iter().filter(|(id, _)| !was_read[*id]).count();
    let verdict = if !lost.is_empty() || !unexpected.is_empty() {
        Verdict::Invalid { explanation: explain(&lost, &unexpected) }
    } else if let Some((element, add, read)) = stale.iter().min_by_key(|(.., read)| read.returned) {
        Verdict::Invalid { explanation: explain_stale_read(element, add, read) }
    } else if acknowledged == 0 {
        Verdict::Unknown { why: "cannot detect lost elements: no add was acknowledged".to_owned() }
    } else if never_read == acknowledged {
        // No read followed an acknowledged add either, or that element would be lost.
        let why = "cannot detect lost elements: no read succeeded after an acknowledged add";
        Verdict::Unknown { why: why.to_owned() }
    } else {
        Verdict::Valid { operations: attempted + reads.len(), partitions: 1 }
    };

    let end = acked_adds.last().and_then(|(_, add)| add.returned);
    let last = acked_adds.partition_point(|(_, add)| add.returned < end);
    let is_final = |read: &Operation| acked_adds[last..].iter().all(|(_, add)| follows(read, add));
    let finals: Vec<_> = reads.iter().filter(|(read, _)| is_final(read)).collect();
    let in_final_read = contained_in(finals.iter().copied(), count);
    SetReport {
        attempted,
        acknowledged,
        unknown: with_outcome(Outcome::Info).count(),
        final_reads: finals.len(),
        lost: lost.len(),
        unexpected: unexpected.len(),
        never_read,
        recovered: with_outcome(Outcome::Info).filter(|id| in_final_read[*id]).count(),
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
    acked_adds: &[(usize, &'a Operation)],
    reads: &[SetRead<'a>],
    element_count: usize,
) -> Vec<(usize, &'a Operation, &'a Operation)> {
    let mut later = acked_adds.iter().copied().peekable();
    // An element is not looked up again once it was missed, so empty reads cost nothing.
    let mut expected = Vec::new();
    let mut missed = Vec::new();
    let mut last_seen_by = vec![None; element_count];
    for (number, (read, seen)) in reads.iter().enumerate() {
        while let Some(add) = later.next_if(|(_, add)| add.returned <= Some(read.invoked)) {
            expected.push(add);
        }
        for id in seen {
            last_seen_by[*id] = Some(number);
        }

        let absent = expected
            .extract_if(.., |(id, add)| last_seen_by[*id] != Some(number) && follows(read, add));
        missed.extend(absent.map(|(id, add)| (id, add, *read)));
    }
    missed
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
