//! Shrinks a failed episode, by replaying parts of it.
//!
//! A call keeps its `At::order` while the sequence is shrunk, so IDs made from it stay valid.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed};

use sixbells::StateMachine;

use super::{Call, Counterexample, QuickRun, START, op_order};
use crate::sim::random::{
    guard::{Failure, unless_hung},
    names::method_of,
};

/// How many calls may be spent on shrinking a failure.
const SHRINK_CALLS_MAX: u64 = 200_000;

impl<S: StateMachine> QuickRun<S> {
    fn replay<'a>(&self, calls: impl IntoIterator<Item = &'a Call<S>>) -> Result<(), Failure> {
        let mut episode = self.start()?;
        // `start` has repeated the setup.
        let mut calls =
            calls.into_iter().filter(|it| op_order(it.at.order()) >= self.order_after_setup());
        calls.try_for_each(|call| self.step(&mut episode, call.at, call.op.clone()))
    }

    /// Simplifies the episode, as long as it fails in the same way. Removes whole methods, then ever
    /// shorter runs of calls, and then the passing of time.
    pub(super) fn shrink(&self, failure: Failure) -> Counterexample<S> {
        let mut best = Counterexample { failure, calls: self.trace().clone() };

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
    fn keep_if_simpler(&self, replayed: Result<(), Failure>, best: &mut Counterexample<S>) {
        let calls = self.trace();
        if let Err(failure) = replayed
            && failure.what == best.failure.what
            && calls.len() <= best.calls.len()
        {
            *best = Counterexample { failure, calls: calls.clone() };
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
