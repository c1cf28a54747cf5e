//! Finds the earliest violation in a history that is known to be invalid.
//!
//! The algorithms stop at any violation, but later ones are often consequences of the first, and
//! send the user to the wrong part of the logs. The earliest violation is the one in the shortest
//! invalid *prefix*, across all objects. The prefix at time `t` has the calls invoked by then, and
//! treats those still in flight as crashed. Every prefix of a linearizable history is linearizable,
//! so binary search applies.
//!
//! The search is limited in steps, which keeps it deterministic, and by the time allowed for
//! explanations. At either limit, it returns the earliest violation found so far.

use super::{Counterexample, HistoryChecker, ObjectResult, Proof, Subhistory};
use crate::budget::Budget;
use crate::linearizable::dead_end::{DeadEnd, RefutedObject};
use crate::linearizable::erased::CallSpan;
use crate::linearizable::machine::{collect_map, to_u32};
use crate::linearizable::object::{Contradiction, NEVER, Piece};
use crate::linearizable::{Anomaly, LocatedVerdict, Method, general};
use crate::time_format::format_time;

/// The step limit for checking one prefix is this base plus an allowance per call.
const BASE_STEPS: u64 = 500_000;
const STEPS_PER_CALL: u64 = 200;
/// The step limit for the whole search, as a multiple of the limit for one check of all calls.
const TOTAL_STEPS_FACTOR: u64 = 4;

fn step_limit(calls: usize) -> u64 {
    BASE_STEPS + STEPS_PER_CALL * calls as u64
}

/// The calls of one object up to some time.
struct Prefix {
    subhistory: Subhistory,
    /// The index of each call in the object.
    indexes: Vec<u32>,
    time: u64,
}

/// A violation in a prefix. The proof identifies calls by their index in the prefix.
struct PrefixViolation {
    object: usize,
    prefix: Prefix,
    proof: Proof,
    method: Method,
}

struct EarliestSearch<'a> {
    checker: &'a HistoryChecker<'a>,
    /// The time at which the earliest known violation ends.
    end: u64,
    found: Option<PrefixViolation>,
    steps_left: u64,
    budget: Budget,
}

impl HistoryChecker<'_> {
    /// Explains the earliest violation, given a `proof` that `object` is invalid. `unverified`
    /// lists the objects that are not known to be valid.
    #[cold]
    pub(super) fn explain_earliest(
        &self,
        object: usize,
        proof: Proof,
        method: Method,
        mut unverified: Vec<usize>,
        budget: &Budget,
    ) -> LocatedVerdict {
        self.progress.on_violation();
        let whole = self.subhistory(object);
        let mut search = EarliestSearch {
            checker: self,
            end: self.end_time(&proof, &whole),
            found: None,
            steps_left: TOTAL_STEPS_FACTOR * step_limit(self.partitions.calls.len()),
            budget: budget.for_explanation(),
        };
        search.bisect(object, &whole);

        unverified.retain(|other| *other != object);
        unverified.sort_by_key(|other| self.partitions.calls_of(*other).len());
        for other in unverified {
            if search.is_exhausted() {
                break;
            }
            if self.check_log_order(other, budget).is_none() {
                search.bisect(other, &self.subhistory(other));
            }
        }

        if let Some(mut earlier) = search.found {
            self.recheck_unwritten(&mut earlier, budget);
            let dead_end = self.find_dead_end(earlier.object, &earlier.proof, budget);
            let found = self.minimize(earlier.proof, &earlier.prefix.subhistory, budget);
            let found = self.to_object_counterexample(found, &earlier.prefix);
            // If both describe one violation, prefer the argument that saw the whole history.
            let is_covered = matches!(&proof, Proof::Counterexample(known)
                if earlier.object == object && known.explains(&found));
            if !is_covered {
                return self.explain_violation(
                    earlier.object,
                    &found,
                    dead_end,
                    earlier.method,
                    budget,
                );
            }
        }
        let dead_end = self.find_dead_end(object, &proof, budget);
        let found = self.minimize(proof, &whole, budget);
        self.explain_violation(object, &found, dead_end, method, budget)
    }

    /// Locates a violation that a search found. Registers and keys have better explanations.
    fn find_dead_end(&self, object: usize, proof: &Proof, budget: &Budget) -> Option<DeadEnd> {
        let Proof::ModelSearch { until } = *proof else { return None };
        let Subhistory { calls, tie_predecessors } = &self.subhistory(object);
        if self.history.value_access(calls.first()?.call).is_some() {
            return None;
        }
        let steps = TOTAL_STEPS_FACTOR * step_limit(calls.len());
        let budget = &mut budget.for_explanation().steps(steps);
        RefutedObject { history: self.history, calls, tie_predecessors }.dead_end(until, budget)
    }

    /// Corrects a model's claim that a value was never written, which it made without seeing the
    /// updates after the prefix.
    fn recheck_unwritten(&self, violation: &mut PrefixViolation, budget: &Budget) {
        let Proof::Counterexample(found) = &mut violation.proof else { return };
        if found.argument.first() != Some(&Anomaly::UnwrittenValue.heading()) {
            return;
        }

        let Prefix { subhistory, indexes, time } = &mut violation.prefix;
        for (index, span) in (0_u32..).zip(self.subhistory(violation.object).calls) {
            if self.history.meta(span.call).invoked > *time && !self.history.is_read(span.call) {
                subhistory.calls.push(CallSpan { returned: NEVER, ..span });
                indexes.push(index);
            }
        }

        let Subhistory { calls, tie_predecessors } = subhistory;
        match general::run_model_algorithm(self.history, calls, tie_predecessors, budget) {
            Ok(Some(general::ModelResult::Contradiction(Contradiction { calls, argument }))) => {
                *found = Counterexample { calls, argument };
            }
            // The facts still hold, but the name of the anomaly may not.
            _ => drop(found.argument.remove(0)),
        }
    }

    /// Returns the last return time, on the history's clock, that `proof` depends on.
    fn end_time(&self, proof: &Proof, subhistory: &Subhistory) -> u64 {
        let spans = &subhistory.calls;
        let returned_by = |until: u64| spans.iter().filter(|s| s.returned <= until).collect();
        let needed: Vec<&CallSpan> = match proof {
            Proof::Counterexample(found) => {
                found.calls.iter().map(|index| &spans[*index as usize]).collect()
            }
            // The timestamps of register operations are shifted up by one.
            Proof::RegisterSearch { until } => returned_by(until.saturating_sub(1)),
            Proof::ModelSearch { until } => returned_by(*until),
        };
        let completed = needed.into_iter().filter(|span| span.is_completed());
        completed.filter_map(|span| self.history.meta(span.call).returned).max().unwrap_or(NEVER)
    }

    fn prefix(&self, whole: &Subhistory, time: u64) -> Prefix {
        let mut calls = Vec::with_capacity(whole.calls.len());
        let mut indexes = Vec::with_capacity(whole.calls.len());
        for (index, span) in (0_u32..).zip(&whole.calls) {
            // A span may hold ranks instead of timestamps.
            let call = self.history.meta(span.call);
            if call.invoked > time {
                break;
            }
            if call.returned.is_some_and(|returned| returned <= time) {
                calls.push(*span);
            } else if self.history.is_read(span.call) {
                continue;
            } else {
                calls.push(CallSpan { returned: NEVER, ..*span });
            }
            indexes.push(index);
        }
        let position = |index: &u32| indexes.binary_search(index).ok().map(to_u32);
        let ties = whole.tie_predecessors.iter();
        let ties = ties.filter_map(|(second, first)| Some((position(second)?, position(first)?)));
        let tie_predecessors = collect_map(ties);
        Prefix { subhistory: Subhistory { calls, tie_predecessors }, indexes, time }
    }

    /// Renumbers a counterexample of `prefix`, so that it refers to the object's calls.
    fn to_object_counterexample(
        &self,
        mut found: Counterexample,
        prefix: &Prefix,
    ) -> Counterexample {
        let renumber = |index: &mut u32| *index = prefix.indexes[*index as usize];
        found.calls.iter_mut().for_each(renumber);
        for piece in &mut found.argument {
            match piece {
                Piece::Text(_) => {}
                Piece::Subject(call) | Piece::Noun(call) => renumber(call),
                Piece::Gap(first, second) => [first, second].into_iter().for_each(renumber),
            }
        }
        // A claim such as "no process enqueued it" may not hold for the rest of the history.
        if !found.argument.is_empty() {
            let time = format_time(self.context.clock, prefix.time);
            found.argument.push(format!(" (as of {time})").into());
        }
        found
    }
}

