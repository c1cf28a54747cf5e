//! Maelstrom's workloads.
//!
//! A [`Workload`] generates requests, converts replies to history values, and checks the history.
//! The test runner handles all I/O and timing.
//!
//! A reply must have exactly the fields that its workload defines, or the test fails with an
//! explanation. Every checker assumes that a request without a reply may have taken effect.

mod counter;
mod echo;
mod kafka;
mod kv;
mod set;
mod transactions;

use std::collections::BTreeSet;
use std::fmt::Debug;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use serde_json::{Value as Json, json};
use sixbells_checker::history::{Clock, Operation, Value};
use sixbells_checker::report::Check;
use sixbells_checker::transactions::Level;
use sixbells_checker::transactions::Workload::{ListAppend, RwRegister};
use sixbells_checker::{Explanation, Verdict};

use crate::message::{Body, body};

/// The available workloads, named as in Maelstrom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WorkloadKind {
    /// Nodes echo each request.
    Echo,
    /// Nodes generate globally unique IDs.
    UniqueIds,
    /// Each message reaches all nodes.
    Broadcast,
    /// A grow-only set: each element reaches all nodes.
    GSet,
    /// A grow-only counter.
    GCounter,
    /// A counter with increments and decrements.
    PnCounter,
    /// A linearizable key-value store with read, write and compare-and-set.
    LinKv,
    /// Transactions over lists.
    TxnListAppend,
    /// Transactions over registers.
    TxnRwRegister,
    /// Kafka-style append-only logs with offsets.
    Kafka,
}

impl WorkloadKind {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns the default number of clients per node. `lin-kv` needs two to expose concurrency
    /// bugs.
    pub(crate) fn clients_per_node(self) -> usize {
        if self == WorkloadKind::LinKv { 2 } else { 1 }
    }

    pub(crate) fn build(self, config: &WorkloadConfig) -> Box<dyn Workload> {
        match self {
            WorkloadKind::Echo => Box::new(echo::EchoWorkload::default()),
            WorkloadKind::UniqueIds => Box::new(echo::UniqueIdsWorkload),
            WorkloadKind::Broadcast => Box::new(set::GSetWorkload::broadcast()),
            WorkloadKind::GSet => Box::new(set::GSetWorkload::new()),
            WorkloadKind::GCounter => Box::new(counter::CounterWorkload::grow_only()),
            WorkloadKind::PnCounter => Box::new(counter::CounterWorkload::with_decrements()),
            WorkloadKind::LinKv => Box::new(kv::LinKvWorkload::new(config)),
            WorkloadKind::TxnListAppend => {
                Box::new(transactions::TxnWorkload::new(ListAppend, config.level))
            }
            WorkloadKind::TxnRwRegister => {
                Box::new(transactions::TxnWorkload::new(RwRegister, config.level))
            }
            WorkloadKind::Kafka => Box::new(kafka::KafkaWorkload::default()),
        }
    }
}

/// The test parameters that workloads depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkloadConfig {
    pub(crate) seed: u64,
    pub(crate) clients: usize,
    pub(crate) level: Level,
}

/// A request body, with the function and value to record for its invocation.
#[derive(Clone, Debug)]
pub(crate) struct ClientRequest {
    pub(crate) f: &'static str,
    pub(crate) value: Value,
    pub(crate) body: Body,
}

impl ClientRequest {
    /// Whether the request changes the data, and should succeed whatever that data is.
    pub(crate) fn is_update(&self) -> bool {
        let operations = self.body.get("txn").and_then(Json::as_array);
        matches!(self.f, "add" | "broadcast" | "send" | "write")
            || operations.is_some_and(|operations| operations.iter().any(|it| it[0] != "r"))
    }
}

/// The recorded history of a completed test.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History<'a> {
    pub(crate) operations: &'a [Operation],
    pub(crate) clock: Clock,
    /// The start of the final requests, after faults were healed and nodes had time to converge.
    pub(crate) quiesced_at: u64,
    /// The processes whose last request has an unknown outcome, and met a killed or paused node.
    pub(crate) interrupted: &'a BTreeSet<u64>,
}

/// The generator and checker of one workload.
pub(crate) trait Workload: Debug {
    /// Generates the next request for `client`.
    fn next_request(&mut self, client: usize, rng: &mut SmallRng) -> ClientRequest;

    /// Returns the workload-specific fields allowed in a reply to function `f`.
    fn reply_fields(&self, f: &str) -> &'static [&'static str];

    /// Handles a successful reply, and returns the value to record in the history.
    ///
    /// # Errors
    /// Describes the problem if the reply is malformed.
    fn handle_reply(
        &mut self,
        client: usize,
        request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String>;

    /// Returns the value to record if this error code represents a valid result, such as a missing
    /// key.
    fn error_as_result(&self, _request: &ClientRequest, _code: i64) -> Option<Value> {
        None
    }

    /// Returns the client's next final request, or `None` when it has finished.
    fn next_final_request(&mut self, _client: usize) -> Option<ClientRequest> {
        None
    }

    /// Returns whether the workload has final requests, before which nodes need time to converge.
    fn has_final_requests(&self) -> bool {
        false
    }

    /// Checks the history.
    fn check_history(&mut self, history: &History<'_>) -> Vec<Check>;
}

/// Builds a `read` request for a workload with a single object.
fn read_request() -> ClientRequest {
    ClientRequest { f: "read", value: Value::Nil, body: body(json!({ "type": "read" })) }
}

/// Issues exactly one final read per client.
#[derive(Debug, Default)]
struct FinalReads(BTreeSet<usize>);

impl FinalReads {
    fn next_for(&mut self, client: usize) -> Option<ClientRequest> {
        self.0.insert(client).then(read_request)
    }
}

/// Returns a required field of a reply.
fn field<'a>(reply: &'a Body, name: &str) -> Result<&'a Json, String> {
    reply.get(name).ok_or_else(|| format!("missing field `{name}`"))
}

fn check(name: &str, verdict: Verdict, details: Json) -> Check {
    Check { name: name.to_owned(), verdict, details }
}

fn invalid<'a>(sentence: String, culprits: impl IntoIterator<Item = &'a Operation>) -> Verdict {
    let mut culprits: Vec<usize> = culprits.into_iter().map(|operation| operation.index).collect();
    culprits.sort_unstable();
    culprits.dedup();
    Verdict::Invalid { explanation: Explanation { sentence, culprits, ..Explanation::default() } }
}

/// Names an operation's process and node, as in "process 3 (on n1)".
fn describe_process(operation: &Operation) -> String {
    match operation.node() {
        Some(node) => format!("process {} (on {node})", operation.process),
        None => format!("process {}", operation.process),
    }
}
