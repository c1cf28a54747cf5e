//! Reconstructs a corrupt byte range of the write-ahead log, without doing any I/O.
//!
//! A [`CorruptRange`] holds the corrupt bytes and what the surrounding records reveal about them.
//! From that, and if necessary from a peer's entries, it builds replacement records of exactly the
//! same length. Space not taken by entries is filled with *markers*: fixed-size commit or purge
//! records.
//!
//! See [`records`] for the format. A *placeholder* is an entry with an all-zero payload, which only
//! fills space.
//!
//! # Invariants
//!
//! - An entry is used only if it is provably the lost one. Either its checksum or its contents
//!   survive in the range, or the entries on both sides identify it by Raft's Log Matching
//!   property.
//! - A range that may have held the node's latest vote is never repaired, because the node could
//!   then vote twice in one term.
//! - Only purged entries are replaced with placeholders, and a peer's placeholder is never accepted
//!   as a real entry.

use std::ops::Range;

use bytes::Bytes;

use super::{
    LogState, Record,
    records::{self, LogChange, RecordEncoder},
};
use crate::types::ids::LogId;

/// The length of a marker (a commit or purge record).
const MARKER_BYTES: u64 = 38;

/// The length of a vote record.
const VOTE_BYTES: u64 = MARKER_BYTES + 1;

/// The shortest length that can be filled both by markers alone and by markers and at least one
/// vote. Each vote adds one byte to a whole number of markers, so it takes `MARKER_BYTES` votes for
/// the extra bytes to add up to another marker.
const AMBIGUOUS_BYTES_MIN: u64 = MARKER_BYTES * VOTE_BYTES;

/// A corrupt byte range in the log, with the context needed to repair it.
#[derive(Clone, Debug)]
pub(crate) struct CorruptRange {
    pub(super) position: u64,
    pub(super) bytes: Vec<u8>,
    /// The log state before the range.
    pub(super) state_before: LogState,
    /// The durable position stored in the record before the range.
    pub(super) durable_position: u64,
    /// `None` if no later record identifies the lost entries.
    pub(super) anchor: Option<Anchor>,
    /// Markers that the range must have held, as inferred from the next checkpoint.
    pub(super) markers: Vec<LogChange>,
    /// Whether a later record has the node's vote.
    pub(super) has_later_vote: bool,
    /// The highest term of a later entry.
    pub(super) max_later_term: u64,
    /// The last purged entry, taking later records into account.
    pub(super) purged: Option<LogId>,
}

/// The first entry ID mentioned after a corrupt range. It determines which entries were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Anchor {
    /// The entry that directly follows the lost entries.
    Next(LogId),
    /// The entry at which the log ended, according to a checkpoint after the range. It is the
    /// newest of the lost entries or, if none was lost, the entry before the range.
    Last(LogId),
}

/// Why a corrupt range cannot be repaired from a peer's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RepairError {
    #[error("that member's log does not contain the entries")]
    Missing,
    #[error("that member's entries cannot be verified to match the lost entries")]
    Unverified,
    #[error(
        "the corruption extends beyond log entries and may include a vote, which cannot be \
        copied from another member"
    )]
    VoteMayBeLost,
}

impl CorruptRange {
    /// Returns the indexes to fetch from a peer, or `None` if a peer's entries cannot help.
    pub(crate) fn indexes_to_fetch(&self) -> Option<Range<u64>> {
        let first_index = self.state_before.next_index();
        let Some((lost, anchor)) = self.lost_indexes() else {
            // Without an anchor, only a single entry can be verified, by its checksum or contents.
            return self.anchor.is_none().then_some(first_index..first_index + 1);
        };
        // Across a term change, the peer's log must also match on both sides of the range.
        let indexes = if self.is_single_term(anchor) {
            lost
        } else {
            first_index.saturating_sub(1)..anchor.index + 1
        };
        Some(indexes).filter(|indexes| !indexes.is_empty())
    }

