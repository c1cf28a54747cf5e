//! How recent this node's state is known to be, for reads that accept an age.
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

/// See the module.
#[derive(Debug, Default)]
pub(in crate::strong) struct Recency(Mutex<Option<Moment>>);

impl Recency {
    /// The state holds all that had been acknowledged at this moment.
    pub(super) fn was_current(&self, then: Moment) {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *current = current.filter(|current| current.now > then.now).or(Some(then));
    }

    /// Whether the state is no older than `age`, by both clocks.
    pub(super) fn is_within(&self, age: Duration, now: Moment) -> bool {
        let current = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let since =
            |then: Moment| now.now.saturating_sub(then.now).max(now.date.saturating_sub(then.date));
        current.is_some_and(|then| since(then) <= age || planted(Bug::AgeIgnored))
    }
}
