//! The entry points of a node, which pass each request to the component that handles it.
//!
//! Requests from this process enter through `backend`, and RPCs from clients and peers through
//! `dispatch`.

mod backend;
mod batch_dispatch;
pub(super) mod dispatch;
mod incoming;
pub(super) mod raft_rpc;
