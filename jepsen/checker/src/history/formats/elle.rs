//! Exports histories for Elle, with one transaction per operation.
//!
//! ```edn
//! {:index 0, :type :invoke, :process 4, :f :txn, :value [[:append 7 1]], :time 1200}
//! ```
//!
//! List operations (append, read) and register operations (write, read, cas) become input for
//! Elle's `list-append` and `rw-register` checkers. A compare-and-set becomes a read followed by a
//! write. Unless it succeeded, that read returns nil.
//!
//! - Values are treated as `[key value]` only if every operation has a key. Otherwise, all
//!   operations use [`ONLY_KEY`].
//! - A completion always lists its micro-operations, even if the original event omitted its value.
//! - Transactions and nemesis events are copied unchanged. Any other function is an error, because
//!   dropping operations could look like lost writes.
//!
//! The output is ordinary Jepsen EDN, and needs no special parser.

use std::io::{self, Write};

use super::jepsen;
use crate::collection::Map;
use crate::history::events::value::Value;
use crate::history::{Event, EventType, Process};

/// The key of the object in a history without keys.
pub const ONLY_KEY: i64 = 0;

/// Writes EDN for Elle, one event per line.
pub fn write(out: &mut impl Write, events: &[Event]) -> io::Result<()> {
    let keyed = events.iter().filter(|event| is_non_txn_invocation(event)).all(has_key);
    let mut calls: Map<Process, &Value> = Map::default();
    for (position, event) in events.iter().enumerate() {
        if event.process == Process::Nemesis || event.f == "txn" {
            writeln!(out, "{}", jepsen::write(event))?;
            continue;
        }
        let call = match event.event_type {
            EventType::Invoke => {
                calls.insert(event.process, &event.value);
                &event.value
            }
            EventType::Ok | EventType::Fail | EventType::Info => {
                calls.remove(&event.process).unwrap_or(&event.value)
            }
        };
        let value = to_transaction(event, call, keyed).ok_or_else(|| {
            let reason = format!(
                "event {position} ({} {}) has no equivalent in Elle's format",
                event.f, event.value
            );
            io::Error::new(io::ErrorKind::InvalidInput, reason)
        })?;
        let event = Event { f: "txn".into(), value, ..event.clone() };
        writeln!(out, "{}", jepsen::write(&event))?;
    }
    Ok(())
}

fn is_non_txn_invocation(event: &Event) -> bool {
    let client = event.process != Process::Nemesis && event.f != "txn";
    client && event.event_type == EventType::Invoke
}

fn has_key(call: &Event) -> bool {
    match call.value.as_pair() {
        // An unkeyed compare-and-set also has a pair: `[expected new]`.
        Some((_, change)) => call.f != "cas" || change.as_pair().is_some(),
        None => false,
    }
}

/// Converts an event to a vector of micro-operations. `call` is the value of its invocation.
fn to_transaction(event: &Event, call: &Value, keyed: bool) -> Option<Value> {
    let default_key = Value::Int(ONLY_KEY);
    let split = |value: &Value| {
        if keyed {
            value.as_pair().map(|(key, argument)| (key.clone(), argument.clone()))
        } else {
            Some((default_key.clone(), value.clone()))
        }
    };
    let (key, argument) = split(call)?;
    let is_ok = event.event_type == EventType::Ok;

    let micro_op = |name: &str, value: Value| {
        Value::Vector(vec![Value::Keyword(name.to_owned()), key.clone(), value])
    };
    let micro_ops = match event.f.as_str() {
        "append" => vec![micro_op("append", argument)],
        "write" | "w" => vec![micro_op("w", argument)],
        "read" | "r" => {
            let seen = if is_ok { split(&event.value)?.1 } else { Value::Nil };
            vec![micro_op("r", seen)]
        }
        "cas" => {
            let (from, to) = argument.as_pair()?;
            let seen = if is_ok { from.clone() } else { Value::Nil };
            vec![micro_op("r", seen), micro_op("w", to.clone())]
        }
        _ => return None,
    };
    Some(Value::Vector(micro_ops))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::input::file;
    use crate::history::{Format, History};

    fn export(text: &str) -> io::Result<Vec<String>> {
        let history = History::parse("h", text, Format::Auto).unwrap();
        let mut out = Vec::new();
        file::write(&mut out, &history.events, Format::Elle)?;
        let out = String::from_utf8(out).unwrap();
        let again = History::parse("h", &out, Format::Auto).unwrap();
        assert_eq!(again.events.len(), history.events.len());
        Ok(again.events.iter().map(|event| format!("{} {}", event.f, event.value)).collect())
    }

    #[test]
    fn lists_become_appends_and_reads() {
        let text = "{:process 0, :type :invoke, :f :append, :value [7 1]}
            {:process :nemesis, :type :info, :f :kill, :value nil}
            {:process 0, :type :ok, :f :append, :value nil}
            {:process 1, :type :invoke, :f :read, :value [7 nil]}
            {:process 1, :type :ok, :f :read, :value [7 [1]]}";
        let expected = [
            "txn [[:append 7 1]]",
            "kill nil",
            "txn [[:append 7 1]]",
            "txn [[:r 7 nil]]",
            "txn [[:r 7 [1]]]",
        ];
        assert_eq!(export(text).unwrap(), expected);
    }

    #[test]
    fn registers_become_writes_and_reads() {
        let text = "{:process 0, :type :invoke, :f :write, :value 5}
            {:process 1, :type :invoke, :f :cas, :value [5 6]}
            {:process 0, :type :ok, :f :write, :value 5}
            {:process 1, :type :ok, :f :cas, :value [5 6]}
            {:process 2, :type :invoke, :f :txn, :value [[:r 0 nil]]}
            {:process 3, :type :invoke, :f :read, :value nil}
            {:process 3, :type :info, :f :read, :value nil, :error :timeout}";
        let expected = [
            "txn [[:w 0 5]]",
            "txn [[:r 0 nil] [:w 0 6]]",
            "txn [[:w 0 5]]",
            "txn [[:r 0 5] [:w 0 6]]",
            "txn [[:r 0 nil]]",
            "txn [[:r 0 nil]]",
            "txn [[:r 0 nil]]",
        ];
        assert_eq!(export(text).unwrap(), expected);
    }

    #[test]
    fn rejects_unsupported_function() {
        let error = export("{:process 0, :type :invoke, :f :add, :value 5}").unwrap_err();
        assert_eq!(error.to_string(), "event 0 (add 5) has no equivalent in Elle's format");
    }
}
