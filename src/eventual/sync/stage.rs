//! Holds a sender's operations in memory until merging them is worth a replay.
//!
//! Merging a late operation reapplies all later ones. If each batch of a long backlog were merged
//! on arrival, the cost would grow with the square of the backlog, and the sender would take the
//! late responses for a slow link. The receiver therefore *stages* such batches and responds at
//! once. This module only keeps the state and makes the decisions.
//!
//! A merge starts once the staged operations outnumber those to reapply, the peer has sent
//! everything, or no batch has arrived for four `append_timeout`s. All peers together may stage
//! about as much as this node's own limit on tentative operations. A larger backlog is merged in
//! parts, each of which costs a replay.
//!
//! # Invariants
//!
//! - Staged operations never enter a digest, because finality takes a digest as durable. The
//!   response lists them separately.
//! - A stage may be dropped at any time. The sender then finds its operations in neither list, and
//!   sends them again.
//! - Each author's staged operations continue those of the protocol state without a gap.

use std::mem;

use crate::{
    eventual::{
        protocol::{ProtocolState, backlog::Volume, tentative_log::OrderKey},
        types::SyncDigest,
        wire::sync::Delivery,
    },
    status::eventual::VersionVector,
};

/// The operations that one incarnation of a peer has sent, and that are not durable here yet.
#[derive(Debug)]
pub(super) struct Stage {
    /// The operations whose merge has not started, with the sender's latest digest.
    waiting: Delivery,
    /// The first of the waiting operations in the total order.
    earliest: Option<OrderKey>,
    waiting_volume: Volume,
    merging_volume: Volume,
    /// The last staged operation of each author, whether it is waiting or being merged.
    staged: VersionVector,
    /// The volume at which the sender must wait for a merge.
    capacity: Volume,
    /// Whether the sender's latest request announced more operations.
    expects_more: bool,
    /// Whether any of the operations belong to a backlog, as opposed to the current load.
    is_backlog: bool,
    /// This node's uptime when the latest operation arrived.
    last_arrival_ms: i64,
}

impl Stage {
    pub(super) fn new(digest: SyncDigest, capacity: Volume, now_ms: i64) -> Self {
        Self {
            waiting: Delivery::empty(digest),
            earliest: None,
            waiting_volume: Volume::default(),
            merging_volume: Volume::default(),
            staged: VersionVector::new(),
            capacity,
            expects_more: true,
            is_backlog: false,
            last_arrival_ms: now_ms,
        }
    }

    /// Stages the new operations of `delivery`, up to the first gap. `merged` is the node's
    /// version vector. A full stage takes nothing.
    pub(super) fn push(&mut self, delivery: Delivery, merged: &VersionVector, now_ms: i64) {
        if self.is_full() {
            return;
        }

        for (operation, response) in delivery.operations.into_iter().zip(delivery.responses) {
            let author = operation.author;
            let last = merged.get(&author).max(self.staged.get(&author)).copied().unwrap_or(0);
            if operation.sequence <= last {
                continue;
            }
            if operation.sequence > last + 1 {
                break;
            }

            let key = (operation.timestamp, author);
            self.earliest = Some(self.earliest.map_or(key, |earliest| earliest.min(key)));
            self.staged.insert(author, operation.sequence);
            let response_bytes = response.as_ref().map_or(0, |logged| logged.response.len());
            self.waiting_volume.add_operation((operation.payload.len() + response_bytes) as u64);
            self.waiting.operations.push(operation);
            self.waiting.responses.push(response);
            self.last_arrival_ms = now_ms;
        }
    }

    /// Records a request from the sender, with or without operations.
    pub(super) fn on_request(&mut self, digest: &SyncDigest, has_more: bool) {
        self.waiting.digest.clone_from(digest);
        self.expects_more = has_more;
    }

    pub(super) fn mark_backlog(&mut self) {
        self.is_backlog = true;
    }

    pub(super) fn staged(&self) -> &VersionVector {
        &self.staged
    }

    pub(super) fn is_backlog(&self) -> bool {
        self.is_backlog
    }

    /// Returns whether the sender must wait for a merge. The last batch may exceed the capacity.
    pub(super) fn is_full(&self) -> bool {
        (self.waiting_volume + self.merging_volume).reaches(self.capacity)
    }

    /// Returns how many more milliseconds the merge should wait for further batches, or `None` if it
    /// is due. `silence_ms` is how long a sender may take for its next batch.
    pub(super) fn merge_delay_ms(
        &self,
        protocol: &ProtocolState,
        silence_ms: i64,
        now_ms: i64,
    ) -> Option<i64> {
        // Once the staged operations outnumber those to reapply, each costs at most two applies.
        let replay_count = protocol.tentative().replay_count(self.earliest?);
        if !self.expects_more || self.is_full() || self.waiting_volume.count > replay_count {
            return None;
        }
        let remaining_ms = silence_ms.saturating_sub(now_ms - self.last_arrival_ms);
        (remaining_ms > 0).then_some(remaining_ms)
    }

    /// Takes the waiting operations. They count as staged until [`end_merge`](Self::end_merge).
    pub(super) fn start_merge(&mut self) -> Delivery {
        debug_assert_eq!(self.merging_volume.count, 0, "a stage has one merge at a time");
        debug_assert_eq!(
            self.waiting.operations.len(),
            self.waiting.responses.len(),
            "staged operations and responses line up"
        );

        self.earliest = None;
        self.merging_volume = mem::take(&mut self.waiting_volume);
        let empty = Delivery::empty(self.waiting.digest.clone());
        mem::replace(&mut self.waiting, empty)
    }

    /// Records that the merged operations are durable.
    pub(super) fn end_merge(&mut self) {
        self.merging_volume = Volume::default();
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.earliest.is_some()
    }
}
