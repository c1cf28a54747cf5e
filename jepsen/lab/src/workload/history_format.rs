//! Translates the requests and replies of a [`SuiteScript`](super::SuiteScript) into history
//! events.
//!
//! Where the standalone checker has a matching model, operations use its format. Lists become Elle
//! transactions (`append`), counters become keyed counters (`counter`), and locks become registers
//! that hold their owner (`kv`). Other operations, such as the bank's, are recorded as `Debug`
//! text.

use sixbells_checker::history::{Completion, Value};
use sixbells_jepsen::internal::replay::debug_truncated;
use sixbells_test::generator::Invocation;

use super::{Reply, Request, unexpected_reply};
use crate::machine::{Answer, Command, Part, Query, Response, bank};

/// Returns the invocation to record for `request`.
pub(super) fn invocation(request: &Request) -> Invocation {
    let keyed = |f, key: i64, argument| Invocation { f, key: Some(key), argument };
    match request {
        Request::Write(Command::Append { key, value }) => {
            transaction("append", *key, Value::from(*value))
        }
        Request::Read(Query::List(key)) => transaction("r", *key, Value::Nil),
        Request::Write(Command::Transact(parts)) => {
            let parts = parts.iter().map(|part| encode_part(part, None)).collect();
            Invocation { f: "txn", key: None, argument: Value::Vector(parts) }
        }
        Request::Read(Query::All(queries)) => {
            let parts = queries.iter().map(|query| encode_read(query, None)).collect();
            Invocation { f: "txn", key: None, argument: Value::Vector(parts) }
        }
        Request::Write(Command::Increment { key, by }) => keyed("add", *key, Value::from(*by)),
        Request::Write(Command::Acquire { key, owner }) => {
            keyed("cas", *key, Value::pair(Value::Nil, *owner))
        }
        Request::Write(Command::Release { key, owner }) => {
            keyed("cas", *key, Value::pair(*owner, Value::Nil))
        }
        Request::Read(Query::Count(key) | Query::Holder(key)) => keyed("read", *key, Value::Nil),
        other => Invocation {
            f: function_name(other),
            key: None,
            argument: Value::Text(debug_truncated(other)),
        },
    }
}

/// Returns the completion to record for `reply`.
pub(super) fn completion(invocation: &Invocation, request: &Request, reply: &Reply) -> Completion {
    match (request, reply) {
        (
            Request::Write(Command::Append { .. } | Command::Increment { .. }),
            Reply::Response(Response::Done),
        ) => Completion::Ok(invocation.value()),
        (
            Request::Write(Command::Acquire { .. } | Command::Release { .. }),
            Reply::Response(response),
        ) => match response {
            Response::Done => Completion::Ok(invocation.value()),
            Response::Found(found) => Completion::Fail(format!("found {}", Value::from(*found))),
            Response::Bank(_) | Response::Read(_) => unexpected_reply(reply),
        },
        (Request::Write(Command::Transact(parts)), Reply::Response(Response::Read(answers))) => {
            let mut answers = answers.iter();
            let parts = parts.iter().map(|part| match part {
                Part::Write(_) => encode_part(part, None),
                Part::Read(_) => encode_part(part, answers.next()),
            });
            Completion::Ok(Value::Vector(parts.collect()))
        }
        (Request::Read(Query::All(queries)), Reply::Answer(Answer::All(answers))) => {
            let parts =
                queries.iter().zip(answers).map(|(query, answer)| encode_read(query, Some(answer)));
            Completion::Ok(Value::Vector(parts.collect()))
        }
        (Request::Read(Query::List(key)), Reply::Answer(Answer::List(elements))) => {
            let elements = elements.iter().map(|element| Value::from(*element)).collect();
            Completion::Ok(transaction("r", *key, Value::Vector(elements)).value())
        }
        (Request::Read(Query::Count(_)), Reply::Answer(Answer::Count(count))) => {
            Completion::Ok(invocation.keyed(Value::from(*count)))
        }
        (Request::Read(Query::Holder(_)), Reply::Answer(Answer::Holder(holder))) => {
            Completion::Ok(invocation.keyed(Value::from(*holder)))
        }
        (Request::Write(_), Reply::Response(_)) | (Request::Read(_), Reply::Answer(_)) => {
            Completion::Ok(Value::Text(format!(
                "{} -> {}",
                debug_truncated(request),
                debug_truncated(reply)
            )))
        }
        _ => unexpected_reply(reply),
    }
}

