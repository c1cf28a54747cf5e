//! Decides when the write-ahead log writes zeros ahead of its records.
//!
//! Overwriting zeros is quicker to sync than writing to fresh blocks, because the file system has
//! no metadata to commit. That matters for small writes. For large ones, the zeros cost more disk
//! time than they save, so a bulk load leaves the next segment *unfilled*. If small writes later
//! reach an unfilled part, the writer fills it one chunk at a time.

use std::ops::Range;

use super::{aligned_buf::BLOCK_BYTES, segments::ZERO_CHUNK_BYTES};

/// The average number of bytes per fsync at which the load counts as a bulk load.
const BULK_SYNC_BYTES: u64 = 256 << 10;

/// The largest write for which it is worth filling ahead.
const SMALL_SYNC_BYTES: u64 = 16 << 10;

/// The policy's state for the active segment.
#[derive(Debug, Default)]
pub(super) struct FillPolicy {
    /// The offset of the first unfilled block. `None` if the segment was filled in advance, which
    /// is also assumed for a segment from before a restart.
    unfilled_from: Option<u64>,
    synced_bytes: u64,
    sync_count: u64,
    /// Whether `take_skip_next_fill` has already returned `true`.
    has_skipped_next: bool,
}

impl FillPolicy {
    pub(super) fn new(unfilled_from: Option<u64>) -> Self {
        Self { unfilled_from, ..Self::default() }
    }

    /// Records that the `bytes` before offset `end` are about to be synced. Returns the range to
    /// fill first, which is block-aligned and lies after `end`.
    pub(super) fn on_sync(
        &mut self,
        bytes: u64,
        end: u64,
        segment_bytes: u64,
    ) -> Option<Range<u64>> {
        self.synced_bytes += bytes;
        self.sync_count += 1;
        let unfilled_from = self.unfilled_from?;
        if end <= unfilled_from || bytes > SMALL_SYNC_BYTES {
            return None;
        }
        let start = end.next_multiple_of(BLOCK_BYTES as u64);
        let range = start..segment_bytes.min(start + ZERO_CHUNK_BYTES as u64);
        self.unfilled_from = Some(range.end);
        (!range.is_empty()).then_some(range)
    }

    /// Returns `true`, at most once, if the next segment should be left unfilled.
    pub(super) fn take_skip_next_fill(&mut self) -> bool {
        let is_bulk = self.sync_count > 0 && self.synced_bytes / self.sync_count >= BULK_SYNC_BYTES;
        let should_skip = is_bulk && !self.has_skipped_next;
        self.has_skipped_next |= should_skip;
        should_skip
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 1 << 20;
    const BLOCK: u64 = BLOCK_BYTES as u64;
    const CHUNK: u64 = ZERO_CHUNK_BYTES as u64;

    #[test]
    fn only_a_bulk_load_skips_filling() {
        let mut policy = FillPolicy::default();
        assert!(!policy.take_skip_next_fill());
        policy.on_sync(100, 100, SEGMENT_BYTES);
        policy.on_sync(BULK_SYNC_BYTES, BULK_SYNC_BYTES + 100, SEGMENT_BYTES);
        assert!(!policy.take_skip_next_fill());
        policy.on_sync(2 * BULK_SYNC_BYTES, 3 * BULK_SYNC_BYTES + 100, SEGMENT_BYTES);
        assert!(policy.take_skip_next_fill());
        assert!(!policy.take_skip_next_fill());
    }

    #[test]
    fn small_writes_fill_ahead_once_per_chunk() {
        let mut policy = FillPolicy::new(Some(BLOCK));
        let mut sync = |bytes, end| policy.on_sync(bytes, end, SEGMENT_BYTES);
        assert_eq!(sync(100, BLOCK), None);
        assert_eq!(sync(100, BLOCK + 1), Some(2 * BLOCK..2 * BLOCK + CHUNK));
        assert_eq!(sync(100, 2 * BLOCK + CHUNK), None);
        assert_eq!(sync(BULK_SYNC_BYTES, 4 * CHUNK), None);
        let last_block = SEGMENT_BYTES - BLOCK;
        assert_eq!(sync(100, last_block - 1), Some(last_block..SEGMENT_BYTES));
        assert_eq!(sync(100, SEGMENT_BYTES + 1), None, "an oversized record extended the file");
        assert_eq!(FillPolicy::new(None).on_sync(100, 100, SEGMENT_BYTES), None);
    }
}
