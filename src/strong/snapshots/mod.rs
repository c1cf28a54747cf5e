//! Snapshots: when one is due, how much of the log is kept beside it, and what can be begun from one.

pub(in crate::strong) mod backlog;
pub(crate) mod backup;
pub(crate) mod borrowed;
pub(super) mod compaction;
pub(super) mod leap;
pub(super) mod receive;
pub(crate) mod recovery;
pub(super) mod restored;
pub(super) mod retention;
mod take;
mod verify;
