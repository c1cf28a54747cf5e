//! Races the depth-first search against the frontier search, and returns the first result.
//!
//! The two have complementary strengths. Depth-first [search](super::wgl) usually finds a
//! linearization quickly, even with many crashed calls, but must backtrack through every branch to
//! refute one. The [`frontier`](super::frontier) refutes without backtracking, but carries every
//! viable configuration along. Lowe calls such a combination *competition parallel* ("Testing for
//! linearizability", Concurrency and Computation 29(4), 2017).
//!
//! Here the searches share one thread and one budget, and take turns that grow geometrically. The
//! race therefore costs a small multiple of the faster search, and its result is deterministic
//! unless it times out. If one search runs out of memory, the other continues alone.

use std::collections::BTreeMap;

use super::Method;
use super::frontier::{Frontier, SearchResult};
use super::machine::{Machine, TimedCall};
use super::wgl::DepthFirstSearch;
use crate::budget::{Budget, Exhausted};

/// The length of the first turn, in steps per call.
const STEPS_PER_CALL: u64 = 64;
/// The approximate cost of a depth-first step, in frontier steps.
const DFS_STEP_COST: u64 = 8;
/// The length of a turn, as a multiple of the steps that the search has already used.
const TURN_GROWTH: u64 = 4;

/// Runs both searches, each with its own machine, until one has a result. `tie_predecessors` maps
/// each tied call to its predecessor in the same process.
///
/// A search drops out if `is_valid` rejects its linearization. That is expected only from the
/// frontier search, when a crashed call has a tied predecessor. Any other case is a bug.
pub(super) fn run(
    dfs: Machine<'_>,
    bfs: Machine<'_>,
    calls: &[TimedCall],
    tie_predecessors: &BTreeMap<u32, u32>,
    is_valid: &dyn Fn(&[u32]) -> bool,
    budget: &mut Budget,
) -> Result<(SearchResult, Method), Exhausted> {
    // The frontier search ignores the tied predecessors of crashed calls.
    let has_crashed_tie =
        tie_predecessors.keys().any(|second| !calls[*second as usize].is_completed());
    let mut dfs = DepthFirstSearch::new(dfs, calls, tie_predecessors.clone());
    let mut bfs = Some(Frontier::new(bfs, calls, tie_predecessors));
    // All memory charged from here on belongs to the searches, and is released at the end.
    let bytes_before = budget.bytes_taken();

    let first_turn = STEPS_PER_CALL * (calls.len() as u64 + 1);
    // The steps used by the depth-first search, or `u64::MAX` once it has dropped out.
    let mut dfs_steps = 0;
    let result = loop {
        if dfs_steps == u64::MAX && bfs.is_none() {
            break Err(Exhausted::Room);
        }

        let frontier_steps = bfs.as_ref().map_or(u64::MAX, Frontier::steps_used);
        // The search that has used fewer steps runs next.
        let turn =
            frontier_steps.min(dfs_steps).saturating_mul(TURN_GROWTH).saturating_add(first_turn);
        let mut attempt = match &mut bfs {
            Some(frontier) if frontier_steps < dfs_steps => frontier.attempt(turn, budget),
            _ => dfs.attempt(turn / DFS_STEP_COST, budget),
        };
        let method = if frontier_steps < dfs_steps { Method::Frontier } else { Method::Search };

        let other_running =
            if frontier_steps < dfs_steps { dfs_steps < u64::MAX } else { bfs.is_some() };
        if matches!(attempt, Err(Exhausted::Memory(_))) && other_running {
            attempt = Ok(SearchResult::OverCapacity);
        }
        if let Ok(SearchResult::Order(order)) = &attempt
            && !is_valid(order)
        {
            debug_assert!(
                has_crashed_tie,
                "{method:?} returned an invalid linearization: {order:?}"
            );
            attempt = Ok(SearchResult::OverCapacity);
        }

        match (attempt, method) {
            (Ok(SearchResult::Unfinished), Method::Search) => {
                dfs_steps = dfs_steps.saturating_add(turn);
            }
            (Ok(SearchResult::Unfinished), _) => {}
            (Ok(SearchResult::OverCapacity), Method::Search) => {
                dfs.release_memory(budget);
                dfs_steps = u64::MAX;
            }
            (Ok(SearchResult::OverCapacity), _) => {
                if let Some(mut bfs) = bfs.take() {
                    bfs.release_memory(budget);
                }
            }
            (result, method) => break result.map(|outcome| (outcome, method)),
        }
    };

    if result.is_err() {
        budget.record_stuck(dfs.stuck_at());
    }
    budget.release(budget.bytes_taken().saturating_sub(bytes_before));
    result
}
