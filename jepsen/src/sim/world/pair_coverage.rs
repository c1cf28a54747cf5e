//! Pairwise coverage: which coverage points a run hits in close succession.
//!
//! Many seeds hit each individual point. Combinations are much rarer, such as a snapshot that
//! arrives during a membership change, so a sweep uses pairs to decide whether a run found
//! something new. Recording pairs has no effect on the run.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use crate::sim::world;

/// Two coverage points, of which the second was hit during the first or within a second of its end.
pub type Pair = (&'static str, &'static str);

const PAIR_WINDOW: Duration = Duration::from_secs(1);

#[derive(Default)]
struct PairRecorder {
    /// For each recent event, the interval in which it pairs with new events.
    recent: BTreeMap<&'static str, RangeInclusive<Duration>>,
    pairs: BTreeSet<Pair>,
}

thread_local! {
    static RECORDER: RefCell<Option<PairRecorder>> = const { RefCell::new(None) };
}

/// Calls `run`, and returns its result with the pairs that it covered on this thread.
pub fn collect<T>(run: impl FnOnce() -> T) -> (T, BTreeSet<Pair>) {
    RECORDER.set(Some(PairRecorder::default()));
    let result = run();
    (result, RECORDER.take().unwrap_or_default().pairs)
}

/// Records an event that starts now and has the given duration.
pub fn record(event: &'static str, duration: Duration) {
    RECORDER.with_borrow_mut(|recorder| {
        if let Some(recorder) = recorder {
            recorder.record(event, world::now(), duration);
        }
    });
}

impl PairRecorder {
    fn record(&mut self, event: &'static str, now: Duration, duration: Duration) {
        self.recent.retain(|_, window| window.contains(&now));
        self.pairs.extend(self.recent.keys().map(|before| (*before, event)));
        let window_end = self.recent.get(event).map(|window| *window.end()).unwrap_or_default();
        self.recent.insert(event, now..=window_end.max(now + duration + PAIR_WINDOW));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pair_until_one_second_after_first_ends() {
        let mut recorder = PairRecorder::default();
        let s = Duration::from_secs;
        recorder.record("cut", s(0), s(3));
        recorder.record("elected", s(2), s(0));
        recorder.record("purged", s(4), s(0));
        recorder.record("joined", s(6), s(0));
        assert_eq!(recorder.pairs, [("cut", "elected"), ("cut", "purged")].into());
    }
}
