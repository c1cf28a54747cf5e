//! Checks one object against an arbitrary model, whose states are opaque.
//!
//! The model's own algorithm ([`Model::decide`](crate::model::Model::decide)) is tried first. If it
//! does not apply, two general searches [`race`]. Every linearization is verified by replay.

use std::collections::BTreeMap;
use std::time::Duration;

use super::erased::{CallSpan, ErasedHistory};
use super::frontier::SearchResult;
use super::machine::{Machine, TimedCall};
use super::object::{Contradiction, Decision};
use super::{Method, expiry, key_value, race, tie_refinement, verify};
use crate::budget::{Budget, Exhausted};

/// The result for a general model. Calls are identified by their index in the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ModelResult {
    /// A valid linearization.
    Order(Vec<u32>),
    /// A counterexample from the model's own algorithm.
    Contradiction(Contradiction),
    /// The calls invoked at or before time `until` cannot be linearized.
    Refuted { until: u64 },
}

/// Runs the model's own algorithm. Returns `None` if it does not apply or is inconclusive, and
/// fails if the deadline passes while its result is verified.
pub(super) fn run_model_algorithm(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Result<Option<ModelResult>, Exhausted> {
    let decision = if tie_predecessors.is_empty() {
        history.decide(calls)
    } else {
        tie_refinement::decide(history, calls, tie_predecessors, budget)
    };
    let Some(decision) = decision else { return Ok(None) };
    match decision {
        Decision::Contradiction(contradiction) => {
            Ok(Some(ModelResult::Contradiction(contradiction)))
        }
        Decision::Order(order) => {
            let is_valid = verify::model_order(&order, history, calls, tie_predecessors, budget)?;
            debug_assert!(
                is_valid,
                "{} returned an invalid linearization: {order:?}",
                history.name()
            );
            Ok(is_valid.then_some(ModelResult::Order(order)))
        }
    }
}

/// Runs the general searches. `tie_predecessors` maps each tied call to its predecessor in the same
/// process.
pub(super) fn search(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    tie_predecessors: &BTreeMap<u32, u32>,
    budget: &mut Budget,
) -> Result<(ModelResult, Method), Exhausted> {
    // A search has taken these steps already, so its result is worth verifying even at the deadline.
    let unlimited = &Budget::new(Duration::MAX, 0);
    let is_valid = |order: &[u32]| {
        verify::model_order(order, history, calls, tie_predecessors, unlimited) == Ok(true)
    };
    let (outcome, method) = with_machines(history, calls, |dfs, bfs, timed| {
        race::run(dfs, bfs, timed, tie_predecessors, &is_valid, budget)
    })?;
    Ok(match outcome {
        SearchResult::Order(order) => (ModelResult::Order(order), method),
        SearchResult::Refuted { until } => (ModelResult::Refuted { until }, method),
        SearchResult::Unfinished | SearchResult::OverCapacity => return Err(Exhausted::Room),
    })
}

/// Passes `run` a machine for each of the two searches, and the calls to search. The shortcuts for
/// a key are applied, none of which changes the verdict.
pub(super) fn with_machines<T>(
    history: &dyn ErasedHistory,
    calls: &[CallSpan],
    run: impl FnOnce(Machine<'_>, Machine<'_>, &[TimedCall]) -> T,
) -> T {
    let distinctions = key_value::distinctions(history, calls);
    let distinctions = distinctions.as_ref();
    let merged = distinctions.map(|known| key_value::merge_unobserved_puts(history, calls, known));
    let searched = merged.as_deref().unwrap_or(calls);
    let (mut dfs, classes) = history.state_space(searched, distinctions);
    let (mut bfs, _) = history.state_space(searched, distinctions);

    let dfs = Machine::for_model(classes.effects.clone(), &mut *dfs);
    let expiries = expiry::by_class(history, calls, &classes.calls);
    let bfs = Machine::for_model(classes.effects, &mut *bfs).with_expiries(expiries);
    run(dfs, bfs, &classes.calls)
}
