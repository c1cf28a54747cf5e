//! Recognizes a file that may hold only one client's part of a history.
//!
//! Such a file is usually valid on its own, even if the replicas never synchronize.

use crate::history::{InputHints, Operation, Outcome};

/// The error for several such files.
pub(super) const REFUSAL: &str = "no file names more than one client, so separate checks would miss \
    violations between clients: pass --merge if the files are one history, or --each if they are \
    separate histories";

/// Follows the processes of a history, in the order of its operations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clients {
    /// The process of the last operation, unless its outcome was unknown. The client then continues
    /// as a new process.
    current: Option<u64>,
    has_several: bool,
}

impl Clients {
    pub(super) fn record(&mut self, operation: &Operation) {
        if operation.outcome == Outcome::Info {
            self.current = None;
        } else if let Some(previous) = self.current.replace(operation.process) {
            self.has_several |= previous != operation.process;
        }
    }

    /// Whether all operations may come from one client.
    pub(super) fn may_be_one(self, hints: InputHints) -> bool {
        !self.has_several || hints.is_anonymous
    }
}
