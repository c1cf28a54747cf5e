//! The flow-control *slots* of a connection, which both of its ends count.
//!
//! A request holds slots in proportion to its size until its reply is written, and the server stops
//! reading when they run out. A liveness probe would then wait behind the unread requests, and the
//! caller would take a busy node for a dead one, and resend everything. So a caller *meters* its
//! commands and large queries: it keeps them within a share of the slots, and queues the rest.

use crate::transport::{Lane, Message};

/// The slots that a server gives each connection.
pub(super) const SLOTS_PER_CONNECTION: u32 = 4_096;

/// A caller sends metered requests until they take this many slots, which is 16 MiB. The other
/// slots cover a default client's small reads, long polls and probes.
pub(super) const METERED_SLOTS: u32 = 2_048;

/// Body bytes per slot.
const SLOT_BYTES: usize = 1 << 13;

/// The slots that a request takes.
pub(super) fn slots_needed(message: &Message) -> u32 {
    u32::try_from(message.body.len() / SLOT_BYTES + 1).unwrap_or(u32::MAX).min(METERED_SLOTS)
}

/// Whether a request counts towards [`METERED_SLOTS`]. The other lanes carry no probes of clients.
pub(super) fn is_metered(lane: Lane, message: &Message) -> bool {
    lane == Lane::Client && (message.kind.may_carry_command() || slots_needed(message) > 1)
}
