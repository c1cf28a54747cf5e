//! Anti-entropy replication between nodes, finalization, and state divergence checks.

pub(super) mod clock;
pub(super) mod divergence;
pub(super) mod finality;
pub(super) mod peer_errors;
pub(super) mod receiver;
pub(super) mod sender;
mod stage;
