//! What a quick run exercised, and what it did not reach.

use std::{collections::BTreeMap, fmt, time::Duration};

use sixbells::{StateMachine, Time};

use super::START;
use crate::{
    checker::replay::debug_truncated, generator::OpResult, sim::random::outcome::is_refusal,
};

/// How many ticks may leave a past deadline in place. A `tick` may work off a backlog in steps.
const OVERDUE_TICKS_MAX: u32 = 50;

#[derive(Default)]
pub(crate) struct Coverage {
    pub(crate) calls: BTreeMap<String, u64>,
    pub(crate) ticks: usize,
    pub(crate) has_set_timer: bool,
    pub(super) hint_warnings: Vec<String>,
    /// The first result of each method whose calls were all refused.
    refusals: BTreeMap<String, String>,
    /// A deadline in the past, and how many consecutive ticks it has survived.
    overdue: (Time, u32),
    has_stuck_deadline: bool,
    /// The most cluster time that passed in one episode. No longer timer has fired.
    longest_episode: Duration,
}

impl Coverage {
    pub(super) fn record_call<S: StateMachine>(&mut self, method: &str, result: &OpResult<S>) {
        if let Some(count) = self.calls.get_mut(method) {
            *count += 1;
        } else {
            self.calls.insert(method.to_owned(), 1);
            self.refusals.insert(method.to_owned(), debug_truncated(result));
        }
        if self.refusals.contains_key(method) && !is_refusal(result) {
            self.refusals.remove(method);
        }
    }

    /// Records the result of `due` after a step.
    pub(super) fn record_deadline(&mut self, due: Option<Time>, now: Time) {
        self.has_set_timer |= due.is_some();
        self.longest_episode = self.longest_episode.max(now - START);
        self.overdue = match due {
            Some(due) if due < now && due == self.overdue.0 => (due, self.overdue.1 + 1),
            _ => (due.unwrap_or_default(), 0),
        };
        self.has_stuck_deadline |= self.overdue.1 > OVERDUE_TICKS_MAX;
    }

    /// Writes a line of the summary for each gap.
    pub(crate) fn write_gaps(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (method, result) in &self.refusals {
            writeln!(
                f,
                "  never succeeded (use `Test::setup` or `arguments`): {method}, such as {result}"
            )?;
        }
        if self.has_set_timer {
            let minutes = self.longest_episode.as_secs() / 60;
            let span =
                format!("{} d {} h {} min", minutes / 1_440, minutes / 60 % 24, minutes % 60);
            writeln!(f, "  time advanced by up to {span}; shorten any longer timer to test it")?;
        }
        if self.has_stuck_deadline {
            writeln!(
                f,
                "  warning: `tick` leaves a past deadline in place, so it runs again and again"
            )?;
        }
        for warning in &self.hint_warnings {
            writeln!(f, "  warning: {warning}")?;
        }
        Ok(())
    }
}
