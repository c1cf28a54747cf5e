//! Cluster time: a replicated timestamp, so that all members apply a command at the same "now".
//!
//! [`Time`] is a plain value and never reads a clock. In strong mode, the leader assigns it. In
//! eventual mode, it comes from the operation's timestamp.

use std::{
    fmt,
    ops::{Add, AddAssign, Sub},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

/// A point in cluster time, in milliseconds since the Unix epoch. See
/// [`At::time`](crate::At::time).
///
/// ```
/// # use std::time::Duration;
/// # use sixbells::Time;
/// let start = Time::from_millis(5_000);
/// let end = start + Duration::from_secs(30);
/// assert_eq!(end - start, Duration::from_secs(30));
/// assert_eq!(start - end, Duration::ZERO, "it never panics");
/// assert_eq!(Time::from_millis(1_709_210_096_007).to_string(), "2024-02-29T12:34:56.007Z");
/// ```
#[doc(alias = "timestamp")]
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(u64);

impl Time {
    /// Creates a time from milliseconds since the Unix epoch.
    pub const fn from_millis(ms: u64) -> Self {
        Self(ms)
    }

    /// Returns the number of milliseconds since the Unix epoch.
    pub const fn as_millis(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Time {
    /// Formats the time as RFC 3339, in UTC. That format ends with the year 9999, so a later time
    /// appears as the last millisecond of that year.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const END_OF_9999: Time = Time(253_402_300_799_999);
        write!(f, "{}", humantime::format_rfc3339_millis(END_OF_9999.min(*self).into()))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Add<Duration> for Time {
    type Output = Time;

    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(millis(duration)))
    }
}

impl AddAssign<Duration> for Time {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Time {
    type Output = Time;

    fn sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(millis(duration)))
    }
}

impl Sub for Time {
    type Output = Duration;

    /// Returns the time elapsed since `other`, saturating at zero.
    fn sub(self, other: Time) -> Duration {
        Duration::from_millis(self.0.saturating_sub(other.0))
    }
}

impl From<Time> for SystemTime {
    fn from(time: Time) -> Self {
        UNIX_EPOCH + Duration::from_millis(time.0)
    }
}

impl From<SystemTime> for Time {
    /// Rounds down to a millisecond. A time before the Unix epoch becomes the epoch.
    fn from(time: SystemTime) -> Self {
        Time(time.duration_since(UNIX_EPOCH).map_or(0, millis))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_time_can_be_formatted() {
        assert_eq!(Time(0).to_string(), "1970-01-01T00:00:00.000Z");
        assert_eq!(Time(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
    }
}
