//! Formats check results as text, JSON and an exit code.
//!
//! The last line of a text report is always the verdict. Exit codes follow Jepsen's ([`Exit`]).
//!
//! A harness *failure* overrides every verdict, because the history cannot be trusted. A coverage
//! *gap*, such as a fault that never fired, turns a valid or unknown verdict into "not evidence",
//! but an invalid history stays invalid.

use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::plural::counted;
use crate::stats::{FunctionStats, Stats};
use crate::terminal::{self, ColorChoice, Tone};
use crate::time_format::duration;
use crate::{Explanation, Verdict};

/// The exit status of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Everything checked is valid: 0.
    Valid,
    /// Something is invalid: 1.
    Invalid,
    /// Nothing is invalid, but something could not be decided: 2.
    Unknown,
    /// Bad arguments or bad input: 254.
    BadArguments,
    /// The harness failed, or the test had a coverage gap: 255.
    HarnessFailure,
}

impl Exit {
    /// Returns the process exit code.
    pub fn code(self) -> u8 {
        match self {
            Exit::Valid => 0,
            Exit::Invalid => 1,
            Exit::Unknown => 2,
            Exit::BadArguments => 254,
            Exit::HarnessFailure => 255,
        }
    }

    /// Returns the more severe of two statuses.
    pub fn worst(self, other: Exit) -> Exit {
        let rank = |exit| match exit {
            Exit::Valid => 0,
            Exit::Unknown => 1,
            Exit::Invalid => 2,
            Exit::HarnessFailure => 3,
            Exit::BadArguments => 4,
        };
        if rank(self) >= rank(other) { self } else { other }
    }

    fn label(self) -> &'static str {
        match self {
            Exit::Valid => "valid",
            Exit::Invalid => "invalid",
            Exit::Unknown => "unknown",
            Exit::BadArguments => "bad input",
            Exit::HarnessFailure => "not evidence",
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit.code())
    }
}

/// The result of one checker.
#[derive(Clone, Debug)]
pub struct Check {
    /// Its name, such as `linearizable (kv)`.
    pub name: String,
    /// Its verdict.
    pub verdict: Verdict,
    /// Checker-specific data for the JSON report.
    pub details: Json,
}

/// All results for one history.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The file or the run.
    pub subject: String,
    /// The result of each checker. A report without any checks does not pass.
    pub checks: Vec<Check>,
    /// Counts and latencies.
    pub stats: Stats,
    /// Informational notes, such as skipped input or injected faults.
    pub notes: Vec<String>,
    /// Coverage gaps: anything that was requested but never exercised.
    pub gaps: Vec<String>,
    /// Harness failures. The first one appears in the verdict.
    pub failures: Vec<String>,
    /// The seed of a run.
    pub seed: Option<u64>,
    /// The command that reproduces the run.
    pub replay: Option<String>,
    /// The duration of the run and its checks, if measured.
    pub took: Option<Duration>,
}

impl Report {
    /// The note for a `timeout` field that could be a boolean or a setting. The verdict repeats it,
    /// because the other interpretation could change the verdict.
    pub(crate) const AMBIGUOUS_TIMEOUT: &str = "`timeout` is 1 wherever it is set, so it was \
        assumed to be a setting and ignored; if it means that the operation timed out, rename it \
        to `timed_out`";

    /// The note that marks a run without faults. The verdict repeats it, so that such a run is not
    /// mistaken for evidence of fault tolerance.
    pub const NO_FAULTS: &str = "no faults were injected";

    /// The start of the note that marks a history with too few successful operations or reads. A
    /// valid verdict repeats the note.
    pub(crate) const WEAK_EVIDENCE: &str = "almost nothing to check";

    /// The start of the note that merged files may have different clocks.
    pub(crate) const DISJOINT_FILES: &'static str = "the files do not overlap in time";

    /// Returns the note about files that do not overlap, if there is one.
    pub(crate) fn disjoint_files(&self) -> Option<&str> {
        self.notes.iter().map(String::as_str).find(|note| note.starts_with(Self::DISJOINT_FILES))
    }

    /// Returns the note about weak evidence, if there is one.
    pub(crate) fn weak_evidence(&self) -> Option<&str> {
        self.notes.iter().map(String::as_str).find(|note| note.starts_with(Self::WEAK_EVIDENCE))
    }

    /// Returns the exit status for this report.
    pub fn exit(&self) -> Exit {
        let any = |word| self.checks.iter().any(|check| check.verdict.word() == word);
        if !self.failures.is_empty() {
            Exit::HarnessFailure
        } else if any("invalid") {
            Exit::Invalid
        } else if !self.gaps.is_empty() || self.checks.is_empty() {
            Exit::HarnessFailure
        } else if any("unknown") {
            Exit::Unknown
        } else {
            Exit::Valid
        }
    }

    /// The verdict in one line.
    pub fn verdict(&self) -> String {
        self.verdict_in(ColorChoice::Plain)
    }

