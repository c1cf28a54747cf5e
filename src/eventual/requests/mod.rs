//! The request path in eventual mode, for local handles and remote clients.
//!
//! A request first waits until this node has everything in its token. A write is then applied,
//! logged and acknowledged, and a read runs against the local state.
//!
//! Requests enter through `dispatch` (RPCs) or `local` (handles), which pass them to the components
//! in `write`, `read` and `outcomes`.
//!
//! A write with a *checked* idempotency key (`write_once_checked`) fails if a different command has
//! used the key.

pub(super) mod dispatch;
mod incoming;
mod local;
pub(super) mod outcomes;
pub(super) mod propose;
pub(super) mod read;
pub(crate) mod receipt;
pub(crate) mod session;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(super) mod write;

use crate::runtime::{Instant, Runtime};

/// Returns the midpoint between now and `deadline`. A request stops waiting there, so that the
/// client still has time to try another node.
fn halfway_to<R: Runtime>(deadline: R::Instant) -> R::Instant {
    let now = R::Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}
