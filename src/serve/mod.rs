//! What a node needs to serve requests, in both modes.
//!
//! | where | what |
//! |---|---|
//! | `limits`, `places` | what a node takes on at once |
//! | `pending` | requests that arrived together and wait for the same |
//! | `readers` | which formats the members read |
//! | `snapshot_transfer`, `no_room` | snapshots on their way, and those that found no room |
//! | `backup` | backups on their way |
//! | `warnings` | problems around a node that still works |
//! | `spans` | requests in the traces of their callers |

pub(crate) mod backup;
pub(crate) mod inbox;
pub(crate) mod limits;
pub(crate) mod no_room;
pub(crate) mod pending;
pub(crate) mod places;
pub(crate) mod programs;
pub(crate) mod readers;
pub(crate) mod snapshot_transfer;
#[cfg(feature = "otel")]
pub(crate) mod spans;
pub(crate) mod warnings;
