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
    /// Formats the time as RFC 3339, in UTC.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0 / 1_000;
        let ms = self.0 % 1_000;
        let hour = seconds / 3_600 % 24;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;

        // This is Howard Hinnant's `civil_from_days` algorithm. It counts days from 1 March of year
        // 0, which is 719,468 days before the epoch, so that a leap day is the last day of its
        // year. A 400-year era has 146,097 days.
        let days = seconds / 86_400 + 719_468;
        let era = days / 146_097;
        let days = days % 146_097;
        // Discount the leap days: every 4 years, except every 100, but including every 400.
        let year = (days - days / 1_460 + days / 36_524 - days / 146_096) / 365;
        let days = days - (365 * year + year / 4 - year / 100);
        // Months count from March (0), and their lengths repeat every 5 months (153 days).
        let month = (5 * days + 2) / 153;
        let day = days - (153 * month + 2) / 5 + 1;
        let year = 400 * era + year + u64::from(month >= 10);
        let month = (month + 2) % 12 + 1;

        write!(f, "{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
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
