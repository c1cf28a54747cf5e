//! The time of a test, in nanoseconds since it began.
//!
//! Owns [`Time`]: that of the machine, or a simulated one that moves on only when all programs are idle.

use std::time::{Duration, Instant};

/// See the module.
#[derive(Debug)]
pub(crate) enum Time {
    Real(Instant),
    Simulated(u64),
}

impl Time {
    pub(crate) fn now(&self) -> u64 {
        match self {
            Time::Real(began) => nanoseconds(began.elapsed()),
            Time::Simulated(now) => *now,
        }
    }
}

pub(crate) fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// For settings and people, who count in seconds.
pub(crate) fn seconds(seconds: f64) -> u64 {
    nanoseconds(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}
