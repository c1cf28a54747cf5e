//! The test clock, which counts nanoseconds since the test started.

use std::time::{Duration, Instant};

/// How long updates are retried after the last fault, until one succeeds.
pub(crate) const FINAL_UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after every node has failed such an update. Each failure makes the history harder to check.
pub(crate) const FINAL_UPDATE_PAUSE: Duration = Duration::from_millis(500);

/// Either the monotonic system clock, or a simulated clock that advances when all nodes are idle.
#[derive(Debug)]
pub(crate) enum TestClock {
    Real(Instant),
    Simulated(u64),
}

impl TestClock {
    pub(crate) fn now(&self) -> u64 {
        match self {
            TestClock::Real(started) => nanoseconds(started.elapsed()),
            TestClock::Simulated(now) => *now,
        }
    }
}

pub(crate) fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts seconds to nanoseconds, saturating on overflow.
pub(crate) fn secs_to_nanos(seconds: f64) -> u64 {
    nanoseconds(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}
