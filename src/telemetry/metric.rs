//! The registry of all metrics that the library emits.
//!
//! Each metric is a static, used as in `PROPOSALS.add(1)`. An update goes to the built-in registry,
//! which is rendered for Prometheus, and to any recorder that the application has installed
//! for the `metrics` crate.
//!
//! The registry is shared by the whole process. A gauge that describes one node is therefore set
//! through that node's [`NodeMetrics`], which renders its own value in place of the shared one.
//!
//! Labels must have low cardinality: reasons, RPC kinds or members, never keys or requests. An
//! update costs a few atomic operations, and takes no lock unless it has labels.

use std::{
    collections::BTreeMap,
    fmt::Write,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::runtime::{Runtime, TokioRuntime, sync::Mutex};

/// Bucket bounds for latencies. Most fall between the duration of an fsync and of an election.
const LATENCY_BOUNDS: [f64; BUCKETS] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0,
];

/// Bucket bounds for counts.
const COUNT_BOUNDS: [f64; BUCKETS] = [
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0, 4_096.0, 8_192.0,
    16_384.0, 32_768.0,
];

/// The number of finite bucket bounds in every histogram.
const BUCKETS: usize = 16;

/// A latency histogram keeps its sum in nanoseconds, so that an atomic integer can hold it.
const NANOS_PER_SECOND: f64 = 1e9;

#[derive(Clone, Copy, PartialEq)]
enum MetricKind {
    Counter,
    Gauge,
    /// A gauge that a node renders only with its own value.
    NodeGauge,
    /// A histogram of durations in seconds.
    Seconds,
    /// A histogram of counts.
    Numbers,
}

/// A metric and all of its time series.
pub(crate) struct Metric {
    kind: MetricKind,
    name: &'static str,
    help: &'static str,
    /// The series without labels.
    unlabelled: Series,
    labelled: RwLock<Vec<Arc<Series>>>,
}

/// The names and values of labels.
type Labels<'a> = &'a [(&'static str, &'a str)];

/// The current value of a metric for one set of labels.
struct Series {
    labels: Vec<(&'static str, String)>,
    key: metrics::Key,
    /// A counter's value, a histogram's sum, or a gauge's `f64` bits plus one. The bits of 0.0 are
    /// all zero, so adding one leaves 0 free to mean "never set".
    value: AtomicU64,
    /// Non-cumulative histogram counts. The last bucket is `+Inf`.
    buckets: [AtomicU64; BUCKETS + 1],
}

const METADATA: metrics::Metadata<'_> =
    metrics::Metadata::new("sixbells", metrics::Level::INFO, Some("sixbells"));

impl Series {
    const fn unlabelled(name: &'static str) -> Self {
        Self {
            labels: Vec::new(),
            key: metrics::Key::from_static_name(name),
            value: AtomicU64::new(0),
            buckets: [const { AtomicU64::new(0) }; BUCKETS + 1],
        }
    }

    fn labelled(name: &'static str, labels: Labels<'_>) -> Self {
        let owned = labels.iter().map(|(label, value)| (*label, (*value).to_owned()));
        let owned: Vec<_> = owned.collect();
        let key_labels =
            owned.iter().map(|(label, value)| metrics::Label::new(*label, value.clone()));
        Self {
            key: metrics::Key::from_parts(name, key_labels.collect::<Vec<_>>()),
            labels: owned,
            ..Self::unlabelled(name)
        }
    }

    fn has_labels(&self, labels: Labels<'_>) -> bool {
        // The series of one metric have the same label names.
        self.labels.iter().map(|(_, value)| value).eq(labels.iter().map(|(_, value)| value))
    }

    fn add(&self, count: u64) {
        self.value.fetch_add(count, Relaxed);
        metrics::with_recorder(|r| r.register_counter(&self.key, &METADATA).increment(count));
    }

    fn set(&self, value: f64) {
        self.value.store(value.to_bits().wrapping_add(1), Relaxed);
        metrics::with_recorder(|r| r.register_gauge(&self.key, &METADATA).set(value));
    }

    fn adjust(&self, delta: f64) {
        let add_delta =
            |value| (decode_gauge(value).unwrap_or(0.0) + delta).to_bits().wrapping_add(1);
        self.value.update(Relaxed, Relaxed, add_delta);
        metrics::with_recorder(|r| r.register_gauge(&self.key, &METADATA).increment(delta));
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "float-to-integer casts saturate"
    )]
    fn record(&self, kind: MetricKind, value: f64) {
        let (bounds, sum_scale) = histogram_scale(kind);
        self.buckets[bounds.partition_point(|bound| *bound < value)].fetch_add(1, Relaxed);
        self.value.fetch_add((value * sum_scale) as u64, Relaxed);
        metrics::with_recorder(|r| r.register_histogram(&self.key, &METADATA).record(value));
    }

