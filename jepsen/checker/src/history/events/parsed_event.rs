//! Parsed events that have not been added to a history yet.
//!
//! This module also has the heuristics that the parsers share for unknown fields. A field that
//! looks like a value or timestamp is an error, because ignoring it could hide a violation.

use std::collections::BTreeSet;

use smol_str::SmolStr;

use super::process_names::RawProcess;
use super::timestamp::{RawTimestamp, TIME_FIELD};
use super::value::Value;
use crate::history::{Event, EventType, Process, Skipped};

/// The advice for an event without a process.
pub(crate) const NO_PROCESS_HINT: &str =
    "add the client's ID, so that invocations can be paired with their completions";

/// Name-value pairs.
pub(crate) type Fields = Vec<(SmolStr, Value)>;

/// A parsed event whose process, index, key and timestamp still need to be resolved.
#[derive(Debug)]
pub(crate) struct ParsedEvent {
    pub(crate) raw_process: RawProcess,
    /// The event, with placeholders for its index (0) and process (the nemesis).
    pub(crate) event: Event,
    pub(crate) index: Option<u64>,
    /// The value of the explicit key field.
    pub(crate) key: Option<Value>,
    /// The magnitude of the timestamp, if it is negative. The event's own time is then 0.
    pub(crate) negative_time: Option<u64>,
    /// Unknown fields, and the time field unless it holds an integer.
    pub(crate) unknown: Fields,
}

impl ParsedEvent {
    /// Resolves the event without the rest of its history. Returns `None` for a named process.
    pub(crate) fn into_standalone_event(
        self,
        position: u64,
        skipped: &mut Skipped,
    ) -> Result<Option<Event>, String> {
        let Self { raw_process, mut event, index, key, mut negative_time, mut unknown } = self;
        if let Some(at) = unknown.iter().position(|(name, _)| name == TIME_FIELD)
            && let Some(time) = RawTimestamp::parse(TIME_FIELD, &unknown.remove(at).1)?
        {
            (event.time, negative_time) = time.split_sign();
        }
        skipped.unknown_keys += unknown.len() as u64;
        let RawProcess::Resolved(process) = raw_process else {
            skipped.other_processes += 1;
            return Ok(None);
        };
        skipped.early_times += u64::from(negative_time.is_some());
        let value = match (key, process) {
            (Some(key), Process::Client(_)) => Value::pair(key, event.value),
            (_, _) => event.value,
        };
        Ok(Some(Event { index: index.unwrap_or(position), process, value, ..event }))
    }
}

/// Whether the unknown field `name` may hold what the event wrote or read.
///
/// A missing value defaults to nil, and a history that only writes and reads nil is trivially
/// valid. A misnamed value field must therefore be rejected.
pub(crate) fn may_be_value(event_type: EventType, f: &str, name: &str) -> bool {
    is_value_alias(name)
        || name != TIME_FIELD
            && match event_type {
                EventType::Invoke => WRITES.iter().any(|write| write.eq_ignore_ascii_case(f)),
                EventType::Ok => is_read(f),
                EventType::Fail | EventType::Info => false,
            }
}

/// Whether `f` returns its value in the completion.
pub(crate) fn is_read(f: &str) -> bool {
    READS.iter().any(|read| read.eq_ignore_ascii_case(f))
}

/// Infers `:f :txn` for an event that omits its function, as histories for Elle may. The value must
/// be a list of micro-operations, or nil in a completion.
pub(crate) fn infer_function(event_type: EventType, value: &Value) -> Option<SmolStr> {
    let step = |step: &&Value| match step.items().as_deref() {
        Some([f, _, _]) => ["append", "r", "w"].contains(&f.to_name().as_str()),
        Some([f, _]) => f.to_name() == "r",
        _ => false,
    };
    let transaction = match value {
        Value::Nil => event_type != EventType::Invoke,
        value => value.items().is_some_and(|steps| !steps.is_empty() && steps.iter().all(step)),
    };
    transaction.then(|| SmolStr::new_static("txn"))
}

