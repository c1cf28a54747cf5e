//! The linearizability checker.
//!
//! A history is linearizable if its operations can be put in a sequential order that the model
//! accepts and that respects real time. For each object, [`check`] uses the first applicable
//! [`Method`]:
//!
//! | Method | Applies to | Cost for `n` calls, `p` concurrent |
//! |---|---|---|
//! | [`Method::LogOrder`] | Histories with log indexes | `O(n log n)` |
//! | [`Method::Zones`] | Registers with unique written values | `O(n log n)` |
//! | [`Method::Obvious`] | Simple violations in registers and keys | `O(n log n)` |
//! | [`Method::Procedure`] | Sets, queues, lists and locks | Depends on the model |
//! | [`Method::Frontier`] | Any model; best at refuting | Linear in `n`, up to exponential in `p` |
//! | [`Method::Search`] | Any model; best at finding a linearization | Worst-case exponential |
//!
//! The checker first drops failed calls. Among *crashed* calls (those with an unknown outcome), it
//! also drops reads, and writes that no call observed. It then partitions the history by object and
//! searches the undecided objects in turn, with growing shares of one budget.
//!
//! A call that is known to have taken effect is *completed*. Two calls are *tied* if one process
//! invoked the second in the clock tick in which the first returned.
//!
//! # Source layout
//!
//! Start at `dispatch`, which splits the history with `partition` and passes each object to
//! `register` or `general`. The algorithms are in `log_order`, `zones`, `precheck`, `frontier` and
//! `wgl`, and `race` runs the last two against each other. Model-specific algorithms are next to
//! their models. `verify` replays a linearization; `shrink`, `dead_end` and `explanation` report a
//! violation.
//!
//! # Guarantees and limits
//!
//! - A `Linearizable` [`Verdict`] includes an order for each object, verified by replay.
//! - A crashed call may take effect at any time after its invocation, or never.
//! - A violation in any object makes the history invalid. Otherwise, any undecided object makes the
//!   verdict unknown.
//! - Equal timestamps are concurrent, except within one process. Because objects are checked
//!   separately, a dependency cycle across two objects within a single clock tick is not detected.
//! - The earliest violation across all objects is reported, unless finding it is too expensive.
//! - A violation comes with a small counterexample. If there is none, or no time left to find it,
//!   the explanation shows the first call that no order gets past. The verdict is the same.

mod anomaly;
mod dead_end;
mod dispatch;
mod erased;
mod expiry;
mod explanation;
mod failure_point;
mod false_refusal;
mod footprint;
mod frontier;
mod general;
mod interned;
mod key_value;
mod log_order;
mod machine;
pub(crate) mod object;
mod partition;
mod precheck;
mod progress;
mod race;
mod register;
mod register_op;
mod shrink;
mod sole_writer;
mod stream;
#[cfg(test)]
mod tests;
mod tie_refinement;
mod ties;
mod verify;
mod wgl;
mod zones;

pub(crate) use anomaly::Anomaly;
pub use dispatch::{check, check_in};
pub use explanation::Context;
pub(crate) use footprint::ALLOCATION_BYTES;
pub use object::{Contradiction, Decision, NEVER, Object, ObjectCall, Piece};
pub(crate) use progress::Progress;
#[cfg(feature = "cli")]
pub(crate) use stream::DEFAULT_BATCH_SIZE;
pub use stream::Stream;

use crate::budget::{Budget, Exhausted};
use crate::faults::FaultInterval;
use crate::history::{Clock, Operation};
use crate::model::HistoryModel;
use crate::{Explanation, OpError};

/// Whether a history is linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history is linearizable.
    Linearizable {
        /// A valid linearization.
        witness: Witness,
    },
    /// The history is not linearizable.
    Violation {
        /// The counterexample.
        explanation: Explanation,
        /// The algorithm that found the violation.
        method: Method,
    },
    /// The check was inconclusive, for example because it exceeded its budget.
    Unknown {
        /// The reason, with a suggested remedy.
        why: String,
    },
}

/// A verdict, and the place in the history to which it sends the user.
pub(crate) struct LocatedVerdict {
    pub(crate) verdict: Verdict,
    /// The call that a violation is mainly about, or at which an inconclusive search is stuck. All
    /// calls here are numbered like [`Explanation::culprits`].
    pub(crate) subject: Option<usize>,
    /// The subject and the calls that overlap it, if there are too many culprits to show.
    pub(crate) excerpt: Option<Vec<usize>>,
    /// A longest valid order before the subject. Its last steps have their resulting state.
    pub(crate) partial_order: Vec<(usize, String)>,
    /// The limits that made the verdict unknown.
    #[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only the CLI has options"))]
    pub(crate) limits: Vec<Exhausted>,
}

