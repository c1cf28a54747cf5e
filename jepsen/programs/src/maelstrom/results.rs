//! Builds a test's report and saves its artifacts.
//!
//! The report combines the workload's checks with statistics and any gaps in fault coverage. It is
//! saved in the run directory as `results.edn` and `results.json`, along with the history and an
//! HTML timeline of the messages.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value as Json, json};
use sixbells_checker::history::{Clock, Event, EventType, pairing};
use sixbells_checker::junit::{self, Undecided};
use sixbells_checker::page::{Message as TimelineMessage, Page};
use sixbells_checker::report::{Check, Report};
use sixbells_checker::stats::Stats;
use sixbells_checker::{Explanation, Verdict};

use super::{Abort, MaelstromTest, NodeFailure};
use crate::message::{Message, to_history_value};
use crate::nemesis::Fault;
use crate::network::Network;
use crate::options::Options;
use crate::store::RunFolder;
use crate::workload::History;

/// The maximum number of messages recorded for the timeline.
const MESSAGES_MAX: usize = 2_000;

/// With fewer attempts than this, all operations of one kind may have failed by chance.
const SIGNIFICANT_ATTEMPTS: usize = 10;

/// The number of trailing log lines to include in an error.
const LOG_TAIL_LINES: usize = 8;

/// A message recorded for the timeline, with its send and delivery times.
#[derive(Debug)]
pub(super) struct TracedMessage {
    pub(super) from: String,
    message: Message,
    sent_at: u64,
    received_at: Option<u64>,
}

impl TracedMessage {
    pub(super) fn is_to(&self, dest: &str) -> bool {
        self.message.dest == dest
    }

    pub(super) fn body_json(&self) -> String {
        Json::Object(self.message.body.clone()).to_string()
    }
}

