//! The way of a request: it arrives, waits for what its session has seen, is accepted or read, and is answered.
//!
//! `engine` takes the requests of this process, and `serve` those of others.

mod batching;
mod engine;
pub(super) mod propose;
pub(crate) mod receipt;
pub(super) mod serve;
pub(crate) mod session;
pub(crate) mod token;
