//! Checks linearizability with the user's state machine as the sequential specification.
//!
//! [`check`] takes the clients' operations and the order in which the writes were applied, and
//! works in two steps:
//!
//! 1. It replays the state machine in log order. If every result matches and the order respects
//!    real time, the log is a witness that the history is linearizable. This is the usual case, and
//!    takes one pass.
//! 2. Otherwise, it searches for any valid order with [`linearizable`]. The search decides the
//!    verdict, and finds a set of operations that no order can explain.
//!
//! A strong-mode simulation runs only step 1, and fails if the log order is not a witness.
//!
//! # Invariants
//!
//! - The log order is verified rather than trusted. It is not a witness if it repeats a write,
//!   contains an unknown one, or omits an acknowledged one.
//! - A valid verdict means that the history is linearizable, even if only in an order other than
//!   the log's. [`Judgement::witness`] reports that case.
//! - An operation with an unknown outcome is concurrent with everything after its invocation, and
//!   may never have taken effect.
//! - A malformed history yields an unknown verdict with the reason.
//!
//! # Limitations
//!
//! The caller must omit operations that definitely failed. Bugs in the state machine itself are not
//! detected, because it defines the correct results. The search applies commands in orders that
//! never occurred, so the check panics if `apply` panics on such an order.

mod explain;
mod log_order;
#[cfg(test)]
mod tests;
mod timeline;

use std::{collections::BTreeSet, fmt, time::Duration};

use serde::Serialize;
use sixbells::{ContentHash, StateMachine};

use self::{
    explain::Explainer,
    log_order::{LogOrderChecker, LogOrderError},
};
pub use self::{explain::debug_truncated, timeline::ApplyTimeline};
use super::{
    Explanation, Verdict,
    budget::Budget,
    linearizable,
    machine_model::{MachineModel, to_calls},
};
use crate::history::Clock;

/// A client operation, in the state machine's own types.
///
/// A history must list the operations of each process in the order in which they were invoked.
#[derive(Clone)]
pub struct Typed<S: StateMachine> {
    /// The process that invoked the operation.
    pub process: u64,
    /// The number that identifies the operation in the log. It is unique within a run.
    pub number: u64,
    /// The node that the client contacted, if known.
    pub node: Option<String>,
    /// The invocation time, on the history's clock.
    pub invoked: u64,
    /// The completion time, or `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// The request and its result.
    pub act: Act<S>,
}

/// The request and result of an operation.
///
/// The result is checked only if the operation completed. A missing result matches every state.
#[derive(Clone)]
pub enum Act<S: StateMachine> {
    /// A write.
    Write {
        /// The command.
        command: S::Command,
        /// The response that the client received.
        response: Option<S::Response>,
    },
    /// A read.
    Read {
        /// The query.
        query: S::Query,
        /// The query result that the client received.
        answer: Option<S::Answer>,
    },
}

impl<S: StateMachine> Typed<S> {
    /// Whether the operation is a write.
    pub fn is_write(&self) -> bool {
        matches!(self.act, Act::Write { .. })
    }

    /// Whether this is a read with a result. Other reads place no constraint on the order.
    pub(super) fn is_completed_read(&self) -> bool {
        self.returned.is_some() && matches!(self.act, Act::Read { answer: Some(_), .. })
    }
}

impl<S: StateMachine> fmt::Debug for Typed<S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { process, number, invoked, returned, act, .. } = self;
        write!(out, "#{number} process {process} {invoked}..{returned:?} {act:?}")
    }
}

impl<S: StateMachine> fmt::Debug for Act<S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Act::Write { command, response } => write!(out, "{command:?} -> {response:?}"),
            Act::Read { query, answer } => write!(out, "{query:?} -> {answer:?}"),
        }
    }
}

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgement {
    /// Whether the history is linearizable.
    pub verdict: Verdict,
    /// Whether the log order is a valid linearization, or why that could not be shown.
    ///
    /// An error together with a valid verdict means that the log contradicts the history, but in a
    /// way that clients cannot detect.
    pub witness: Result<(), Explanation>,
}

impl Judgement {
    fn unknown(why: String) -> Self {
        let witness = Err(Explanation { sentence: why.clone(), ..Explanation::default() });
        Self { verdict: Verdict::Unknown { why }, witness }
    }
}

/// Verifies that the log order is a valid linearization, in one pass over the history. This is the
/// first step of [`check`], and takes the same `operations` and `order`.
///
/// # Errors
/// Returns an explanation of the first contradiction between the log and the history.
pub fn follow<S: StateMachine>(
    operations: &[Typed<S>],
    order: &[u64],
    clock: Clock,
) -> Result<(), Explanation> {
    verify_log_order(operations, order, &ApplyTimeline::default(), clock)
}