    /// Builds replacement records without a peer. Uses the first of these strategies that applies:
    ///
    /// 1. If the range is a single entry whose checksum and contents survive, rebuild its header.
    /// 2. If the range held no entry, fill it with markers.
    /// 3. If every lost entry has been purged, fill the range with placeholders.
    pub(crate) fn repair_locally(&self) -> Option<Vec<u8>> {
        let rebuilt =
            self.parse_unchecked().and_then(|entry| self.encode_if_checksum_matches(&entry));
        // Filling the range with markers is safe only if it held no entry. That no index is missing
        // does not prove this: the range may have held a truncation, and a new leader's replacement
        // for the preceding entry. That is ruled out if the term is unchanged, or if the range has
        // room for only one marker.
        let has_no_entry = self.lost_indexes().is_some_and(|(lost, anchor)| {
            lost.is_empty() && (self.is_single_term(anchor) || self.length() == MARKER_BYTES)
        });
        rebuilt
            .or_else(|| self.encode_padded(&[]).ok().filter(|_| has_no_entry))
            .or_else(|| self.encode_placeholders())
    }

    /// Builds replacement records from a peer's copy of the
    /// [`indexes_to_fetch`](Self::indexes_to_fetch) entries.
    pub(crate) fn repair_from_peer(&self, peer_entries: &[Record]) -> Result<Vec<u8>, RepairError> {
        let expected_indexes = self.indexes_to_fetch().ok_or(RepairError::VoteMayBeLost)?;
        let ids = || peer_entries.iter().map(|record| record.id);
        if !ids().map(|id| id.index).eq(expected_indexes)
            || peer_entries.iter().any(|record| is_placeholder(&record.payload))
        {
            return Err(RepairError::Missing);
        }

        // A single lost entry can be verified against its surviving checksum or contents.
        let first_lost =
            peer_entries.iter().find(|record| record.id.index == self.state_before.next_index());
        let encode_if_contents_match = |entry: &Record| {
            let survives = self.parse_unchecked().as_ref() == Some(entry);
            survives
                .then(|| self.encode_entries(std::slice::from_ref(entry), self.durable_position))
        };
        if let Some(bytes) = first_lost.and_then(|entry| {
            self.encode_if_checksum_matches(entry).or_else(|| encode_if_contents_match(entry))
        }) {
            return Ok(bytes);
        }

        // Otherwise, rely on the Log Matching property.
        let (lost, anchor) = self.lost_indexes().ok_or(RepairError::Unverified)?;
        let logs_match = if self.is_single_term(anchor) {
            ids().all(|id| id.term == anchor.term)
        } else {
            self.state_before.last.is_none_or(|last| ids().next() == Some(last))
                && ids().next_back() == Some(anchor)
        };
        let entries = peer_entries.iter().filter(|record| lost.contains(&record.id.index));
        if logs_match {
            self.encode_padded(&entries.cloned().collect::<Vec<_>>())
        } else {
            Err(RepairError::Unverified)
        }
    }

    /// Returns the indexes of the lost entries, and the anchor that identifies them.
    fn lost_indexes(&self) -> Option<(Range<u64>, LogId)> {
        let first_index = self.state_before.next_index();
        let (end_index, anchor) = match self.anchor? {
            Anchor::Next(id) => (id.index, id),
            Anchor::Last(id) => (id.index + 1, id),
        };
        (first_index <= end_index).then_some((first_index..end_index, anchor))
    }

    /// Whether the entry before the range has the anchor's term, so that all lost entries have it
    /// too.
    fn is_single_term(&self, anchor: LogId) -> bool {
        self.state_before.last.is_some_and(|last| last.term == anchor.term)
    }

    /// Encodes `entries` and fills the rest of the range with markers, unless a vote may be lost.
    fn encode_padded(&self, entries: &[Record]) -> Result<Vec<u8>, RepairError> {
        let entry_bytes: u64 = entries.iter().map(records::encoded_len).sum();
        let remainder_bytes =
            self.length().checked_sub(entry_bytes).ok_or(RepairError::Unverified)?;
        // The remainder must be a whole number of markers, which is checked below. Given that, its
        // length can prove that it held no vote:
        // 1. A vote does not fit in the space of one marker.
        // 2. A longer remainder may have held entries that a new leader later truncated. Those can
        //    have any length, so the length proves something only if the leader never changed.
        // 3. Without such entries, it held only markers and votes. If there was a vote, they add up
        //    to a whole number of markers only from `AMBIGUOUS_BYTES_MIN` on.
        let has_no_vote = remainder_bytes <= MARKER_BYTES
            || (self.has_one_leader() && remainder_bytes < AMBIGUOUS_BYTES_MIN);
        if !remainder_bytes.is_multiple_of(MARKER_BYTES) || !(has_no_vote || self.has_later_vote) {
            return Err(RepairError::VoteMayBeLost);
        }
        self.encode_with_markers(entries, remainder_bytes / MARKER_BYTES)
            .ok_or(RepairError::VoteMayBeLost)
    }

