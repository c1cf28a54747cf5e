//! Request handling: writes, reads, watches and the change feed.
//!
//! Requests from this process enter through `backend`, and RPCs from clients and peers through
//! `dispatch`. Both pass each request to the component that handles it. A write is routed to the
//! leader (`write`), admitted there (`propose`) and batched into a log entry (`proposal_queue`). A
//! read waits for a barrier (`read_barrier`) and runs on the local state (`read`).

mod backend;
pub(super) mod batch_dispatch;
pub(super) mod change_feed;
pub(super) mod dispatch;
mod hedge;
mod incoming;
pub(crate) mod inflight_dedup;
pub(super) mod propose;
pub(super) mod raft_rpc;
pub(super) mod read;
pub(super) mod read_barrier;
mod read_batcher;
mod read_rounds;
mod running_queries;
pub(super) mod staleness;
pub(super) mod watch;
pub(super) mod watch_registry;
pub(super) mod write;
