//! The `echo` and `unique-ids` workloads, which need no communication between nodes.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use serde_json::json;
use sixbells_checker::Verdict;
use sixbells_checker::history::{Outcome, Value};
use sixbells_checker::report::Check;

use super::{ClientRequest, History, Workload, check, describe_process, field, invalid};
use crate::message::{Body, body, to_history_value};

/// Sends a distinct payload in each request, and checks that no echo is wrong or missing. Only a
/// node that is killed or paused may miss one.
#[derive(Debug, Default)]
pub(super) struct EchoWorkload {
    sent: u64,
}

impl Workload for EchoWorkload {
    fn next_request(&mut self, _client: usize, _rng: &mut SmallRng) -> ClientRequest {
        self.sent += 1;
        let text = format!("Please echo {}", self.sent);
        let body = body(json!({ "type": "echo", "echo": text }));
        ClientRequest { f: "echo", value: Value::Text(text), body }
    }

    fn reply_fields(&self, _f: &str) -> &'static [&'static str] {
        &["echo"]
    }

    fn handle_reply(
        &mut self,
        _client: usize,
        _request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        Ok(to_history_value(field(reply, "echo")?))
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let mismatch = history.operations.iter().find(|echo| match echo.outcome {
            Outcome::Ok => echo.value != echo.input,
            Outcome::Fail => false,
            Outcome::Info => !history.interrupted.contains(&echo.process),
        });
        let verdict = match mismatch {
            None => Verdict::Valid { operations: history.operations.len(), partitions: 1 },
            Some(echo) if echo.outcome == Outcome::Info => {
                let error = echo.details.as_ref().and_then(|details| details.error.as_deref());
                let error = error.unwrap_or("no response");
                invalid(
                    format!("{} sent {} and got {error}", describe_process(echo), echo.input),
                    [echo],
                )
            }
            Some(echo) => {
                let sentence = format!(
                    "{} sent {} and got {}",
                    describe_process(echo),
                    echo.input,
                    echo.value
                );
                invalid(sentence, [echo])
            }
        };
        vec![check("echo", verdict, json!({}))]
    }
}

/// Requests IDs, and checks that none is returned twice.
#[derive(Debug)]
pub(super) struct UniqueIdsWorkload;

impl Workload for UniqueIdsWorkload {
    fn next_request(&mut self, _client: usize, _rng: &mut SmallRng) -> ClientRequest {
        ClientRequest {
            f: "generate",
            value: Value::Nil,
            body: body(json!({ "type": "generate" })),
        }
    }

    fn reply_fields(&self, _f: &str) -> &'static [&'static str] {
        &["id"]
    }

    fn handle_reply(
        &mut self,
        _client: usize,
        _request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        Ok(to_history_value(field(reply, "id")?))
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let mut seen = BTreeMap::new();
        let mut duplicates = Vec::new();
        for operation in
            history.operations.iter().filter(|operation| operation.outcome == Outcome::Ok)
        {
            if let Some(earlier) = seen.insert(&operation.value, operation) {
                duplicates.push((earlier, operation));
            }
        }
        let count = seen.len();
        let verdict = match duplicates.first() {
            None if count == 0 => Verdict::Unknown { why: "no IDs were generated".to_owned() },
            None => Verdict::Valid { operations: count, partitions: 1 },
            Some((earlier, operation)) => {
                let one = describe_process(earlier);
                let other = describe_process(operation);
                let sentence = format!("{one} and {other} both got the ID {}", operation.value);
                invalid(sentence, [*earlier, *operation])
            }
        };
        vec![check("unique ids", verdict, json!({ "ids": count, "duplicated": duplicates.len() }))]
    }
}
