//! Transactions over several lists (`txn`) or registers (`wr`).
//!
//! Owns [`Transactions`], their script. In: transactions as clients saw them. Out: whether they are strict serializable, or else their
//! anomalies by name. At the end, each node reads every object once more.
//!
//! Invariants
//! - A client uses an object for a second, by the clock of all: so objects stay small, and clients meet.
//! - Most writes come after a read of the same object, for the order of blind ones is not known.
//!
//! Does not: replay the machine.

use std::collections::BTreeSet;

use rand::{RngExt, rngs::SmallRng};
use sixbells::Time;

use super::{Action, Evidence, Generator, Reply, Request, Script, Suited, Workload, suited};
use crate::checker::OpError;
use crate::checker::budget::Budget;
use crate::history::{Completion, Event, Value};
use crate::machine::{Command, Part, Query, Workbench};
use crate::report::Check;
use crate::suite::{self, Op};
use sixbells_checker::transactions::{self, Judgement, Level};

/// How many objects there are at a time.
const KEYS: u64 = 4;
/// For how long.
const SECOND: u64 = 1_000;
/// How many operations a transaction has at most.
const PARTS_MAX: usize = 4;
/// So many that no two are written to one object, and short enough to read.
const VALUES: i64 = 1_000_000_000_000;
/// How many objects one of the last transactions reads.
const READ_AT_ONCE: usize = 32;

/// The script of `txn` and `wr`.
#[derive(Clone, Copy, Debug)]
pub struct Transactions(pub Suited);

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
        let read = |key: &i64| match self.0.workload {
            Workload::Wr => Query::Register(*key),
            _ => Query::List(*key),
        };
        let of_node = |node: &u64| {
            let node = *node;
            let transaction = move |keys: &[i64]| {
                let queries = keys.iter().map(read).collect();
                (node, suited::action(Request::Read(Query::All(queries))))
            };
            keys.chunks(READ_AT_ONCE).map(transaction).collect::<Vec<_>>()
        };
        nodes.iter().flat_map(of_node).collect()
    }

    fn check(&self, evidence: &Evidence<'_>, _budget: &mut Budget) -> Result<Vec<Check>, OpError> {
        let mut all = transactions::Transactions::new(match self.0.workload {
            Workload::Wr => transactions::Workload::RwRegister,
            _ => transactions::Workload::ListAppend,
        });
        for operation in evidence.operations {
            all.push(operation)?;
        }
        let level = Level::STRICT;
        let Judgement { verdict, anomalies, .. } = all.judge(level, evidence.clock);
        let anomalies: Vec<String> = anomalies.iter().map(ToString::to_string).collect();
        let details = serde_json::json!({ "anomalies": anomalies });
        Ok(vec![Check { name: level.name().to_owned(), verdict, details }])
    }
}

/// The objects of a transaction in a history.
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

/// Makes transactions, over lists or over registers.
#[derive(Default)]
pub(super) struct Transfers<const LISTS: bool>;

impl<const LISTS: bool> suite::Generator<Workbench> for Transfers<LISTS> {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        self.next_at(rng, Time::from_millis(0))
    }

    fn next_at(&mut self, rng: &mut SmallRng, now: Time) -> Op<Workbench> {
        // Short keys are easier to read, so they repeat after about a day. By then no client uses the old ones.
        let first = now.as_millis() / SECOND % 100_000 * KEYS;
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
