//! Time and memory limits for a check.
//!
//! Checking linearizability takes exponential time in the worst case, so every search polls its
//! [`Budget`] and stops with [`Exhausted`] at a limit. One budget covers a whole check.
//!
//! A search overruns its deadline by at most [`STEPS_PER_LOOK`] steps. Memory use is an estimate of
//! the search's live data structures, and excludes the history itself.

use crate::plural::counted;
use std::fmt;
use std::time::{Duration, Instant};

/// Search steps between deadline checks. Reading the clock costs about as much as one step.
pub const STEPS_PER_LOOK: u64 = 32;

/// The default time limit for minimizing a counterexample.
pub(crate) const DEFAULT_EXPLANATION_TIME: Duration = Duration::from_secs(5);

/// The time and memory available to a check.
#[doc(alias = "timeout")]
#[derive(Debug)]
pub struct Budget {
    time_limit: Duration,
    deadline: Option<Instant>,
    bytes_max: usize,
    bytes: usize,
    steps: u64,
    steps_max: u64,
    explanation_time: Duration,
    /// The latest return time in the history that a search reached, but did not get past.
    stuck_at: Option<u64>,
}

/// The limit that stopped a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exhausted {
    /// The time limit.
    Time(Duration),
    /// The memory limit, in bytes.
    Memory(usize),
    /// The step limit set with [`Budget::steps`].
    Steps(u64),
    /// Both searches gave up: too many calls were concurrent or had an unknown outcome for the
    /// frontier search, and the depth-first search ran out of memory.
    Room,
}

impl fmt::Display for Exhausted {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exhausted::Time(limit) => {
                write!(out, "exceeded the time budget of {} s", limit.as_secs_f64())
            }
            Exhausted::Memory(limit) => {
                write!(out, "exceeded the memory budget of {} MiB", limit >> 20)
            }
            Exhausted::Steps(limit) => {
                write!(out, "exceeded the limit of {}", counted(*limit, "search step"))
            }
            Exhausted::Room => write!(
                out,
                "ran out of memory because too many operations were concurrent or had an unknown \
                 outcome"
            ),
        }
    }
}

impl Budget {
    /// Creates a budget with a deadline `time` from now and a memory limit of `bytes_max`.
    pub fn new(time: Duration, bytes_max: usize) -> Self {
        // A duration that overflows the clock means no deadline.
        let deadline = Instant::now().checked_add(time);
        let steps_max = u64::MAX;
        let explanation = DEFAULT_EXPLANATION_TIME;
        Self {
            time_limit: time,
            deadline,
            bytes_max,
            bytes: 0,
            steps: 0,
            steps_max,
            explanation_time: explanation,
            stuck_at: None,
        }
    }

    /// Limits the time spent on each phase of an explanation: finding the earliest violation, and
    /// minimizing its counterexample (default: 5 s). Does not affect the verdict.
    pub fn explaining_for(self, explanation: Duration) -> Self {
        Self { explanation_time: explanation, ..self }
    }

    /// Creates the sub-budget for minimizing a counterexample.
    pub(crate) fn for_explanation(&self) -> Self {
        self.slice(self.explanation_time)
    }

    /// Creates a sub-budget that expires after `time` or at this budget's deadline, whichever is
    /// first.
    pub fn slice(&self, time: Duration) -> Self {
        let remaining = self.deadline.map(|end| end.saturating_duration_since(Instant::now()));
        Self::new(remaining.map_or(time, |remaining| remaining.min(time)), self.bytes_max)
    }

    /// Creates a sub-budget of `steps_max` steps with the same deadline. Unlike a time limit, a
    /// step limit is deterministic.
    pub fn steps(&self, steps_max: u64) -> Self {
        Self { bytes: 0, steps: 0, steps_max, ..*self }
    }

