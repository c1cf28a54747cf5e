//! Which member leads, and what a leader does: it beats, gives time to entries, runs timers, and has a duty.
//!
//! `round` lists what the leader does regularly.

pub(super) mod clock;
pub(super) mod dates;
pub(super) mod duty;
pub(super) mod handover;
pub(super) mod heartbeat;
pub(in crate::strong) mod preference;
pub(super) mod pulse;
mod round;
mod succession;
pub(super) mod timers;
