//! Liveness and readiness results, and the thresholds for a stalled or full disk and a slow
//! `apply`.
//!
//! Health checks never contact other nodes. If they did, one node's failure could get healthy nodes
//! restarted.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::text::printable;

/// A node warns and fails readiness once a log write has been pending this long. Requests have
/// timed out by then.
pub(crate) const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A node fails liveness once a log write has been pending this long. A cloud volume that is being
/// migrated recovers sooner.
pub(crate) const DISK_LIVENESS_TIMEOUT: Duration = Duration::from_mins(1);

/// A call to `apply` is reported as blocked once it has been running this long.
pub(crate) const APPLY_BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// An apply backlog is reported once its oldest entry has waited this long.
pub(crate) const APPLY_BACKLOG_AFTER: Duration = Duration::from_secs(3);

/// A disk with less free space than this is reported as nearly full.
pub(crate) const LOW_DISK_BYTES: u64 = 256 << 20;

/// Returns an error message if a log write has been pending for at least `limit`.
pub(crate) fn disk_stall_message(pending_for: Duration, limit: Duration) -> Option<String> {
    (pending_for >= limit).then(|| {
        format!("the disk is stalled: a log write has been pending for {} s", pending_for.as_secs())
    })
}

/// The result of a liveness or readiness check.
///
/// Returned by [`Node::alive`](crate::Node::alive) and [`Node::ready`](crate::Node::ready). To
/// serve it from your own HTTP handler:
///
/// ```no_run
/// # fn show<S: sixbells::StateMachine>(node: &sixbells::Node<S>) -> (u16, String) {
/// let health = node.ready();
/// let status = if health.is_ok() { 200 } else { 503 };
/// (status, health.to_string())
/// # }
/// ```
#[doc(alias("health check", "liveness", "readiness", "probe"))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// The individual checks.
    pub checks: Vec<Check>,
}

/// One named check in a [`Health`] result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Check {
    /// The check's name, such as `leader`.
    pub name: String,
    /// Why the check failed, or `None` if it passed.
    pub problem: Option<String>,
    /// A warning that does not fail the check.
    #[serde(default)]
    pub note: Option<String>,
}

impl Health {
    /// Returns whether all checks passed.
    pub fn is_ok(&self) -> bool {
        self.checks.iter().all(|check| check.problem.is_none())
    }

    /// Adds a check that fails if `problem` is set.
    pub(crate) fn with_check(mut self, name: &str, problem: Option<String>) -> Self {
        let problem = problem.map(|problem| printable(&problem));
        self.checks.push(Check { name: name.to_owned(), problem, note: None });
        self
    }

    /// Adds a check that always passes, with an optional warning.
    pub(crate) fn with_note(mut self, name: &str, note: Option<String>) -> Self {
        self.checks.push(Check { name: name.to_owned(), problem: None, note });
        self
    }
}

impl fmt::Display for Health {
    /// Writes one line per check, followed by `ok` or `not ok`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Check { name, problem, note } in &self.checks {
            match (problem, note) {
                (Some(problem), _) => writeln!(f, "{name}: {problem}")?,
                (None, Some(note)) => writeln!(f, "{name}: ok, but {note}")?,
                (None, None) => writeln!(f, "{name}: ok")?,
            }
        }
        f.write_str(if self.is_ok() { "ok\n" } else { "not ok\n" })
    }
}
