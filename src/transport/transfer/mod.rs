//! Bulk transfer of snapshots, backups and log entries, shared by strong (Raft) and eventual mode.

pub(crate) mod backup;
mod chunk_size;
mod disk_full_backoff;
pub(crate) mod send_window;
pub(crate) mod snapshot_receiver;
pub(crate) mod snapshot_sender;
