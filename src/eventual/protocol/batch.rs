//! Chooses the operations for a sync request, so that a healthy cluster sends each one only once.
//!
//! A node sends its own operations, and omits those of other members, who send them directly. It
//! passes another member's operation on if the peer has asked for that member's operations, or if
//! the operation is overdue. It also omits the operations that the peer has staged.
//!
//! # Invariants
//!
//! - A batch lists what it omits as [`Dependency`]s, and the receiver applies no operation before
//!   its dependencies. Delivery therefore stays causal, as if every batch were complete.

use serde::{Deserialize, Serialize};

use super::ProtocolState;
use crate::{
    eventual::{log::Operation, types::digest::contains_op},
    status::eventual::{ReplicaId, VersionVector},
    types::ids::NodeId,
};

/// How long [`OverdueTimer::suspend_omission`] lasts, as a multiple of the timer's delay.
const SUSPENSION_DELAYS: i64 = 16;

/// An omitted operation that the receiver must have before it applies the rest of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dependency {
    /// The number of the batch's operations that precede the omitted one.
    position: usize,
    author: ReplicaId,
    sequence: u64,
}

/// The operations for one sync request.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) operations: Vec<Operation>,
    /// In ascending order of position.
    pub(crate) dependencies: Vec<Dependency>,
    /// Whether further operations did not fit.
    pub(crate) has_more: bool,
}

/// Decides when the operations that one peer is missing become overdue.
///
/// An operation is overdue if the peer still lacks it in its response to a request that was sent
/// `delay_ms` after the operation became durable here. The round-trip time does not count.
#[derive(Debug)]
pub(crate) struct OverdueTimer {
    delay_ms: i64,
    /// The operations before this position in arrival order are overdue.
    overdue_count: u64,
    /// The uptime and the number of durable operations at an earlier request.
    mark: (i64, u64),
    /// The uptime until which every operation counts as overdue.
    suspended_until_ms: Option<i64>,
}

impl OverdueTimer {
    pub(crate) fn new(delay_ms: i64) -> Self {
        Self { delay_ms, overdue_count: 0, mark: (0, 0), suspended_until_ms: None }
    }

    pub(crate) fn overdue_count(&self) -> u64 {
        if self.suspended_until_ms.is_some() { u64::MAX } else { self.overdue_count }
    }

    /// Makes batches complete for a while, because the peer has given up waiting for an omitted
    /// operation. If one of its links is much slower than another, that would recur in most
    /// batches.
    pub(crate) fn suspend_omission(&mut self, now_ms: i64) {
        let duration_ms = self.delay_ms.saturating_mul(SUSPENSION_DELAYS);
        self.suspended_until_ms = Some(now_ms.saturating_add(duration_ms));
    }

    /// Records a response to a request that was sent at the uptime `sent_ms`, when `durable_count`
    /// operations were durable.
    pub(crate) fn on_response(&mut self, sent_ms: i64, durable_count: u64) {
        self.suspended_until_ms.take_if(|until_ms| *until_ms <= sent_ms);
        let (marked_ms, marked_count) = self.mark;
        debug_assert!(marked_count <= durable_count, "the durable count never decreases");
        if sent_ms - marked_ms >= self.delay_ms {
            self.overdue_count = marked_count;
            self.mark = (sent_ms, durable_count);
        }
    }

    /// Records the first response after an outage, which makes every operation that was durable at
    /// `sent_ms` overdue at once.
    pub(crate) fn on_reconnect(&mut self, sent_ms: i64, durable_count: u64) {
        self.suspended_until_ms.take_if(|until_ms| *until_ms <= sent_ms);
        self.overdue_count = durable_count;
        self.mark = (sent_ms, durable_count);
    }
}

impl ProtocolState {
    /// Like [`batch_for`](Self::batch_for), if every operation is overdue.
    #[cfg(test)]
    pub(crate) fn next_batch_for(&mut self, node: NodeId, bytes_max: usize) -> Vec<Operation> {
        self.batch_for(node, bytes_max, u64::MAX, &VersionVector::new()).operations
    }

    /// Returns the next durable operations to send to a peer, in arrival order, up to about
    /// `bytes_max`. The first `overdue_count` operations in arrival order are omitted only if the
    /// peer has `staged` them.
    pub(crate) fn batch_for(
        &mut self,
        node: NodeId,
        bytes_max: usize,
        overdue_count: u64,
        staged: &VersionVector,
    ) -> Batch {
        let mut batch = Batch::default();
        let Some(peer) = self.peers.by_id.get(&node) else { return batch };
        // A removed member sends nothing, and a peer may have lost its own operations with a disk.
        let is_sent_by_author = |author: u64| {
            author != node
                && self.peers.by_id.contains_key(&author)
                && !peer.wanted_members.contains(&author)
                && !self.is_draining
        };

        let mut omitted = VersionVector::new();
        let mut bytes = 0;
        let start = peer.send_cursor.max(self.arrivals.compacted_count());
        let mut cursor = start;
        let positions = start..self.arrivals.durable_count();
        debug_assert!(start <= positions.end, "a send cursor passes only durable operations");
        for (position, operation) in positions.zip(self.arrivals.iter_from(start)) {
            if contains_op(&peer.version_vector, operation.author, operation.sequence) {
                // Move the cursor only past operations that the peer has, because this batch may be
                // lost.
                cursor += u64::from(cursor == position);
            } else if contains_op(staged, operation.author, operation.sequence)
                || position >= overdue_count && is_sent_by_author(operation.author.node)
            {
                omitted.insert(operation.author, operation.sequence);
            } else if bytes > bytes_max {
                batch.has_more = true;
                break;
            } else {
                debug_assert!(
                    contains_op(
                        self.arrivals.durable_vector(),
                        operation.author,
                        operation.sequence
                    ),
                    "only durable operations are sent"
                );
                let position = batch.operations.len();
                let dependencies = std::mem::take(&mut omitted).into_iter();
                batch.dependencies.extend(dependencies.map(|(author, sequence)| Dependency {
                    position,
                    author,
                    sequence,
                }));
                bytes += operation.wire_size(self.arrivals.responses());
                batch.operations.push(operation.clone());
            }
        }

        if let Some(peer) = self.peers.by_id.get_mut(&node) {
            peer.send_cursor = cursor;
        }
        batch
    }

    /// Returns how many operations at the start of a batch have all their dependencies here or among
    /// the `staged` operations, or `None` if all of them do.
    pub(crate) fn ready_count(
        &self,
        dependencies: &[Dependency],
        staged: Option<&VersionVector>,
    ) -> Option<usize> {
        let is_missing = |&&Dependency { author, sequence, .. }: &&Dependency| {
            !contains_op(&self.version_vector, author, sequence)
                && !staged.is_some_and(|staged| contains_op(staged, author, sequence))
        };
        dependencies.iter().find(is_missing).map(|dependency| dependency.position)
    }
}