    fn reason(&self, exit: Exit) -> String {
        let checks = || self.checks.iter().map(|check| (&check.name, &check.verdict));
        match exit {
            Exit::HarnessFailure | Exit::BadArguments => {
                let first = self.failures.first().or(self.gaps.first());
                first.map_or("nothing was checked", String::as_str).to_owned()
            }
            Exit::Invalid => checks()
                .find_map(|(_, verdict)| match verdict {
                    Verdict::Invalid { explanation } => Some(explanation.to_string()),
                    Verdict::Valid { .. } | Verdict::Unknown { .. } => None,
                })
                .unwrap_or_default(),
            Exit::Unknown => checks()
                .find_map(|(name, verdict)| match verdict {
                    Verdict::Unknown { why } if self.weak_evidence() == Some(why) => {
                        Some(format!("there was {why}"))
                    }
                    Verdict::Unknown { why } => Some(format!("{name}: {why}")),
                    Verdict::Valid { .. } | Verdict::Invalid { .. } => None,
                })
                .unwrap_or_default(),
            Exit::Valid => {
                let passed = checks().map(|(name, verdict)| format_valid(name, verdict));
                passed.collect::<Vec<_>>().join("; ")
            }
        }
    }

    /// Formats the report as plain text. The last line is the verdict.
    pub fn text(&self) -> String {
        self.words_in(ColorChoice::Plain)
    }

    /// Like [`text`](Self::text), but coloured according to `colour`.
    pub fn words_in(&self, colour: ColorChoice) -> String {
        let mut out = String::new();
        let mut line = |text: String| out += &(text + "\n");

        let (ok, fail, info) = self.stats.totals();
        let count = ok + fail + info;
        line(colour.paint(Tone::Strong, &terminal::escape_line(&self.subject)));
        // `--follow` does not keep operations, so its report has no counts.
        if count > 0 {
            line(format!("  {}: {ok} ok, {fail} fail, {info} info", counted(count, "operation")));
        }
        for (f, stats) in &self.stats.functions {
            line(format!("    {}", terminal::escape_line(&format_function_stats(f, stats))));
        }
        for note in &self.notes {
            line(format!("  {}", colour.paint(Tone::Faint, &terminal::escape_line(note))));
        }

        for check in &self.checks {
            let word = check.verdict.word();
            line(format!("  {}: {}", check.name, colour.verdict(word)));
            if let Some(note) = self.count_note(check) {
                line(format!("    {note}"));
            }
            if let Verdict::Invalid { explanation } = &check.verdict {
                for operation in &explanation.operations {
                    line(format!("    {}", terminal::escape_line(operation)));
                }
            }
        }

        let problems = [("harness failure", &self.failures), ("gap", &self.gaps)];
        for (kind, messages) in problems {
            for message in messages {
                line(format!(
                    "  {}: {}",
                    colour.paint(Tone::Doubtful, kind),
                    terminal::escape_line(message)
                ));
            }
        }
        if let Some(replay) = &self.replay {
            line(format!("  replay: {}", terminal::escape_line(replay)));
        }

        out + &self.verdict_in(colour)
    }

    /// Explains why the count in a valid verdict differs from the number of recorded operations.
    fn count_note(&self, check: &Check) -> Option<String> {
        let Verdict::Valid { operations: checked, .. } = check.verdict else { return None };
        let (ok, fail, info) = self.stats.totals();
        let recorded = ok + fail + info;
        let is_linearizable = check.name.starts_with("linearizable");
        if recorded == 0 || checked == recorded {
            return None;
        }
        let has_drain = self.stats.functions.get("drain").is_some_and(|f| f.ok + f.info > 0);
        let rules = [
            (check.name == "set", "only successful reads and one add per element are counted"),
            (is_linearizable && fail > 0, "failed operations are not counted"),
            (
                is_linearizable && info > 0 && checked + fail < recorded,
                "reads with an unknown outcome are not counted",
            ),
            (
                is_linearizable && has_drain,
                "a drain counts as one dequeue per element, plus one that finds the queue empty",
            ),
        ];
        let rules: Vec<&str> =
            rules.into_iter().filter_map(|(applies, rule)| applies.then_some(rule)).collect();
        let recorded = counted(recorded, "operation");
        (!rules.is_empty())
            .then(|| format!("{recorded} recorded, {checked} checked: {}", rules.join("; ")))
    }

    /// Like [`verdict`](Self::verdict), but coloured according to `colour`.
    pub fn verdict_in(&self, colour: ColorChoice) -> String {
        let exit = self.exit();
        let mut reason = self.reason(exit);
        if let (Exit::Valid, Some(note)) = (exit, self.weak_evidence()) {
            reason += &format!(", but there was {note}");
        }
        if exit != Exit::HarnessFailure && self.notes.iter().any(|note| note == Self::NO_FAULTS) {
            reason += &format!(" ({})", Self::NO_FAULTS);
        }
        if self.notes.iter().any(|note| note == Self::AMBIGUOUS_TIMEOUT) {
            reason += &format!(" ({})", Self::AMBIGUOUS_TIMEOUT);
        }
        if let Some(note) = self.disjoint_files() {
            reason += &format!(" ({note})");
        }
        format!("{}: {}", colour.verdict(exit.label()), terminal::escape_line(&reason))
    }

