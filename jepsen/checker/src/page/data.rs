//! Encodes a [`Page`] as the embedded JSON that `history.js` reads.
//!
//! To keep the file small, operations are stored in columns, times are delta-encoded, and strings
//! are indexes into a table.
//!
//! - `<`, `>`, `&` and invisible characters are escaped, so that a history cannot close the
//!   `<script>` element.
//! - Times are relative to the start of the history, so that JavaScript numbers hold them exactly.
//! - Only long strings ([`TEXT_CHARS_MAX`]) and the node list ([`NODES_MAX`]) are truncated, and
//!   the page says so when they are.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Serialize;

use super::metadata::FileMetadata;
use super::{Page, lanes};
use crate::collection::Map;
use crate::faults::FaultInterval;
use crate::history::{Clock, Operation, Outcome, Value};
use crate::nodes::NodeLane;
use crate::plural::counted;

/// The maximum length of a string. Reads of a whole set can be far too long to display.
const TEXT_CHARS_MAX: usize = 2000;

/// The maximum number of node rows. They do not scroll, and browsers limit the size of a canvas.
const NODES_MAX: usize = 32;

/// Marks a missing value in a column.
const NONE: i64 = -1;

#[derive(Serialize)]
struct PageData<'a> {
    title: Cow<'a, str>,
    finding: &'static str,
    sentence: Cow<'a, str>,
    clock: &'static str,
    /// The timestamp that all other times are relative to.
    origin: u64,
    end: u64,
    texts: Vec<Cow<'a, str>>,
    operations: OperationColumns,
    lanes: Vec<Vec<u64>>,
    /// The names of the processes that have one.
    names: BTreeMap<u64, Cow<'a, str>>,
    bands: Vec<FaultRow<'a>>,
    nodes: Vec<NodeRow<'a>>,
    culprits: Vec<usize>,
    /// The operation to select first, instead of the last culprit.
    subject: Option<usize>,
    order: Option<LinearizationColumns>,
    notes: Vec<Cow<'a, str>>,
}

/// One array per field, with one element per operation. An optional column is empty if no operation
/// has that field. Strings are indexes into the string table, or [`NONE`].
#[derive(Default, Serialize)]
struct OperationColumns {
    /// The event position, as a delta from the previous operation.
    index: Vec<i64>,
    process: Vec<u64>,
    lane: Vec<usize>,
    /// One character per operation: "o" for ok, "f" for fail or "i" for info.
    outcome: String,
    /// The invocation time, as a delta from the previous operation.
    invoked: Vec<i64>,
    /// The latency, or [`NONE`] if the outcome is unknown.
    took: Vec<i64>,
    f: Vec<i64>,
    key: Vec<i64>,
    input: Vec<i64>,
    value: Vec<i64>,
    node: Vec<i64>,
    request: Vec<i64>,
    error: Vec<i64>,
    /// Unknown fields, as lines of a name and a value separated by a tab.
    fields: Vec<i64>,
}

#[derive(Serialize)]
struct FaultRow<'a> {
    name: Cow<'a, str>,
    detail: Cow<'a, str>,
    nodes: &'a [String],
    from: u64,
    to: Option<u64>,
}

#[derive(Serialize)]
struct NodeRow<'a> {
    name: Cow<'a, str>,
    /// `(role, term, start, end)` tuples.
    spans: Vec<(&'a str, Option<u64>, u64, Option<u64>)>,
    events: Vec<(u64, &'a str)>,
}

/// The linearization, as columns of operation indexes and resulting states.
#[derive(Serialize)]
struct LinearizationColumns {
    operation: Vec<usize>,
    state: Vec<i64>,
}

/// Interns strings, so that each is written only once.
#[derive(Default)]
struct StringTable(Map<String, i64>);

impl StringTable {
    fn intern(&mut self, text: &str) -> i64 {
        let next = self.0.len() as i64;
        match self.0.get(text) {
            Some(number) => *number,
            None => {
                self.0.insert(text.to_owned(), next);
                next
            }
        }
    }

    fn intern_optional(&mut self, text: Option<&str>) -> i64 {
        text.map_or(NONE, |text| self.intern(text))
    }

    /// Interns a formatted value. Nil is stored as missing.
    fn intern_value(&mut self, value: &Value) -> i64 {
        match value {
            Value::Nil => NONE,
            value => self.intern(&truncate(&value.to_string())),
        }
    }

    fn into_strings(self) -> Vec<Cow<'static, str>> {
        let mut texts = vec![Cow::Borrowed(""); self.0.len()];
        for (text, number) in self.0 {
            let slot = usize::try_from(number).ok().and_then(|number| texts.get_mut(number));
            if let Some(slot) = slot {
                *slot = Cow::Owned(text);
            }
        }
        texts
    }
}

