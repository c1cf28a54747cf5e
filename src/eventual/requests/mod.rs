//! The request path in eventual mode, for local handles and remote clients.
//!
//! A request first waits until this node has everything in its token. A write is then applied,
//! logged and acknowledged, and a read runs against the local state.
//!
//! A write with a *checked* idempotency key (`write_once_checked`) fails if a different command has
//! used the key.

pub(super) mod outcomes;
pub(super) mod read;
pub(crate) mod receipt;
pub(crate) mod session;
#[cfg(test)]
mod tests;
pub(super) mod write;
