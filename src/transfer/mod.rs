//! Chunked transfer of snapshots and backups, shared by strong (Raft) and eventual mode.

pub(crate) mod backup;
mod disk_full_backoff;
pub(crate) mod snapshot_receiver;
pub(crate) mod snapshot_sender;