    #[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
    fn render(&self, kind: MetricKind, name: &str, out: &mut String) -> std::fmt::Result {
        let value = self.value.load(Relaxed);
        match kind {
            MetricKind::Counter => writeln!(out, "{name}{} {value}", self.format_labels(None)),
            MetricKind::Gauge | MetricKind::NodeGauge => match decode_gauge(value) {
                Some(value) => writeln!(out, "{name}{} {value}", self.format_labels(None)),
                None => Ok(()),
            },
            MetricKind::Seconds | MetricKind::Numbers => {
                let (bounds, sum_scale) = histogram_scale(kind);
                let mut count = 0;
                for (bucket, bound) in
                    self.buckets.iter().zip(bounds.iter().copied().chain([f64::INFINITY]))
                {
                    count += bucket.load(Relaxed);
                    let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".into() };
                    writeln!(out, "{name}_bucket{} {count}", self.format_labels(Some(&bound)))?;
                }
                writeln!(
                    out,
                    "{name}_sum{} {}",
                    self.format_labels(None),
                    value as f64 / sum_scale
                )?;
                writeln!(out, "{name}_count{} {count}", self.format_labels(None))
            }
        }
    }

    /// Formats the labels in braces. `bound` adds the `le` label of a histogram bucket.
    fn format_labels(&self, bound: Option<&str>) -> String {
        let escaped =
            |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let series_labels = self.labels.iter().map(|(label, value)| (*label, value.as_str()));
        let all = series_labels.chain(bound.map(|bound| ("le", bound)));
        let all = all.map(|(label, value)| format!("{label}=\"{}\"", escaped(value)));
        let all: Vec<String> = all.collect();
        if all.is_empty() { String::new() } else { format!("{{{}}}", all.join(",")) }
    }
}

/// Decodes a gauge's stored value. Returns `None` if it was never set.
fn decode_gauge(value: u64) -> Option<f64> {
    (value != 0).then(|| f64::from_bits(value.wrapping_sub(1)))
}

/// Returns a histogram's bucket bounds, and the factor that converts a value for its integer sum.
fn histogram_scale(kind: MetricKind) -> (&'static [f64; BUCKETS], f64) {
    if kind == MetricKind::Numbers {
        (&COUNT_BOUNDS, 1.0)
    } else {
        (&LATENCY_BOUNDS, NANOS_PER_SECOND)
    }
}

impl Metric {
    const fn new(kind: MetricKind, name: &'static str, help: &'static str) -> Self {
        Self {
            kind,
            name,
            help,
            unlabelled: Series::unlabelled(name),
            labelled: RwLock::new(Vec::new()),
        }
    }

    /// Increments a counter.
    pub(crate) fn add(&self, count: u64) {
        self.unlabelled.add(count);
    }

    /// Increments a labelled counter.
    pub(crate) fn add_labelled(&self, labels: Labels<'_>, count: u64) {
        self.with_series(labels, |series| series.add(count));
    }

    /// Sets a gauge.
    pub(crate) fn set(&self, value: f64) {
        self.unlabelled.set(value);
    }

    /// Sets a labelled gauge.
    fn set_labelled(&self, labels: Labels<'_>, value: f64) {
        self.with_series(labels, |series| series.set(value));
    }

    /// Increments or decrements a gauge.
    pub(crate) fn adjust(&self, delta: f64) {
        self.unlabelled.adjust(delta);
    }

    /// Records a histogram observation.
    pub(crate) fn record(&self, value: f64) {
        self.unlabelled.record(self.kind, value);
    }

    /// Records an observation in a labelled histogram.
    pub(crate) fn record_labelled(&self, labels: Labels<'_>, value: f64) {
        self.with_series(labels, |series| series.record(self.kind, value));
    }

    /// Calls `emit` with the series for `labels`, creating it if necessary.
    fn with_series(&self, labels: Labels<'_>, emit: impl FnOnce(&Series)) {
        let all_series = self.labelled.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(series) = all_series.iter().find(|series| series.has_labels(labels)) {
            return emit(series);
        }
        drop(all_series);
        let mut all_series = self.labelled.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have created the series between the two locks.
        let series = match all_series.iter().find(|series| series.has_labels(labels)) {
            Some(series) => series.clone(),
            None => {
                let series = Arc::new(Series::labelled(self.name, labels));
                all_series.push(series.clone());
                series
            }
        };
        drop(all_series);
        emit(&series);
    }

