//! How both contrasts measure a run, so that their figures mean the same.

use std::time::Duration;

use sixbells_checker::budget::Budget;

/// Availability and latency over a period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClientStats {
    /// The number of requests.
    pub attempts: usize,
    /// How many of them succeeded.
    pub succeeded: usize,
    /// The median latency of the successful requests.
    pub p50: Duration,
    /// Their 99th-percentile latency.
    pub p99: Duration,
}

impl ClientStats {
    /// Summarizes `attempts` requests, given the latencies of those that succeeded.
    pub(super) fn new(attempts: usize, mut latencies: Vec<Duration>) -> Self {
        latencies.sort_unstable();
        Self {
            attempts,
            succeeded: latencies.len(),
            p50: percentile(&latencies, 50),
            p99: percentile(&latencies, 99),
        }
    }

    pub(super) fn format_availability(&self) -> String {
        format!("{} of {}", self.succeeded, self.attempts)
    }

    pub(super) fn format_latency(&self) -> String {
        if self.succeeded == 0 {
            return "-".to_owned();
        }
        format!("{} / {}", format_duration(self.p50), format_duration(self.p99))
    }
}

/// The time and memory limits of one linearizability search.
pub(super) fn check_budget() -> Budget {
    Budget::new(Duration::from_mins(1), 512 << 20)
}

/// The nearest-rank percentile, or zero if `sorted` is empty.
pub(super) fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or_default()
}

pub(super) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn format_duration(time: Duration) -> String {
    let ms = time.as_secs_f64() * 1e3;
    if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}
