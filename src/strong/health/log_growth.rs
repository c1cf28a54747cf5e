//! Measures how fast the log grows, to tell how much time its limits would hold.

use std::{collections::VecDeque, time::Duration};

use crate::{config::Config, status::log_reach::LogReach};

const WINDOW: Duration = Duration::from_hours(1);
const SAMPLE_INTERVAL: Duration = Duration::from_mins(1);

/// The entries and bytes that a node had applied at some uptime.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) uptime: Duration,
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct LogGrowth {
    /// The samples of the last hour, oldest first.
    samples: VecDeque<Sample>,
    /// Whether the writes before the first sample were enough to matter. If not, the cluster is young,
    /// or has been nearly idle.
    has_history: bool,
}

impl LogGrowth {
    pub(super) fn is_due(&self, sample: Sample) -> bool {
        self.samples.back().is_none_or(|last| sample.uptime >= last.uptime + SAMPLE_INTERVAL)
    }

    pub(super) fn record(&mut self, sample: Sample, has_snapshot: bool, config: &Config) {
        if self.samples.is_empty() {
            self.has_history = has_snapshot
                || sample.entries > config.log_keep_entries / 2
                || sample.bytes > config.log_keep_bytes / 2;
        }
        self.samples.push_back(sample);
        self.samples.retain(|old| sample.uptime <= old.uptime + WINDOW);
    }

    fn observed(&self, now: Sample) -> Duration {
        self.samples
            .front()
            .map(|first| now.uptime.saturating_sub(first.uptime))
            .unwrap_or_default()
    }

    /// Whether a restart has hidden a rate of writes that may have been too high.
    pub(super) fn is_rate_unknown(&self, now: Sample) -> bool {
        self.has_history && self.observed(now).as_secs() < LogReach::OBSERVED_SECONDS_MIN
    }

    /// Returns `None` if the log has not grown.
    pub(super) fn reach(&self, now: Sample, config: &Config) -> Option<LogReach> {
        let first = self.samples.front()?;
        let observed_seconds = self.observed(now).as_secs().max(1);

        let limited_by = |limit: u64, growth: u64, is_limited_by_bytes| {
            let seconds = limit.saturating_mul(observed_seconds).checked_div(growth)?;
            Some(LogReach { seconds, is_limited_by_bytes, observed_seconds })
        };
        let entries = now.entries.saturating_sub(first.entries);
        let bytes = now.bytes.saturating_sub(first.bytes);
        let by_entries = limited_by(config.log_keep_entries, entries, false);
        let by_bytes = limited_by(config.log_keep_bytes, bytes, true);
        by_entries.into_iter().chain(by_bytes).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the samples after each of `minutes` has added that many entries, and the last one.
    fn after(minutes: &[u64], entry_bytes: u64, first_entries: u64) -> (LogGrowth, Sample) {
        let mut growth = LogGrowth::default();
        let mut now = Sample { uptime: Duration::ZERO, entries: first_entries, bytes: 0 };
        for entries in minutes {
            growth.record(now, false, &config());
            now.uptime += SAMPLE_INTERVAL;
            now.entries += entries;
            now.bytes += entries * entry_bytes;
        }
        (growth, now)
    }

    fn config() -> Config {
        Config { log_keep_entries: 10_000, ..Config::default() }
    }

    fn reach_after(minutes: &[u64], entry_bytes: u64) -> Option<LogReach> {
        let (growth, now) = after(minutes, entry_bytes, 0);
        growth.reach(now, &config())
    }

    #[test]
    fn names_the_limit_that_binds() {
        let reach = |entry_bytes| reach_after(&[100; 90], entry_bytes).unwrap().to_string();
        assert_eq!(reach(100), "100 min, limited by `log_keep_entries`");
        assert_eq!(reach(1 << 20), "2 min, limited by `log_keep_bytes`");
    }

    #[test]
    fn forgets_the_writes_before_the_last_hour() {
        assert_eq!(reach_after(&[&[1_000; 5][..], &[0; 62]].concat(), 100), None);
    }

    #[test]
    fn short_burst_shows_its_rate_but_does_not_decide() {
        let reach = |minutes: &[u64]| reach_after(minutes, 100).unwrap();
        assert_eq!(reach(&[100; 2]).seconds, 6_000);
        assert!(!reach(&[100; 2]).is_below(7_200));
        assert!(reach(&[100; 10]).is_below(7_200));
        assert!(reach(&[6_000]).is_below(7_200), "too many even for a whole hour");
    }

    #[test]
    fn rate_is_unknown_after_the_restart_of_a_busy_cluster() {
        let is_unknown = |minutes: &[u64], first_entries| {
            let (growth, now) = after(minutes, 100, first_entries);
            growth.is_rate_unknown(now)
        };
        assert!(is_unknown(&[0; 9], 6_000));
        assert!(!is_unknown(&[0; 10], 6_000));
        assert!(!is_unknown(&[0], 50), "a young cluster");
    }
}
