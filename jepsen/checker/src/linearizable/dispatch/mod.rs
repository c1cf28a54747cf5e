//! Chooses an algorithm for each object, and combines the results into a verdict.
//!
//! The log order is tried on all objects first. The remaining objects are then checked in
//! [`rounds`], so that one hard object cannot exhaust the budget before an easy violation is found.
//! After a violation, [`earliest`] looks for an earlier one.

mod earliest;
mod rounds;

use std::collections::BTreeMap;

use super::dead_end::DeadEnd;
use super::erased::{CallMeta, CallSpan, ErasedHistory, TypedHistory};
use super::explanation::{Context, Explainer};
use super::object::{Contradiction, NEVER, Piece};
use super::partition::{self, Partitions};
use super::register_op::RegisterOp;
use super::{
    LocatedVerdict, Method, Order, Progress, Verdict, failure_point, false_refusal, general,
    key_value, log_order, register, shrink, ties,
};
use crate::budget::{Budget, Exhausted};
use crate::call::Call;
use crate::model::Model;

/// Checks whether a history is linearizable with respect to `model`.
///
/// Timestamps are interpreted as nanoseconds. The verdict is unknown if the history is empty or the
/// check exceeds `budget`.
#[doc(alias = "linearizability", alias = "knossos", alias = "porcupine")]
pub fn check<M: Model>(
    calls: &[Call<M::Input, M::Output>],
    model: &M,
    budget: &mut Budget,
) -> Verdict {
    check_in(calls, model, &Context::default(), budget)
}

/// Like [`check`], but uses the clock, node names and faults in `context` for explanations.
pub fn check_in<M: Model>(
    calls: &[Call<M::Input, M::Output>],
    model: &M,
    context: &Context<'_>,
    budget: &mut Budget,
) -> Verdict {
    check_and_locate(calls, model, context, budget, &Progress::default()).verdict
}

pub(super) fn check_and_locate<M: Model>(
    calls: &[Call<M::Input, M::Output>],
    model: &M,
    context: &Context<'_>,
    budget: &mut Budget,
    progress: &Progress,
) -> LocatedVerdict {
    match TypedHistory::new(calls, model) {
        Ok((typed, partitions)) => {
            HistoryChecker { history: &typed, context, partitions, progress }.check(budget)
        }
        Err(why) => Verdict::Unknown { why }.into(),
    }
}

/// Checks a partitioned history, independently of the model's types.
struct HistoryChecker<'a> {
    history: &'a dyn ErasedHistory,
    context: &'a Context<'a>,
    partitions: Partitions,
    progress: &'a Progress,
}

/// The result for one object. Calls are identified by their index in the object.
enum ObjectResult {
    Order(Vec<u32>, Method),
    Violation(Proof, Method),
}

/// The reason why an object is not linearizable. Shrinking the result of a search is expensive, so
/// it is deferred until we know which violation to report.
enum Proof {
    Counterexample(Counterexample),
    /// A search refuted the register operations up to time `until`.
    RegisterSearch {
        until: u64,
    },
    /// A search refuted the calls of a general model up to time `until`.
    ModelSearch {
        until: u64,
    },
}

/// A counterexample, with the algorithm's explanation if it supplied one.
struct Counterexample {
    calls: Vec<u32>,
    argument: Vec<Piece>,
}

impl ObjectResult {
    fn contradiction(counterexample: Vec<u32>, method: Method) -> Self {
        let found = Counterexample { calls: counterexample, argument: Vec::new() };
        Self::Violation(Proof::Counterexample(found), method)
    }

    fn from_model(result: general::ModelResult, method: Method) -> Self {
        let proof = match result {
            general::ModelResult::Order(order) => return Self::Order(order, method),
            general::ModelResult::Contradiction(Contradiction { calls, argument }) => {
                Proof::Counterexample(Counterexample { calls, argument })
            }
            general::ModelResult::Refuted { until } => Proof::ModelSearch { until },
        };
        Self::Violation(proof, method)
    }
}

/// The calls of one object.
struct Subhistory {
    calls: Vec<CallSpan>,
    /// Maps each tied call to its predecessor in the same process.
    tie_predecessors: BTreeMap<u32, u32>,
}

