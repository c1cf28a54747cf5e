//! Four tests that show how a cluster works. Each reads from top to bottom.
//!
//! The nodes run on an in-memory network and disks, with tokio's clock paused, so a timeout takes
//! no real time.

mod election;
mod failover;
mod revoked_write;
mod snapshot;
