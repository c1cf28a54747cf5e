//! Measures how fast the log grows, to tell how much time its limits would hold.

use std::{collections::VecDeque, time::Duration};

use crate::{config::Config, status::log_reach::LogReach};

const WINDOW: Duration = Duration::from_hours(1);
const SAMPLE_INTERVAL: Duration = Duration::from_mins(1);

/// A restarted node extrapolates from at least this long, so that one burst does not decide.
const OBSERVATION_MIN: Duration = Duration::from_mins(10);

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
    /// Whether the node had a snapshot before the first sample. If not, the cluster is young, or has
    /// been nearly idle, so the time before that sample counts as idle.
    has_history: bool,
}

impl LogGrowth {
    pub(super) fn is_due(&self, sample: Sample) -> bool {
        self.samples.back().is_none_or(|last| sample.uptime >= last.uptime + SAMPLE_INTERVAL)
    }

    pub(super) fn record(&mut self, sample: Sample, has_snapshot: bool) {
        self.has_history |= has_snapshot && self.samples.is_empty();
        self.samples.push_back(sample);
        self.samples.retain(|old| sample.uptime <= old.uptime + WINDOW);
    }

    /// Returns `None` if the log has not grown.
    pub(super) fn reach(&self, now: Sample, config: &Config) -> Option<LogReach> {
        let first = self.samples.front()?;
        let observed = now.uptime.saturating_sub(first.uptime);
        let observed = observed.max(if self.has_history { OBSERVATION_MIN } else { WINDOW });

        let limited_by = |limit: u64, growth: u64, is_limited_by_bytes| {
            let seconds = limit.saturating_mul(observed.as_secs()).checked_div(growth)?;
            Some(LogReach { seconds, is_limited_by_bytes })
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

    /// Returns the reach of the default limits after each of `minutes` has added that many entries.
    fn reach_after(minutes: &[u64], entry_bytes: u64, has_snapshot: bool) -> Option<String> {
        let mut growth = LogGrowth::default();
        let mut now = Sample { uptime: Duration::ZERO, entries: 500, bytes: 0 };
        for entries in minutes {
            growth.record(now, has_snapshot);
            now.uptime += SAMPLE_INTERVAL;
            now.entries += entries;
            now.bytes += entries * entry_bytes;
        }
        Some(growth.reach(now, &Config::default())?.to_string())
    }

    #[test]
    fn names_the_limit_that_binds() {
        let reach = |entry_bytes| reach_after(&[100; 90], entry_bytes, false).unwrap();
        assert_eq!(reach(100), "100 min, limited by `log_keep_entries`");
        assert_eq!(reach(1 << 20), "2 min, limited by `log_keep_bytes`");
    }

    #[test]
    fn forgets_the_writes_before_the_last_hour() {
        assert_eq!(reach_after(&[&[1_000; 5][..], &[0; 62]].concat(), 100, true), None);
    }

    #[test]
    fn only_a_restarted_node_extrapolates() {
        let reach = |has_snapshot| reach_after(&[100; 10], 100, has_snapshot).unwrap();
        assert_eq!(reach(false), "10 h, limited by `log_keep_entries`");
        assert_eq!(reach(true), "100 min, limited by `log_keep_entries`");
    }
}
