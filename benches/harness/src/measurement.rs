//! Runs one measurement, and formats it as a table row.
//!
//! Resource usage is sampled immediately before and after the load. It therefore includes
//! concurrent background work, such as heartbeats and snapshots, but excludes setup and warm-up.

use std::{fmt, time::Duration};

use crate::{
    load::{Load, LoadResult, OpKind, Plan, StopCondition, drive, drive_on},
    median::median,
    process::ResourceUsage,
    system::{Connection, System, connections},
};

/// The size of a key in a command.
const KEY_BYTES: usize = 8;

/// The number of concurrent clients that preload the keys.
const PRELOAD_CLIENTS: usize = 64;

/// A warm-up just long enough to open connections and sessions. A longer one would add to the
/// backlog of a lagging follower.
const SHORT_WARM_UP: Duration = Duration::from_millis(300);

/// The results of one measurement. Values that were not measured are NaN.
#[derive(Clone, Debug)]
pub struct Row {
    /// The row's label.
    pub what: String,
    /// The number of concurrent requests.
    pub clients: usize,
    /// The size of each value.
    pub value_bytes: usize,
    /// Successful requests per second.
    pub ops_per_second: f64,
    /// The median latency.
    pub p50_ms: f64,
    /// The 99th percentile latency.
    pub p99_ms: f64,
    /// The median of the per-second p99 latencies, which a brief host or disk stall does not
    /// affect. Falls back to the overall p99 if no full second was sampled.
    pub p99_median_ms: f64,
    /// The 99.9th percentile latency.
    pub p999_ms: f64,
    /// The maximum latency.
    pub max_ms: f64,
    /// CPU microseconds per request, summed over all nodes.
    pub cpu_us_per_op: f64,
    /// fsyncs per second, summed over all nodes.
    pub syncs_per_second: f64,
    /// fsyncs per request, summed over all nodes.
    pub syncs_per_op: f64,
    /// Write amplification: bytes written to disk by all nodes per acknowledged command byte.
    pub written_per_byte: f64,
    /// The resident memory of the largest node.
    pub resident_mib: f64,
    /// The number of failed requests.
    pub errors: u64,
    /// The percentage of CPU steal time. Unless it is near 0, tail latencies reflect the
    /// hypervisor, which pauses the whole machine for about 10 ms at a time.
    pub stolen_percent: f64,
}

impl Row {
    /// Returns the table header, aligned with the rows.
    pub fn header() -> String {
        format!(
            "{:<8}{:>8}{:>8}{:>9}{:>9}{:>9}{:>9}{:>9}{:>9}{:>8}{:>9}{:>9}{:>8}{:>8}{:>7}{:>8}",
            "workload",
            "clients",
            "value B",
            "ops/s",
            "p50 ms",
            "p99 ms",
            "median s",
            "p99.9 ms",
            "max ms",
            "CPU us",
            "syncs/s",
            "syncs/op",
            "disk/B",
            "MiB",
            "errors",
            "steal %"
        )
    }

    /// Computes a row from the client-side results and the nodes' resource usage.
    pub fn new(what: String, plan: &Plan, outcome: &LoadResult, usage: &ResourceUsage) -> Self {
        let (seconds, count) = (outcome.elapsed.as_secs_f64(), outcome.latencies_us.len() as f64);
        let is_empty = outcome.latencies_us.is_empty();
        let ms = |quantile: f64| match is_empty {
            true => f64::NAN,
            false => outcome.latencies_us.value_at_quantile(quantile) as f64 / 1e3,
        };
        let p99_median_us = median(outcome.p99s_us.iter().map(|us| *us as f64));
        let bytes = outcome.writes as f64 * (plan.value_bytes + KEY_BYTES) as f64;
        let syncs = usage.syncs.map_or(f64::NAN, |syncs| syncs as f64);
        Self {
            what,
            clients: plan.clients,
            value_bytes: plan.value_bytes,
            ops_per_second: count / seconds,
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            p99_median_ms: p99_median_us.map_or_else(|| ms(0.99), |us| us / 1e3),
            p999_ms: ms(0.999),
            max_ms: ms(1.0),
            cpu_us_per_op: usage.cpu_seconds * 1e6 / count,
            syncs_per_second: syncs / seconds,
            syncs_per_op: syncs / count,
            written_per_byte: if bytes > 0.0 { usage.write_bytes as f64 / bytes } else { f64::NAN },
            resident_mib: usage.resident_bytes_max as f64 / f64::from(1 << 20),
            errors: outcome.errors,
            stolen_percent: 100.0 * usage.stolen_seconds / seconds,
        }
    }