impl HistoryChecker<'_> {
    fn check(&self, budget: &mut Budget) -> LocatedVerdict {
        let objects: Vec<usize> = self.partitions.objects().collect();
        if objects.is_empty() {
            let why = "the history has no operations to check".to_owned();
            return Verdict::Unknown { why }.into();
        }

        self.progress.on_start(objects.len());
        let mut found: Vec<Option<Order>> = vec![None; self.partitions.object_count()];
        let mut pending = Vec::new();
        for object in objects {
            match self.check_log_order(object, budget) {
                Some(order) => {
                    found[object] = Some(self.to_history_order(object, order, Method::LogOrder));
                    self.progress.on_valid_object();
                }
                None => pending.push(object),
            }
        }

        self.search_in_rounds(pending, found, budget)
    }

    /// Returns the object's log order if it is a valid linearization.
    fn check_log_order(&self, object: usize, budget: &Budget) -> Option<Vec<u32>> {
        if !self.partitions.has_log_indexes {
            return None;
        }
        let subhistory = self.subhistory(object);
        log_order::decide(self.history, &subhistory.calls, &subhistory.tie_predecessors, budget)
    }

    /// Checks an object with the model's own algorithm if it applies, and otherwise with the
    /// register algorithms or the general searches.
    fn check_object(
        &self,
        subhistory: &Subhistory,
        budget: &mut Budget,
    ) -> Result<ObjectResult, Exhausted> {
        if let Some(result) = general::run_model_algorithm(
            self.history,
            &subhistory.calls,
            &subhistory.tie_predecessors,
            budget,
        )? {
            return Ok(ObjectResult::from_model(result, Method::Procedure));
        }

        if let Some(ops) = &self.ranked_register_ops(subhistory) {
            let initial = self.history.initial_value().bits();
            let (result, method) =
                register::decide(ops, initial, &subhistory.tie_predecessors, budget)?;
            match result {
                register::RegisterResult::Order(order) => {
                    return Ok(ObjectResult::Order(order, method));
                }
                register::RegisterResult::Contradiction(counterexample) => {
                    let from_zones = method == Method::Zones;
                    let counterexample = if from_zones {
                        shrink::zone_counterexample(ops, initial, counterexample)
                    } else {
                        counterexample
                    };
                    return Ok(ObjectResult::contradiction(counterexample, method));
                }
                register::RegisterResult::Refuted { until } => {
                    return Ok(ObjectResult::Violation(Proof::RegisterSearch { until }, method));
                }
            }
        }

        if let Some((counterexample, method)) =
            key_value::find_value_violation(self.history, &subhistory.calls)
        {
            return Ok(ObjectResult::contradiction(counterexample, method));
        }

        if let Some(found) = false_refusal::find(self.history, &subhistory.calls) {
            let result = general::ModelResult::Contradiction(found);
            return Ok(ObjectResult::from_model(result, Method::Obvious));
        }

        let (result, method) =
            general::search(self.history, &subhistory.calls, &subhistory.tie_predecessors, budget)?;
        Ok(ObjectResult::from_model(result, method))
    }

    /// Reduces a proof to a small counterexample.
    fn minimize(&self, proof: Proof, subhistory: &Subhistory, budget: &Budget) -> Counterexample {
        let Subhistory { calls, tie_predecessors } = subhistory;
        let budget = &mut budget.for_explanation();
        let calls = match proof {
            Proof::Counterexample(found) => return found,
            Proof::RegisterSearch { until } => {
                let ops = self.ranked_register_ops(subhistory).unwrap_or_default();
                let initial = self.history.initial_value().bits();
                shrink::register_history(&ops, initial, tie_predecessors, until, budget)
            }
            Proof::ModelSearch { until } => {
                key_value::select_culprits(self.history, calls, tie_predecessors, until, budget)
                    .unwrap_or_else(|| {
                        shrink::model_history(self.history, calls, tie_predecessors, until, budget)
                    })
            }
        };
        Counterexample { calls, argument: Vec::new() }
    }

    /// Returns an object's calls. If there are ties, timestamps are replaced with ranks.
    fn subhistory(&self, object: usize) -> Subhistory {
        let call_indexes = self.partitions.calls_of(object);
        let mut calls: Vec<CallSpan> = call_indexes
            .iter()
            .map(|call| {
                let CallMeta { invoked, returned, .. } = self.history.meta(*call);
                CallSpan { call: *call, invoked, returned: returned.unwrap_or(NEVER) }
            })
            .collect();
        let mut tie_predecessors = BTreeMap::new();
        if self.partitions.has_ties(object) {
            let ranks = ties::rank(&partition::times(self.history, call_indexes));
            for (call, span) in calls.iter_mut().zip(&ranks.spans) {
                (call.invoked, call.returned) = *span;
            }
            tie_predecessors = ranks.tie_predecessors;
        }
        Subhistory { calls, tie_predecessors }
    }

    /// Converts ranked calls into register operations, if the model's state is a single value.
    fn ranked_register_ops(&self, subhistory: &Subhistory) -> Option<Vec<RegisterOp>> {
        subhistory
            .calls
            .iter()
            .map(|span| {
                let effect = self.history.effect(span.call)?;
                let returned = span.is_completed().then_some(span.returned);
                Some(RegisterOp::new(effect, span.invoked, returned).unwrap_or(RegisterOp::NO_OP))
            })
            .collect()
    }

    fn to_history_order(&self, object: usize, order: Vec<u32>, method: Method) -> Order {
        let call_indexes = self.partitions.calls_of(object);
        let calls = order.into_iter().map(|index| call_indexes[index as usize]).collect();
        Order { calls, judged: call_indexes.len(), method }
    }

    fn explain_violation(
        &self,
        object: usize,
        found: &Counterexample,
        dead_end: Option<DeadEnd>,
        method: Method,
        budget: &Budget,
    ) -> LocatedVerdict {
        let Counterexample { calls: counterexample, argument } = found;
        let call_indexes = self.partitions.calls_of(object);
        let failure_point = &|| {
            let Subhistory { calls, tie_predecessors } = self.subhistory(object);
            failure_point::find(self.history, &calls, &tie_predecessors, &budget.for_explanation())
        };
        let Self { history, context, .. } = *self;
        let explainer = Explainer {
            history,
            context,
            object_calls: call_indexes,
            counterexample,
            argument,
            failure_point,
            dead_end,
        };
        let key = self.history.format_key(object);
        explainer.explain(key, method)
    }
}
