//! The safety and liveness properties that a simulated cluster must uphold.
//!
//! Each [`oracle`] checks one safety property on every observation. The other modules check a
//! property at specific points of a run. The client history is checked afterwards, by
//! [`crate::checker`].

pub mod commutativity;
pub mod convergence;
pub mod eventual_status;
mod eventual_storage;
pub mod liveness;
pub mod membership;
pub mod oracle;
pub mod split_brain_fence;
