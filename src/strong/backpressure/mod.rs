//! Keeps the log from growing faster than the cluster can commit, apply and compact it.
//!
//! [`proposal_queue`] holds writes back before they enter the log. [`compaction`] decides when to
//! take a snapshot and purge the log, and slows replication and writes while those fall behind.

pub(super) mod compaction;
pub(super) mod proposal_queue;
