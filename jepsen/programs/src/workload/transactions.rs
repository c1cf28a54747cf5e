//! The `txn-list-append` and `txn-rw-register` workloads: transactions over lists or registers.
//!
//! Written values are unique per key, so the checker can infer dependencies between transactions. A
//! key is retired after [`WRITES_MAX`] writes, which keeps read results short.

use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value as Json, json};
use sixbells_checker::history::Value;
use sixbells_checker::report::Check;
use sixbells_checker::transactions::{self, Judgement, Level};

use super::{ClientRequest, History, Workload, check, describe_process, field, invalid};
use crate::message::{Body, body, to_history_value};

const KEYS: usize = 4;
const WRITES_MAX: i64 = 64;
const OPERATIONS_MAX: usize = 4;

/// Generates transactions, and checks them at the requested consistency level.
#[derive(Debug)]
pub(super) struct TxnWorkload {
    kind: transactions::Workload,
    level: Level,
    /// The active keys, each with its number of writes.
    keys: Vec<(i64, i64)>,
    next_key: i64,
}

impl TxnWorkload {
    pub(super) fn new(kind: transactions::Workload, level: Level) -> Self {
        let keys: Vec<(i64, i64)> = (0..).take(KEYS).map(|key| (key, 0)).collect();
        Self { kind, level, next_key: keys.len().try_into().unwrap_or(0), keys }
    }
}

impl Workload for TxnWorkload {
    fn next_request(&mut self, _client: usize, rng: &mut SmallRng) -> ClientRequest {
        let is_list_append = self.kind == transactions::Workload::ListAppend;
        let mut operations = Vec::new();
        for _ in 0..rng.random_range(1..=OPERATIONS_MAX) {
            let (key, writes) = &mut self.keys[rng.random_range(0..KEYS)];
            // Read a register before overwriting it, which reveals the version order to the
            // checker.
            let is_read = rng.random_bool(0.5);
            if is_read || !is_list_append {
                operations.push(json!(["r", *key, null]));
            }
            if !is_read {
                *writes += 1;
                operations.push(json!([
                    if is_list_append { "append" } else { "w" },
                    *key,
                    *writes
                ]));
                if *writes == WRITES_MAX {
                    *key = self.next_key;
                    *writes = 0;
                    self.next_key += 1;
                }
            }
        }
        let operations = Json::Array(operations);
        let value = to_history_value(&operations);
        ClientRequest { f: "txn", value, body: body(json!({ "type": "txn", "txn": operations })) }
    }

    fn reply_fields(&self, _f: &str) -> &'static [&'static str] {
        &["txn"]
    }

    fn handle_reply(
        &mut self,
        _client: usize,
        request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        let result = to_history_value(field(reply, "txn")?);
        let [requested, returned] =
            [&request.value, &result].map(|txn| txn.items().unwrap_or_default());
        let is_match = |(request, result): (&&Value, &&Value)| {
            let [request, result] =
                [request, result].map(|operation| operation.items().unwrap_or_default());
            let is_read = request.first().is_some_and(|f| f.to_name() == "r");
            result.len() == 3 && request[..2] == result[..2] && (is_read || request[2] == result[2])
        };
        if requested.len() == returned.len() && requested.iter().zip(&returned).all(is_match) {
            Ok(result)
        } else {
            Err(format!(
                "`txn` must repeat the requested operations, {}, with the read results filled in",
                request.value
            ))
        }
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let mut checker = transactions::Transactions::new(self.kind);
        for operation in history.operations {
            if let Err(error) = checker.push(operation) {
                let verdict = invalid(
                    format!("{}: {}", describe_process(operation), error.reason),
                    [operation],
                );
                return vec![check(self.level.name(), verdict, json!({}))];
            }
        }
        let Judgement { verdict, anomalies, .. } = checker.check(self.level, history.clock);
        let anomalies: Vec<String> = anomalies.iter().map(ToString::to_string).collect();
        vec![check(self.level.name(), verdict, json!({ "anomalies": anomalies }))]
    }
}
