//! Assembles the timeline of one request from the timings that each member keeps for recent log
//! entries.
//!
//! Each member contributes a [`NodeTrace`], timed on its own clock. Clocks are never compared.
//! Instead, the leader knows when it sent the entry to a follower and when the acknowledgement
//! arrived, and the follower's disk write is centered in that interval.
//!
//! The resulting [`Trace`] names the slowest step on the critical path. A slow member that was not
//! needed for the majority is not blamed.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::types::{
    ids::{LogId, RequestId},
    text::printable,
};

/// A stage in the processing of a write request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Step {
    /// The request was queued on the leader, to be proposed in a batch.
    Waited,
    /// The whole interval on the leader from proposal to response.
    Proposed,
    /// The log entry was written to disk.
    Disk,
    /// The leader replicated the entry to the member with this ID and received its response.
    Sent(u64),
    /// The state machine applied the entry.
    Applied,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Waited => f.write_str("queued for batching"),
            Step::Proposed => f.write_str("proposal to response"),
            Step::Disk => f.write_str("disk write"),
            Step::Sent(to) => write!(f, "replication to node {to}"),
            Step::Applied => f.write_str("apply"),
        }
    }
}

/// A step's start and end, in microseconds on the member's own monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimedStep {
    pub(crate) step: Step,
    pub(crate) from_us: u64,
    pub(crate) to_us: u64,
}

/// The steps that one member recorded for a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeTrace {
    pub(crate) node: u64,
    /// The log entry that contains the request.
    pub(crate) entry: LogId,
    /// The number of commands in the entry.
    pub(crate) commands: u64,
    /// The number of members needed to commit the entry.
    pub(crate) majority: u64,
    pub(crate) steps: Vec<TimedStep>,
}

/// One timed step in a [`Trace`].
#[doc(alias = "span")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Row {
    /// The ID of the member that performed the step.
    pub node: u64,
    /// The kind of step.
    pub step: Step,
    /// When the step started, in microseconds since the start of the trace.
    pub from_us: i64,
    /// When the step ended, in microseconds since the start of the trace.
    pub to_us: i64,
}

/// The timeline of one write request across the cluster.
///
/// `Display` draws it as a waterfall chart. Durations are measured on each member. Start times on
/// followers are estimates: clocks are not compared, so a follower's disk write is centered within
/// the leader's round trip to that follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trace {
    /// The request ID as it appears in errors and logs: 32 hexadecimal digits.
    pub request: String,
    /// The log entry that contains the request. `None` if no reachable member has it.
    pub entry: Option<LogId>,
    /// The number of commands batched into that entry.
    pub commands: u64,
    /// The steps, ordered by start time.
    pub rows: Vec<Row>,
    /// A description of the slowest step on the request's critical path. `None` if the leader's
    /// timings are unavailable.
    pub slowest: Option<String>,
}

impl Trace {
    /// Merges the members' records into one timeline.
    pub(crate) fn assemble(request: RequestId, mut traces: Vec<NodeTrace>) -> Self {
        let request_id = format!("{request:032x}");
        // A request that was retried after a failover is in several entries. Use the last one.
        let last = traces.iter().map(|trace| trace.entry).max();
        traces.retain(|trace| Some(trace.entry) == last);
        let Some(entry) = last else {
            return Self {
                request: request_id,
                entry: None,
                commands: 0,
                rows: Vec::new(),
                slowest: None,
            };
        };
        let is_leader =
            |trace: &NodeTrace| trace.steps.iter().any(|timed| timed.step == Step::Proposed);
        let leader = traces.iter().find(|trace| is_leader(trace));
        let rows = traces.iter().flat_map(|trace| aligned_rows(trace, leader));
        let mut rows: Vec<Row> = rows.collect();
        let start = rows.iter().map(|row| row.from_us).min().unwrap_or(0);
        for row in &mut rows {
            row.from_us -= start;
            row.to_us -= start;
        }
        rows.sort_by_key(|row| (row.from_us, row.node, row.step));
        let slowest = leader.and_then(|leader| slowest_step(leader, &rows));
        let commands = traces.iter().map(|trace| trace.commands).max().unwrap_or(0);
        Self { request: request_id, entry: Some(entry), commands, rows, slowest }
    }
}

/// Shifts a member's steps onto the leader's timeline.
fn aligned_rows(trace: &NodeTrace, leader: Option<&NodeTrace>) -> Vec<Row> {
    let signed = |us: u64| i64::try_from(us).unwrap_or(i64::MAX);
    let middle =
        |timed: &TimedStep| signed(timed.from_us + timed.to_us.saturating_sub(timed.from_us) / 2);
    let find_step = |trace: &NodeTrace, step: Step| {
        trace.steps.iter().find(|timed| timed.step == step).copied()
    };
    let shift_us = match leader {
        Some(leader) if leader.node == trace.node => 0,
        Some(leader) => {
            match (find_step(leader, Step::Sent(trace.node)), find_step(trace, Step::Disk)) {
                (Some(sent), Some(disk)) => middle(&sent) - middle(&disk),
                // There is no round trip to center on, so align the first steps.
                _ => {
                    signed(leader.steps.first().map_or(0, |first| first.from_us))
                        - signed(trace.steps.first().map_or(0, |first| first.from_us))
                }
            }
        }
        None => -signed(trace.steps.first().map_or(0, |first| first.from_us)),
    };
    let shifted = trace.steps.iter().map(|timed| Row {
        node: trace.node,
        step: timed.step,
        from_us: signed(timed.from_us) + shift_us,
        to_us: signed(timed.to_us) + shift_us,
    });
    shifted.collect()
}

