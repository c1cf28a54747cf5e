//! A model of one node's log, reconstructed from observed writes.
//!
//! A [`LogImage`] holds the log IDs and payload hashes of the unpurged entries. Each node has two:
//! one for the log that it reads, and one for the durable log, which receives the same writes once
//! they are fsynced.
//!
//! Writes follow the `LogStore` contract: purging past the end leaves an empty log that continues
//! from that position, and truncating past the end has no effect. The model accepts every write,
//! and leaves validation to the oracles.

use std::collections::BTreeMap;

use sixbells::storage::{LogId, LogState, Vote};

use crate::sim::world::observation::LoggedEntry;

/// The term and payload hash of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntrySummary {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// A hash of the entry's payload.
    pub hash: u64,
}

/// One mutation of a log. Appends are split by entry, because an fsync may cover only part of one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Write {
    /// Saves a vote.
    Vote(Vote),
    /// Appends an entry with the given payload hash.
    Entry(LogId, u64),
    /// Removes all entries after this one.
    Truncate(Option<LogId>),
    /// Removes all entries up to and including this one.
    Purge(LogId),
}

impl Write {
    /// Applies this write to a log's metadata.
    pub(super) fn apply_to_state(self, state: &mut LogState) {
        match self {
            Write::Vote(vote) => state.vote = Some(vote),
            Write::Entry(id, _) => state.last = Some(id),
            Write::Truncate(last) => {
                let keep = max_by_index(last, state.purged);
                if index(keep) < index(state.last) {
                    state.last = keep;
                }
            }
            Write::Purge(upto) if index(state.purged) < Some(upto.index) => {
                state.purged = Some(upto);
                state.last = max_by_index(state.last, Some(upto));
            }
            Write::Purge(_) => {}
        }
    }
}

/// A model of the contents of one log.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LogImage {
    state: LogState,
    entries: BTreeMap<u64, EntrySummary>,
}

impl LogImage {
    /// Creates the model of a log that was recovered at startup.
    pub(super) fn from_recovered(state: &LogState, log: &[LoggedEntry]) -> Self {
        let summarize = |entry: &LoggedEntry| {
            (entry.id.index, EntrySummary { term: entry.id.term, hash: entry.hash })
        };
        Self { state: *state, entries: log.iter().map(summarize).collect() }
    }

    /// Applies one write.
    pub(super) fn write(&mut self, write: Write) {
        write.apply_to_state(&mut self.state);
        match write {
            Write::Entry(id, hash) => {
                self.entries.insert(id.index, EntrySummary { term: id.term, hash });
            }
            Write::Truncate(_) => {
                let end = self.state.last.map_or(0, |last| last.index.saturating_add(1));
                drop(self.entries.split_off(&end));
            }
            Write::Purge(upto) => {
                self.entries = self.entries.split_off(&upto.index.saturating_add(1));
            }
            Write::Vote(_) => {}
        }
    }

    /// Returns the log's metadata. The commit position is not updated after startup.
    pub(crate) fn state(&self) -> &LogState {
        &self.state
    }

    /// Returns the entry at `index`, unless it is missing or purged.
    pub(crate) fn entry(&self, index: u64) -> Option<EntrySummary> {
        self.entries.get(&index).copied()
    }

    /// Returns the entries up to and including `index`, in order.
    pub(crate) fn upto(
        &self,
        index: u64,
    ) -> impl DoubleEndedIterator<Item = (LogId, EntrySummary)> {
        self.entries
            .range(..=index)
            .map(|(index, entry)| (LogId { term: entry.term, index: *index }, *entry))
    }

    /// Whether the entry at `index` has been purged.
    pub(crate) fn purged(&self, index: u64) -> bool {
        self.state.purged.is_some_and(|purged| purged.index >= index)
    }

    /// Whether the log contains the entry `id`, or has purged its index.
    pub(crate) fn covers(&self, id: LogId) -> bool {
        self.purged(id.index) || self.entry(id.index).is_some_and(|entry| entry.term == id.term)
    }

    /// Like [`covers`](Self::covers), but also compares the payload hash.
    pub(crate) fn covers_content(&self, id: LogId, hash: u64) -> bool {
        self.purged(id.index) || self.entry(id.index) == Some(EntrySummary { term: id.term, hash })
    }
}

/// Returns the log ID with the higher index, or `other` if the indexes are equal.
pub(super) fn max_by_index(one: Option<LogId>, other: Option<LogId>) -> Option<LogId> {
    if index(one) > index(other) { one } else { other }
}

fn index(id: Option<LogId>) -> Option<u64> {
    id.map(|id| id.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    fn image_of_three() -> LogImage {
        let mut image = LogImage::default();
        for index in 0..3 {
            image.write(Write::Entry(id(1, index), index));
        }
        image
    }

    /// This happens when a follower installs a snapshot that is ahead of its log.
    #[test]
    fn purge_past_end_empties_log_and_advances_it() {
        let mut image = image_of_three();
        image.write(Write::Purge(id(2, 7)));
        assert_eq!((image.state().purged, image.state().last), (Some(id(2, 7)), Some(id(2, 7))));
        assert_eq!(image.upto(u64::MAX).count(), 0);
        assert!(image.covers(id(2, 6)) && !image.covers(id(2, 8)));
    }

    #[test]
    fn truncation_is_bounded_by_end_and_purged_position() {
        let mut image = image_of_three();
        image.write(Write::Truncate(Some(id(1, 9))));
        assert_eq!(image.state().last, Some(id(1, 2)));
        image.write(Write::Purge(id(1, 0)));
        image.write(Write::Truncate(None));
        assert_eq!(image.state().last, Some(id(1, 0)));
        assert_eq!(image.entry(1), None);
    }
}
