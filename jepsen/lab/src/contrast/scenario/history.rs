//! Converts recorded requests into a history that `cargo jepsen check` can read.
//!
//! The account is modelled as a compare-and-set register. It covers only one withdrawal, so a
//! withdrawal succeeds exactly when the account still holds its opening balance.

use std::{collections::BTreeMap, time::Duration};

use anyhow::anyhow;
use sixbells_checker::{
    Verdict, faults,
    history::{Clock, Details, Event, EventType, Operation, Process, Value, pairing},
    linearizable::check_operations,
    model::HistoryModel,
    page::Page,
    report::{Check, Report},
};

use super::{
    OPENING_BALANCE,
    recording::{Action, Partition, Reply, Request},
};
use crate::contrast::measure::{check_budget, nanoseconds};

/// A process may have only one request in flight, so a client with overlapping requests uses
/// several process IDs, this far apart.
const PROCESS_STRIDE: u64 = 10;

#[derive(Debug)]
pub(super) struct History {
    pub(super) events: Vec<Event>,
    /// The requests, ordered by start time.
    pub(super) requests: Vec<Request>,
    /// The checker's view of `requests`, in the same order.
    pub(super) operations: Vec<Operation>,
}

impl History {
    pub(super) fn new(mut requests: Vec<Request>, partition: &Partition) -> anyhow::Result<Self> {
        requests.sort_by_key(|request| request.start);
        let mut events = vec![
            nemesis_event(partition.isolated, "installed", partition.during.start),
            nemesis_event(partition.isolated, "healed", partition.during.end),
        ];
        let mut busy_until = BTreeMap::new();
        for request in &requests {
            let mut process = request.client;
            while busy_until.get(&process).is_some_and(|until| *until > request.start) {
                process += PROCESS_STRIDE;
            }
            let [invocation, completion] = client_events(process, request);
            // A write with an unknown outcome stays in flight forever.
            let is_unknown = completion.event_type == EventType::Info;
            busy_until.insert(process, if is_unknown { Duration::MAX } else { request.end });
            events.extend([invocation, completion]);
        }
        events.sort_by_key(|event| event.time);
        for (index, event) in (0..).zip(&mut events) {
            event.index = index;
        }
        let (_, operations) = pairing::pair(&events)
            .map_err(|error| anyhow!("the recorded history is malformed: {}", error.reason))?;
        Ok(Self { events, requests, operations })
    }

    /// Checks linearizability against `model`.
    pub(super) fn check(&self, mut model: impl HistoryModel) -> Verdict {
        let clock = Clock::Nanoseconds;
        let bands = faults::intervals(&self.events, clock);
        let mut budget = check_budget();
        match check_operations(&mut model, &self.operations, clock, &bands, &mut budget) {
            Ok(verdict) => verdict.into(),
            Err(error) => Verdict::Unknown { why: error.to_string() },
        }
    }

    /// Renders the checker's timeline page, which opens at the violation if there is one.
    pub(super) fn timeline(&self, subject: &str, check: &str, verdict: Verdict) -> String {
        let report = Report {
            subject: format!("{subject}: {check}"),
            checks: vec![Check {
                name: check.to_owned(),
                verdict,
                details: serde_json::Value::Null,
            }],
            ..Report::default()
        };
        Page::from_report(&report, &self.events, Clock::Nanoseconds, &self.operations).html()
    }
}

fn nemesis_event(node: u64, result: &str, time: Duration) -> Event {
    let fields = [
        ("result", result.into()),
        ("variant", "isolated".into()),
        ("nodes", Value::Vector(vec![node.cast_signed().into()])),
    ];
    let value = Value::Map(fields.map(|(key, value)| (key.into(), value)).into());
    let event = Event::new(Process::Nemesis, EventType::Info, "partition", value);
    Event { time: Some(nanoseconds(time)), ..event }
}

fn client_events(process: u64, request: &Request) -> [Event; 2] {
    let opening = i64::from(OPENING_BALANCE);
    let (function, input) = match request.action {
        Action::Open => ("write", opening.into()),
        Action::Withdraw(amount) => ("cas", Value::pair(opening, opening - i64::from(amount))),
        Action::Increment => ("add", Value::Int(1)),
        Action::Read => ("read", Value::Nil),
    };
    let (outcome, error) = match &request.result {
        Ok(Reply::Done | Reply::Value(_)) => (EventType::Ok, None),
        Ok(Reply::Declined) => (EventType::Fail, Some("insufficient funds".to_owned())),
        // A read has no effect, whatever happened to it.
        Err(error) if error.is_definite() || request.action == Action::Read => {
            (EventType::Fail, Some(error.to_string()))
        }
        Err(error) => (EventType::Info, Some(error.to_string())),
    };

    let event = |event_type, time, value, error: Option<String>| {
        let node = Some(request.node.to_string().into());
        Event {
            time: Some(nanoseconds(time)),
            details: Details { node, request: None, error: error.map(Into::into) }.boxed(),
            ..Event::new(Process::Client(process), event_type, function, value)
        }
    };
    let output = request.value().map_or_else(|| input.clone(), Value::Int);
    [
        event(EventType::Invoke, request.start, input, None),
        event(outcome, request.end, output, error),
    ]
}
