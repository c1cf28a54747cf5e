//! Which member leads, and what a leader does: it beats, gives time to entries, runs timers, and has a duty.

pub(super) mod clock;
pub(super) mod duty;
pub(super) mod heartbeat;
mod succession;
pub(super) mod timers;
