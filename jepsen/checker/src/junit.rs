//! Formats reports as JUnit XML for CI servers.
//!
//! Each history becomes a test suite, and each check a test case:
//!
//! ```xml
//! <testsuite name="history.edn" tests="1" failures="1" errors="0" skipped="0" time="0.214">
//!   <testcase name="linearizable (kv)" classname="history.edn" file="history.edn" time="0.214">
//!     <failure type="invalid" message="process 4 read 17 ..., but ...">...</failure>
//! ```
//!
//! The document never looks better than the exit code. An invalid history is a failure, and an
//! unknown verdict is an error by default. Harness failures and coverage gaps are errors in
//! separate test cases. A valid history with almost nothing to check gets a skipped test case.
//!
//! The output is deterministic. It is well formed for any history, because characters that XML
//! forbids are escaped.

use std::fmt::Write;
use std::time::Duration;

use crate::report::{Exit, Report};
use crate::{Explanation, Verdict};

/// The text that every report starts with.
pub(crate) const DOCUMENT_START: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites";

/// How to report an unknown verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Undecided {
    /// As an error, so that an inconclusive check does not pass.
    #[default]
    Error,
    /// As a failure, like an invalid history.
    Failure,
    /// As skipped, for runs with a deliberately small budget.
    Skipped,
}

/// A `<testcase>` element.
struct TestCase {
    name: String,
    result: CaseResult,
}

enum CaseResult {
    Passed,
    Failed(CaseFailure),
    Errored(CaseFailure),
    Skipped(CaseFailure),
}

/// Why a case did not pass.
struct CaseFailure {
    /// The value of the `type` attribute.
    kind: &'static str,
    message: String,
    lines: Vec<String>,
}

/// The totals of a suite or of the whole document.
#[derive(Default)]
struct SuiteTotals {
    tests: usize,
    failures: usize,
    errors: usize,
    skipped: usize,
    time: Duration,
}

/// Formats `reports` as one JUnit XML document.
pub fn xml(reports: &[Report], undecided: Undecided) -> String {
    let suites: Vec<(&Report, Vec<TestCase>)> =
        reports.iter().map(|report| (report, test_cases(report, undecided))).collect();
    let mut totals = SuiteTotals::default();
    let mut inner = String::new();
    for (report, cases) in &suites {
        let count = suite_totals(report, cases);
        totals.tests += count.tests;
        totals.failures += count.failures;
        totals.errors += count.errors;
        totals.skipped += count.skipped;
        totals.time += count.time;
        write_suite(&mut inner, report, cases, &count);
    }
    let attributes = totals_attributes(&totals);
    format!("{DOCUMENT_START}{attributes}>\n{inner}</testsuites>\n")
}

fn test_cases(report: &Report, undecided: Undecided) -> Vec<TestCase> {
    let reason = |kind, message: &str, lines: &[String]| CaseFailure {
        kind,
        message: message.to_owned(),
        lines: lines.to_vec(),
    };

    let mut cases = Vec::new();
    for check in &report.checks {
        let result = match &check.verdict {
            Verdict::Valid { .. } => CaseResult::Passed,
            Verdict::Invalid { explanation } => {
                let Explanation { operations, .. } = explanation;
                CaseResult::Failed(reason("invalid", &explanation.to_string(), operations))
            }
            Verdict::Unknown { why } => {
                let reason = reason("unknown", why, &[]);
                match undecided {
                    Undecided::Error => CaseResult::Errored(reason),
                    Undecided::Failure => CaseResult::Failed(reason),
                    Undecided::Skipped => CaseResult::Skipped(reason),
                }
            }
        };
        cases.push(TestCase { name: check.name.clone(), result });
    }

    let mut error = |name: &str, kind, messages: &[String]| {
        if let Some((first, others)) = messages.split_first() {
            let result = CaseResult::Errored(reason(kind, first, others));
            cases.push(TestCase { name: name.to_owned(), result });
        }
    };
    error("harness", "harness failure", &report.failures);
    error("evidence", "not evidence", &report.gaps);

    if let (Exit::Valid, Some(note)) = (report.exit(), report.weak_evidence()) {
        let result = CaseResult::Skipped(reason("weak evidence", note, &[]));
        cases.push(TestCase { name: "evidence".to_owned(), result });
    }
    if cases.is_empty() {
        let result = CaseResult::Errored(reason("not evidence", "nothing was checked", &[]));
        cases.push(TestCase { name: "evidence".to_owned(), result });
    }
    cases
}

