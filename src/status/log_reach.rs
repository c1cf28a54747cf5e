//! How far back a node's log reaches, and so how long a mistake can be undone.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::text::format_duration;

/// How much time the log's limits would hold, at the recent rate of writes.
///
/// `Display` gives a phrase such as "53 min, limited by `log_keep_bytes`".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogReach {
    /// The time that the log would hold.
    pub seconds: u64,
    /// Whether [`log_keep_bytes`](crate::Config::log_keep_bytes) is the limit that binds, and not
    /// [`log_keep_entries`](crate::Config::log_keep_entries).
    pub is_limited_by_bytes: bool,
    /// Over how long the node has measured the rate: an hour, or less after its start.
    pub observed_seconds: u64,
}

impl LogReach {
    /// How long a node measures before one burst no longer decides.
    pub(crate) const OBSERVED_SECONDS_MIN: u64 = 10 * 60;

    /// Whether the log holds less than `seconds`. After a short measurement, that must be so even if
    /// the rest of the hour had no writes.
    pub(crate) fn is_below(self, seconds: u64) -> bool {
        if self.observed_seconds >= Self::OBSERVED_SECONDS_MIN {
            return self.seconds < seconds;
        }
        self.seconds.saturating_mul(60 * 60) < seconds * self.observed_seconds
    }
}

impl fmt::Display for LogReach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_duration(Duration::from_secs(self.seconds));
        let setting = if self.is_limited_by_bytes { "log_keep_bytes" } else { "log_keep_entries" };
        write!(f, "{time}, limited by `{setting}`")
    }
}