    /// Renders the `own` values of a node, or else the shared ones.
    fn render(&self, own: Option<&PeerValues>, out: &mut String) -> std::fmt::Result {
        let kind = match self.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge | MetricKind::NodeGauge => "gauge",
            MetricKind::Seconds | MetricKind::Numbers => "histogram",
        };
        let Self { name, help, .. } = self;
        writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
        if own.is_some() || self.kind == MetricKind::NodeGauge {
            return own.into_iter().flatten().try_for_each(|(peer, value)| match peer {
                Some(peer) => writeln!(out, "{name}{{peer=\"{peer}\"}} {value}"),
                None => writeln!(out, "{name} {value}"),
            });
        }

        let labelled = self.labelled.read().unwrap_or_else(PoisonError::into_inner).clone();
        if labelled.is_empty() {
            return self.unlabelled.render(self.kind, name, out);
        }
        labelled.iter().try_for_each(|series| series.render(self.kind, name, out))
    }

    /// Registers the help text with the application's recorder.
    fn describe(&self) {
        let name = self.name.into();
        let help = self.help.into();
        match self.kind {
            MetricKind::Counter => {
                metrics::with_recorder(|r| r.describe_counter(name, None, help));
            }
            MetricKind::Gauge | MetricKind::NodeGauge => {
                metrics::with_recorder(|r| r.describe_gauge(name, None, help));
            }
            MetricKind::Seconds | MetricKind::Numbers => {
                metrics::with_recorder(|r| r.describe_histogram(name, None, help));
            }
        }
    }
}

/// Declares one static per metric, and a list of all of them. Each row is
/// `STATIC Kind "name" "help";`.
macro_rules! table {
    ($($metric:ident $kind:ident $name:literal $help:literal;)*) => {
        $(pub(crate) static $metric: Metric = Metric::new(MetricKind::$kind, $name, $help);)*

        static TABLE: &[&Metric] = &[$(&$metric),*];
    };
}