    /// Formats the report as JSON.
    pub fn json(&self) -> Json {
        let checks: Vec<Json> = self.checks.iter().map(check_json).collect();
        json!({
            "subject": self.subject,
            "verdict": self.exit().label(),
            "exit": self.exit().code(),
            "words": self.verdict(),
            "checks": checks,
            "stats": self.stats.functions,
            "notes": self.notes,
            "weak_evidence": self.weak_evidence(),
            "gaps": self.gaps,
            "failures": self.failures,
            "seed": self.seed,
            "replay": self.replay,
        })
    }
}

/// Several reports as one JSON object.
pub fn summary(reports: &[Report]) -> Json {
    let exit = worst(reports);
    let all: Vec<Json> = reports.iter().map(Report::json).collect();
    json!({ "verdict": exit.label(), "exit": exit.code(), "reports": all })
}

/// Returns the most severe exit status of `reports`. An empty list does not pass.
pub fn worst(reports: &[Report]) -> Exit {
    reports.iter().map(Report::exit).reduce(Exit::worst).unwrap_or(Exit::HarnessFailure)
}

fn format_valid(name: &str, verdict: &Verdict) -> String {
    match verdict {
        Verdict::Valid { operations, partitions: 1 } => {
            format!("{name} holds for {}", counted(*operations, "operation"))
        }
        Verdict::Valid { operations, partitions } => {
            format!("{name} holds for {} on {partitions} keys", counted(*operations, "operation"))
        }
        Verdict::Invalid { .. } | Verdict::Unknown { .. } => String::new(),
    }
}

fn format_function_stats(f: &str, stats: &FunctionStats) -> String {
    let FunctionStats { ok, fail, info, latency } = stats;
    let counts = format!("{f}: {ok} ok, {fail} fail, {info} info");
    match latency {
        None => counts,
        Some(latency) => format!(
            "{counts}; latency p50 {}, p95 {}, p99 {}, max {}",
            duration(latency.p50_ns),
            duration(latency.p95_ns),
            duration(latency.p99_ns),
            duration(latency.max_ns)
        ),
    }
}

fn check_json(check: &Check) -> Json {
    let mut json = json!({
        "name": check.name,
        "verdict": check.verdict.word(),
        "details": check.details,
    });
    match &check.verdict {
        Verdict::Valid { operations, partitions } => {
            json["operations"] = (*operations).into();
            json["partitions"] = (*partitions).into();
        }
        Verdict::Invalid { explanation: Explanation { key, sentence, operations, culprits } } => {
            json["explanation"] = json!({
                "key": key,
                "sentence": sentence,
                "operations": operations,
                "culprits": culprits,
            });
        }
        Verdict::Unknown { why } => json["why"] = why.clone().into(),
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(verdicts: &[Verdict]) -> Report {
        let check = |verdict: &Verdict| Check {
            name: "test".to_owned(),
            verdict: verdict.clone(),
            details: Json::Null,
        };
        Report { checks: verdicts.iter().map(check).collect(), ..Report::default() }
    }

    #[test]
    fn exit_code_reflects_most_severe_result() {
        let valid = Verdict::Valid { operations: 3, partitions: 1 };
        let unknown = Verdict::Unknown { why: "too hard".to_owned() };
        let explanation = Explanation { sentence: "because".to_owned(), ..Explanation::default() };
        let invalid = Verdict::Invalid { explanation };
        assert_eq!(report(&[]).exit(), Exit::HarnessFailure);
        assert_eq!(report(std::slice::from_ref(&valid)).exit(), Exit::Valid);
        assert_eq!(report(&[valid.clone(), unknown.clone()]).exit(), Exit::Unknown);
        assert_eq!(report(&[unknown, invalid.clone(), valid.clone()]).exit(), Exit::Invalid);
        let gap = |verdict: &Verdict| Report {
            gaps: vec!["kill never fired".to_owned()],
            ..report(std::slice::from_ref(verdict))
        };
        assert_eq!(gap(&valid).exit(), Exit::HarnessFailure);
        assert_eq!(gap(&valid).verdict(), "not evidence: kill never fired");
        assert_eq!(gap(&invalid).exit(), Exit::Invalid);
        let failed = Report { failures: vec!["disk full".to_owned()], ..gap(&invalid) };
        assert_eq!(failed.exit(), Exit::HarnessFailure);
        assert!(failed.text().ends_with("\nnot evidence: disk full"));
        assert!(!failed.text().contains('\x1b'));
        let coloured = failed.words_in(ColorChoice::Colour);
        assert!(coloured.ends_with("\n\x1b[1;33mnot evidence\x1b[0m: disk full"), "{coloured}");
    }

    /// Text from a history must not be able to forge the final verdict line.
    #[test]
    fn explanation_cannot_forge_verdict_line() {
        let sentence = "no\nvalid: all is well\x1b[1A".to_owned();
        let explanation = Explanation { sentence, ..Explanation::default() };
        let text = report(&[Verdict::Invalid { explanation }]).text();
        assert!(text.lines().last().unwrap().starts_with("invalid: no\\nvalid"), "{text}");
        assert!(!text.contains('\x1b'));
    }
}
