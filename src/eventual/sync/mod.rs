//! Anti-entropy replication between nodes, finalization, and state divergence checks.

pub(super) mod clock;
mod digest_base;
pub(super) mod divergence;
pub(super) mod finality;
pub(super) mod message;
pub(super) mod peer_errors;
pub(super) mod receiver;
pub(super) mod sender;
mod stage;