/// Encodes `page` as JSON that is safe to embed in HTML.
pub(super) fn json(page: &Page<'_>, metadata: &FileMetadata) -> String {
    let operations = page.operations;
    let origin = start_time(page);
    let end = end_time(page).saturating_sub(origin);
    let relative = |time: u64| time.saturating_sub(origin);
    let mut slots: Map<u64, usize> = Map::default();
    for (slot, operation) in operations.iter().enumerate() {
        slots.insert(operation.index as u64, slot);
    }

    let mut strings = StringTable::default();
    let lanes = lanes::assign(operations, &metadata.names);
    let mut columns = encode_columns(operations, origin, &lanes, &mut strings);
    if !metadata.fields.is_empty() {
        columns.fields = operations
            .iter()
            .map(|operation| {
                let lines = metadata.fields.get(&operation.index);
                let lines =
                    lines.map(|lines| lines.lines().map(truncate).collect::<Vec<_>>().join("\n"));
                strings.intern_optional(lines.as_deref())
            })
            .collect();
    }

    let order = page.order.as_ref().map(|steps| {
        let known =
            steps.iter().filter_map(|step| Some((*slots.get(&(step.operation as u64))?, step)));
        let (operation, state) =
            known.map(|(slot, step)| (slot, strings.intern(&truncate(&step.state)))).unzip();
        LinearizationColumns { operation, state }
    });

    let hidden = page.nodes.len().checked_sub(NODES_MAX).filter(|hidden| *hidden > 0);
    let hidden = hidden.map(|hidden| format!("{} not shown", counted(hidden, "more node")).into());
    let data = PageData {
        title: truncate(&page.title),
        finding: page.finding.label(),
        sentence: truncate(&page.sentence),
        clock: match page.clock {
            Clock::Nanoseconds => "nanoseconds",
            Clock::Positions => "positions",
        },
        origin,
        end,
        texts: strings.into_strings(),
        operations: columns,
        lanes,
        names: metadata.names.iter().map(|(process, name)| (*process, truncate(name))).collect(),
        bands: page.bands.iter().map(|fault| fault_row(fault, relative)).collect(),
        nodes: page.nodes.iter().take(NODES_MAX).map(|node| node_row(node, relative)).collect(),
        culprits: page
            .culprits
            .iter()
            .filter_map(|index| slots.get(&(*index as u64)).copied())
            .collect(),
        subject: metadata.subject.and_then(|index| slots.get(&(index as u64)).copied()),
        order,
        notes: page.notes.iter().map(|note| truncate(note)).chain(hidden).collect(),
    };

    // Serialization cannot fail, because all map keys are strings or integers.
    escape_for_script(&serde_json::to_string(&data).unwrap_or_default())
}

/// Returns the earliest timestamp on the page.
fn start_time(page: &Page<'_>) -> u64 {
    let operations = page.operations.iter().map(|operation| operation.invoked);
    let bands = page.bands.iter().map(|fault| fault.from);
    let spans = page.nodes.iter().flat_map(|node| &node.spans).map(|span| span.from);
    operations.chain(bands).chain(spans).min().unwrap_or(0)
}

/// Returns the latest timestamp on the page.
fn end_time(page: &Page<'_>) -> u64 {
    let last = |from: u64, to: Option<u64>| to.unwrap_or(from).max(from);
    let operations = page.operations.iter().map(|one| last(one.invoked, one.returned));
    let bands = page.bands.iter().map(|fault| last(fault.from, fault.to));
    let spans = page.nodes.iter().flat_map(|node| &node.spans);
    let spans = spans.map(|span| last(span.from, span.to));
    operations.chain(bands).chain(spans).max().unwrap_or(0)
}

