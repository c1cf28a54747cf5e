//! The way of a request: it arrives, waits for company, is proposed or read, and is answered.
//!
//! `engine` takes the requests of this process, and `serve` those of others.

mod again;
pub(super) mod batching;
pub(super) mod changes;
mod engine;
pub(super) mod history;
pub(crate) mod overdue;
pub(super) mod propose;
mod protocol;
pub(super) mod queue;
pub(super) mod read;
pub(super) mod recency;
pub(super) mod serve;
mod together;
pub(super) mod watch;
pub(super) mod watchers;
pub(super) mod write;