impl Counterexample {
    /// Whether this counterexample has an argument, and includes every call of `other`.
    fn explains(&self, other: &Self) -> bool {
        let mut calls = self.calls.clone();
        calls.sort_unstable();
        !self.argument.is_empty()
            && other.calls.iter().all(|call| calls.binary_search(call).is_ok())
    }
}

impl EarliestSearch<'_> {
    fn is_exhausted(&self) -> bool {
        self.steps_left == 0 || self.budget.check_deadline().is_err()
    }

    /// Looks for the object's shortest invalid prefix that ends before the earliest known violation.
    fn bisect(&mut self, object: usize, whole: &Subhistory) {
        let checker = self.checker;
        // Only a return can make a prefix invalid. These are the returns that are still in doubt.
        let returns = whole.calls.iter().filter_map(|s| checker.history.meta(s.call).returned);
        let mut times: Vec<u64> = returns.filter(|time| *time < self.end).collect();

        // The known violation is usually the earliest, which one check of the longest prefix proves.
        let mut try_longest = true;
        while !times.is_empty() && !self.is_exhausted() {
            let rank = if try_longest { times.len() - 1 } else { times.len() / 2 };
            let time = *times.select_nth_unstable(rank).1;
            let prefix = checker.prefix(whole, time);
            let size = prefix.indexes.len();
            let mut budget = self.budget.steps(step_limit(size).min(self.steps_left));
            let result = checker.check_object(&prefix.subhistory, &mut budget);
            // The fast algorithms count no steps, so charge for the prefix itself too.
            self.steps_left = self.steps_left.saturating_sub(budget.steps_taken() + size as u64);

            try_longest = !try_longest && matches!(result, Ok(ObjectResult::Violation(..)));
            match result {
                Ok(ObjectResult::Order(..)) => times.retain(|other| *other > time),
                Ok(ObjectResult::Violation(proof, method)) => {
                    self.end = checker.end_time(&proof, &prefix.subhistory).min(time);
                    self.found = Some(PrefixViolation { object, prefix, proof, method });
                    times.retain(|other| *other < self.end);
                }
                // A shorter prefix may still be easy to check.
                Err(_) => times.retain(|other| *other < time),
            }
        }
    }
}
