//! Adapts the chunk size of snapshot and backup transfers to the link.
//!
//! A transfer moves one chunk per round trip, so a distant peer needs large chunks. A slow link
//! needs small ones, which do not time out. Large chunks also hold up the node's other work while
//! they are copied, so they are used only where the round trip limits the transfer.

use std::{ops::RangeInclusive, time::Duration};

/// The size that is large enough for a nearby peer.
pub(super) const NEARBY_CHUNK_BYTES: usize = 1 << 20;

/// The size of a transfer's next chunk.
#[derive(Debug)]
pub(super) struct ChunkSize {
    bytes: usize,
    bounds: RangeInclusive<usize>,
    /// The time within which a chunk must be delivered.
    timeout: Duration,
    /// The quickest delivery so far, which approximates the round-trip time.
    fastest: Duration,
}

impl ChunkSize {
    /// Starts at the lower bound.
    pub(super) fn new(bounds: RangeInclusive<usize>, timeout: Duration) -> Self {
        Self { bytes: *bounds.start(), bounds, timeout, fastest: Duration::MAX }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that a chunk was acknowledged after `elapsed`.
    pub(super) fn on_delivered(&mut self, elapsed: Duration) {
        self.fastest = self.fastest.min(elapsed);
        let gains_from_growth = self.bytes < NEARBY_CHUNK_BYTES || elapsed < 3 * self.fastest;
        if elapsed > self.timeout / 2 {
            self.bytes = (self.bytes / 2).max(*self.bounds.start());
        } else if elapsed <= self.timeout / 4 && gains_from_growth {
            self.bytes = (2 * self.bytes).min(*self.bounds.end());
        }
    }

    /// Records that a chunk did not arrive, perhaps because it was too large.
    pub(super) fn on_lost(&mut self) {
        self.bytes = *self.bounds.start();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn largest_chunk(round_trip_ms: u64, bytes_per_sec: u32) -> usize {
        let mut size = ChunkSize::new(4 << 10..=16 << 20, Duration::from_secs(2));
        let sizes = (0..20).map(|_| {
            let transmission = Duration::from_secs(size.bytes() as u64) / bytes_per_sec;
            size.on_delivered(Duration::from_millis(round_trip_ms) + transmission);
            size.bytes()
        });
        sizes.max().unwrap()
    }

    /// A fixed 1 MiB chunk would always time out at 60 KiB/s.
    #[test]
    fn slow_link_gets_small_chunks() {
        assert_eq!(largest_chunk(0, 4 << 10), 4 << 10);
        assert_eq!(largest_chunk(0, 60 << 10), 32 << 10);
    }

    #[test]
    fn only_distant_fast_link_gets_large_chunks() {
        assert_eq!(largest_chunk(1, 100 << 20), 1 << 20);
        assert_eq!(largest_chunk(200, 2 << 20), 1 << 20);
        assert_eq!(largest_chunk(200, 100 << 20), 16 << 20);
    }
}
