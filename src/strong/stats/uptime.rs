//! The node's monotonic clock. Its readings are microseconds, so that they fit in atomics.

use crate::runtime::Instant;

/// Measures the time since the node started. Copies give the same readings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Uptime<I> {
    pub(super) started: I,
}

impl<I: Instant> Uptime<I> {
    pub(crate) fn start() -> Self {
        Self { started: I::now() }
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.at_us(I::now())
    }

    pub(crate) fn at_us(&self, at: I) -> u64 {
        u64::try_from(at.saturating_duration_since(self.started).as_micros()).unwrap_or(u64::MAX)
    }
}