/// Like [`follow`], but replays the cluster time and timer ticks recorded in an [`ApplyTimeline`].
pub(crate) fn verify_log_order<S: StateMachine>(
    operations: &[Typed<S>],
    order: &[u64],
    timeline: &ApplyTimeline,
    clock: Clock,
) -> Result<(), Explanation> {
    check_well_formed(operations)
        .map_err(|sentence| Explanation { sentence, ..Explanation::default() })?;
    let mut budget = Budget::new(UNLIMITED, usize::MAX);
    let witness = LogOrderChecker::new(operations, order)
        .and_then(|witness| witness.with_timeline(timeline).verify(&mut budget));
    witness.map_err(|error| Explainer { operations, clock }.explain_log_order(&error))
}

/// Checks whether a history is linearizable.
///
/// `order` lists the numbers of the writes in the order in which they were applied. Operations that
/// definitely failed must appear in neither list.
pub fn check<S: StateMachine>(
    operations: &[Typed<S>],
    order: &[u64],
    clock: Clock,
    budget: &mut Budget,
) -> Judgement {
    if let Err(why) = check_well_formed(operations) {
        return Judgement::unknown(why);
    }
    let explainer = Explainer { operations, clock };
    let error = match LogOrderChecker::new(operations, order)
        .and_then(|witness| witness.verify(budget))
    {
        Ok(()) => {
            let checked = order.len() + operations.iter().filter(|o| o.is_completed_read()).count();
            let verdict = Verdict::Valid { operations: checked, partitions: 1 };
            return match operations.iter().any(|o| o.returned.is_some()) {
                true => Judgement { verdict, witness: Ok(()) },
                false => Judgement { verdict: empty_history_verdict(), witness: Ok(()) },
            };
        }
        Err(LogOrderError::Exhausted(why)) => return Judgement::unknown(why.to_string()),
        Err(error) => error,
    };
    let verdict = search_any_order(operations, &error, &explainer, budget);
    Judgement { verdict, witness: Err(explainer.explain_log_order(&error)) }
}

/// Searches for another linearization after the log order turned out not to be one.
fn search_any_order<S: StateMachine>(
    operations: &[Typed<S>],
    error: &LogOrderError,
    explainer: &Explainer<'_, S>,
    budget: &mut Budget,
) -> Verdict {
    let spec = MachineModel::from_operations(operations);
    let (calls, sources) = to_calls(operations);
    if calls.iter().all(|call| call.returned.is_none()) {
        return empty_history_verdict();
    }
    match linearizable::check(&calls, &spec, budget) {
        linearizable::Verdict::Linearizable { .. } => {
            Verdict::Valid { operations: calls.len(), partitions: 1 }
        }
        linearizable::Verdict::Violation { explanation, .. } => {
            let core: Vec<usize> = explanation.culprits.iter().map(|call| sources[*call]).collect();
            Verdict::Invalid { explanation: explainer.explain_violation(error, &core) }
        }
        linearizable::Verdict::Unknown { why } => {
            let log = explainer.explain_log_order(error).sentence;
            Verdict::Unknown {
                why: format!("{why}; the log order is not a valid linearization: {log}"),
            }
        }
    }
}

fn empty_history_verdict() -> Verdict {
    Verdict::Unknown { why: "the history has no operations to check".to_owned() }
}

/// An effectively unlimited time budget, for checks that need no search.
const UNLIMITED: Duration = Duration::from_hours(24);

/// Rejects histories that only a broken recorder could have produced.
fn check_well_formed<S: StateMachine>(operations: &[Typed<S>]) -> Result<(), String> {
    let mut numbers = BTreeSet::new();
    for operation in operations {
        let number = operation.number;
        if !numbers.insert(number) {
            return Err(format!("two operations have the number {number}"));
        }
        if operation.returned.is_some_and(|returned| returned < operation.invoked) {
            return Err(format!("operation {number} returned before it was invoked"));
        }
    }
    Ok(())
}

/// Like `==`, but compares the content of results that do not even equal themselves, as with NaN.
pub(crate) fn is_same_result<T: PartialEq + Serialize>(one: &T, other: &T) -> bool {
    one == other || one.ne(one) && ContentHash::of(one).value() == ContentHash::of(other).value()
}

/// Whether the operation at index `one` completed before the one at index `other` was invoked.
///
/// A process is sequential, so its operations are ordered even if their timestamps are equal.
fn precedes<S: StateMachine>(operations: &[Typed<S>], one: usize, other: usize) -> bool {
    let a = &operations[one];
    let b = &operations[other];
    a.returned.is_some_and(|returned| {
        let earlier = a.process == b.process && one < other;
        returned < b.invoked || (earlier && returned == b.invoked)
    })
}
