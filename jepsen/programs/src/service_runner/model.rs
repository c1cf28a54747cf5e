//! The data models that a service can implement, with their operations and checkers.
//!
//! Every model reuses the register generator, which supplies keys and unique values.
//! [`Capabilities`] translates its operations into those that the service supports, and checks that
//! each key's history is linearizable.

use std::time::Duration;

use serde::Deserialize;
use sixbells_checker::Verdict;
use sixbells_checker::budget::Budget;
use sixbells_checker::history::{Clock, Operation, Outcome, Value};
use sixbells_checker::linearizable::check_operations;
use sixbells_checker::model::{AddAndGetCounter, Counter, HistoryModel, Keyed, Queue, Set};

use crate::generator::Invocation;

/// The time limit of the linearizability search.
const CHECK_TIMEOUT: Duration = Duration::from_mins(2);
const CHECK_BYTES_MAX: usize = 1 << 30;

/// An upper bound on the values generated for one key. Keeps values unique when keys are merged.
const VALUES_PER_KEY: i64 = 1_000;

/// The data type that a service stores under each key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Model {
    #[default]
    Register,
    Set,
    Queue,
    Counter,
}

/// The model and the optional features that a service supports.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the features are independent")]
pub(super) struct Capabilities {
    pub(super) model: Model,
    /// If false, the service holds a single object.
    pub(super) has_keys: bool,
    pub(super) has_cas: bool,
    pub(super) has_read: bool,
    /// Whether the service file declares that `add` returns the new total.
    pub(super) add_returns_total: bool,
}

impl Model {
    /// Returns the names of the model's required and optional operations.
    pub(super) fn requests(self) -> (&'static [&'static str], &'static [&'static str]) {
        match self {
            Model::Register => (&["read", "write"], &["cas"]),
            Model::Set => (&["read", "add"], &[]),
            Model::Queue => (&["enqueue", "dequeue"], &[]),
            Model::Counter => (&["add"], &["read"]),
        }
    }

    /// Returns the checker's name for this model.
    pub(super) fn name(self) -> &'static str {
        match self {
            Model::Register => "kv",
            Model::Set => "set",
            Model::Queue => "queue",
            Model::Counter => "counter",
        }
    }

    /// Returns the result of reading a key that has no data.
    pub(super) fn empty_value(self) -> Value {
        match self {
            Model::Register | Model::Queue => Value::Nil,
            Model::Set => Value::Vector(Vec::new()),
            Model::Counter => Value::Int(0),
        }
    }
}

impl Capabilities {
    /// Translates a register operation into an operation that the service supports.
    pub(super) fn translate(self, Invocation { f, key, argument }: Invocation) -> Invocation {
        let (from, to) = argument.as_pair().unwrap_or((&Value::Nil, &argument));
        let to = match (to, key) {
            (Value::Int(to), Some(key)) if !self.has_keys => Value::Int(key * VALUES_PER_KEY + to),
            (to, _) => to.clone(),
        };
        let key = if self.has_keys { key } else { Some(0) };
        let (f, argument) = match (self.model, f) {
            // Dequeue at least as often as we enqueue, so that the queue stays short.
            (Model::Queue, "read" | "cas") => ("dequeue", Value::Nil),
            (Model::Queue, _) => ("enqueue", to),
            (_, "read") if self.has_read => ("read", Value::Nil),
            // A `cas` needs an expected value. Until the client has seen one, it writes instead.
            (Model::Register, "cas") if self.has_cas && *from != Value::Nil => {
                ("cas", Value::pair(from.clone(), to))
            }
            (Model::Register, _) => ("write", to),
            (Model::Set, _) => ("add", to),
            (Model::Counter, _) => ("add", Value::Int(1)),
        };
        Invocation { f, key, argument }
    }

    /// Returns the operation that reveals the final state of `key`.
    pub(super) fn final_read(self, key: i64) -> Invocation {
        self.translate(Invocation { f: "read", key: Some(key), argument: Value::Nil })
    }

    /// Returns an update of `key` that succeeds whatever the key holds. Each `attempt` has its own
    /// value.
    pub(super) fn final_update(self, key: i64, attempt: i64) -> Invocation {
        self.translate(Invocation { f: "write", key: Some(key), argument: attempt.into() })
    }

    /// Whether an update of a new key would overwrite what the workload has written.
    pub(super) fn is_single_register(self) -> bool {
        self.model == Model::Register && !self.has_keys
    }

    /// Returns whether every read was empty despite successful updates, which suggests a mistake in
    /// the service file.
    pub(super) fn reads_are_always_empty(self, operations: &[Operation]) -> bool {
        let succeeded = operations.iter().filter(|operation| operation.outcome == Outcome::Ok);
        let (reads, updates): (Vec<_>, Vec<_>) =
            succeeded.partition(|operation| operation.f == "read" || operation.f == "dequeue");
        let empty = self.model.empty_value();
        let is_empty =
            |read: &&Operation| read.value.as_pair().is_some_and(|(_, value)| *value == empty);
        !updates.is_empty() && !reads.is_empty() && reads.iter().all(is_empty)
    }

    /// Checks that each key's history is linearizable.
    pub(super) fn check_history(self, mut operations: Vec<Operation>, clock: Clock) -> Verdict {
        let is_ok =
            |f: &str, operation: &Operation| operation.f == f && operation.outcome == Outcome::Ok;
        // If no `cas` succeeded, the service file may be misclassifying successes as failures.
        // Treat the outcomes as unknown, to avoid a false violation.
        if !operations.iter().any(|operation| is_ok("cas", operation)) {
            for cas in operations.iter_mut().filter(|operation| operation.f == "cas") {
                cas.outcome = Outcome::Info;
                cas.returned = None;
            }
        }
        let add_returns_total = self.add_returns_total
            || operations.iter().any(|add| is_ok("add", add) && add.value != add.input);
        let name = self.model.name();
        match self.model {
            Model::Register => check_linearizable(Keyed::kv(), &operations, clock),
            Model::Set => check_linearizable(Keyed::of(name, Set::whole()), &operations, clock),
            Model::Queue => check_linearizable(Keyed::of(name, Queue::new()), &operations, clock),
            Model::Counter if add_returns_total => {
                check_linearizable(Keyed::of(name, AddAndGetCounter::new()), &operations, clock)
            }
            Model::Counter => {
                check_linearizable(Keyed::of(name, Counter::new()), &operations, clock)
            }
        }
    }
}

fn check_linearizable(
    mut model: impl HistoryModel,
    operations: &[Operation],
    clock: Clock,
) -> Verdict {
    let mut budget = Budget::new(CHECK_TIMEOUT, CHECK_BYTES_MAX);
    match check_operations(&mut model, operations, clock, &[], &mut budget) {
        Ok(result) => Verdict::from(result),
        Err(error) => Verdict::Unknown { why: error.reason },
    }
}
