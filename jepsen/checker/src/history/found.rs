//! An event as a parser found it, before it has a place in a history.
//!
//! Owns [`Found`], and the lists of names under which other programs write values and times. Does not parse.

use smol_str::SmolStr;

use super::names::Who;
use super::value::Value;
use super::{Event, EventType, Process, Skipped};

/// An event that has no place yet.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) who: Who,
    /// Its index is 0, and its process is the nemesis.
    pub(super) event: Event,
    pub(super) index: Option<u64>,
    /// The key that it names in a field of its own.
    pub(super) key: Option<Value>,
    /// How long before the beginning of the test it took place. Its time is then 0.
    pub(super) early: Option<u64>,
    /// The fields that mean nothing here.
    pub(super) others: Vec<(SmolStr, Value)>,
}

impl Found {
    /// The event, for a caller that reads it without the rest of the history; `None` if its process has a name.
    pub(super) fn alone(self, position: u64, skipped: &mut Skipped) -> Option<Event> {
        let Self { who, event, index, key, early, others } = self;
        skipped.unknown_keys += others.len() as u64;
        let Who::Known(process) = who else {
            skipped.other_processes += 1;
            return None;
        };
        skipped.early_times += u64::from(early.is_some());
        let value = match (key, process) {
            (Some(key), Process::Client(_)) => Value::pair(key, event.value),
            (_, _) => event.value,
        };
        Some(Event { index: index.unwrap_or(position), process, value, ..event })
    }
}

/// Whether a field that the reader does not know may hold what this event wrote or read. If it has no `value` either, it
/// would be read as one about nil, and a history of nothing but nil is valid.
pub(super) fn may_be_value(event_type: EventType, f: &str, name: &str) -> bool {
    means_value(name)
        || match event_type {
            EventType::Invoke => WRITES.contains(&f),
            EventType::Ok => READS.contains(&f),
            EventType::Fail | EventType::Info => false,
        }
}

/// Whether a field may hold the time of an event. It may also be that of a commit, or come from several clocks.
pub(super) fn may_be_time(name: &str) -> bool {
    const NAMES: [&str; 6] = ["ts", "at", "when", "nanos", "ns", "date"];
    let name = name.to_ascii_lowercase();
    NAMES.contains(&name.as_str()) || name.contains("time") && !name.contains("timeout")
}

/// Functions that are nothing without the value of their invocation.
const WRITES: [&str; 14] = [
    "write", "w", "cas", "append", "conj", "add", "insert", "remove", "delete", "enqueue", "enq",
    "offer", "push", "send",
];

/// Functions that are nothing without the value of their completion.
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

fn means_value(name: &str) -> bool {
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
