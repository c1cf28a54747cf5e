//! Compares instruction counts with a recorded baseline, to detect performance regressions.
//!
//! The baseline file has one count per line:
//!
//! ```text
//! # a comment
//! 123456789  scenario name
//! ```
//!
//! A scenario fails if its count has grown by more than `TOLERANCE_PERCENT`, or if it is missing
//! from either side. A count that has shrunk by more than that passes, but the report asks for a
//! new baseline, so that the improvement cannot be lost unnoticed.

use std::{collections::BTreeMap, fmt};

use anyhow::Context;

/// The allowed deviation from the baseline.
const TOLERANCE_PERCENT: u64 = 5;

/// The instruction count of one scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstructionCount {
    /// The scenario's name.
    pub name: &'static str,
    /// The number of operations that the scenario performed.
    pub operations: u64,
    /// The total instructions for all operations.
    pub total: u64,
}

/// Recorded instruction counts, by scenario name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Baseline(BTreeMap<String, u64>);

/// The result of a comparison with the baseline. Displays as a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaselineReport {
    text: String,
    failures: usize,
}

impl Baseline {
    /// Parses the output of [`Baseline::render`].
    ///
    /// # Errors
    /// Fails on a malformed line, a zero count or a duplicate name.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let mut counts = BTreeMap::new();
        let lines = text.lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let malformed = || format!("expected a count and a scenario name: {line:?}");
            let (count, name) = line.split_once(' ').with_context(malformed)?;
            let count: u64 = count.parse().with_context(malformed)?;
            anyhow::ensure!(count > 0, "the count must be positive: {line:?}");
            let previous = counts.insert(name.trim().to_owned(), count);
            anyhow::ensure!(previous.is_none(), "duplicate scenario: {line:?}");
        }
        Ok(Self(counts))
    }

    /// Formats `counts` as a baseline file, with `comment` as its header.
    pub fn render(comment: &str, counts: &[InstructionCount]) -> String {
        let comment = comment.lines().map(|line| format!("# {line}\n"));
        let lines = counts.iter().map(|count| format!("{:>12}  {}\n", count.total, count.name));
        comment.chain(lines).collect()
    }

    /// Compares `counts` with the baseline. If `require_all` is set, every recorded scenario must
    /// be present.
    pub fn compare(&self, counts: &[InstructionCount], require_all: bool) -> BaselineReport {
        let mut report = BaselineReport::with_header();
        for count in counts {
            report.add_row(count, self.0.get(count.name).copied());
        }
        let counted = |name: &str| counts.iter().any(|count| count.name == name);
        for name in self.0.keys().filter(|name| require_all && !counted(name)) {
            report.failures += 1;
            report.text += &format!("{name:<NAME_WIDTH$} not measured: update the baseline\n");
        }
        report
    }
}

const NAME_WIDTH: usize = 48;

impl BaselineReport {
    fn with_header() -> Self {
        let text = format!(
            "{:<NAME_WIDTH$} {:>13} {:>11} {:>13} {:>7}\n",
            "scenario", "instructions", "per op", "baseline", "ratio"
        );
        Self { text, failures: 0 }
    }

    fn add_row(&mut self, count: &InstructionCount, recorded: Option<u64>) {
        let InstructionCount { name, operations, total } = *count;
        let per_operation = total / operations.max(1);
        self.text += &format!("{name:<NAME_WIDTH$} {total:>13} {per_operation:>11} ");
        let Some(recorded) = recorded else {
            self.failures += 1;
            self.text += &format!("{:>13}         missing from the baseline\n", "-");
            return;
        };
        let ratio = total as f64 / recorded as f64;
        // Use integers, so that a count exactly at the limit gives the same result everywhere.
        let (scaled_total, scaled_baseline) =
            (total.saturating_mul(100), recorded.saturating_mul(100));
        let tolerance = recorded.saturating_mul(TOLERANCE_PERCENT);
        let verdict = if scaled_total > scaled_baseline.saturating_add(tolerance) {
            self.failures += 1;
            "  REGRESSED: fix it, or update the baseline with --record and explain why"
        } else if scaled_total < scaled_baseline - tolerance {
            "  improved: update the baseline"
        } else {
            ""
        };
        self.text += &format!("{recorded:>13} {ratio:>7.3}{verdict}\n");
    }

    /// Returns the number of scenarios that failed the comparison.
    pub fn failures(&self) -> usize {
        self.failures
    }
}

impl fmt::Display for BaselineReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(name: &'static str, total: u64) -> InstructionCount {
        InstructionCount { name, operations: 10, total }
    }

    fn compare_total(total: u64) -> BaselineReport {
        let recorded = Baseline::render("made\nup", &[count("a write", 1_000_000)]);
        Baseline::parse(&recorded).unwrap().compare(&[count("a write", total)], true)
    }

    /// The tolerance is inclusive: 5% passes, and 6% fails.
    #[test]
    fn regression_beyond_tolerance_fails() {
        let regressed = compare_total(1_060_000);
        assert_eq!(regressed.failures(), 1);
        assert!(regressed.to_string().contains("1.060  REGRESSED"), "{regressed}");
        for total in [1_050_000, 1_000_000, 950_000] {
            assert_eq!(compare_total(total).failures(), 0);
            assert!(!compare_total(total).to_string().contains("update the baseline"));
        }
    }

    #[test]
    fn improvement_passes_and_is_reported() {
        let improved = compare_total(940_000);
        assert_eq!(improved.failures(), 0);
        assert!(
            improved.to_string().contains("0.940  improved: update the baseline"),
            "{improved}"
        );
    }

    /// Renaming a scenario must not silently exempt it from the comparison.
    #[test]
    fn scenario_missing_from_either_side_fails() {
        let recorded = Baseline::parse("5  a\n7  b\n").unwrap();
        assert_eq!(recorded.compare(&[count("a", 5)], true).failures(), 1);
        assert_eq!(recorded.compare(&[count("a", 5)], false).failures(), 0);
        assert_eq!(recorded.compare(&[count("a", 5), count("c", 7)], false).failures(), 1);
    }

    #[test]
    fn malformed_baseline_is_rejected() {
        for text in ["five  a", "5", "-5  a", "0  a", "5  a\n6  a"] {
            assert!(Baseline::parse(text).is_err(), "{text:?}");
        }
    }
}