    /// Formats the ratio of each main column to the same column of `baseline`.
    pub fn ratios_to(&self, baseline: &Row) -> String {
        let metrics = |row: &Row| {
            [
                ("ops/s", row.ops_per_second),
                ("p50", row.p50_ms),
                ("p99", row.p99_ms),
                ("median per-second p99", row.p99_median_ms),
                ("p99.9", row.p999_ms),
                ("max", row.max_ms),
                ("CPU", row.cpu_us_per_op),
                ("MiB", row.resident_mib),
            ]
        };
        let ratios = metrics(self).into_iter().zip(metrics(baseline));
        let ratios = ratios.map(|((name, now), (_, then))| format!("{name} {:.2}", now / then));
        ratios.collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print a hyphen for values that were not measured.
        let number = |value: f64, decimals: usize| match value.is_finite() {
            true => format!("{value:.decimals$}"),
            false => "-".into(),
        };
        write!(f, "{:<8}{:>8}{:>8}", self.what, self.clients, self.value_bytes)?;
        write!(f, "{:>9}", number(self.ops_per_second, 0))?;
        for ms in [self.p50_ms, self.p99_ms, self.p99_median_ms, self.p999_ms, self.max_ms] {
            write!(f, "{:>9}", number(ms, 2))?;
        }
        write!(f, "{:>8}", number(self.cpu_us_per_op, 1))?;
        write!(f, "{:>9}", number(self.syncs_per_second, 0))?;
        write!(f, "{:>9}", number(self.syncs_per_op, 3))?;
        write!(f, "{:>8}", number(self.written_per_byte, 1))?;
        write!(f, "{:>8}{:>7}", number(self.resident_mib, 0), self.errors)?;
        write!(f, "{:>8}", number(self.stolen_percent, 1))
    }
}

/// Measures `plan`. A timed plan first warms up for a third of its duration.
///
/// # Errors
/// Fails if a node has exited. Failed requests are only counted, and the first is logged to stderr.
pub async fn measure<S: System>(system: &mut S, plan: &Plan) -> anyhow::Result<Row> {
    let connections = connections(system, plan.clients).await?;
    measure_on(system, &connections, plan).await
}

/// Like [`measure`], but uses existing `connections`.
///
/// # Errors
/// Fails if a node has exited.
pub async fn measure_on<S: System, C: Connection>(
    system: &mut S,
    connections: &[C],
    plan: &Plan,
) -> anyhow::Result<Row> {
    if let StopCondition::Time(time) = plan.until {
        let warm_up = Plan { until: StopCondition::Time(time / 3), ..*plan };
        drive_on(connections.to_vec(), &warm_up).await?;
    }
    let before = system.resource_usage().await?;
    let outcome = drive_on(connections.to_vec(), plan).await?;
    let usage = system.resource_usage().await? - before;
    Ok(summarize(plan, &outcome, &usage))
}

/// Warms up briefly, then measures `plan` while `event` runs. Also returns the event's result.
///
/// # Errors
/// Fails if `event` fails or a node has exited.
pub async fn measure_during<S: System, T>(
    system: &mut S,
    plan: &Plan,
    event: impl AsyncFnOnce(&mut S) -> anyhow::Result<T>,
) -> anyhow::Result<(Row, T)> {
    let connections = connections(system, plan.clients).await?;
    drive_on(connections.clone(), &Plan { until: StopCondition::Time(SHORT_WARM_UP), ..*plan })
        .await?;
    let before = system.resource_usage().await?;
    let mut load = Load::start_on(connections, *plan)?;
    let output = load.run_during(event(system)).await??;
    let outcome = load.finish(plan).await?;
    let usage = system.resource_usage().await? - before;
    Ok((summarize(plan, &outcome, &usage), output))
}

pub(crate) fn summarize(plan: &Plan, outcome: &LoadResult, usage: &ResourceUsage) -> Row {
    if let Some(error) = &outcome.first_error {
        eprintln!("{}: {} requests failed; first error: {error}", plan.verb, outcome.errors);
    }
    Row::new(plan.verb.to_string(), plan, outcome, usage)
}

/// Writes every key of `plan` once, so that reads return values.
///
/// # Errors
/// Fails if a connection cannot be opened or a write fails.
pub async fn preload<S: System>(system: &S, plan: &Plan) -> anyhow::Result<()> {
    let fill = Plan {
        verb: OpKind::Write,
        clients: PRELOAD_CLIENTS,
        rate: None,
        until: StopCondition::Requests(plan.keys.count()),
        ..*plan
    };
    let outcome = drive(system, &fill).await?;
    match outcome.first_error {
        Some(error) => anyhow::bail!("{} writes failed; first error: {error}", outcome.errors),
        None => Ok(()),
    }
}
