//! Tracks which parts of a sparse file take disk space. Bytes that were never written take none.

use std::ops::Range;

/// The written byte ranges of a file, in order. No two of them overlap or touch.
#[derive(Clone, Debug, Default)]
pub(super) struct Extents(Vec<Range<usize>>);

impl Extents {
    pub(super) fn total_bytes(&self) -> u64 {
        self.0.iter().map(|extent| extent.len() as u64).sum()
    }

    pub(super) fn insert(&mut self, range: Range<usize>) {
        let first = self.0.partition_point(|extent| extent.end < range.start);
        let end = self.0.partition_point(|extent| extent.start <= range.end);
        let merged =
            self.0.drain(first..end).fold(range, |a, b| a.start.min(b.start)..a.end.max(b.end));
        self.0.insert(first, merged);
    }

    pub(super) fn truncate(&mut self, length: usize) {
        self.0.retain(|extent| extent.start < length);
        if let Some(last) = self.0.last_mut() {
            last.end = last.end.min(length);
        }
    }

    /// Returns how many bytes can be written at `offset`. Overwriting needs no free space.
    pub(super) fn writable_bytes(&self, offset: usize, free_bytes: usize) -> usize {
        let mut end = offset.saturating_add(free_bytes);
        for extent in &self.0 {
            if extent.end > offset && extent.start <= end {
                end = end.saturating_add(extent.end - extent.start.max(offset));
            }
        }
        end - offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_take_space_only_once_they_are_written() {
        let mut extents = Extents::default();
        for range in [100..110, 0..10, 5..20] {
            extents.insert(range);
        }
        assert_eq!(extents.total_bytes(), 30);
        assert_eq!([0, 79, 80].map(|free| extents.writable_bytes(15, free)), [5, 84, 95]);

        extents.insert(20..100);
        extents.truncate(105);
        assert_eq!((extents.0.len(), extents.total_bytes()), (1, 105));
    }
}