    /// Encodes `entries`, followed by `marker_count` markers. The known markers come last; the
    /// others repeat the previous commit position, and so have no effect.
    fn encode_with_markers(&self, entries: &[Record], marker_count: u64) -> Option<Vec<u8>> {
        let mut out = self.encode_entries(entries, self.durable_position);
        let position = self.position + out.len() as u64;
        let mut writer =
            RecordEncoder { out: &mut out, position, durable_position: self.durable_position };
        for _ in 0..marker_count.checked_sub(self.markers.len() as u64)? {
            writer.change(&LogChange::Committed(self.state_before.committed?));
        }
        for marker in &self.markers {
            writer.change(marker);
        }
        Some(out)
    }

    /// Returns whether the node followed a single leader from before the range to the end of the
    /// log.
    fn has_one_leader(&self) -> bool {
        // In openraft, a vote is committed once a majority has elected its candidate.
        let term = self.state_before.vote.filter(|vote| vote.committed).map(|vote| vote.term);
        let bounds = [self.state_before.last, self.lost_indexes().map(|(_, anchor)| anchor)];
        bounds.iter().all(|id| id.map(|id| id.term) == term) && Some(self.max_later_term) <= term
    }

    /// Parses the corrupt bytes as a single entry, without verifying them.
    fn parse_unchecked(&self) -> Option<Record> {
        let (id, payload) = records::unchecked_entry(&self.bytes)?;
        Some(Record { id, payload: Bytes::copy_from_slice(payload) })
    }

    /// Encodes `entry`, if the result matches the checksum at the start of the range.
    fn encode_if_checksum_matches(&self, entry: &Record) -> Option<Vec<u8>> {
        if records::encoded_len(entry) != self.length() {
            return None;
        }
        // The header's durable position may be the corrupt part, so also try its likely values.
        let durable_positions = [
            records::unchecked_durable_position(&self.bytes)?,
            self.durable_position,
            self.position,
        ];
        let candidates = durable_positions.map(|durable_position| {
            self.encode_entries(std::slice::from_ref(entry), durable_position)
        });
        // A record's first four bytes are its checksum.
        candidates.into_iter().find(|bytes| bytes[..4] == self.bytes[..4])
    }

    /// Fills the range with all-zero placeholder entries, if every lost entry has been purged.
    fn encode_placeholders(&self) -> Option<Vec<u8>> {
        let (lost, anchor) = self.lost_indexes()?;
        let count = lost.end - lost.start;
        let marker_count = self.markers.len() as u64;
        let is_one_entry =
            count == 1 && records::declared_len(&self.bytes) == Some(self.bytes.len());
        let is_purged = count > 0 && lost.end - 1 <= self.purged?.index;
        // The range must not have held the latest vote: either a later record has the vote, or the
        // range is exactly one entry.
        if !is_purged || !(self.has_later_vote || is_one_entry) {
            return None;
        }
        let term = self.state_before.last.map_or(0, |last| last.term);
        let empty_entry_bytes = records::encoded_len(&Record { id: anchor, payload: Bytes::new() });
        let min_bytes = count.checked_mul(empty_entry_bytes)? + marker_count * MARKER_BYTES;
        let spare_bytes = usize::try_from(self.length().checked_sub(min_bytes)?).ok()?;
        // The first placeholder's payload takes up all the spare bytes.
        let entries = lost.clone().map(|index| Record {
            id: if index == anchor.index { anchor } else { LogId { term, index } },
            payload: vec![0; if index == lost.start { spare_bytes } else { 0 }].into(),
        });
        self.encode_with_markers(&entries.collect::<Vec<_>>(), marker_count)
    }

    fn encode_entries(&self, entries: &[Record], durable_position: u64) -> Vec<u8> {
        let mut out = Vec::new();
        let mut writer = RecordEncoder { out: &mut out, position: self.position, durable_position };
        for entry in entries {
            writer.entry(entry);
        }
        out
    }

    fn length(&self) -> u64 {
        self.bytes.len() as u64
    }
}