/// Builds a transaction with a single micro-operation.
fn transaction(what: &str, key: i64, value: Value) -> Invocation {
    let argument = Value::Vector(vec![micro_op(what, key, value)]);
    Invocation { f: "txn", key: None, argument }
}

/// Builds a micro-operation in Elle's `[f key value]` format.
fn micro_op(what: &str, key: i64, value: Value) -> Value {
    Value::Vector(vec![Value::Keyword(what.to_owned()), Value::from(key), value])
}

/// Converts part of a transaction to a micro-operation, including the value read if it is known.
fn encode_part(part: &Part, answer: Option<&Answer>) -> Value {
    match part {
        Part::Write(Command::Append { key, value }) => micro_op("append", *key, (*value).into()),
        Part::Write(Command::Write { key, value }) => micro_op("w", *key, (*value).into()),
        Part::Write(other) => Value::Text(debug_truncated(other)),
        Part::Read(query) => encode_read(query, answer),
    }
}

fn encode_read(query: &Query, answer: Option<&Answer>) -> Value {
    let answer = match answer {
        Some(Answer::List(elements)) => {
            Value::Vector(elements.iter().map(|element| Value::from(*element)).collect())
        }
        Some(Answer::Register(value)) => Value::from(*value),
        _ => Value::Nil,
    };
    match query {
        Query::List(key) | Query::Register(key) => micro_op("r", *key, answer),
        other => Value::Text(debug_truncated(other)),
    }
}

fn function_name(request: &Request) -> &'static str {
    match request {
        Request::Read(_) => "read",
        Request::Write(Command::Bank(bank::Command::Open { .. })) => "open",
        Request::Write(Command::Bank(bank::Command::Pay { .. })) => "pay",
        Request::Write(Command::Borrow { .. }) => "borrow",
        Request::Write(Command::GiveBack { .. }) => "give-back",
        Request::Write(_) => "write",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sixbells::StateMachine;
    use sixbells_checker::{
        budget::Budget,
        history::{Clock, Event, EventType, Format, History, Process, file},
        linearizable::{Verdict, check_operations},
        model::{AppendList, Counter, HistoryModel, Keyed},
    };

    use super::*;
    use crate::machine::Workbench;

    /// Executes `requests`, round-trips the history through EDN, and checks it against `model`.
    fn is_valid_after_round_trip(requests: Vec<Request>, mut model: impl HistoryModel) -> bool {
        let (mut machine, mut events) = (Workbench::default(), Vec::new());
        for (at, request) in (0..).zip(requests) {
            let invocation = invocation(&request);
            let reply = match &request {
                Request::Write(command) => Reply::Response(machine.apply(command.clone())),
                Request::Read(query) => Reply::Answer(machine.query(query.clone())),
            };
            let (completion_type, value) = match completion(&invocation, &request, &reply) {
                Completion::Ok(value) => (EventType::Ok, value),
                Completion::Fail(_) => (EventType::Fail, invocation.value()),
                Completion::Info(why) => panic!("{why}"),
            };
            for (event_type, value) in
                [(EventType::Invoke, invocation.value()), (completion_type, value)]
            {
                events.push(Event::new(Process::Client(at), event_type, invocation.f, value));
            }
        }
        let mut text = Vec::new();
        file::write(&mut text, &events, Format::Edn).unwrap();
        let history = History::from_bytes("history.edn", &text, Format::Auto).unwrap();
        let (_, operations) = history.operations().unwrap();
        let mut budget = Budget::new(Duration::from_mins(1), 1 << 30);
        let verdict =
            check_operations(&mut model, &operations, Clock::Positions, &[], &mut budget).unwrap();
        matches!(verdict, Verdict::Linearizable { .. })
    }

    #[test]
    fn checker_accepts_recorded_histories() {
        let append = |value| Request::Write(Command::Append { key: 1, value });
        let list = Request::Read(Query::List(1));
        assert!(is_valid_after_round_trip(
            vec![list.clone(), append(5), append(6), list],
            AppendList::new()
        ));
        let add = |by| Request::Write(Command::Increment { key: 1, by });
        let count = Request::Read(Query::Count(1));
        let counter = Keyed::of("counter", Counter::new());
        assert!(is_valid_after_round_trip(vec![count.clone(), add(5), add(-2), count], counter));
        let acquire = |owner| Request::Write(Command::Acquire { key: 1, owner });
        let release = |owner| Request::Write(Command::Release { key: 1, owner });
        let holder = Request::Read(Query::Holder(1));
        let lock = vec![acquire(7), acquire(8), holder.clone(), release(8), release(7), holder];
        assert!(is_valid_after_round_trip(lock, Keyed::kv()));
    }
}
