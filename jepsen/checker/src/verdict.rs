//! Verdicts: valid, invalid or unknown.
//!
//! An unknown verdict gives its reason, and is never a pass. A valid verdict reports how much was
//! checked, so that an empty check stands out. Malformed input is an [`OpError`], not a verdict.

use std::fmt;

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history satisfies the model.
    Valid {
        /// The number of operations checked.
        operations: usize,
        /// The number of independently checked objects (keys).
        partitions: usize,
    },
    /// The history violates the model.
    Invalid {
        /// The counterexample.
        explanation: Explanation,
    },
    /// The check was inconclusive. This is not a pass.
    Unknown {
        /// The reason, such as an exceeded time limit.
        why: String,
    },
}

impl Verdict {
    /// The verdict as one word: valid, invalid or unknown.
    pub fn word(&self) -> &'static str {
        match self {
            Verdict::Valid { .. } => "valid",
            Verdict::Invalid { .. } => "invalid",
            Verdict::Unknown { .. } => "unknown",
        }
    }
}

/// A human-readable description of a violation.
#[doc(alias = "counterexample")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    /// The affected key, if the history has several objects.
    pub key: Option<String>,
    /// A one-sentence summary. For a common anomaly, it starts with the name of the anomaly and the
    /// key, as in `stale read of key 7: ...`.
    pub sentence: String,
    /// The conflicting operations in chronological order, one per line. Related operations and the
    /// end of the longest valid order may follow.
    pub operations: Vec<String>,
    /// The indexes of the conflicting calls or, for a parsed history, of their invocation events.
    pub culprits: Vec<usize>,
}

impl fmt::Display for Explanation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            // A sentence that names an anomaly already includes the key.
            Some(key) if !self.sentence.contains(&format!(" key {key}: ")) => {
                write!(out, "key {key}: {}", self.sentence)
            }
            _ => out.write_str(&self.sentence),
        }
    }
}

/// An unsupported or malformed operation. This is an input error, not a verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpError {
    /// Position of its invocation in the history.
    pub index: usize,
    /// A description of the error.
    pub reason: String,
}

impl fmt::Display for OpError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "operation at event {}: {}", self.index, self.reason)
    }
}

impl std::error::Error for OpError {}
