//! Transactional workloads over lists (`txn`) and registers (`wr`).
//!
//! The transaction checker verifies strict serializability from the history alone, without
//! replaying the state machine, and names any anomalies. At the end, every key is read through
//! every node.
//!
//! All clients move to a new set of keys every second, which keeps lists short and contention high.
//! Most register writes follow a read of the same key, because the version order of blind writes
//! cannot be inferred.

use std::collections::BTreeSet;

use rand::{RngExt, rngs::SmallRng};
use sixbells::Time;
use sixbells_checker::{
    OpError,
    budget::Budget,
    history::{Completion, Event, Value},
    report::Check,
    transactions,
    transactions::{Judgement, Level},
};
use sixbells_jepsen::{generator, generator::Op};

use super::{
    Action, Evidence, Generator, Reply, Request, Script, SuiteScript, Workload, suite_script,
};
use crate::machine::{Command, Part, Query, Workbench};

/// The number of keys in use at a time.
const KEYS: u64 = 4;
/// How long a set of keys stays in use, in milliseconds.
const KEY_LIFETIME_MS: u64 = 1_000;
/// The maximum number of key accesses per transaction. A read-modify-write counts as one.
const PARTS_MAX: usize = 4;
/// The range of values: large enough to avoid duplicates on a key, and small enough to be readable.
const VALUES: i64 = 1_000_000_000_000;
/// The number of keys per final read transaction.
const KEYS_PER_FINAL_READ: usize = 32;

/// The [`Script`] of the `txn` and `wr` workloads.
#[derive(Clone, Copy, Debug)]
pub struct Transactions(pub SuiteScript);

impl Script for Transactions {
    fn generator(&self, worker: u64) -> Box<dyn Generator> {
        self.0.generator(worker)
    }

    fn completion(&self, action: &Action, reply: &Reply) -> Completion {
        self.0.completion(action, reply)
    }

    fn final_reads(&self, nodes: &[u64], events: &[Event]) -> Vec<(u64, Action)> {
        let keys: BTreeSet<i64> = events.iter().flat_map(|event| keys(&event.value)).collect();
        let keys: Vec<i64> = keys.into_iter().collect();
        let mut reads = Vec::new();
        for &node in nodes {
            for keys in keys.chunks(KEYS_PER_FINAL_READ) {
                let queries = keys.iter().map(|key| match self.0.workload {
                    Workload::Wr => Query::Register(*key),
                    _ => Query::List(*key),
                });
                let request = Request::Read(Query::All(queries.collect()));
                reads.push((node, suite_script::action(request)));
            }
        }
        reads
    }

    fn check(&self, evidence: &Evidence<'_>, _budget: &mut Budget) -> Result<Vec<Check>, OpError> {
        let mut checker = transactions::Transactions::new(match self.0.workload {
            Workload::Wr => transactions::Workload::RwRegister,
            _ => transactions::Workload::ListAppend,
        });
        for operation in evidence.operations {
            checker.push(operation)?;
        }
        let level = Level::STRICT;
        let Judgement { verdict, anomalies, .. } = checker.check(level, evidence.clock);
        let anomalies: Vec<String> = anomalies.iter().map(ToString::to_string).collect();
        let details = serde_json::json!({ "anomalies": anomalies });
        Ok(vec![Check { name: level.name().to_owned(), verdict, details }])
    }
}

/// Returns the keys that a recorded transaction accesses.
fn keys(transaction: &Value) -> Vec<i64> {
    let Value::Vector(operations) = transaction else { return Vec::new() };
    let key = |operation: &Value| match operation {
        Value::Vector(parts) => match parts.get(1) {
            Some(Value::Int(key)) => Some(*key),
            _ => None,
        },
        _ => None,
    };
    operations.iter().filter_map(key).collect()
}

/// Generates transactions over lists if `LISTS` is true, and over registers otherwise.
#[derive(Default)]
pub(super) struct TransactionGenerator<const LISTS: bool>;

impl<const LISTS: bool> generator::Generator<Workbench> for TransactionGenerator<LISTS> {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        self.next_at(rng, Time::from_millis(0))
    }

    fn next_at(&mut self, rng: &mut SmallRng, now: Time) -> Op<Workbench> {
        // Keys wrap around after about a day to keep them short. By then, the old ones are unused.
        let first = now.as_millis() / KEY_LIFETIME_MS % 100_000 * KEYS;
        let mut parts = Vec::new();
        for _ in 0..rng.random_range(1..=PARTS_MAX) {
            let key = i64::try_from(first + rng.random_range(0..KEYS)).unwrap_or(0);
            let value = rng.random_range(0..VALUES);
            match (LISTS, rng.random_range(0..8)) {
                (true, 0..4) => parts.push(Part::Read(Query::List(key))),
                (true, _) => parts.push(Part::Write(Command::Append { key, value })),
                (false, 0) => parts.push(Part::Write(Command::Write { key, value })),
                (false, which) => {
                    parts.push(Part::Read(Query::Register(key)));
                    if which < 5 {
                        parts.push(Part::Write(Command::Write { key, value }));
                    }
                }
            }
        }
        let query = |part: &Part| match part {
            Part::Read(query) => Some(query.clone()),
            Part::Write(_) => None,
        };
        match parts.iter().map(query).collect() {
            Some(queries) => Op::Read(Query::All(queries)),
            None => Op::Write(Command::Transact(parts)),
        }
    }
}