/// Describes the longest step on the request's critical path.
fn slowest_step(leader: &NodeTrace, rows: &[Row]) -> Option<String> {
    let duration = |row: &Row| row.to_us - row.from_us;
    let find = |node: u64, step: Step| rows.iter().find(|row| row.node == node && row.step == step);
    let proposal = find(leader.node, Step::Proposed)?;

    // The entry commits once a majority has persisted it, so slower members are irrelevant.
    let mut acknowledged: Vec<&Row> = rows
        .iter()
        .filter(|row| row.node == leader.node && matches!(row.step, Step::Disk | Step::Sent(_)))
        .collect();
    acknowledged.sort_by_key(|row| row.to_us);
    let majority = usize::try_from(leader.majority).unwrap_or(usize::MAX);

    // Descriptions of the steps on the critical path, keyed by duration in microseconds.
    let mut steps_by_duration: BTreeMap<i64, String> = BTreeMap::new();
    // `ack` completed the majority. It is a follower's response or the leader's own disk write.
    if let Some(ack) = acknowledged.get(majority.saturating_sub(1)) {
        if let Step::Sent(node) = ack.step {
            // Failed send attempts are not recorded, and appear as a delay before the last one.
            let send_delay = ack.from_us - proposal.from_us;
            steps_by_duration
                .insert(send_delay, format!("waiting to send or resend the entry to node {node}"));
            let disk = find(node, Step::Disk).map_or(0, duration);
            steps_by_duration.insert(disk, format!("disk write on node {node}"));
            steps_by_duration
                .insert(duration(ack) - disk, format!("network round trip to node {node}"));
        } else {
            steps_by_duration.insert(duration(ack), format!("disk write on node {}", ack.node));
        }
    }

    if let Some(queued) = find(leader.node, Step::Waited) {
        steps_by_duration
            .insert(duration(queued), format!("queued for batching on node {}", leader.node));
    }
    if let Some(applied) = find(leader.node, Step::Applied) {
        steps_by_duration.insert(duration(applied), format!("apply on node {}", leader.node));
    }

    let (longest, description) = steps_by_duration.pop_last()?;
    let start = find(leader.node, Step::Waited).map_or(proposal.from_us, |queued| queued.from_us);
    Some(format!(
        "{} of {} ms: {description}",
        format_ms(longest),
        format_ms(proposal.to_us - start)
    ))
}

/// Formats microseconds as milliseconds with one decimal place.
fn format_ms(us: i64) -> String {
    format!("{}.{}", us / 1_000, us % 1_000 / 100)
}

/// The width of the waterfall chart in characters.
const CHART_WIDTH: i64 = 40;

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(entry) = self.entry else {
            return writeln!(
                f,
                "No reachable member has request {} in its log. The request was rejected, was a \
                 read, or has been compacted away.",
                self.request
            );
        };
        let others = self.commands.saturating_sub(1);
        writeln!(f, "Request {}: log entry {entry}, with {others} other commands", self.request)?;
        let end = self.rows.iter().map(|row| row.to_us).max().unwrap_or(0).max(1);
        for Row { node, step, from_us, to_us } in &self.rows {
            let label = step.to_string();
            let column = |us: i64| {
                usize::try_from((us * CHART_WIDTH / end).clamp(0, CHART_WIDTH)).unwrap_or(0)
            };
            let from = column(*from_us).min(column(end) - 1);
            let to = column(*to_us);
            let bar = format!("{}{}", " ".repeat(from), "#".repeat((to - from.min(to)).max(1)));
            writeln!(
                f,
                "  node {node}  {label:26} |{bar:40}| {:>8} ms",
                format_ms(to_us - from_us)
            )?;
        }
        match &self.slowest {
            Some(slowest) => writeln!(f, "The slowest step took {}.", printable(slowest)),
            None => writeln!(
                f,
                "The leader that handled this request is unreachable, or no longer has its timings."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_trace(node: u64, steps: &[(Step, u64, u64)]) -> NodeTrace {
        let steps = steps.iter().map(|(step, from_us, to_us)| TimedStep {
            step: *step,
            from_us: *from_us,
            to_us: *to_us,
        });
        let entry = LogId { term: 3, index: 9 };
        NodeTrace { node, entry, commands: 2, majority: 2, steps: steps.collect() }
    }

    /// Node 3 is slow, but the majority does not need it. The request waited for node 2's disk.
    #[test]
    fn slowest_step_is_on_critical_path() {
        let leader = node_trace(
            1,
            &[
                (Step::Waited, 1_000, 1_100),
                (Step::Proposed, 1_100, 91_000),
                (Step::Disk, 1_200, 2_000),
                (Step::Sent(2), 1_200, 90_200),
                (Step::Sent(3), 1_200, 500_000),
                (Step::Applied, 90_500, 90_900),
            ],
        );
        let second = node_trace(2, &[(Step::Disk, 7, 88_007)]);
        let third = node_trace(3, &[(Step::Disk, 7_000_000, 7_498_000)]);
        let trace = Trace::assemble(0xabc, vec![third, leader, second]);
        let slowest = trace.slowest.as_deref();
        assert_eq!(slowest, Some("88.0 of 90.0 ms: disk write on node 2"));
        let disk = trace.rows.iter().find(|row| (row.node, row.step) == (2, Step::Disk)).unwrap();
        assert_eq!((disk.from_us, disk.to_us), (700, 88_700), "centered in the round trip");
        let text = trace.to_string();
        assert!(text.contains("log entry 3.9, with 1 other commands"), "{text}");
        assert_eq!(text.lines().count(), 10, "{text}");
    }

    #[test]
    fn unknown_request_is_explained() {
        let text = Trace::assemble(7, Vec::new()).to_string();
        assert!(text.starts_with("No reachable member has request 0000"), "{text}");
    }
}
