//! Snapshots of the final state, and backups.

pub(super) mod backup;
pub(super) mod compaction;