#[rustfmt::skip]
table! {
    HAS_LEADER NodeGauge "sixbells_raft_has_leader" "Whether this node knows of a live leader that has a majority (1 or 0)";
    IS_LEADER NodeGauge "sixbells_raft_is_leader" "Whether this node is the leader (1 or 0)";
    TERM NodeGauge "sixbells_raft_term" "Current Raft term";
    LAST_LOG_INDEX NodeGauge "sixbells_raft_last_log_index" "Index of the last log entry";
    COMMITTED_INDEX NodeGauge "sixbells_raft_committed_index" "Index of the last entry known to be committed";
    APPLIED_INDEX NodeGauge "sixbells_raft_applied_index" "Index of the last entry applied to the state machine";
    SNAPSHOT_INDEX NodeGauge "sixbells_raft_snapshot_index" "Index of the last entry included in the latest snapshot";
    QUORUM_ACK_AGE NodeGauge "sixbells_raft_quorum_ack_age_seconds" "Time since a majority last acknowledged the leader; -1 if this node is not the leader";
    REPLICATION_LAG NodeGauge "sixbells_raft_replication_lag_entries" "Number of log entries by which each peer lags the leader; -1 if this node is not the \
         leader";
    APPLY_LAG NodeGauge "sixbells_raft_apply_lag_entries" "Number of committed log entries that this node has received but not applied";
    APPLY_DELAY NodeGauge "sixbells_raft_apply_lag_seconds" "How long the oldest committed log entry has been waiting for `apply` on this node";
    LEADER_CHANGES Counter "sixbells_raft_leader_changes_total" "Number of leader changes seen by this node";
    SLOW_CODE Counter "sixbells_slow_code_total" "Calls to the state machine's `apply` or `query` that took over 200 ms, by `op`";
    PROPOSALS Counter "sixbells_raft_proposals_total" "Commands proposed by this node";
    PROPOSALS_FAILED Counter "sixbells_raft_proposals_failed_total" "Failed proposals, by reason (refused or unknown)";
    COMMIT_DURATION Seconds "sixbells_raft_commit_duration_seconds" "Latency from proposing a command to applying it";
    DEDUP_HITS Counter "sixbells_session_dedup_hits_total" "Retries that were deduplicated and received the original response";
    OVERLOADED Counter "sixbells_overloaded_total" "Requests rejected with Overloaded, by reason";
    IN_FLIGHT NodeGauge "sixbells_requests_in_flight" "Requests currently in flight on this node";
    LOG_BYTES Counter "sixbells_log_bytes_total" "Bytes written to the log";
    LOG_SYNCS Counter "sixbells_log_syncs_total" "Number of log fsyncs";
    LOG_SYNC Seconds "sixbells_log_sync_seconds" "Latency of log fsyncs";
    LOG_SYNC_WAITING NodeGauge "sixbells_log_sync_waiting_seconds" "How long the pending log fsync has been in progress";
    LOG_GROUP_WRITES Numbers "sixbells_log_group_writes" "Number of writes per log fsync (group commit size)";
    LOG_CUT_TAILS Counter "sixbells_log_cut_tails_total" "Startups that truncated a torn write at the end of the log";
    SNAPSHOT Seconds "sixbells_snapshot_seconds" "Time taken to build a snapshot";
    DISK_FREE NodeGauge "sixbells_disk_free_bytes" "Free disk space for the data directory";
    CONNECTIONS Gauge "sixbells_connections" "Open inbound connections";
    CONNECTIONS_REFUSED Counter "sixbells_connections_refused_total" "Inbound connections rejected, by reason";
    CERTIFICATE_EXPIRY Gauge "sixbells_certificate_expiry_time_seconds" "Earliest expiry of the node's certificate and its intermediates, as Unix time";
    FRAMES_REFUSED Counter "sixbells_frames_refused_total" "Malformed frames received";
    REPLIES_LATE Counter "sixbells_replies_late_total" "Responses that arrived after the caller stopped waiting";
    PEER_BYTES Counter "sixbells_peer_bytes_total" "Bytes transferred on all connections, by direction";
    RPC_DURATION Seconds "sixbells_rpc_duration_seconds" "Latency of RPCs to other nodes, by kind";
    RPC_ERRORS Counter "sixbells_rpc_errors_total" "Failed RPCs to other nodes, by kind";
    CLIENT_REQUESTS Counter "sixbells_client_requests_total" "Client requests, by kind and outcome";
    CLIENT_RETRIES Counter "sixbells_client_retries_total" "Client retries";
    CLIENT_BUDGET_EXHAUSTED Counter "sixbells_client_retry_budget_exhausted_total" "Requests not retried because the client's retry budget was exhausted";
    BREAKER_OPEN Counter "sixbells_breaker_open_total" "Number of times a client opened its circuit breaker for a node";
    TENTATIVE NodeGauge "sixbells_eventual_tentative_operations" "Operations whose order is not yet final (eventual mode)";
    REVOKED Counter "sixbells_eventual_revoked_answers_total" "Tentative responses from this node that were later revoked (eventual mode)";
    CLOSED_TIMESTAMP_AGE NodeGauge "sixbells_eventual_promise_age_seconds" "Time spent waiting for each peer to report progress or store a write; the longest delays finality \
         (eventual mode)";
    RELEASE_RUNNING NodeGauge "sixbells_release_running" "Application version (RELEASE) that this node runs";
    RELEASE_ACTIVE NodeGauge "sixbells_release_active" "Application version that the cluster has activated; lower than the running one during an upgrade";
    WARNINGS NodeGauge "sixbells_warnings" "Number of active warnings in the node's status";
    ALIVE NodeGauge "sixbells_alive" "Whether the node passes its liveness check (1 or 0)";
    READY NodeGauge "sixbells_ready" "Whether the node is ready to serve requests (1 or 0)";
    REPLICA_WAITING NodeGauge "sixbells_replica_waiting" "Whether this node is, or knows of, an empty replica that cannot heal (1 or 0)";
    COMMAND_PANICS Counter "sixbells_command_panics_total" "Commands that the leader refused because they panicked";
    TIMERS_PAUSED NodeGauge "sixbells_timers_paused" "Whether this node leads, and has paused the timers because `tick` panics or hangs (1 or 0)";
    WAITERS NodeGauge "sixbells_waiters" "Callers that wait for their turn in this node's lines";
    TURNS_EXPIRED Counter "sixbells_turns_expired_total" "Turns that their waiters neither used nor gave up in time";
    STATE_COPY Seconds "sixbells_state_copy_seconds" "Time for which writes paused while the leader copied the state for `catch_panics`";
    MEMORY_LOW NodeGauge "sixbells_memory_low" "Whether a snapshot could exceed the memory limit (1 or 0)";
    STARTED NodeGauge "sixbells_start_time_seconds" "Start time of the node, as Unix time";
    BUILD_INFO Gauge "sixbells_build_info" "Always 1, labelled with the sixbells version";
}

