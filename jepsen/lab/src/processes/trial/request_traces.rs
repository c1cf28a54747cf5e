//! Adds request traces of the slowest writes to a run's HTML report.
//!
//! [`fetch_traces`] collects the traces after the faults have healed, and [`attach_traces`]
//! attaches them to the history. Only slow writes are looked up, because those are the traces that
//! nodes retain.

use std::collections::BTreeMap;

use sixbells::trace::Trace;
use sixbells_checker::history::{Event, EventType, Process};

use crate::processes::cluster::Cluster;

/// The number of slowest writes to trace.
const TRACED_WRITES_MAX: usize = 30;

/// Fetches the traces of the slowest writes, keyed by trace ID. A trace is incomplete if a node
/// does not respond.
pub(crate) async fn fetch_traces(cluster: &Cluster, events: &[Event]) -> BTreeMap<String, Trace> {
    let mut invoked_at = BTreeMap::new();
    let mut slow = Vec::new();
    for event in events.iter().filter(|event| event.process != Process::Nemesis) {
        let Some(time) = event.time else { continue };
        match event.event_type {
            EventType::Invoke => drop(invoked_at.insert(event.process, time)),
            // Only writes are in the log.
            _ if event.f == "read" => {}
            _ => {
                let since = invoked_at.get(&event.process).copied().unwrap_or(time);
                slow.extend(event.request().map(|request| (time - since, request.to_owned())));
            }
        }
    }
    slow.sort_unstable_by(|a, b| b.cmp(a));
    let mut traces = BTreeMap::new();
    for (_, request) in slow.into_iter().take(TRACED_WRITES_MAX) {
        if let Ok(trace) = cluster.trace(&request).await
            && trace.entry.is_some()
        {
            traces.insert(request, trace);
        }
    }
    traces
}

/// Appends each trace to its event's request field. The report shows one line per `|`-separated
/// part.
pub(crate) fn attach_traces(events: &mut [Event], traces: &BTreeMap<String, Trace>) {
    for event in events {
        let Some(request) = event.details.as_mut().and_then(|details| details.request.as_mut())
        else {
            continue;
        };
        let Some(trace) = traces.get(request.as_str()) else { continue };
        let ms = |us: i64| format!("{}.{}", us / 1_000, us % 1_000 / 100);
        let rows = trace.rows.iter().map(|row| {
            let elapsed = ms(row.to_us - row.from_us);
            format!("at {} ms, node {}: {}, {elapsed} ms", ms(row.from_us), row.node, row.step)
        });
        let slowest = trace.slowest.iter().map(|slowest| format!("longest wait: {slowest}"));
        let parts: Vec<String> =
            [request.to_string()].into_iter().chain(rows).chain(slowest).collect();
        *request = parts.join(" | ").into();
    }
}
