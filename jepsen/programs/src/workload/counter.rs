//! The `g-counter` and `pn-counter` workloads.
//!
//! Clients add deltas to a counter and read it. Every final read must equal the sum of the
//! acknowledged deltas, plus some subset of the deltas whose outcome is unknown.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::json;
use sixbells_checker::Verdict;
use sixbells_checker::history::{Outcome, Value};
use sixbells_checker::report::Check;

use super::{
    ClientRequest, FinalReads, History, Workload, check, describe_process, field, invalid,
    read_request,
};
use crate::message::{Body, body, to_history_value};

/// The largest absolute delta.
const DELTA_MAX: i64 = 5;

/// Generates and checks operations on an eventually consistent counter.
#[derive(Debug)]
pub(super) struct CounterWorkload {
    delta_min: i64,
    final_reads: FinalReads,
}

impl CounterWorkload {
    pub(super) fn grow_only() -> Self {
        Self { delta_min: 0, final_reads: FinalReads::default() }
    }

    pub(super) fn with_decrements() -> Self {
        Self { delta_min: -DELTA_MAX, ..Self::grow_only() }
    }
}

impl Workload for CounterWorkload {
    fn next_request(&mut self, _client: usize, rng: &mut SmallRng) -> ClientRequest {
        if rng.random_bool(0.5) {
            return read_request();
        }
        let delta = rng.random_range(self.delta_min..=DELTA_MAX);
        let body = body(json!({ "type": "add", "delta": delta }));
        ClientRequest { f: "add", value: Value::Int(delta), body }
    }

    fn reply_fields(&self, f: &str) -> &'static [&'static str] {
        if f == "read" { &["value"] } else { &[] }
    }

    fn handle_reply(
        &mut self,
        _client: usize,
        request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        if request.f != "read" {
            return Ok(request.value.clone());
        }
        match to_history_value(field(reply, "value")?) {
            value @ Value::Int(_) => Ok(value),
            other => Err(format!("`value` is not an integer: {other}")),
        }
    }

    fn next_final_request(&mut self, client: usize) -> Option<ClientRequest> {
        self.final_reads.next_for(client)
    }

    fn has_final_requests(&self) -> bool {
        true
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let number = |value: &Value| if let Value::Int(number) = value { *number } else { 0 };
        let mut sum = 0;
        let mut unknown_sums = BTreeSet::from([0]);
        // The update that ends the test follows the final reads.
        let adds = history.operations.iter().filter(|add| add.f == "add");
        for add in adds.filter(|add| add.invoked < history.quiesced_at) {
            match add.outcome {
                Outcome::Ok => sum += number(&add.input),
                Outcome::Fail => {}
                Outcome::Info => {
                    let if_applied: Vec<i64> =
                        unknown_sums.iter().map(|sum| sum + number(&add.input)).collect();
                    unknown_sums.extend(if_applied);
                }
            }
        }

        let final_reads: Vec<_> = history
            .operations
            .iter()
            .filter(|read| {
                read.f == "read"
                    && read.outcome == Outcome::Ok
                    && read.invoked >= history.quiesced_at
            })
            .collect();
        let invalid_read =
            final_reads.iter().find(|read| !unknown_sums.contains(&(number(&read.value) - sum)));
        let min = sum + unknown_sums.first().copied().unwrap_or(0);
        let max = sum + unknown_sums.last().copied().unwrap_or(0);
        let expected = if min == max { min.to_string() } else { format!("{min} to {max}") };

        let verdict = match invalid_read {
            Some(read) => {
                let sentence = format!(
                    "{} read a final value of {}, expected {expected}",
                    describe_process(read),
                    read.value
                );
                invalid(sentence, [*read])
            }
            None if final_reads.is_empty() => {
                Verdict::Unknown { why: "no final read succeeded".to_owned() }
            }
            None => Verdict::Valid { operations: history.operations.len(), partitions: 1 },
        };
        vec![check("the last reads are the sum", verdict, json!({ "expected": expected }))]
    }
}
