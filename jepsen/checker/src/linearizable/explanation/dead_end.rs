//! Shows the call that no order gets past, the calls that overlap it, and the order before it.

use super::{Explainer, IndexedCall, LISTED_MAX, Reasoning};
use crate::abbreviate::{PHRASE_CHARS_MAX, VALUE_CHARS_MAX, abbreviate};
use crate::linearizable::dead_end::DeadEnd;
use crate::linearizable::{LocatedVerdict, Verdict};
use crate::plural::counted;

/// The number of steps listed from the end of the order.
const LISTED_STEPS_MAX: usize = 5;

impl Explainer<'_> {
    /// Names the call that no order gets past, without the states that are reachable there.
    pub(super) fn explain_dead_end(&self) -> Option<Reasoning> {
        let stuck = self.call_at(self.dead_end.as_ref()?.call);
        let claim = self.format_clause(stuck);
        let sentence =
            format!("{claim}, but no order of the operations up to then explains that result");
        Some(Reasoning { anomaly: None, sentence, subject: Some(stuck), mentioned: vec![stuck] })
    }

    /// Adds the dead end to a violation, if both are about the same call.
    pub(super) fn show_dead_end(&self, located: &mut LocatedVerdict) {
        let Some(DeadEnd { call, order, rejection }) = &self.dead_end else { return };
        let Verdict::Violation { explanation, .. } = &mut located.verdict else { return };
        let stuck = self.call_at(*call);
        if located.subject != Some(stuck.history_index as usize) {
            return;
        }

        if let Some((state, reason)) = rejection {
            let state = abbreviate(state.clone(), VALUE_CHARS_MAX);
            let reason = abbreviate(reason.clone(), PHRASE_CHARS_MAX);
            explanation.sentence += &format!("; in the state {state}, the model says \"{reason}\"");
        }

        let lines = &mut explanation.operations;
        // Shrinking may have failed, or kept a later violation.
        if explanation.culprits.len() > LISTED_MAX
            || !explanation.culprits.contains(&(stuck.history_index as usize))
        {
            let (excerpt, omitted) = self.excerpt_around(stuck);
            *lines = excerpt.iter().map(|call| self.format_with_faults(*call)).collect();
            if omitted > 0 {
                lines.push(format!("and {}", counted(omitted, "more concurrent operation")));
            }
            located.excerpt =
                Some(excerpt.iter().map(|call| call.history_index as usize).collect());
        }

        if !order.is_empty() {
            lines
                .push("the longest valid order ends with (`=>` shows the resulting state):".into());
        }
        for (number, (call, state)) in (1..).zip(order) {
            let call = self.call_at(*call);
            located.partial_order.push((call.history_index as usize, state.clone()));
            if number + LISTED_STEPS_MAX > order.len() {
                let state = abbreviate(state.clone(), PHRASE_CHARS_MAX);
                lines.push(format!("  {number}. {} => {state}", self.format_clause(call)));
            }
        }
    }

    /// Returns `stuck` and the nearest calls that overlap it, and how many others overlap it.
    fn excerpt_around(&self, stuck: IndexedCall) -> (Vec<IndexedCall>, usize) {
        let mut calls: Vec<IndexedCall> =
            self.calls().filter(|call| !call.precedes(&stuck) && !stuck.precedes(call)).collect();
        // Every earlier crashed call overlaps it, so completed calls come first.
        calls.sort_by_key(|other| {
            (other.call.returned.is_none(), other.history_index.abs_diff(stuck.history_index))
        });
        let omitted = calls.len().saturating_sub(LISTED_MAX);
        calls.truncate(LISTED_MAX);
        calls.sort_by_key(|other| (other.call.invoked, other.history_index));
        (calls, omitted)
    }
}