/// Sets the start time, and describes the metrics. A client must not call this: it may share its
/// process with a node, and a new start time would look as if that node had restarted.
pub(crate) fn on_node_start() {
    STARTED.set(TokioRuntime::wall().as_secs_f64());
    // An alert on the increase would miss the first panic of a series that started at 1.
    COMMAND_PANICS.add(0);
    describe();
}

/// Registers help texts with any recorders, and sets the build info.
pub(crate) fn describe() {
    BUILD_INFO.set_labelled(&[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    TABLE.iter().for_each(|metric| metric.describe());
}

/// The values of one gauge, by their `peer` label if they have one.
type PeerValues = BTreeMap<Option<u64>, f64>;

/// The gauges of one node, by name. Updates also reach the application's recorder.
#[derive(Debug)]
pub(crate) struct NodeMetrics(Mutex<BTreeMap<&'static str, PeerValues>>);

impl NodeMetrics {
    /// `started_at` is the time since the Unix epoch.
    pub(crate) fn new(started_at: Duration) -> Self {
        let metrics = Self(Mutex::default());
        metrics.store(&STARTED, None, started_at.as_secs_f64());
        metrics
    }

    pub(crate) fn set(&self, gauge: &Metric, value: f64) {
        self.store(gauge, None, value);
        gauge.set(value);
    }

    pub(crate) fn set_for_peer(&self, gauge: &Metric, peer: u64, value: f64) {
        self.store(gauge, Some(peer), value);
        gauge.set_labelled(&[("peer", &peer.to_string())], value);
    }

    fn store(&self, gauge: &Metric, peer: Option<u64>, value: f64) {
        self.0.lock().entry(gauge.name).or_default().insert(peer, value);
    }

    /// Renders all metrics in the Prometheus text format. The arguments come from components that
    /// set only the shared gauge. A custom transport may not report its `certificate_expiry`.
    pub(crate) fn render(
        &self,
        is_memory_low: bool,
        certificate_expiry: Option<Duration>,
    ) -> String {
        self.store(&MEMORY_LOW, None, u8::from(is_memory_low).into());
        if let Some(expiry) = certificate_expiry {
            self.store(&CERTIFICATE_EXPIRY, None, expiry.as_secs_f64());
        }

        let own = self.0.lock().clone();
        let mut out = String::new();
        for metric in TABLE {
            // Writing to a `String` cannot fail.
            let _ = metric.render(own.get(metric.name), &mut out);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_prometheus_text_format() {
        let show = |metric: &Metric| {
            let mut out = String::new();
            metric.render(None, &mut out).unwrap();
            out
        };
        let count = Metric::new(MetricKind::Counter, "c_total", "Counts");
        assert_eq!(show(&count), "# HELP c_total Counts\n# TYPE c_total counter\nc_total 0\n");
        count.add_labelled(&[("reason", "a \"b\"\\")], 2);
        count.add_labelled(&[("reason", "a \"b\"\\")], 1);
        assert!(
            show(&count).ends_with("\nc_total{reason=\"a \\\"b\\\"\\\\\"} 3\n"),
            "{}",
            show(&count)
        );

        let gauge = Metric::new(MetricKind::Gauge, "g", "Is");
        assert!(show(&gauge).ends_with("# TYPE g gauge\n"), "an unset gauge has no value");
        gauge.set(-1.0);
        gauge.adjust(2.5);
        assert!(show(&gauge).ends_with("\ng 1.5\n"));

        let latency = Metric::new(MetricKind::Seconds, "s", "Takes");
        [0.0002, 0.3, 70.0].into_iter().for_each(|seconds| latency.record(seconds));
        let text = show(&latency);
        for line in [
            "s_bucket{le=\"0.0001\"} 0",
            "s_bucket{le=\"0.00025\"} 1",
            "s_bucket{le=\"0.5\"} 2",
            "s_bucket{le=\"+Inf\"} 3",
            "s_sum 70.3002",
            "s_count 3",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
    }

    #[test]
    fn the_recorder_of_the_application_gets_every_value() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            on_node_start();
            LOG_CUT_TAILS.add(7);
            RPC_ERRORS.add_labelled(&[("kind", "timeout")], 3);
        });
        let text = recorder.handle().render();
        assert!(text.contains("sixbells_command_panics_total 0"), "{text}");
        assert!(text.contains("sixbells_log_cut_tails_total 7"), "{text}");
        assert!(text.contains("sixbells_rpc_errors_total{kind=\"timeout\"} 3"), "{text}");
    }
}