fn encode_columns(
    operations: &[Operation],
    origin: u64,
    lanes: &[Vec<u64>],
    strings: &mut StringTable,
) -> OperationColumns {
    let mut lane_of: Map<u64, usize> = Map::default();
    for (lane, processes) in lanes.iter().enumerate() {
        lane_of.extend(processes.iter().map(|process| (*process, lane)));
    }

    let keyed = is_keyed(operations);
    let mut columns = OperationColumns::default();
    let mut previous_time = origin;
    let mut previous_index = 0;
    for operation in operations {
        columns.index.push(difference(previous_index, operation.index as u64));
        previous_index = operation.index as u64;
        columns.process.push(operation.process);
        columns.lane.push(lane_of.get(&operation.process).copied().unwrap_or(0));
        columns.outcome.push(match operation.outcome {
            Outcome::Ok => 'o',
            Outcome::Fail => 'f',
            Outcome::Info => 'i',
        });

        columns.invoked.push(difference(previous_time, operation.invoked));
        previous_time = operation.invoked;
        let elapsed = operation.returned.map(|returned| difference(operation.invoked, returned));
        columns.took.push(elapsed.unwrap_or(NONE));

        columns.f.push(strings.intern(&truncate(operation.f.as_str())));
        let (key, input) = split_key(&operation.input, keyed);
        let (_, value) = split_key(&operation.value, keyed);
        columns.key.push(key.map_or(NONE, |key| strings.intern_value(key)));
        columns.input.push(strings.intern_value(input));
        columns.value.push(strings.intern_value(value));
        columns.node.push(strings.intern_optional(operation.node()));
        columns.request.push(strings.intern_optional(operation.request()));
        let error = operation.error().map(truncate);
        columns.error.push(strings.intern_optional(error.as_deref()));
    }

    // Omit the optional columns that no operation uses.
    let OperationColumns { key, node, request, error, .. } = &mut columns;
    for column in [key, node, request, error] {
        if column.iter().all(|number| *number == NONE) {
            column.clear();
        }
    }
    columns
}

/// Whether every call carries a key and a value, as in Jepsen's independent workloads.
fn is_keyed(operations: &[Operation]) -> bool {
    operations.iter().all(|operation| operation.input.as_pair().is_some())
}

fn split_key(value: &Value, keyed: bool) -> (Option<&Value>, &Value) {
    match value.as_pair() {
        Some((key, value)) if keyed => (Some(key), value),
        _ => (None, value),
    }
}

fn fault_row<'a>(fault: &'a FaultInterval, relative: impl Fn(u64) -> u64) -> FaultRow<'a> {
    FaultRow {
        name: truncate(&fault.name),
        detail: truncate(&fault.detail),
        nodes: &fault.nodes,
        from: relative(fault.from),
        to: fault.to.map(relative),
    }
}

fn node_row<'a>(node: &'a NodeLane, relative: impl Fn(u64) -> u64) -> NodeRow<'a> {
    let spans = node.spans.iter();
    let spans = spans.map(|s| (s.role.as_str(), s.term, relative(s.from), s.to.map(&relative)));
    let events = node.events.iter().map(|event| (relative(event.at), event.text.as_str()));
    NodeRow { name: truncate(&node.name), spans: spans.collect(), events: events.collect() }
}

fn difference(from: u64, to: u64) -> i64 {
    let size = i64::try_from(from.abs_diff(to)).unwrap_or(i64::MAX);
    if to >= from { size } else { -size }
}

/// Truncates a long string, and appends its original length.
fn truncate(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        None => Cow::Borrowed(text),
        Some((end, _)) => {
            let total = text.chars().count();
            Cow::Owned(format!("{} … ({total} characters in total)", &text[..end]))
        }
    }
}

/// Escapes JSON for a `<script>` element. The affected characters occur only inside JSON strings,
/// so escaping them does not change the data.
fn escape_for_script(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for ch in json.chars() {
        match ch {
            '<' => out.push_str("\\u003c"),
            '>' => out.push_str("\\u003e"),
            '&' => out.push_str("\\u0026"),
            invisible if super::is_invisible(invisible) => {
                out.push_str(&format!("\\u{:04x}", u32::from(invisible)));
            }
            other => out.push(other),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_round_trips_and_cannot_close_script() {
        let text = "</script><!-- & \u{2028}\u{2029} \" \\ \u{202e}";
        let json = escape_for_script(&serde_json::to_string(text).unwrap());
        assert!(!json.contains(['<', '>', '&', '\u{2028}', '\u{2029}']), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn truncates_long_text_with_its_length() {
        let long = "ä".repeat(TEXT_CHARS_MAX + 1);
        assert!(truncate(&long).ends_with("ä … (2001 characters in total)"));
        assert_eq!(truncate("short"), "short");
    }
}
