//! Pairs: two things of the table of coverage that a run has reached one right after the other.
//!
//! Each line of that table is reached by many seeds. What is rare is that two of them meet, such as a snapshot that arrives during a
//! change of the members. So a sweep measures by pairs what a run has added.
//!
//! Invariant: to note something has no effect on the run.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use super::world;

/// The second thing was reached while the first one lasted, or within a second after that.
pub type Pair = (&'static str, &'static str);

const SOON: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Noted {
    /// When each thing counts as recent.
    recent: BTreeMap<&'static str, RangeInclusive<Duration>>,
    pairs: BTreeSet<Pair>,
}

thread_local! {
    static NOTED: RefCell<Option<Noted>> = const { RefCell::new(None) };
}

/// The pairs that a run on this thread reaches.
pub(super) fn of<T>(run: impl FnOnce() -> T) -> (T, BTreeSet<Pair>) {
    NOTED.set(Some(Noted::default()));
    let result = run();
    (result, NOTED.take().unwrap_or_default().pairs)
}

/// Something begins now, and lasts so long.
pub(super) fn note(what: &'static str, lasting: Duration) {
    NOTED.with_borrow_mut(|noted| {
        if let Some(noted) = noted {
            noted.note(what, world::now(), lasting);
        }
    });
}

impl Noted {
    fn note(&mut self, what: &'static str, now: Duration, lasting: Duration) {
        self.recent.retain(|_, when| when.contains(&now));
        self.pairs.extend(self.recent.keys().map(|before| (*before, what)));
        let until = self.recent.get(what).map(|when| *when.end()).unwrap_or_default();
        self.recent.insert(what, now..=until.max(now + lasting + SOON));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn things_meet_while_the_first_one_lasts_and_a_second_longer() {
        let (mut noted, s) = (Noted::default(), Duration::from_secs);
        noted.note("cut", s(0), s(3));
        noted.note("elected", s(2), s(0));
        noted.note("purged", s(4), s(0));
        noted.note("joined", s(6), s(0));
        assert_eq!(noted.pairs, [("cut", "elected"), ("cut", "purged")].into());
    }
}
