//! Detects histories that are valid only because almost nothing happened.
//!
//! If clients could not connect, or never read or wrote anything, even a broken system produces a
//! valid history. The report then says so, and by default the verdict is unknown.

use super::offline::{ModelConfig, ModelName};
use crate::evidence::{
    ENOUGH_SUCCESSES, UNCHANGED_STATE, changes_initial_state, too_few_successes,
};
use crate::history::{Operation, Outcome, Value};
use crate::linearizable::Witness;
use crate::model::{AddAndGetCounter, HistoryModel, is_empty_marker};
use crate::report::{Check, Exit, Report};
use crate::{OpError, Verdict};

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
    micro_ops.any(|parts| is_micro_read(&parts))
}

fn is_micro_read(parts: &[&Value]) -> bool {
    parts.first().is_some_and(|f| matches!(&*f.to_name(), "r" | "read"))
}

/// Whether a read could return `result` before the first write.
fn is_initial(model: &ModelConfig, result: &Value) -> bool {
    match (model.name, result) {
        (_, Value::Nil) | (ModelName::Set, Value::Bool(false)) => true,
        (ModelName::Set, _) if matches!(result.as_pair(), Some((_, Value::Bool(false)))) => true,
        (ModelName::Queue, _) if is_empty_marker(result) => true,
        (ModelName::Counter, Value::Int(total)) => *total == model.initial_total(),
        (_, Value::Text(text)) if text.is_empty() => true,
        _ => *result == model.initial || result.items().is_some_and(|items| items.is_empty()),
    }
}

/// Whether no step of `witness` changes the state. Only this tells a custom model's writes from its
/// reads.
pub(super) fn stays_initial<M: HistoryModel>(
    model: &mut M,
    witness: &Witness,
    operations: &[Operation],
) -> Result<bool, OpError> {
    let initial = model.initial();
    for source in witness.orders.iter().flat_map(|order| &order.calls) {
        let (calls, _) = model.calls(std::slice::from_ref(&operations[*source as usize]))?;
        if calls.iter().any(|call| changes_initial_state(model, &initial, call)) {
            return Ok(false);
        }
    }
    Ok(true)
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
    write_attempted: bool,
    /// Whether a write succeeded, or a read saw something other than the initial state.
    state_changed: bool,
    /// Whether a custom model explains the history without leaving its initial state.
    pub(super) stayed_initial: bool,
}

impl Evidence {
    pub(super) fn record_all(&mut self, model: &ModelConfig, operations: &[Operation]) {
        for operation in operations {
            if self.is_sufficient() {
                break;
            }
            self.record(model, operation);
        }
    }

    fn is_sufficient(&self) -> bool {
        self.read_succeeded && self.state_changed && self.successes >= ENOUGH_SUCCESSES
    }

    pub(super) fn record(&mut self, model: &ModelConfig, operation: &Operation) {
        if self.is_sufficient() {
            return;
        }
        let succeeded = operation.outcome == Outcome::Ok;
        self.operations += 1;
        self.successes += usize::from(succeeded);
        // The names of a custom model's operations mean nothing, but each has a checked result.
        if model.name == ModelName::Custom {
            self.update_observed |= succeeded;
            return;
        }

        let access = Access::of(operation);
        if access == Access::Read {
            self.read_attempted = true;
            let is_unknown = model.nil_unknown && *model.action(operation).value == Value::Nil;
            self.read_succeeded |= succeeded && !is_unknown;
        } else if succeeded && !self.update_observed {
            self.update_observed =
                access == Access::Conditional || AddAndGetCounter::is_answer(operation);
        }

        if !self.state_changed {
            self.record_change(model, operation);
        }
    }

    fn record_change(&mut self, model: &ModelConfig, operation: &Operation) {
        let succeeded = operation.outcome == Outcome::Ok;
        let action = model.action(operation);
        if action.f == "txn" || model.name.transaction_workload().is_some() {
            for parts in action.value.items().into_iter().flatten().filter_map(Value::items) {
                let is_write = !is_micro_read(&parts);
                let saw_data = parts.get(2).is_some_and(|result| !is_initial(model, result));
                self.write_attempted |= is_write;
                self.state_changed |= succeeded && (is_write || saw_data);
            }
        } else if Access::of(operation) == Access::Read {
            self.state_changed |= succeeded && !is_initial(model, action.value);
        } else if action.is_delete() {
            // A successful delete proves nothing, because it also succeeds on an empty store.
            self.write_attempted |= !succeeded;
        } else {
            self.write_attempted = true;
            self.state_changed |= succeeded && !model.is_refusal(operation);
        }
    }

    /// Returns what the history is missing, if anything.
    fn shortfall(&self) -> Option<String> {
        if let Some(shortfall) = too_few_successes(self.successes, self.operations) {
            Some(shortfall)
        } else if !self.read_succeeded && (self.read_attempted || !self.update_observed) {
            Some("no read succeeded".to_owned())
        } else if self.write_attempted && !self.state_changed {
            Some("no write succeeded or was observed".to_owned())
        } else if self.stayed_initial {
            Some(UNCHANGED_STATE.to_owned())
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