fn suite_totals(report: &Report, cases: &[TestCase]) -> SuiteTotals {
    let count_where = |predicate: fn(&CaseResult) -> bool| {
        cases.iter().filter(|case| predicate(&case.result)).count()
    };
    SuiteTotals {
        tests: cases.len(),
        failures: count_where(|result| matches!(result, CaseResult::Failed(_))),
        errors: count_where(|result| matches!(result, CaseResult::Errored(_))),
        skipped: count_where(|result| matches!(result, CaseResult::Skipped(_))),
        time: report.took.unwrap_or_default(),
    }
}

fn totals_attributes(count: &SuiteTotals) -> String {
    let SuiteTotals { tests, failures, errors, skipped, time } = count;
    let time = time.as_secs_f64();
    format!(
        " tests=\"{tests}\" failures=\"{failures}\" errors=\"{errors}\" skipped=\"{skipped}\" \
         time=\"{time:.3}\""
    )
}

fn write_suite(out: &mut String, report: &Report, cases: &[TestCase], count: &SuiteTotals) {
    let name = escape_attribute(&report.subject);
    append(
        out,
        format_args!(
            "  <testsuite name=\"{name}\"{}>\n    <properties>\n",
            totals_attributes(count)
        ),
    );

    let (ok, fail, info) = report.stats.totals();
    let counted = ok + fail + info > 0;
    let operations = counted.then(|| format!("{ok} ok, {fail} fail, {info} info"));
    let seed = report.seed.map(|seed| seed.to_string());
    let properties = [
        ("verdict", Some(report.verdict())),
        ("operations", operations),
        ("seed", seed),
        ("replay", report.replay.clone()),
    ];
    let notes = report.notes.iter().map(|note| ("note", Some(note.clone())));
    for (property, value) in properties.into_iter().chain(notes) {
        if let Some(value) = value {
            let value = escape_attribute(&value);
            append(out, format_args!("      <property name=\"{property}\" value=\"{value}\"/>\n"));
        }
    }
    out.push_str("    </properties>\n");

    // Checks are not timed individually, so a case has a time only if it is the report's only one.
    let time = match (report.took, cases) {
        (Some(elapsed), [_]) => format!(" time=\"{:.3}\"", elapsed.as_secs_f64()),
        _ => String::new(),
    };
    for TestCase { name: case, result } in cases {
        let case = escape_attribute(case);
        let open = format!("<testcase name=\"{case}\" classname=\"{name}\" file=\"{name}\"{time}");
        let (tag, reason) = match result {
            CaseResult::Passed => {
                append(out, format_args!("    {open}/>\n"));
                continue;
            }
            CaseResult::Failed(reason) => ("failure", reason),
            CaseResult::Errored(reason) => ("error", reason),
            CaseResult::Skipped(reason) => ("skipped", reason),
        };

        let CaseFailure { kind, message: summary, lines } = reason;
        let message = escape_attribute(summary);
        append(
            out,
            format_args!("    {open}>\n      <{tag} type=\"{kind}\" message=\"{message}\">"),
        );
        let replay = report.replay.iter().map(|replay| format!("replay: {replay}"));
        let lines = std::iter::once(summary.clone()).chain(lines.iter().cloned()).chain(replay);
        out.push_str(&escape_text(&lines.collect::<Vec<_>>().join("\n")));
        append(out, format_args!("</{tag}>\n    </testcase>\n"));
    }
    out.push_str("  </testsuite>\n");
}

/// Appends formatted text. Writing to a `String` cannot fail.
fn append(out: &mut String, text: std::fmt::Arguments<'_>) {
    let _infallible = out.write_fmt(text);
}

/// Escapes an attribute value, including newlines and tabs, which a parser would turn into spaces.
fn escape_attribute(text: &str) -> String {
    escape_text(text).replace('\n', "&#10;").replace('\t', "&#9;")
}

/// Escapes element content.
fn escape_text(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for ch in text.chars() {
        match ch {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            // Required only in `]]>`, but harmless elsewhere.
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\n' | '\t' => out.push(ch),
            '\r' => out.push_str("&#13;"),
            // XML forbids U+FFFE, U+FFFF and most control characters, even as references.
            ch if ch.is_control() || matches!(ch, '\u{fffe}' | '\u{ffff}') => {
                append(&mut out, format_args!("\\u{:04x}", u32::from(ch)));
            }
            other => out.push(other),
        }
    }
    out
}