impl MaelstromTest<'_> {
    /// Records a sent message for the timeline, unless the limit has been reached.
    pub(super) fn trace_send(&mut self, sent_at: u64, message: &Message) {
        if self.trace.len() < MESSAGES_MAX {
            let from = message.src.clone();
            let message = message.clone();
            self.trace.push(TracedMessage { from, message, sent_at, received_at: None });
        }
    }

    /// Records a message's delivery time. Only recent messages are searched, to bound the cost.
    pub(super) fn trace_delivery(&mut self, now: u64, message: &Message) {
        if let Some(sent) = self
            .trace
            .iter_mut()
            .rev()
            .take(200)
            .find(|sent| sent.received_at.is_none() && sent.message == *message)
        {
            sent.received_at = Some(now);
        }
    }

    /// Adds the tail of a node's log to the reason for its failure.
    pub(super) fn with_log_tail(&self, index: usize, mut reason: String) -> NodeFailure {
        let text = self.nodes[index].log_path().and_then(|log| fs::read_to_string(log).ok());
        let text = text.unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        if let Some(last_line) = tail.last() {
            reason += &format!("; last line on stderr: {last_line}");
        }
        NodeFailure { reason, log_tail: tail.iter().map(|line| (*line).to_owned()).collect() }
    }

    /// Builds the report and saves the artifacts. The history is only checked if `abort` is `None`.
    pub(super) fn write_report(
        &mut self,
        folder: &RunFolder,
        abort: Option<Abort>,
        quiesced_at: u64,
        seed: u64,
        replay: String,
        took: Duration,
    ) -> anyhow::Result<Report> {
        let (clock, operations) =
            pairing::pair(&self.events).unwrap_or((Clock::Nanoseconds, Vec::new()));
        let stats = Stats::from_operations(&operations, clock);
        let (ok, fail, info) = stats.totals();
        let mut report = Report {
            subject: folder.path().display().to_string(),
            seed: Some(seed),
            replay: Some(replay),
            took: Some(took),
            ..Report::default()
        };

        let check =
            |name: &str, verdict| Check { name: name.to_owned(), verdict, details: Json::Null };
        match abort {
            Some(Abort::NodeFailed(NodeFailure { reason: sentence, log_tail })) => {
                let operations = log_tail.iter().map(|line| line.trim().to_owned()).collect();
                let explanation = Explanation { sentence, operations, ..Explanation::default() };
                report.checks.push(check("programs", Verdict::Invalid { explanation }));
            }
            Some(Abort::SimulatedTimeViolated(why)) => {
                report.checks.push(check("time", Verdict::Unknown { why }));
            }
            Some(Abort::NoOutput(NodeFailure { reason, log_tail })) => {
                report.failures.push([vec![reason], log_tail].concat().join("; "));
            }
            Some(Abort::Interrupted) => report.failures.push("the test was interrupted".to_owned()),
            None => {
                let interrupted = &self.interrupted_processes;
                let history = History { operations: &operations, clock, quiesced_at, interrupted };
                report.checks = self.workload.check_history(&history);
                if let verdict @ Verdict::Unknown { .. } = stats.verdict() {
                    report.checks.push(check("stats", verdict));
                }
                report.checks.append(&mut self.liveness_failures);
                report.checks.extend(check_availability(self.options, &stats));
                self.report_ineffective_faults(&mut report);
            }
        }
        report.stats = stats;
        explain_unknown(&mut report, &self.events);

        let unseen = report.checks.iter().find_map(|check| check.details.get("unseen")?.as_u64());
        report.notes.extend(unseen.filter(|unseen| *unseen > 0).map(|unseen| {
            format!(
                "{unseen} acknowledged messages were never returned by a poll. Maelstrom allows \
                 this, because they are at the ends of their logs"
            )
        }));

        let requests = u32::try_from((ok + fail + info).max(1)).unwrap_or(u32::MAX);
        let server_messages = u32::try_from(self.network.server_messages).unwrap_or(u32::MAX);
        let per_request =
            (f64::from(server_messages) / f64::from(requests) * 100.0).round() / 100.0;
        report
            .notes
            .push(format!("{server_messages} messages between nodes, {per_request} per request"));
        let latencies =
            report.checks.iter().find_map(|check| check.details.get("stable-latencies"));
        let latencies = latencies.map(|latencies| {
            format!("time until an element is visible to every read (ms, by quantile): {latencies}")
        });
        report.notes.extend(latencies);

        let workload = report.checks.first().map(|check| check.details.clone()).unwrap_or_default();
        let results = json!({
            "valid?": report.exit().code() == 0,
            "verdict": report.verdict(),
            "workload": workload,
            "net": { "servers": { "msg-count": server_messages, "msgs-per-op": per_request } },
            "stats": { "count": requests, "ok-count": ok, "fail-count": fail, "info-count": info },
        });
        fs::write(folder.path().join("results.edn"), format!("{}\n", to_edn(&results)))
            .context("cannot write the results")?;

        let messages = self.trace.iter().map(|sent| TimelineMessage {
            from: sent.from.clone(),
            to: sent.message.dest.clone(),
            sent: sent.sent_at,
            received: sent.received_at,
            word: sent.message.kind().to_owned(),
            text: Json::Object(sent.message.body.clone()).to_string(),
        });
        let messages: Vec<TimelineMessage> = messages.collect();
        save_artifacts(folder, &report, &self.events, &messages)?;
        Ok(report)
    }

    /// Reports a requested fault that was never injected, or that had no effect.
    fn report_ineffective_faults(&self, report: &mut Report) {
        if let Some(missing) = missing_fault(&self.events, &self.faults) {
            return report.gaps.push(missing);
        }

        let Network { dropped, peer_messages, delayed, server_messages, .. } = self.network;
        for (fault, affected, sent) in
            [(Fault::Partition, dropped, peer_messages), (Fault::Delay, delayed, server_messages)]
        {
            if !self.faults.contains(&fault) || affected > 0 {
                continue;
            }
            let name = fault.name();
            if sent == 0 {
                let note =
                    format!("the nodes sent no messages to each other, so {name}s had no effect");
                report.notes.push(note);
            } else {
                let gap = format!("no {name} affected a message: increase --time-limit or --rate");
                report.gaps.push(gap);
            }
        }
    }
}

