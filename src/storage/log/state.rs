//! The effect of each write on a [`LogState`].
//!
//! The in-memory log, the write buffer and both engines share this code, so they cannot disagree.
//! It panics if one of these rules is broken, because that is a bug in the caller:
//!
//! - An append directly follows the last entry, and terms never decrease.
//! - A vote never regresses.
//! - A truncation (removing a suffix) never reaches into purged entries (the prefix that a snapshot
//!   has replaced).
//!
//! An empty log that was never purged may start at any index, as it does on a restored node.

use std::{cmp::Ordering, ops::Range};

use super::{LogState, Record, Vote};
use crate::types::ids::LogId;

/// A `LogStore` write, as a value.
#[derive(Clone, Debug)]
pub(crate) enum LogOp {
    Append(Vec<Record>),
    SaveVote(Vote),
    SaveCommitted(LogId),
    /// Removes every entry after this one.
    TruncateAfter(Option<LogId>),
    /// Removes every entry up to and including this one.
    Purge(LogId),
}

impl LogState {
    /// Returns the first index that has not been purged.
    pub(crate) fn first_index(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// Returns the index after the last entry, or the first unpurged index if the log is empty.
    pub(crate) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Returns whether this log's entry at `index` is known to be committed. A commit position past
    /// the end comes from a received snapshot, which may contradict the entries.
    pub(crate) fn is_committed(&self, index: u64) -> bool {
        self.committed.is_some_and(|last| (index..self.next_index()).contains(&last.index))
    }

    /// Clamps `range` to the bounds of the log.
    pub(crate) fn clamp_range(&self, range: &Range<u64>) -> Range<u64> {
        let start = range.start.max(self.first_index());
        start..range.end.min(self.next_index()).max(start)
    }

    /// Applies `op`. Returns `false` for a truncation or purge that has no effect.
    pub(crate) fn apply(&mut self, op: &LogOp) -> bool {
        match op {
            LogOp::Append(records) => self.append(records),
            LogOp::SaveVote(vote) => self.save_vote(*vote),
            LogOp::SaveCommitted(committed) => self.committed = Some(*committed),
            LogOp::TruncateAfter(last) => return self.truncate_after(*last),
            LogOp::Purge(upto) => return self.purge(*upto),
        }
        true
    }

    fn append(&mut self, records: &[Record]) {
        // Validate all records before changing the state.
        self.last = records.iter().fold(self.last, |last, Record { id, .. }| {
            if let Some(last) = last {
                assert!(
                    id.index == last.index + 1 && id.term >= last.term,
                    "an append must follow the last entry: last {last}, appended {id}"
                );
            }
            Some(*id)
        });
    }

    fn save_vote(&mut self, vote: Vote) {
        if let Some(old) = self.vote {
            assert!(
                matches!(vote.partial_cmp(&old), Some(Ordering::Equal | Ordering::Greater)),
                "a vote must not regress: saved {old:?}, new {vote:?}"
            );
        }
        self.vote = Some(vote);
    }

    /// Returns whether truncating after `last` stays clear of the purged prefix.
    pub(crate) fn may_truncate_after(&self, last: Option<LogId>) -> bool {
        last.is_none_or(|last| last.index + 1 >= self.first_index())
    }

    /// Returns whether a purge up to `upto` is valid: either it has no effect, or the term of
    /// `upto` is at least that of the last purged entry.
    pub(crate) fn may_purge(&self, upto: LogId) -> bool {
        upto.index < self.first_index() || self.purged.is_none_or(|purged| purged.term <= upto.term)
    }

    /// Returns whether any entries were removed.
    fn truncate_after(&mut self, last: Option<LogId>) -> bool {
        assert!(
            self.may_truncate_after(last),
            "purged entries cannot be truncated: purged {:?}, keep up to {last:?}",
            self.purged
        );
        let end_index = last.map_or(0, |last| last.index + 1);
        let removes_entries = end_index.max(self.first_index()) < self.next_index();
        if removes_entries {
            self.last = if end_index <= self.first_index() { self.purged } else { last };
        }
        removes_entries
    }

    /// Returns `false` if `upto` has already been purged.
    fn purge(&mut self, upto: LogId) -> bool {
        if upto.index < self.first_index() {
            return false;
        }
        assert!(
            self.may_purge(upto),
            "terms must not decrease: purged {:?}, purge up to {upto}",
            self.purged
        );
        // If the purge covers the whole log, the log continues after `upto`. Compare indexes only,
        // because a snapshot also supersedes uncommitted entries of a later term.
        if upto.index >= self.next_index().saturating_sub(1) {
            self.last = Some(upto);
        }
        self.purged = Some(upto);
        true
    }
}

/// Takes records while their payload fits `bytes_max`, but at least one.
pub(crate) fn take_up_to_bytes(
    records: impl Iterator<Item = Record>,
    bytes_max: u64,
) -> Vec<Record> {
    let mut bytes = 0_u64;
    let mut taken = Vec::new();
    for record in records {
        bytes = bytes.saturating_add(record.payload.len() as u64);
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(record);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    fn record(term: u64, index: u64) -> Record {
        Record { id: id(term, index), payload: bytes::Bytes::from_static(b"abcd") }
    }

    #[test]
    fn tracks_append_truncate_and_purge() {
        let mut state = LogState::default();
        state.append(&[record(1, 0), record(1, 1), record(2, 2)]);
        assert!(!state.truncate_after(Some(id(9, 9))), "beyond the end: nothing to do");
        assert!(state.truncate_after(Some(id(1, 1))));
        assert_eq!(state.last, Some(id(1, 1)));
        assert!(state.purge(id(1, 0)));
        assert!(!state.purge(id(1, 0)));
        assert!(state.truncate_after(None));
        assert_eq!((state.purged, state.last), (Some(id(1, 0)), Some(id(1, 0))));
        state.append(&[record(5, 1)]);
        // A snapshot of term 4 replaces an entry of term 5 that was never committed.
        assert!(state.purge(id(4, 7)));
        assert_eq!(state.last, Some(id(4, 7)));
        assert_eq!(state.clamp_range(&(0..100)), 8..8);
    }

    /// This node voted for a candidate that lost the election.
    #[test]
    fn committed_vote_replaces_vote_for_other_candidate() {
        let mut state = LogState::default();
        state.save_vote(Vote { term: 3, voted_for: 1, committed: false });
        state.save_vote(Vote { term: 3, voted_for: 2, committed: true });
        assert_eq!(state.vote.unwrap().voted_for, 2);
    }

    #[test]
    #[should_panic(expected = "last 1.0, appended 1.2")]
    fn append_with_gap_panics() {
        let mut state = LogState::default();
        state.append(&[record(1, 0), record(1, 2)]);
    }

    #[test]
    #[should_panic(expected = "must not regress")]
    fn second_vote_in_term_panics() {
        let mut state = LogState::default();
        state.save_vote(Vote { term: 3, voted_for: 1, committed: false });
        state.save_vote(Vote { term: 3, voted_for: 2, committed: false });
    }

    #[test]
    #[should_panic(expected = "cannot be truncated")]
    fn truncating_purged_entries_panics() {
        let mut state = LogState::default();
        state.purge(id(1, 5));
        state.truncate_after(Some(id(1, 3)));
    }

    #[test]
    fn takes_at_least_one() {
        let records = || (0..3).map(|i| record(1, i));
        assert_eq!(take_up_to_bytes(records(), 0).len(), 1);
        assert_eq!(take_up_to_bytes(records(), 8).len(), 2);
        assert_eq!(take_up_to_bytes(records(), u64::MAX).len(), 3);
    }
}
