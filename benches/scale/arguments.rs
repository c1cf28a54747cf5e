//! Command-line options, and the scaling of workload sizes.
//!
//! Sizes are multiplied by the scale factor. Durations shrink to no less than a tenth, so that
//! quantiles still have enough samples.

use std::time::Duration;

use clap::Parser;
use sixbells_gauge::StopCondition;

/// Every scenario, in execution order. `idle` is first, because it measures this process's memory.
pub(crate) const SCENARIOS: [&str; 10] = [
    "idle",
    "log",
    "state",
    "connections",
    "sessions",
    "watchers",
    "restart",
    "memory",
    "table",
    "behind",
];

/// The duration of a timed phase at full scale.
const PHASE_SECONDS: f64 = 10.0;

/// Measure how performance and recovery time change as the log, state and client count grow.
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Run at 1% of the full size.
    #[arg(long, conflicts_with = "scale")]
    quick: bool,
    /// Multiply all sizes by this factor.
    #[arg(long, value_parser = parse_scale)]
    scale: Option<f64>,
    /// Seconds per timed phase. Default: 10 times the scale, between 1 and 10.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=3_600))]
    seconds: Option<u16>,
    /// Run only these scenarios.
    #[arg(long, value_delimiter = ',', value_parser = SCENARIOS)]
    only: Vec<String>,
    /// Number of idle connections. Default: 9,900 times the scale. A node accepts 10,000, including
    /// those of its peers.
    #[arg(long)]
    pub(crate) connections: Option<u64>,
    /// Number of sessions. Default: one million times the scale.
    #[arg(long)]
    pub(crate) sessions: Option<u64>,
    #[arg(long, hide = true)]
    pub(crate) node: Option<String>,
    #[arg(long, hide = true)]
    pub(crate) step: Option<String>,
    /// Ignored. Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

fn parse_scale(text: &str) -> Result<f64, String> {
    let scale: f64 = text.parse().map_err(|error| format!("{error}"))?;
    let in_range = (0.000_1..=10.0).contains(&scale);
    in_range.then_some(scale).ok_or_else(|| "must be between 0.0001 and 10".into())
}

impl Arguments {
    pub(crate) fn is_selected(&self, scenario: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == scenario)
    }

    pub(crate) fn scale_factor(&self) -> f64 {
        self.scale.unwrap_or(if self.quick { 0.01 } else { 1.0 })
    }

    /// Multiplies the full-scale size `full` by the scale factor.
    pub(crate) fn scaled(&self, full: u64) -> u64 {
        // `Duration` avoids a float-to-integer cast, and is precise enough for these sizes.
        Duration::from_nanos(full)
            .mul_f64(self.scale_factor())
            .as_nanos()
            .try_into()
            .unwrap_or(full)
    }

    /// Returns the duration of a timed phase.
    pub(crate) fn phase_duration(&self) -> Duration {
        let scaled = PHASE_SECONDS * self.scale_factor().clamp(0.1, 1.0);
        Duration::from_secs_f64(self.seconds.map_or(scaled, f64::from))
    }

    /// Returns the stop condition for a timed phase.
    pub(crate) fn until_phase_ends(&self) -> StopCondition {
        StopCondition::Time(self.phase_duration())
    }
}
