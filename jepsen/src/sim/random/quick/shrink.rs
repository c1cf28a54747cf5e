//! Shrinks a failed episode, by replaying parts of it.
//!
//! A call keeps its `At::order` while the sequence is shrunk, so IDs made from it stay valid.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed, thread, time::Duration};

use sixbells::StateMachine;

use super::{Call, Counterexample, QuickRun, START, determinism::DIFFERENCE, op_order};
use crate::sim::random::{
    guard::{Failure, unless_hung},
    names::method_of,
};

/// How many calls may be spent on shrinking a failure.
const SHRINK_CALLS_MAX: u64 = 200_000;

/// A `HashMap` of two entries has the same order in every second attempt.
const COMPARISONS: usize = 8;

impl<S: StateMachine> QuickRun<S> {
    fn replay<'a>(&self, calls: impl IntoIterator<Item = &'a Call<S>>) -> Result<S, Failure> {
        let mut episode = self.start()?;
        // `start` has repeated the setup.
        let mut calls =
            calls.into_iter().filter(|it| op_order(it.at.order()) >= self.order_after_setup());
        calls.try_for_each(|call| self.step(&mut episode, call.at, call.op.clone()))?;
        Ok(episode.state)
    }

    /// Simplifies the episode, as long as it fails in the same way. Removes whole methods, then ever
    /// shorter runs of calls, and then the passing of time.
    pub(super) fn shrink(&self, failure: Failure) -> Counterexample<S> {
        let mut best = Counterexample { failure, calls: self.trace().clone() };
        if best.failure.what == DIFFERENCE
            && self.replay(&best.calls).is_ok_and(|state| self.compare_often(state).is_ok())
        {
            self.shrink_across_pauses(&mut best);
        }

        let method = |call: &Call<S>| call.op.as_ref().map(method_of);
        for name in best.calls.iter().map(method).collect::<BTreeSet<_>>() {
            let others = best.calls.iter().filter(|call| method(call) != name);
            self.keep_if_simpler(self.replay(others), &mut best);
        }

        let limit = self.progress.calls.load(Relaxed) + SHRINK_CALLS_MAX;
        let mut width = best.calls.len().next_power_of_two();
        while width > 0 {
            let length = best.calls.len();
            for start in (0..length).step_by(width.div_ceil(2)).rev() {
                if self.progress.calls.load(Relaxed) < limit {
                    let others =
                        best.calls.iter().take(start).chain(best.calls.iter().skip(start + width));
                    self.keep_if_simpler(self.replay(others), &mut best);
                }
            }
            if best.calls.len() == length {
                width /= 2;
            }
        }

        let mut timeless = best.calls.clone();
        timeless.iter_mut().for_each(|call| call.at = call.at.and_time(START));
        self.keep_if_simpler(self.replay(&timeless), &mut best);
        best
    }

    /// Replaces `best` with the latest replay, if that has failed in the same way and is no longer.
    fn keep_if_simpler(&self, replayed: Result<S, Failure>, best: &mut Counterexample<S>) {
        let replayed = match replayed {
            Ok(state) if best.failure.what == DIFFERENCE => self.compare_often(state),
            replayed => replayed.map(drop),
        };
        let calls = self.trace();
        if let Err(failure) = replayed
            && failure.what == best.failure.what
            && calls.len() <= best.calls.len()
        {
            *best = Counterexample { failure, calls: calls.clone() };
        }
    }

    fn compare_often(&self, state: S) -> Result<(), Failure> {
        let recording = self.record(state);
        // Vary the reloads too, because a skipped field may matter only between two given calls.
        let mut intervals = (1..=COMPARISONS).map(|n| recording.calls.len() * n / COMPARISONS + 1);
        intervals.try_for_each(|interval| self.compare(&recording, interval))
    }

    /// Shrinks a difference that appears only once the system clock has moved on. The candidates of a
    /// round share one pause: first the starts of the episode, and then its ends.
    fn shrink_across_pauses(&self, best: &mut Counterexample<S>) {
        for keeps_start in [true, false] {
            let calls = &best.calls;
            let parts = (1..calls.len()).step_by(1 + calls.len() / 100).map(|count| {
                if keeps_start { &calls[..count] } else { &calls[calls.len() - count..] }
            });
            let recordings =
                Vec::from_iter(parts.filter_map(|part| Some(self.record(self.replay(part).ok()?))));

            thread::sleep(Duration::from_secs(1));
            if let Err(failure) =
                recordings.iter().try_for_each(|part| self.compare(part, usize::MAX))
            {
                *best = Counterexample { failure, calls: self.trace().clone() };
            }
        }
    }

    /// Each attempt that hangs costs a timeout and a thread, so this tries the shortest sequences
    /// first: the last call alone, with one or two others, and then with ever more predecessors.
    pub(super) fn shrink_hang(&self) -> Vec<Call<S>> {
        let original = self.trace().clone();
        let calls = original.clone();
        let retry = Self::new(self.suite.clone(), self.first_release, None);
        let this = retry.clone();

        let finished = unless_hung(&retry.progress, move || {
            let Some((last, earlier)) = calls.split_last() else { return };
            drop(this.replay([last]));
            for call in earlier {
                drop(this.replay([call, last]));
            }
            let recent = &earlier[earlier.len().saturating_sub(100)..];
            for (index, second) in recent.iter().enumerate() {
                recent[..index].iter().for_each(|first| drop(this.replay([first, second, last])));
            }
            for start in (1..earlier.len()).rev().step_by(1 + earlier.len() / 100) {
                drop(this.replay(&calls[start..]));
            }
        });
        if finished.is_some() { original } else { retry.trace().clone() }
    }
}
