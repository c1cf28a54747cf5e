//! The in-memory index of the write-ahead log, which maps entries to their locations on disk.
//!
//! The index is built while the log is loaded, and updated as records are written. An entry is
//! *live* unless it has been truncated or purged.
//!
//! Positions increase with the entry index, because the replacement for a truncated entry is
//! appended after it. Every segment before the one with the first live entry is therefore obsolete.
//! The active segment is always kept.

use std::{collections::VecDeque, ops::Range, path::PathBuf, sync::Arc};

use super::{
    LogState,
    records::{LogChange, RecordLocation, WalRecord},
};
use crate::storage::RandomAccessFile;

/// An open segment file, shared between readers.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn RandomAccessFile>,
    /// The log position of the segment's first byte.
    pub(crate) start_position: u64,
}

/// A run of entries within one segment.
pub(crate) struct SegmentSpan {
    pub(crate) segment: Segment,
    pub(crate) locations: Vec<RecordLocation>,
}

/// The log's segments, and the location of every live entry.
#[derive(Debug, Default)]
pub(crate) struct WalIndex {
    segments: VecDeque<Segment>,
    /// Index of the first entry, if there is one.
    first_index: u64,
    /// The locations of consecutive entries, starting at `first_index`.
    locations: VecDeque<RecordLocation>,
}

impl WalIndex {
    pub(crate) fn add_segment(&mut self, segment: Segment) {
        self.segments.push_back(segment);
    }

    /// Updates the index for one record. `state` is the log state after that record.
    pub(crate) fn apply(&mut self, record: &WalRecord, location: RecordLocation, state: &LogState) {
        match record {
            WalRecord::Entry(id) => {
                if self.locations.is_empty() {
                    self.first_index = id.index;
                }
                self.locations.push_back(location);
            }
            WalRecord::Change(LogChange::TruncateAfter(_)) => {
                self.locations.truncate(self.count_below(state.next_index()));
            }
            WalRecord::Change(LogChange::Purge(_)) => {
                let purged = self.count_below(state.first_index());
                self.locations.drain(..purged);
                self.first_index += purged as u64;
            }
            WalRecord::Checkpoint(_)
            | WalRecord::Change(LogChange::Vote(_) | LogChange::Committed(_)) => {}
        }
    }

    /// Returns the number of entries below `index`.
    fn count_below(&self, index: u64) -> usize {
        let count = index.saturating_sub(self.first_index);
        usize::try_from(count).unwrap_or(usize::MAX).min(self.locations.len())
    }

    pub(crate) fn payload_bytes(&self, range: &Range<u64>) -> u64 {
        let from = self.count_below(range.start);
        let to = self.count_below(range.end).max(from);
        self.locations.range(from..to).map(|location| location.payload_bytes()).sum()
    }

    /// Removes obsolete segments from the index, and returns their paths.
    pub(crate) fn take_obsolete_segments(&mut self) -> Vec<PathBuf> {
        let mut obsolete = Vec::new();
        // The oldest segment is obsolete if a later one exists and it holds no live entry.
        while let Some(next) = self.segments.get(1)
            && self
                .locations
                .front()
                .is_none_or(|location| location.position >= next.start_position)
        {
            obsolete.extend(self.segments.pop_front().map(|segment| segment.path));
        }
        obsolete
    }

    /// Locates the entries of `range`, up to `bytes_max` of payload but at least one.
    pub(crate) fn locate(&self, range: &Range<u64>, bytes_max: u64) -> Vec<SegmentSpan> {
        let from = self.count_below(range.start);
        let to = self.count_below(range.end);
        let mut spans: Vec<SegmentSpan> = Vec::new();
        let mut bytes = 0_u64;
        for location in self.locations.range(from..to.max(from)) {
            bytes = bytes.saturating_add(location.payload_bytes());
            if bytes > bytes_max && !spans.is_empty() {
                break;
            }
            // The entry is in the last segment that starts at or before its position.
            let next_segment_index = self
                .segments
                .partition_point(|segment| segment.start_position <= location.position);
            let segment = &self.segments[next_segment_index - 1];
            match spans.last_mut() {
                Some(span) if span.segment.start_position == segment.start_position => {
                    span.locations.push(*location);
                }
                _ => {
                    spans
                        .push(SegmentSpan { segment: segment.clone(), locations: vec![*location] });
                }
            }
        }
        spans
    }
}
