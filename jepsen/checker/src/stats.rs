//! Outcome counts and latencies for each function in a history.
//!
//! Percentiles are exact, using the nearest-rank method. They cover only successful operations, so
//! that fast failures do not improve them, and are absent if the history has no timestamps.
//!
//! [`Stats::verdict`] keeps a test from passing if one of its functions never succeeded.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Verdict;
use crate::collection::Map;
use crate::history::{Clock, Operation, Outcome};

/// Counts and latencies of a history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    /// The statistics of each function, by name.
    pub functions: BTreeMap<String, FunctionStats>,
}

/// Counts and latencies of one function.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FunctionStats {
    /// The number of operations that took effect.
    pub ok: usize,
    /// The number of operations that definitely had no effect.
    pub fail: usize,
    /// The number of operations with an unknown outcome.
    pub info: usize,
    /// The latency of successful operations.
    pub latency: Option<Latency>,
}

/// Latency percentiles, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Latency {
    /// The median.
    pub p50_ns: u64,
    /// The 95th percentile.
    pub p95_ns: u64,
    /// The 99th percentile.
    pub p99_ns: u64,
    /// The maximum.
    pub max_ns: u64,
}

impl Stats {
    /// Computes the statistics of `operations`.
    pub fn from_operations(operations: &[Operation], clock: Clock) -> Self {
        let mut functions: BTreeMap<String, FunctionStats> = BTreeMap::new();
        let mut latencies: Map<&str, Vec<u64>> = Map::default();
        for operation in operations {
            let stats = functions.entry(operation.f.to_string()).or_default();
            match (operation.outcome, operation.returned) {
                (Outcome::Ok, returned) => {
                    stats.ok += 1;
                    let latency = returned.unwrap_or(operation.invoked) - operation.invoked;
                    latencies.entry(&operation.f).or_default().push(latency);
                }
                (Outcome::Fail, _) => stats.fail += 1,
                (Outcome::Info, _) => stats.info += 1,
            }
        }
        if clock == Clock::Nanoseconds {
            for (f, latency) in &mut latencies {
                if let Some(stats) = functions.get_mut(*f) {
                    stats.latency = quantiles(latency);
                }
            }
        }
        Self { functions }
    }

    /// Returns the `(ok, fail, info)` counts across all functions.
    pub fn totals(&self) -> (usize, usize, usize) {
        self.functions.values().fold((0, 0, 0), |(ok, fail, info), stats| {
            (ok + stats.ok, fail + stats.fail, info + stats.info)
        })
    }

    /// Returns unknown if the history is empty or a function never succeeded, and valid otherwise.
    pub fn verdict(&self) -> Verdict {
        let never_succeeded: Vec<&str> = self
            .functions
            .iter()
            .filter(|(_, stats)| stats.ok == 0)
            .map(|(f, _)| f.as_str())
            .collect();
        let (ok, fail, info) = self.totals();
        if ok == 0 {
            return Verdict::Unknown { why: "no operation succeeded".to_owned() };
        }
        if never_succeeded.is_empty() {
            Verdict::Valid { operations: ok + fail + info, partitions: 1 }
        } else {
            Verdict::Unknown { why: format!("no {} succeeded", never_succeeded.join(" and no ")) }
        }
    }
}

fn quantiles(latencies: &mut [u64]) -> Option<Latency> {
    latencies.sort_unstable();
    // Nearest rank: the smallest sample that is at least as large as `percent`% of the samples.
    let percentile = |percent: usize| {
        let rank = (latencies.len() * percent).div_ceil(100);
        latencies.get(rank.saturating_sub(1)).copied()
    };
    Some(Latency {
        p50_ns: percentile(50)?,
        p95_ns: percentile(95)?,
        p99_ns: percentile(99)?,
        max_ns: percentile(100)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_exact() {
        let mut latencies: Vec<u64> = (1..=200).rev().collect();
        let latency = quantiles(&mut latencies).unwrap();
        assert_eq!((latency.p50_ns, latency.p95_ns), (100, 190));
        assert_eq!((latency.p99_ns, latency.max_ns), (198, 200));
        assert_eq!(quantiles(&mut [7]).unwrap().p50_ns, 7);
        assert_eq!(quantiles(&mut []), None);
    }
}
