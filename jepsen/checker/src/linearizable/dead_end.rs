//! Finds the call that no order gets past, and a longest valid order that leads to it.
//!
//! If every result depends on all earlier calls, as in a log, no small counterexample exists. What
//! the user needs is the place at which the history stops making sense.
//!
//! The order comes from one more search, in which the calls in flight at that place are optional,
//! but keep their results. Unlike [`super::failure_point`], it need not visit every state.

use std::collections::BTreeMap;

use super::erased::{CallSpan, ErasedHistory};
use super::frontier::SearchResult;
use super::machine::{NO_ID, collect_map, to_u32};
use super::object::NEVER;
use super::{general, race};
use crate::budget::Budget;

/// States can be large, so only those after this many last steps are formatted.
const FORMATTED_STATES_MAX: usize = 100;

/// The first call that cannot be linearized. Calls are identified by their index in the object.
#[derive(Debug, Default)]
pub(super) struct DeadEnd {
    pub(super) call: u32,
    /// A valid order of all calls that returned earlier, and of the calls in flight that fit after
    /// them. The last steps have their resulting state. Empty if the budget ran out.
    pub(super) order: Vec<(u32, String)>,
    /// The state after `order`, and the model's reason for rejecting the call in it.
    pub(super) rejection: Option<(String, String)>,
}

/// The calls of an object that a search has refuted.
pub(super) struct RefutedObject<'a> {
    pub(super) history: &'a dyn ErasedHistory,
    pub(super) calls: &'a [CallSpan],
    pub(super) tie_predecessors: &'a BTreeMap<u32, u32>,
}

impl RefutedObject<'_> {
    /// Finds the dead end, given that no order gets past the time `until`.
    pub(super) fn dead_end(&self, mut until: u64, budget: &mut Budget) -> Option<DeadEnd> {
        let mut returns: Vec<(u64, u32)> =
            self.calls.iter().map(|span| span.returned).zip(0..).collect();
        returns.sort_unstable();

        // Several calls may return at that time. Step back until the earlier ones have an order.
        for (returned, call) in returns.into_iter().rev() {
            if returned > until {
                continue;
            }
            match self.search_before(call, budget) {
                SearchResult::Order(order) => return self.replay(order, call),
                SearchResult::Refuted { until: earlier } => until = earlier,
                SearchResult::Unfinished | SearchResult::OverCapacity => {
                    return Some(DeadEnd { call, ..DeadEnd::default() });
                }
            }
        }
        None
    }

    /// Searches for an order that includes every call that returns before `stuck`.
    fn search_before(&self, stuck: u32, budget: &mut Budget) -> SearchResult {
        let Self { history, calls, tie_predecessors } = *self;
        let end = calls[stuck as usize].returned;
        let is_required = |index: u32| (calls[index as usize].returned, index) < (end, stuck);
        let (kept, spans): (Vec<u32>, Vec<CallSpan>) = (0..)
            .zip(calls.iter().copied())
            .filter(|(index, span)| *index != stuck && span.invoked <= end)
            .filter(|(index, span)| is_required(*index) || !history.is_read(span.call))
            .unzip();
        let position = |index: &u32| kept.binary_search(index).ok().map(to_u32);
        let ties = tie_predecessors.iter().filter(|(_, first)| is_required(**first));
        let ties = collect_map(
            ties.filter_map(|(second, first)| Some((position(second)?, position(first)?))),
        );

        let result = general::with_machines(history, &spans, |dfs, bfs, timed| {
            let mut timed = timed.to_vec();
            for (call, index) in timed.iter_mut().zip(&kept) {
                if !is_required(*index) {
                    call.returned = NEVER;
                }
            }
            // `replay` verifies the order.
            race::run(dfs, bfs, &timed, &ties, &|_| true, budget)
        });
        match result {
            Ok((SearchResult::Order(order), _)) => {
                SearchResult::Order(order.into_iter().map(|index| kept[index as usize]).collect())
            }
            Ok((result, _)) => result,
            Err(_) => SearchResult::Unfinished,
        }
    }

    /// Replays and extends `order`. Returns `None` unless it is valid, and `stuck` cannot follow it.
    fn replay(&self, order: Vec<u32>, stuck: u32) -> Option<DeadEnd> {
        let (mut states, classified) = self.history.state_space(self.calls, None);
        let class = |call: u32| classified.calls[call as usize].class;
        let mut is_linearized = vec![false; self.calls.len()];
        let mut steps = Vec::new();
        let mut state = 0;
        let mut try_append = |call: u32| {
            let predecessor = self.tie_predecessors.get(&call);
            if is_linearized[call as usize]
                || predecessor.is_some_and(|first| !is_linearized[*first as usize])
            {
                return false;
            }
            let next = states.step(state, class(call));
            if next != NO_ID {
                state = next;
                is_linearized[call as usize] = true;
                steps.push((call, state));
            }
            next != NO_ID
        };

        if !order.into_iter().all(&mut try_append) {
            return None;
        }
        let end = self.calls[stuck as usize].returned;
        let in_flight = (0..).zip(self.calls).filter(|(_, span)| {
            span.is_completed() && (span.invoked..=span.returned).contains(&end)
        });
        while in_flight.clone().any(|(call, _)| try_append(call)) {}
        if is_linearized[stuck as usize] {
            return None;
        }

        let mut order: Vec<_> = steps.iter().map(|(call, _)| (*call, String::new())).collect();
        for ((_, text), (_, state)) in order.iter_mut().zip(steps).rev().take(FORMATTED_STATES_MAX)
        {
            *text = states.format_state(state);
        }
        let reason = states.rejection_reason(state, class(stuck));
        let rejection = reason.map(|reason| (states.format_state(state), reason));
        Some(DeadEnd { call: stuck, order, rejection })
    }
}