impl From<Verdict> for LocatedVerdict {
    fn from(verdict: Verdict) -> Self {
        Self {
            verdict,
            subject: None,
            excerpt: None,
            partial_order: Vec::new(),
            limits: Vec::new(),
        }
    }
}

/// Proof that a history is linearizable: a valid order for each object.
#[doc(alias = "linearization")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Witness {
    /// One order per object. Each contains all successful calls, plus the calls with an unknown
    /// outcome that are assumed to have taken effect.
    pub orders: Vec<Order>,
}

/// The order of one object's calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The calls, by their position in the history.
    pub calls: Vec<u32>,
    /// The number of calls checked. Those missing from `calls` are assumed to have had no effect.
    pub judged: usize,
    /// The algorithm that found the order.
    pub method: Method,
}

/// The algorithm that produced the verdict for an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Method {
    /// Replay in the order of the recorded log indexes.
    LogOrder,
    /// Comparison of the time intervals (zones) in which each unique value must have been current.
    Zones,
    /// A scan for values read before they were written or after they were overwritten.
    Obvious,
    /// A model-specific algorithm.
    Procedure,
    /// A search that tracks all reachable configurations from one event to the next.
    Frontier,
    /// Memoized depth-first search.
    Search,
}

impl Method {
    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            Method::LogOrder => "log order",
            Method::Zones => "zones",
            Method::Obvious => "a contradiction that needs no search",
            Method::Procedure => "procedure",
            Method::Frontier => "frontier",
            Method::Search => "search",
        }
    }

    /// Returns a one-line description, including the time complexity.
    pub fn describe(self) -> &'static str {
        match self {
            Method::LogOrder => "replayed in log index order: O(n log n)",
            Method::Zones => "written values are unique: O(n log n), even with unknown outcomes",
            Method::Obvious => {
                "a few operations contradict each other, whatever the others did: O(n log n)"
            }
            Method::Procedure => "model-specific algorithm: near-linear",
            Method::Frontier => {
                "tracks all reachable configurations: linear in history length, worst-case \
                 exponential in concurrency"
            }
            Method::Search => "memoized depth-first search: worst-case exponential",
        }
    }
}

impl Witness {
    /// Returns the number of objects and calls that each method handled.
    pub fn methods(&self) -> std::collections::BTreeMap<Method, (usize, usize)> {
        let mut methods = std::collections::BTreeMap::new();
        for order in &self.orders {
            let (objects, calls) = methods.entry(order.method).or_insert((0, 0));
            *objects += 1;
            *calls += order.calls.len();
        }
        methods
    }
}

/// Checks the operations of a parsed history. Positions in the witness index into `operations`.
/// `faults` only annotates explanations, and may be empty.
///
/// # Errors
/// Fails if the model cannot parse an operation.
pub fn check_operations<M: HistoryModel>(
    model: &mut M,
    operations: &[Operation],
    clock: Clock,
    faults: &[FaultInterval],
    budget: &mut Budget,
) -> Result<Verdict, OpError> {
    let progress = &Progress::default();
    Ok(check_operations_and_locate(model, operations, clock, faults, budget, progress)?.verdict)
}

pub(crate) fn check_operations_and_locate<M: HistoryModel>(
    model: &mut M,
    operations: &[Operation],
    clock: Clock,
    faults: &[FaultInterval],
    budget: &mut Budget,
    progress: &Progress,
) -> Result<LocatedVerdict, OpError> {
    let (calls, sources) = model.calls(operations)?;
    let node = |call: usize| {
        let operation = sources.get(call).and_then(|source| operations.get(*source));
        operation.and_then(Operation::node).map(ToOwned::to_owned)
    };
    let context = Context { clock, node: &node, faults };
    let mut located = dispatch::check_and_locate(&calls, model, &context, budget, progress);

    match &mut located.verdict {
        Verdict::Linearizable { witness } => {
            for call in witness.orders.iter_mut().flat_map(|order| &mut order.calls) {
                *call = machine::to_u32(sources[*call as usize]);
            }
        }
        Verdict::Violation { explanation, .. } => {
            for call in &mut explanation.culprits {
                *call = operations[sources[*call]].index;
            }
        }
        Verdict::Unknown { .. } => {}
    }
    let ordered = located.partial_order.iter_mut().map(|(call, _)| call);
    for call in ordered.chain(located.excerpt.iter_mut().flatten()).chain(&mut located.subject) {
        *call = operations[sources[*call]].index;
    }
    Ok(located)
}

impl From<Verdict> for crate::Verdict {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Linearizable { witness } => {
                let operations = witness.orders.iter().map(|order| order.judged).sum();
                Self::Valid { operations, partitions: witness.orders.len() }
            }
            Verdict::Violation { explanation, .. } => Self::Invalid { explanation },
            Verdict::Unknown { why } => Self::Unknown { why },
        }
    }
}
