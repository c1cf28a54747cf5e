//! How recent this node's state is known to be, for reads that accept an age, or tell it.
//!
//! Owns [`Recency`], the last [`Moment`] at which the state held every acknowledged write.
//!
//! Does not: read a clock, or ask the leader; `read` does.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use crate::base::plant::{Bug, planted};

/// A moment, by the time since the start and by the date.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) now: Duration,
    pub(super) date: Duration,
}

impl Moment {
    /// The time since then, by the clock that says more.
    pub(super) fn since(self, then: Self) -> Duration {
        self.now.saturating_sub(then.now).max(self.date.saturating_sub(then.date))
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(in crate::strong) struct Recency(Mutex<Option<Moment>>);

impl Recency {
    /// The state holds all that had been acknowledged at this moment.
    pub(super) fn was_current(&self, then: Moment) {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *current = current.filter(|current| current.now > then.now).or(Some(then));
    }

    /// The last such moment, if there was one since the start.
    pub(super) fn last(&self) -> Option<Moment> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the state is no older than `age`.
    pub(super) fn is_within(&self, age: Duration, now: Moment) -> bool {
        self.last().is_some_and(|then| now.since(then) <= age || planted(Bug::AgeIgnored))
    }
}
