//! Tests elections, log replication and snapshots in strong mode.

mod embedded_requests;
mod lagging_members;
mod leadership;
mod raft_safeguards;
mod read_ahead;
mod real_io;
mod smoke;
mod snapshot_transfer;
mod snapshots;
