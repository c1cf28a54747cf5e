//! The messages of replication and of relays.

pub(super) mod digest_base;
pub(super) mod relay;
pub(super) mod sync;