/// Whether two of the `fields` have the same name.
pub(crate) fn has_duplicate_name<N: Ord>(fields: &[(N, Value)]) -> bool {
    /// Up to this many fields, comparing all pairs is faster than building a set.
    const PAIRWISE_MAX: usize = 16;

    let names = fields.iter().map(|(name, _)| name);
    if fields.len() > PAIRWISE_MAX {
        return names.collect::<BTreeSet<_>>().len() < fields.len();
    }
    names.enumerate().any(|(index, name)| fields[..index].iter().any(|(other, _)| other == name))
}

/// Looks up a dotted path such as `meta.ts`. A field with that exact name takes precedence.
pub(crate) fn lookup_path<'a>(fields: &'a [(SmolStr, Value)], path: &str) -> Option<&'a Value> {
    lookup_path_with(|wanted| Some(&fields.iter().find(|(name, _)| name == wanted)?.1), path)
}

/// Like [`lookup_path`], but finds the fields of the event with `field`.
pub(crate) fn lookup_path_with<'a>(
    field: impl Fn(&str) -> Option<&'a Value>,
    path: &str,
) -> Option<&'a Value> {
    field(path).or_else(|| {
        let mut names = path.split('.');
        let outer = field(names.next()?)?;
        names.try_fold(outer, |value, wanted| {
            let Value::Map(entries) = value.untagged() else { return None };
            Some(entries.iter().find(|(name, _)| name.to_name() == wanted)?.1)
        })
    })
}

/// Rejects an untyped event with two or more unknown numeric fields, which are probably the start
/// and end time of a whole operation.
pub(crate) fn check_not_operation_record(
    numeric_fields: impl Iterator<Item = String>,
) -> Result<(), String> {
    const KNOWN: [&str; 7] = ["process", "client", "index", "log-index", "key", "value", "node"];
    let unknown: Vec<String> =
        numeric_fields.filter(|name| !KNOWN.contains(&name.as_str())).collect();
    if unknown.len() < 2 {
        return Ok(());
    }
    let names: Vec<SmolStr> = unknown.iter().map(SmolStr::from).collect();
    if super::records::RecordLayout::from_columns(&names).is_some() {
        return Err(
            "this record is a whole operation, but the history starts with separate events for \
            invocations and completions: use one format throughout"
                .to_owned(),
        );
    }
    Err(format!(
        "the event has no type. If it is a whole operation, name its timestamps `call` and \
         `return` (unrecognized fields: {})",
        unknown.join(", ")
    ))
}

/// Whether `name` suggests a timestamp. Such a field is never used automatically, because it could
/// be a commit time or come from unsynchronized clocks.
pub(crate) fn may_be_time(name: &str) -> bool {
    const NAMES: [&str; 6] = ["ts", "at", "when", "nanos", "ns", "date"];
    let name = name.to_ascii_lowercase();
    NAMES.contains(&name.as_str()) || name.contains("time") && !name.contains("timeout")
}

/// Functions that need a value in their invocation.
const WRITES: [&str; 14] = [
    "write", "put", "w", "cas", "append", "conj", "add", "insert", "remove", "enqueue", "enq",
    "offer", "push", "send",
];

/// Functions that need a value in their completion.
const READS: [&str; 13] = [
    "read",
    "r",
    "get",
    "read-all",
    "final-read",
    "txn",
    "dequeue",
    "deq",
    "poll",
    "pop",
    "take",
    "receive",
    "drain",
];

pub(crate) fn is_value_alias(name: &str) -> bool {
    const NAMES: [&str; 13] = [
        "input",
        "output",
        "arg",
        "args",
        "argument",
        "arguments",
        "val",
        "values",
        "ret",
        "result",
        "data",
        "payload",
        "element",
    ];
    NAMES.contains(&name)
}