fn is_placeholder(payload: &[u8]) -> bool {
    payload.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Vote;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    fn entry(term: u64, index: u64) -> Record {
        Record { id: id(term, index), payload: Bytes::from_static(b"sixbells") }
    }

    /// Returns a corrupt range that covers entries 5 and 6, plus `extra` bytes.
    fn corrupt_range(extra: usize, next: LogId) -> CorruptRange {
        let vote = Some(Vote { term: 2, voted_for: 1, committed: true });
        let last = Some(id(2, 4));
        CorruptRange {
            position: 1_000,
            bytes: vec![0xff; 2 * 42 + extra],
            state_before: LogState { vote, committed: last, purged: None, last },
            durable_position: 900,
            anchor: Some(Anchor::Next(next)),
            markers: Vec::new(),
            has_later_vote: false,
            max_later_term: next.term,
            purged: None,
        }
    }

    #[test]
    fn repairs_from_entries_of_same_term() {
        let gap = corrupt_range(2 * 38, id(2, 7));
        assert_eq!((gap.indexes_to_fetch(), gap.repair_locally()), (Some(5..7), None));
        assert_eq!(
            gap.repair_from_peer(&[entry(2, 5), entry(2, 6)]).unwrap().len(),
            gap.bytes.len()
        );
        assert_eq!(gap.repair_from_peer(&[entry(2, 5)]), Err(RepairError::Missing));
        assert_eq!(gap.repair_from_peer(&[entry(2, 5), entry(3, 6)]), Err(RepairError::Unverified));
    }

    #[test]
    fn term_change_requires_matching_neighbours() {
        let gap = corrupt_range(0, id(3, 7));
        assert!(
            gap.repair_from_peer(&[entry(2, 4), entry(2, 5), entry(3, 6), entry(3, 7)]).is_ok()
        );
        let diverged = [entry(2, 4), entry(2, 5), entry(2, 6), entry(2, 7)];
        assert_eq!(gap.repair_from_peer(&diverged), Err(RepairError::Unverified));
    }

    #[test]
    fn rejects_range_that_may_hold_latest_vote() {
        let peer_entries = [entry(2, 5), entry(2, 6)];
        assert_eq!(
            corrupt_range(39, id(2, 7)).repair_from_peer(&peer_entries),
            Err(RepairError::VoteMayBeLost)
        );
        // A vote, a truncation and a blank entry are as long as three markers.
        let gap = CorruptRange { max_later_term: 4, ..corrupt_range(3 * 38, id(2, 7)) };
        assert_eq!(gap.repair_from_peer(&peer_entries), Err(RepairError::VoteMayBeLost));
        assert!(
            CorruptRange { has_later_vote: true, ..gap }.repair_from_peer(&peer_entries).is_ok()
        );
    }

    /// The range held a vote, a truncation, and entry 3.4, which overwrote 2.4. Filling it with
    /// markers would resurrect 2.4, which was never committed.
    #[test]
    fn rejects_range_that_may_overwrite_previous_entry() {
        let gap = CorruptRange {
            bytes: vec![0xff; 3 * 38],
            has_later_vote: true,
            ..corrupt_range(0, id(3, 5))
        };
        assert_eq!(gap.repair_locally(), None);
        assert_eq!(gap.repair_from_peer(&[entry(3, 4), entry(3, 5)]), Err(RepairError::Unverified));
    }

    #[test]
    fn repairs_first_entry_of_log() {
        let gap = CorruptRange {
            state_before: LogState::default(),
            bytes: vec![0xff; 42],
            ..corrupt_range(0, id(1, 1))
        };
        assert!(gap.repair_from_peer(&[entry(0, 0), entry(1, 1)]).is_ok());
    }

    #[test]
    fn rejects_unverifiable_entry_without_anchor() {
        let gap =
            CorruptRange { anchor: None, bytes: vec![0xff; 42], ..corrupt_range(0, id(2, 7)) };
        assert_eq!(gap.repair_from_peer(&[entry(2, 5)]), Err(RepairError::Unverified));
    }

    #[test]
    fn placeholders_replace_only_purged_entries() {
        let purged = |index| CorruptRange {
            purged: Some(id(2, index)),
            has_later_vote: true,
            ..corrupt_range(5, id(2, 7))
        };
        assert_eq!(
            (purged(6).repair_locally().is_some(), purged(5).repair_locally()),
            (true, None)
        );
        assert_eq!(CorruptRange { has_later_vote: false, ..purged(6) }.repair_locally(), None);
        let placeholder = Record { payload: vec![0; 8].into(), ..entry(2, 6) };
        assert_eq!(
            corrupt_range(0, id(2, 7)).repair_from_peer(&[entry(2, 5), placeholder]),
            Err(RepairError::Missing)
        );
    }
}