pub(crate) fn unknown_check(name: &str, why: String) -> Check {
    Check { name: name.to_owned(), verdict: Verdict::Unknown { why }, details: Json::Null }
}

/// Checks the success ratio against `--availability`, if that flag is set.
pub(crate) fn check_availability(options: &Options, stats: &Stats) -> Option<Check> {
    let required = options.availability?;
    let (ok, fail, info) = stats.totals();
    let total = ok + fail + info;
    let [successes, attempts] =
        [ok, total].map(|successes| u32::try_from(successes).unwrap_or(u32::MAX));
    let ratio = f64::from(successes) / f64::from(attempts.max(1));
    let verdict = if ratio >= required {
        Verdict::Valid { operations: total, partitions: 1 }
    } else {
        let sentence = format!(
            "{ok} of {total} requests succeeded, below the required availability of {required}"
        );
        Verdict::Invalid { explanation: Explanation { sentence, ..Explanation::default() } }
    };
    Some(Check { name: "availability".to_owned(), verdict, details: Json::Null })
}

/// If one kind of operation never succeeded, appends its first error to every unknown verdict.
pub(crate) fn explain_unknown(report: &mut Report, events: &[Event]) {
    let succeeded = events.iter().filter(|event| event.event_type == EventType::Ok);
    let succeeded: BTreeSet<&str> = succeeded.map(|event| event.f.as_str()).collect();
    let mut never_succeeded = events.iter().filter(|event| !succeeded.contains(event.f.as_str()));
    let Some((f, error)) = never_succeeded.find_map(|event| Some((&event.f, event.error()?)))
    else {
        return;
    };
    let attempts = events
        .iter()
        .filter(|event| event.f == *f && event.event_type == EventType::Invoke)
        .count();
    let hint = if attempts < SIGNIFICANT_ATTEMPTS {
        format!(" (only {attempts} attempts: increase --time-limit)")
    } else {
        String::new()
    };
    for check in &mut report.checks {
        if let Verdict::Unknown { why } = &mut check.verdict {
            *why = format!("{why}{hint}; first {f} error: {error}");
        }
    }
}

/// Describes the first enabled fault that was never injected, if any.
pub(crate) fn missing_fault(events: &[Event], faults: &[Fault]) -> Option<String> {
    let was_injected = |fault: &&Fault| events.iter().any(|event| event.f == fault.name());
    let missing = faults.iter().find(|fault| !was_injected(fault))?.name();
    Some(format!(
        "no {missing} fault was injected: decrease --nemesis-interval or increase --time-limit"
    ))
}

/// Writes the JSON and JUnit reports, the history and the timeline to the run directory.
pub(crate) fn save_artifacts(
    folder: &RunFolder,
    report: &Report,
    events: &[Event],
    messages: &[TimelineMessage],
) -> anyhow::Result<()> {
    let (clock, operations) = pairing::pair(events).unwrap_or((Clock::Nanoseconds, Vec::new()));
    let page = Page::from_report(report, events, clock, &operations).html_with_messages(messages);
    folder
        .write_results(&report.json())
        .and_then(|()| folder.write_history(events))
        .and_then(|()| {
            folder.write_junit(&junit::xml(std::slice::from_ref(report), Undecided::Error))
        })
        .and_then(|()| folder.write_page(&page))
        .context("cannot write the results")
}

/// Formats `results` as EDN, with keywords as map keys.
fn to_edn(results: &Json) -> String {
    to_history_value(results).to_string()
}

/// Returns the command line that repeats this test with the same seed.
pub(crate) fn replay_command(options: &Options, seed: u64) -> String {
    let mut args: Vec<String> = std::env::args().collect();
    if options.seed.is_none() {
        let end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
        args.splice(end..end, ["--seed".to_owned(), seed.to_string()]);
    }
    args.join(" ")
}
