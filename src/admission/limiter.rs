//! A non-blocking counting semaphore.
//!
//! Acquisition fails instead of waiting, so a request costs two atomic operations and no lock.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// A pool of `max` permits.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit {
    max: usize,
    in_use: AtomicUsize,
}

/// Acquired permits, released on drop.
#[derive(Debug)]
pub(crate) struct LimitPermit<'a> {
    limit: &'a ConcurrencyLimit,
    count: usize,
}

impl ConcurrencyLimit {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, in_use: AtomicUsize::new(0) }
    }

    /// The number of permits in use.
    pub(crate) fn in_use(&self) -> usize {
        self.in_use.load(SeqCst)
    }

    /// Acquires `count` permits if that many are available.
    pub(crate) fn try_acquire(&self, count: usize) -> Option<LimitPermit<'_>> {
        self.in_use
            .try_update(SeqCst, SeqCst, |in_use| {
                in_use.checked_add(count).filter(|in_use| *in_use <= self.max)
            })
            .ok()?;
        Some(LimitPermit { limit: self, count })
    }
}

impl Drop for LimitPermit<'_> {
    fn drop(&mut self) {
        self.limit.in_use.fetch_sub(self.count, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_never_exceed_limit() {
        let limit = ConcurrencyLimit::new(3);
        let two = limit.try_acquire(2).unwrap();
        assert!(limit.try_acquire(2).is_none() && limit.try_acquire(usize::MAX).is_none());
        let _one = limit.try_acquire(1).unwrap();
        assert!(limit.try_acquire(0).is_some());
        drop(two);
        assert!(limit.try_acquire(2).is_some());
    }
}
