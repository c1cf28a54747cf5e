//! An always-on flight recorder of how long recent log entries spent in each step.
//!
//! `health::trace` assembles a request's timeline from these [`EntrySpan`]s on demand.
//! Spans identify entries only by index; the log maps requests to entries.
//!
//! A span covers a whole batch rather than one command, which makes its cost negligible. Slow spans
//! have their own ring buffer, so that thousands of fast writes do not evict them.

use std::collections::VecDeque;

use crate::runtime::sync::{Mutex, MutexGuard};

/// The capacity for fast spans. It covers a few seconds at peak load, and minutes at typical load.
const FAST_SPANS_MAX: usize = 32_768;

/// The capacity for slow spans.
const SLOW_SPANS_MAX: usize = 4_096;

/// The threshold for a slow span, well above a normal fsync or round trip.
const SLOW_THRESHOLD_US: u64 = 50_000;

/// A step in the life of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EntryStep {
    /// Waiting in the proposal queue, from the arrival of the first command.
    Queued,
    /// From the proposal to its result.
    Proposed,
    /// Appending to the local log, including the fsync.
    Logged,
    /// Replicating to this follower, until its acknowledgement.
    Replicated(u64),
    /// Applying to the state machine.
    Applied,
}

/// One step of the entries `first..=last`. Times are in microseconds of uptime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntrySpan {
    pub(crate) step: EntryStep,
    pub(crate) first_index: u64,
    pub(crate) last_index: u64,
    pub(crate) start_us: u64,
    pub(crate) end_us: u64,
}

/// The most recent spans, in memory of bounded size.
#[derive(Debug, Default)]
pub(crate) struct FlightRecorder(Mutex<SpanBuffers>);

#[derive(Debug, Default)]
struct SpanBuffers {
    fast: VecDeque<EntrySpan>,
    slow: VecDeque<EntrySpan>,
}

impl FlightRecorder {
    pub(crate) fn record(&self, span: EntrySpan) {
        let mut spans = self.lock();
        if span.end_us.saturating_sub(span.start_us) >= SLOW_THRESHOLD_US {
            push_bounded(&mut spans.slow, SLOW_SPANS_MAX, span);
        } else {
            push_bounded(&mut spans.fast, FAST_SPANS_MAX, span);
        }
    }

    /// Returns the latest span of each step for `index`. Older spans may belong to a truncated
    /// entry.
    pub(crate) fn spans_for(&self, index: u64) -> Vec<EntrySpan> {
        let spans = self.lock();
        let mut found: Vec<EntrySpan> = spans.fast.iter().chain(&spans.slow).copied().collect();
        drop(spans);
        found.retain(|span| (span.first_index..=span.last_index).contains(&index));
        found.sort_by_key(|span| (span.step, std::cmp::Reverse(span.end_us)));
        found.dedup_by_key(|span| span.step);
        found.sort_by_key(|span| span.start_us);
        found
    }

    fn lock(&self) -> MutexGuard<'_, SpanBuffers> {
        self.0.lock()
    }
}

/// Appends `span`, evicting the oldest span if the buffer is full.
fn push_bounded(spans: &mut VecDeque<EntrySpan>, max: usize, span: EntrySpan) {
    if spans.len() == max {
        spans.pop_front();
    }
    spans.push_back(span);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(step: EntryStep, (first, last): (u64, u64), (from_us, to_us): (u64, u64)) -> EntrySpan {
        EntrySpan { step, first_index: first, last_index: last, start_us: from_us, end_us: to_us }
    }

    #[test]
    fn slow_span_is_not_evicted_by_fast_ones() {
        let recorder = FlightRecorder::default();
        let slow = span(EntryStep::Logged, (3, 5), (0, SLOW_THRESHOLD_US));
        recorder.record(slow);
        recorder.record(span(
            EntryStep::Applied,
            (4, 4),
            (SLOW_THRESHOLD_US, SLOW_THRESHOLD_US + 9),
        ));
        assert_eq!(recorder.spans_for(4).len(), 2);
        for index in 6..40_000 {
            recorder.record(span(
                EntryStep::Logged,
                (index, index),
                (SLOW_THRESHOLD_US, SLOW_THRESHOLD_US + 80),
            ));
        }
        assert_eq!(recorder.spans_for(4), [slow]);
        assert_eq!(recorder.lock().fast.len(), FAST_SPANS_MAX);
    }

    /// A deposed leader's entry was truncated, and its index was reused.
    #[test]
    fn latest_span_of_each_step_wins() {
        let recorder = FlightRecorder::default();
        let (old, new) =
            (span(EntryStep::Logged, (7, 7), (10, 20)), span(EntryStep::Logged, (7, 9), (50, 60)));
        let sent = span(EntryStep::Replicated(2), (7, 7), (12, 30));
        [old, sent, new].into_iter().for_each(|span| recorder.record(span));
        assert_eq!(recorder.spans_for(7), [sent, new]);
    }
}
