//! The `lin-kv` workload: reads, writes and compare-and-sets on independent registers.

use std::time::Duration;

use rand::rngs::SmallRng;
use serde_json::json;
use sixbells_checker::Verdict;
use sixbells_checker::budget::Budget;
use sixbells_checker::history::Value;
use sixbells_checker::linearizable::check_operations;
use sixbells_checker::model::Keyed;
use sixbells_checker::report::Check;

use super::{ClientRequest, History, Workload, WorkloadConfig, check, field};
use crate::generator::{Invocation, RegisterWorker, RegisterWorkload};
use crate::message::{Body, body, to_history_value};

/// The time limit of the linearizability search.
const CHECK_TIMEOUT: Duration = Duration::from_mins(2);
const CHECK_BYTES_MAX: usize = 1 << 30;

/// Draws operations from the register generator, and checks that each key is linearizable.
#[derive(Debug)]
pub(super) struct LinKvWorkload {
    workers: Vec<RegisterWorker>,
    /// The round of the fastest worker.
    round: u64,
}

impl LinKvWorkload {
    pub(super) fn new(config: &WorkloadConfig) -> Self {
        let workload = RegisterWorkload::new(config.seed, config.clients as u64);
        let workers = (0..config.clients as u64).map(|number| workload.worker(number)).collect();
        Self { workers, round: 0 }
    }
}

impl Workload for LinKvWorkload {
    fn next_request(&mut self, client: usize, _rng: &mut SmallRng) -> ClientRequest {
        self.workers[client].catch_up(self.round);
        let invocation = self.workers[client].next_operation();
        self.round = self.workers[client].round();

        let key = invocation.key.unwrap_or(0);
        let (f, argument) = match (invocation.f, &invocation.argument) {
            // A `cas` needs an expected value. Until the client has seen one, it writes instead.
            ("cas", Value::Vector(pair)) if pair.first() == Some(&Value::Nil) => {
                ("write", pair.get(1).cloned().unwrap_or_default())
            }
            (f, argument) => (f, argument.clone()),
        };
        let number = |value: &Value| if let Value::Int(number) = value { *number } else { 0 };
        let request = match (f, argument.as_pair()) {
            ("read", _) => json!({ "type": f, "key": key }),
            ("cas", Some((from, to))) => {
                json!({ "type": f, "key": key, "from": number(from), "to": number(to) })
            }
            _ => json!({ "type": f, "key": key, "value": number(&argument) }),
        };
        let value = Invocation { f, key: Some(key), argument }.value();
        ClientRequest { f, value, body: body(request) }
    }

    fn reply_fields(&self, f: &str) -> &'static [&'static str] {
        if f == "read" { &["value"] } else { &[] }
    }

    fn handle_reply(
        &mut self,
        client: usize,
        request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        let number =
            |value: &Value| if let Value::Int(number) = value { Some(*number) } else { None };
        let (key, argument) = request.value.as_pair().ok_or("the request has no key")?;
        let (observed, result) = match request.f {
            "read" => {
                let read = to_history_value(field(reply, "value")?);
                (number(&read), Value::pair(key.clone(), read))
            }
            "cas" => (argument.as_pair().and_then(|(_, to)| number(to)), request.value.clone()),
            _ => (number(argument), request.value.clone()),
        };
        self.workers[client].observe(observed);
        Ok(result)
    }

    /// Treats `key-does-not-exist` as a successful read of nil, so that the checker detects lost
    /// keys.
    fn error_as_result(&self, request: &ClientRequest, code: i64) -> Option<Value> {
        let (key, _) = request.value.as_pair()?;
        (request.f == "read" && code == 20).then(|| Value::pair(key.clone(), Value::Nil))
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let mut budget = Budget::new(CHECK_TIMEOUT, CHECK_BYTES_MAX);
        let History { operations, clock, .. } = *history;
        let result = check_operations(&mut Keyed::kv(), operations, clock, &[], &mut budget);
        let verdict = match result {
            Ok(result) => Verdict::from(result),
            Err(error) => Verdict::Unknown { why: error.reason },
        };
        vec![check("linearizable", verdict, json!({}))]
    }
}
