//! The typed reason why a node stopped by itself.

use crate::error::{CodedError, ErrorCode};

/// The fault that stopped a node, returned by [`Node::run_until`](crate::Node::run_until).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped: {0}")]
pub struct StopReason(pub(crate) CodedError);

impl StopReason {
    /// Returns the machine-readable cause. A failed disk operation has the code
    /// [`ErrorCode::Unknown`], unless the disk is full or its data is corrupt.
    pub fn code(&self) -> ErrorCode {
        self.0.code
    }

    /// Returns whether the same program may run again on the same data directory.
    ///
    /// This is `true` after a panic in a background task, and after a disk fault, although the disk
    /// may first need free space or a repair. It is `false` if the node would only stop again, for
    /// example because it was removed, its state has diverged, or `apply` panics.
    pub fn restart_helps(&self) -> bool {
        use ErrorCode::{Damaged, DiskFull, DiskHangs, Unknown};
        // `Unknown` is the code of a task's panic, and of any other failed disk operation.
        matches!(self.code(), Unknown | DiskFull | DiskHangs | Damaged)
    }
}