    /// Runs `search` with this budget, but for at most `steps` further steps. Returns `None` if
    /// that limit stopped it, in which case the budget can still be used.
    pub(crate) fn run_for<T>(
        &mut self,
        steps: u64,
        search: impl FnOnce(&mut Self) -> Result<T, Exhausted>,
    ) -> Option<Result<T, Exhausted>> {
        let steps_max = self.steps_max;
        self.steps_max = steps_max.min(self.steps.saturating_add(steps));
        let result = search(self);
        self.steps_max = steps_max;
        match result {
            Err(Exhausted::Steps(limit)) if limit < steps_max => None,
            result => Some(result),
        }
    }

    /// Records that a search stopped at the call that returns at `time`.
    pub(crate) fn record_stuck(&mut self, time: u64) {
        self.stuck_at = self.stuck_at.max(Some(time));
    }

    /// Returns and forgets the latest time passed to [`record_stuck`](Self::record_stuck).
    pub(crate) fn take_stuck(&mut self) -> Option<u64> {
        self.stuck_at.take()
    }

    /// Returns the number of steps taken.
    pub fn steps_taken(&self) -> u64 {
        self.steps
    }

    /// Counts one search step, and fails if the step or time limit is exceeded.
    pub fn poll(&mut self) -> Result<(), Exhausted> {
        self.steps += 1;
        if self.steps > self.steps_max {
            return Err(Exhausted::Steps(self.steps_max));
        }
        if self.steps.is_multiple_of(STEPS_PER_LOOK) { self.check_deadline() } else { Ok(()) }
    }

    /// Returns the deadline, unless there is none.
    #[cfg(feature = "cli")]
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Checks the deadline immediately.
    pub fn check_deadline(&self) -> Result<(), Exhausted> {
        match self.deadline {
            Some(end) if Instant::now() >= end => Err(Exhausted::Time(self.time_limit)),
            _ => Ok(()),
        }
    }

    /// Charges `bytes` to the budget, and fails if the memory limit is exceeded.
    pub fn charge(&mut self, bytes: usize) -> Result<(), Exhausted> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > self.bytes_max { Err(Exhausted::Memory(self.bytes_max)) } else { Ok(()) }
    }

    /// Releases memory that was passed to [`charge`](Self::charge).
    pub fn release(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Returns the number of bytes currently charged.
    pub fn bytes_taken(&self) -> usize {
        self.bytes
    }

    /// Returns the memory limit in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn is_expired(budget: &Budget) -> bool {
        budget.check_deadline().is_err()
    }

    #[test]
    fn sub_budget_expires_at_earlier_deadline() {
        let long = Budget::new(HOUR, 0);
        let expired = Budget::new(Duration::ZERO, 0);
        assert!(!is_expired(&long) && !is_expired(&long.slice(HOUR)) && is_expired(&expired));
        assert!(is_expired(&long.slice(Duration::ZERO)) && is_expired(&expired.slice(HOUR)));
        assert!(is_expired(&expired.steps(1)));
    }

    #[test]
    fn explanation_budget_is_capped_by_parent() {
        let explained =
            |time, explanation| Budget::new(time, 0).explaining_for(explanation).for_explanation();
        assert!(!is_expired(&explained(HOUR, HOUR)));
        assert!(is_expired(&explained(HOUR, Duration::ZERO)));
        assert!(is_expired(&explained(Duration::ZERO, HOUR)));
    }

    #[test]
    fn limited_runs_count_against_the_step_limit() {
        let endless = |budget: &mut Budget| (0..).try_for_each(|_| budget.poll());
        let mut budget = Budget::new(HOUR, 0).steps(10);
        assert_eq!(budget.run_for(6, endless), None);
        assert_eq!(budget.run_for(6, endless), Some(Err(Exhausted::Steps(10))));
    }

    #[test]
    fn step_limit_is_exact() {
        let mut budget = Budget::new(HOUR, 0).steps(2);
        assert_eq!([budget.poll(), budget.poll()], [Ok(()), Ok(())]);
        assert_eq!(budget.poll(), Err(Exhausted::Steps(2)));
    }
}
