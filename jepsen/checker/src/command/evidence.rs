//! Detects histories that are valid only because almost nothing happened.
//!
//! If clients could not connect, or never read anything, even a broken system produces a valid
//! history. The report then says so, and `--require-evidence` makes the verdict unknown.

use crate::Verdict;
use crate::history::{Operation, Outcome, Value};
use crate::model::AddAndGetCounter;
use crate::report::{Check, Exit, Report};

/// This many successful operations are enough, however many others failed.
const ENOUGH_SUCCESSES: usize = 100;
/// With fewer successes, at least one in this many operations must have succeeded.
const OPERATIONS_PER_SUCCESS_MAX: usize = 10;

/// How an operation of a built-in model accesses the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Returns stored data.
    Read,
    /// Stores its argument, and succeeds in any state.
    Write,
    /// Removes data, and succeeds in any state.
    Remove,
    /// Succeeds only in some states, like a compare-and-set or an acquire.
    Conditional,
}

impl Access {
    pub(super) fn of(operation: &Operation) -> Self {
        match &*operation.f {
            "read" | "r" | "get" | "read-all" | "final-read" | "contains" | "contains?"
            | "member" | "has" | "dequeue" | "deq" | "poll" | "pop" | "take" | "receive"
            | "drain" => Access::Read,
            "txn" if has_read(&operation.value) => Access::Read,
            "write" | "w" | "put" | "append" | "conj" | "add" | "insert" | "increment" | "inc"
            | "enqueue" | "enq" | "offer" | "push" | "send" | "txn" => Access::Write,
            "remove" | "delete" | "del" | "decrement" | "dec" => Access::Remove,
            _ => Access::Conditional,
        }
    }
}

fn has_read(transaction: &Value) -> bool {
    let mut micro_ops = transaction.items().into_iter().flatten().filter_map(Value::items);
    micro_ops.any(|parts| parts.first().is_some_and(|f| matches!(&*f.to_name(), "r" | "read")))
}

/// Tracks whether a history could have revealed a violation. Counting stops once that is certain,
/// so a long history costs no more than a short one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    operations: usize,
    successes: usize,
    read_attempted: bool,
    read_succeeded: bool,
    /// Whether a successful update depended on the state, or returned it.
    update_observed: bool,
}

impl Evidence {
    pub(super) fn from_operations(operations: &[Operation]) -> Self {
        let mut evidence = Self::default();
        for operation in operations {
            if evidence.is_sufficient() {
                break;
            }
            evidence.record(operation);
        }
        evidence
    }

    fn is_sufficient(&self) -> bool {
        self.read_succeeded && self.successes >= ENOUGH_SUCCESSES
    }

    pub(super) fn record(&mut self, operation: &Operation) {
        if self.is_sufficient() {
            return;
        }
        let succeeded = operation.outcome == Outcome::Ok;
        self.operations += 1;
        self.successes += usize::from(succeeded);
        let access = Access::of(operation);
        if access == Access::Read {
            self.read_attempted = true;
            self.read_succeeded |= succeeded;
        } else if succeeded && !self.update_observed {
            self.update_observed =
                access == Access::Conditional || AddAndGetCounter::is_answer(operation);
        }
    }

    /// Returns what the history is missing, if anything.
    fn shortfall(&self) -> Option<String> {
        let Self { operations, successes, .. } = *self;
        if successes == 0 {
            Some("no operation succeeded".to_owned())
        } else if successes < ENOUGH_SUCCESSES
            && successes * OPERATIONS_PER_SUCCESS_MAX < operations
        {
            Some(format!("only {successes} of {operations} operations succeeded"))
        } else if !self.read_succeeded && (self.read_attempted || !self.update_observed) {
            Some("no read succeeded".to_owned())
        } else {
            None
        }
    }

    /// Notes any shortfall in `report`. If evidence is `required`, the verdict becomes unknown.
    pub(super) fn add_to(&self, report: &mut Report, required: bool) {
        let Some(shortfall) = self.shortfall() else { return };
        if report.exit() == Exit::Invalid {
            return;
        }
        let why = format!("{}: {shortfall}", Report::WEAK_EVIDENCE);
        report.notes.push(why.clone());
        if required {
            let verdict = Verdict::Unknown { why };
            let details = serde_json::Value::Null;
            report.checks.push(Check { name: "evidence".to_owned(), verdict, details });
        }
    }
}
