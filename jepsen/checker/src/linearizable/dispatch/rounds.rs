//! Shares one budget among the objects of a history.
//!
//! Each round gives every undecided object a limited number of steps, and the limit grows from one
//! round to the next. An easy violation is therefore found early, however hard the other objects
//! are. The limits count steps rather than time, so the result is deterministic unless the check
//! times out.
//!
//! A search starts afresh in each round, so only one object uses memory at a time. Because the
//! limits grow geometrically, the repeated work is a small multiple of the last round's.

use super::{HistoryChecker, ObjectResult};
use crate::budget::{Budget, Exhausted};
use crate::collection::sort_by_u64_key;
use crate::linearizable::{LocatedVerdict, Order, Verdict, Witness};
use crate::plural::counted;

/// An object's step limit in the first round is this base plus an allowance per call.
const BASE_STEPS: u64 = 100_000;
const STEPS_PER_CALL: u64 = 256;
/// The factor by which the step limit grows after each round.
const ROUND_GROWTH: u64 = 4;

/// The maximum number of undecided objects that a verdict names for each limit.
const NAMED_MAX: usize = 5;

impl HistoryChecker<'_> {
    /// Searches the `pending` objects, and returns the verdict for the whole history. `found` has
    /// the linearizations of the other objects.
    pub(super) fn search_in_rounds(
        &self,
        mut pending: Vec<usize>,
        mut found: Vec<Option<Order>>,
        budget: &mut Budget,
    ) -> LocatedVerdict {
        let size = |object: usize| self.partitions.calls_of(object).len() as u64;
        sort_by_u64_key(&mut pending, |object| size(*object));
        let mut undecided = Vec::new();
        // How far the searches of each object got, in any round.
        let mut stuck_at = vec![None; found.len()];
        let mut scale = 1_u64;

        while let Some(&last) = pending.last() {
            for object in std::mem::take(&mut pending) {
                // An object that has no other to wait for needs no limit.
                let steps = if object == last && pending.is_empty() {
                    u64::MAX
                } else {
                    scale.saturating_mul(BASE_STEPS + STEPS_PER_CALL * size(object))
                };

                let result = budget
                    .run_for(steps, |budget| self.check_object(&self.subhistory(object), budget));
                stuck_at[object] = stuck_at[object].max(budget.take_stuck());
                match result {
                    None => pending.push(object),
                    Some(Err(limit)) => undecided.push((object, limit)),
                    Some(Ok(ObjectResult::Order(order, method))) => {
                        found[object] = Some(self.to_history_order(object, order, method));
                        self.progress.on_valid_object();
                    }
                    Some(Ok(ObjectResult::Violation(proof, method))) => {
                        let objects = self.partitions.objects();
                        let unverified = objects.filter(|other| found[*other].is_none()).collect();
                        return self.explain_earliest(object, proof, method, unverified, budget);
                    }
                }
            }
            scale = scale.saturating_mul(ROUND_GROWTH);
        }

        if !undecided.is_empty() {
            return self.explain_unknown(undecided, &stuck_at);
        }
        let witness = Witness { orders: found.into_iter().flatten().collect() };
        Verdict::Linearizable { witness }.into()
    }

    /// Names the `undecided` objects, grouped by the limit that stopped their search.
    fn explain_unknown(
        &self,
        mut undecided: Vec<(usize, Exhausted)>,
        stuck_at: &[Option<u64>],
    ) -> LocatedVerdict {
        sort_by_u64_key(&mut undecided, |(object, _)| *object as u64);
        let mut limits = Vec::new();
        for (_, limit) in &undecided {
            if !limits.contains(limit) {
                limits.push(*limit);
            }
        }

        let mut why = String::new();
        for limit in &limits {
            let mut stopped = undecided.iter().filter(|(_, other)| other == limit);
            let named = stopped.by_ref().take(NAMED_MAX);
            let named: Vec<String> = named.map(|(object, _)| self.describe(*object)).collect();
            why += &format!("{limit} {}", named.join(", "));
            match stopped.count() {
                0 => why += "; ",
                more => why += &format!(", and at {}; ", counted(more, "more key")),
            }
        }

        let first_call = self.partitions.calls.first();
        why += match first_call.and_then(|call| self.history.effect(*call)) {
            Some(_) => {
                "try fewer clients, fewer operations per key, a finer clock, or unique values"
            }
            None => "try fewer clients, fewer operations per key, or a finer clock",
        };

        let stuck = undecided.iter().find_map(|(object, _)| {
            Some((*object, self.call_returning_at(*object, stuck_at[*object]?)?))
        });
        if let Some((object, call)) = stuck {
            let key = self.history.format_key(object);
            let key = key.map_or(String::new(), |key| format!(" of key {key}"));
            let call = self.context.format_clause(self.history, call);
            why += &format!("; the search{key} is stuck where {call}");
        }
        let subject = stuck.map(|(_, call)| call as usize);
        LocatedVerdict { subject, limits, ..Verdict::Unknown { why }.into() }
    }

    /// Returns the last call of `object` that returns at `time`, on the clock of its search.
    fn call_returning_at(&self, object: usize, time: u64) -> Option<u32> {
        let calls = self.subhistory(object).calls;
        // The timestamps of register operations are shifted up by one.
        let shift = u64::from(self.history.effect(calls.first()?.call).is_some());
        let span =
            calls.iter().rfind(|span| span.is_completed() && span.returned + shift == time)?;
        Some(span.call)
    }

    /// Describes an undecided object: "at key 7 (900 operations, 41 with an unknown outcome)".
    fn describe(&self, object: usize) -> String {
        let key = self.history.format_key(object);
        let key = key.map_or(String::new(), |key| format!("at key {key} "));
        let calls = self.partitions.calls_of(object);
        let size = counted(calls.len(), "operation");
        match calls.iter().filter(|call| self.history.meta(**call).returned.is_none()).count() {
            0 => format!("{key}({size})"),
            crashed => format!("{key}({size}, {crashed} with an unknown outcome)"),
        }
    }
}
