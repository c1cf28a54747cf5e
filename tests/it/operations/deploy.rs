//! Checks that the alerts and the dashboard in `examples/deploy` refer only to metrics and runbook
//! sections that exist.
//!
//! Otherwise, renaming a metric would silently disable an alert.

use std::{collections::BTreeSet, fs, path::Path};

use metrics_exporter_prometheus::PrometheusBuilder;
use sixbells::{Config, why::Cause};
use tempfile::TempDir;

use crate::{
    operations::admin,
    support::{Cluster, Command, eventually, with_retries},
};

fn read_repo_file(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the names of all series that a running node exports.
async fn exported_metrics() -> BTreeSet<String> {
    let dir = TempDir::new().unwrap();
    let server = admin::start(&dir, 1).await.remove(0);
    let (_, _, text) = admin::get(&server.http, "/metrics");
    server.node.shutdown().await;
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let series = types.flat_map(|(name, kind)| {
        let parts: &[&str] =
            if kind == "histogram" { &["", "_bucket", "_sum", "_count"] } else { &[""] };
        parts.iter().map(move |part| format!("{name}{part}"))
    });
    let series: BTreeSet<String> = series.collect();
    assert!(series.len() > 40, "only {series:?}");
    series
}

/// Returns the metric names that occur in `text`.
fn referenced_metrics(text: &str) -> BTreeSet<String> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("sixbells_") || word.starts_with("process_"))
        .map(str::to_owned)
        .collect()
}

/// Returns the name and the lines of each alert.
fn parse_alerts(text: &str) -> Vec<(&str, Vec<&str>)> {
    let alerts = text.split("- alert: ").skip(1).map(|alert| {
        let mut lines = alert.lines().map(str::trim);
        (lines.next().unwrap(), lines.collect())
    });
    alerts.collect()
}

/// Returns the page and the section that an alert links to.
fn runbook_link<'a>(alert: &str, lines: &[&'a str]) -> (&'a str, &'a str) {
    let link = lines.iter().find_map(|line| line.strip_prefix("runbook: ")?.split_once('#'));
    link.unwrap_or_else(|| panic!("{alert} names no section of the manual"))
}

fn anchors(page: &str) -> BTreeSet<String> {
    let text = read_repo_file(page);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings.map(|line| anchor(line.trim_start_matches('#'))).collect()
}

/// Returns the Markdown anchor of a heading.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    heading.trim().to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_and_dashboard_use_existing_metrics() {
    let emitted = exported_metrics().await;
    for path in ["examples/deploy/alerts.yaml", "examples/deploy/dashboard.json"] {
        let named = referenced_metrics(&read_repo_file(path));
        assert!(named.len() > 10, "{path} names only {named:?}");
        let unknown: Vec<_> = named.difference(&emitted).collect();
        assert!(unknown.is_empty(), "{path} names metrics that no node has: {unknown:?}");
    }
}

/// The write alerts divide the failed proposals by all proposals.
#[tokio::test(start_paused = true)]
async fn each_command_of_a_failed_batch_counts_as_a_failed_proposal() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    let failures = || -> u64 {
        let metrics = cluster.node(leader).metrics();
        let name = "sixbells_raft_proposals_failed_total";
        let series = metrics.lines().filter(|line| line.starts_with(name));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };

    let before = failures();
    cluster.isolate(leader);
    cluster.node(leader).handle().write_many((0..16).map(|_| Command::Add(1, 1))).await;

    // Other tests share the counter.
    assert!(failures() - before >= 16);
}

/// Grafana assumes this interval, and computes rates over four times as long. With Prometheus's
/// default of a minute, that range has too few samples, and the panels of rates stay empty.
#[test]
fn the_manual_scrapes_as_often_as_the_dashboard_needs() {
    assert!(read_repo_file("docs/monitoring.md").contains("\n    scrape_interval: 15s"));
}

/// Alerts must also fire for a service that installs its own metrics recorder. Most recorders
/// export histograms as summaries, and gauges must be updated without any request to the admin
/// server. `examples/deploy/check.sh` tests each alert with both setups.
#[tokio::test(flavor = "multi_thread")]
async fn alerts_work_with_custom_metrics_recorder() {
    let recorder = PrometheusBuilder::new().install_recorder().unwrap();
    let dir = TempDir::new().unwrap();
    let server = admin::start(&dir, 1).await.remove(0);
    with_retries(async || server.node.handle().write(Command::Add(1, 1)).await).await;

    // Do not query the node here: it must refresh its gauges on its own, once a second.
    eventually("the readiness gauge is set", || recorder.render().contains("\nsixbells_ready 1"))
        .await;
    let served = recorder.render();
    server.node.shutdown().await;

    for gauge in ["sixbells_alive", "sixbells_warnings", "sixbells_start_time_seconds"] {
        assert!(served.contains(&format!("\n{gauge} ")), "{gauge} is missing: {served}");
    }

    let alerts = read_repo_file("examples/deploy/alerts.yaml");
    let histograms = referenced_metrics(&alerts)
        .into_iter()
        .filter_map(|name| name.strip_suffix("_bucket").map(str::to_owned));
    for name in histograms {
        let in_alert =
            alerts.lines().any(|line| line.contains(&name) && line.contains("quantile=\"0.99\""));
        assert!(in_alert, "the alert for {name} needs a histogram");
        // A single node has no peer to call.
        let is_served = served
            .lines()
            .any(|line| line.starts_with(&name) && line.contains("quantile=\"0.99\""));
        assert!(is_served || name == "sixbells_rpc_duration_seconds", "{name}: {served}");
    }
}

#[test]
fn every_dashboard_panel_has_a_query() {
    let dashboard: serde_json::Value =
        serde_json::from_str(&read_repo_file("examples/deploy/dashboard.json")).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        assert!(panel["targets"][0]["expr"].is_string(), "a panel has no query: {panel}");
    }
}

#[test]
fn every_alert_has_summary_description_and_runbook_link() {
    let text = read_repo_file("examples/deploy/alerts.yaml");
    let alerts = parse_alerts(&text);
    assert!(alerts.len() > 10, "only {} alerts found", alerts.len());
    for (alert, lines) in alerts {
        for part in ["summary: ", "description: "] {
            assert!(lines.iter().any(|line| line.starts_with(part)), "{alert} has no {part}");
        }
        let (page, section) = runbook_link(alert, &lines);
        let is_cause = Cause::ALL.iter().any(|cause| cause.to_string() == section);
        // Nodes know nothing about scheduled backups, so `why` has no cause for them.
        assert!(is_cause || page == "docs/recovery.md", "{alert}: {section} is not a `Cause`");
    }
}

#[test]
fn runbook_covers_every_cause_and_alert() {
    let runbook = anchors("docs/runbook.md");
    for cause in Cause::ALL {
        assert!(runbook.contains(&cause.to_string()), "there is no section {cause}");
    }
    let alerts_text = read_repo_file("examples/deploy/alerts.yaml");
    for (alert, lines) in parse_alerts(&alerts_text) {
        let (page, section) = runbook_link(alert, &lines);
        assert!(anchors(page).contains(section), "{alert} links to the missing heading {section}");
    }
}
