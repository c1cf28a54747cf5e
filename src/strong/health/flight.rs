//! The flight recorder: what this member did lately with the entries of its log, and when.
//!
//! Owns [`Flight`], a bounded list of [`Span`]s. An entry's way is put together from them on request, see
//! [`trace`](super::trace). There is nothing to switch on before the night in which it is needed.
//!
//! Invariants
//! - A span is noted for a whole batch, not for each command: that costs an addition or two where a command costs thousands.
//! - What took long is kept apart, so that thousands of quick writes do not push it out.
//!
//! Does not: know who sent a command. The log does.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Spans that are kept, each of 40 bytes: of some seconds under the heaviest load, and of minutes under most.
const RECENT_MAX: usize = 32_768;

/// Slow spans that are kept.
const SLOW_MAX: usize = 4_096;

/// From here on, a step is slow. A sync and a round trip are far below.
const SLOW_US: u64 = 50_000;

/// What was done with entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::strong) enum Step {
    /// Their commands waited to be proposed, since the first of them had arrived.
    Waited,
    /// They were proposed, and in the end answered.
    Proposed,
    /// They were written to this member's log, and synced.
    Logged,
    /// They were sent to this member, which acknowledged them.
    Sent(u64),
    /// They were applied.
    Applied,
}

/// A step of the entries from `first` to `last`, in microseconds since the member was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::strong) struct Span {
    pub(in crate::strong) step: Step,
    pub(in crate::strong) first: u64,
    pub(in crate::strong) last: u64,
    pub(super) from_us: u64,
    pub(super) to_us: u64,
}

#[derive(Debug, Default)]
pub(in crate::strong) struct Flight(Mutex<Spans>);

#[derive(Debug, Default)]
struct Spans {
    recent: VecDeque<Span>,
    slow: VecDeque<Span>,
}

impl Flight {
    pub(in crate::strong) fn note(&self, span: Span) {
        let mut spans = self.lock();
        let Spans { recent, slow } = &mut *spans;
        let slow = span.to_us.saturating_sub(span.from_us) >= SLOW_US && {
            keep(slow, SLOW_MAX, span);
            true
        };
        // Once is enough.
        if !slow {
            keep(recent, RECENT_MAX, span);
        }
    }

    /// The newest span of each step with this entry. An entry may have been replaced by another of the same index.
    pub(in crate::strong) fn of(&self, index: u64) -> Vec<Span> {
        let spans = self.lock();
        let mut found: Vec<Span> = spans.recent.iter().chain(&spans.slow).copied().collect();
        drop(spans);
        found.retain(|span| (span.first..=span.last).contains(&index));
        found.sort_by_key(|span| (span.step, std::cmp::Reverse(span.to_us)));
        found.dedup_by_key(|span| span.step);
        found.sort_by_key(|span| span.from_us);
        found
    }

    fn lock(&self) -> MutexGuard<'_, Spans> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn keep(spans: &mut VecDeque<Span>, max: usize, span: Span) {
    if spans.len() == max {
        spans.pop_front();
    }
    spans.push_back(span);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(step: Step, (first, last): (u64, u64), (from_us, to_us): (u64, u64)) -> Span {
        Span { step, first, last, from_us, to_us }
    }

    #[test]
    fn a_slow_step_outlives_thousands_of_quick_ones() {
        let flight = Flight::default();
        let slow = span(Step::Logged, (3, 5), (0, SLOW_US));
        flight.note(slow);
        flight.note(span(Step::Applied, (4, 4), (SLOW_US, SLOW_US + 9)));
        assert_eq!(flight.of(4).len(), 2);
        for index in 6..40_000 {
            flight.note(span(Step::Logged, (index, index), (SLOW_US, SLOW_US + 80)));
        }
        assert_eq!(flight.of(4), [slow]);
        assert_eq!(flight.lock().recent.len(), RECENT_MAX);
    }

    /// A deposed leader's entry was cut, and another one took its place.
    #[test]
    fn the_newest_of_each_step_counts() {
        let flight = Flight::default();
        let (old, new) =
            (span(Step::Logged, (7, 7), (10, 20)), span(Step::Logged, (7, 9), (50, 60)));
        let sent = span(Step::Sent(2), (7, 7), (12, 30));
        [old, sent, new].into_iter().for_each(|span| flight.note(span));
        assert_eq!(flight.of(7), [sent, new]);
    }
}
