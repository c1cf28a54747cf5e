//! Faults that wait for an event in the cluster instead of a point in time.
//!
//! Some bugs show only if a fault hits a short window, such as the one between an election and the
//! new leader's first commit. A fixed start time misses that window whenever the library's timing
//! changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Fault;

/// An event that a fault can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Trigger {
    /// A node has become the leader.
    Election,
    /// A node has truncated its log, and has had time to make that durable.
    Truncation,
}

/// A fault that starts at the first `trigger` after each of the plan's steps has ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TriggeredFault {
    pub(crate) trigger: Trigger,
    pub(crate) lasting: Duration,
    pub(crate) fault: Fault,
}
