//! The safety and liveness properties that a simulated cluster must uphold.
//!
//! Each [`oracle`] checks one safety property on every observation. The other modules check a
//! property at specific points of a run. The client history is checked afterwards, by
//! [`crate::checker`].

pub(crate) mod commutativity;
pub(crate) mod convergence;
pub(crate) mod eventual_status;
mod eventual_storage;
pub(crate) mod liveness;
pub(crate) mod membership;
pub(crate) mod oracle;
pub(crate) mod split_brain_fence;
