//! The revocation outbox, which decides which node delivers each revocation notice.
//!
//! Responses are replicated with their operations, so every member detects and stores every
//! revocation. Only one member adds a notice for it to the feed that its application consumes.
//! [`RevocationOutbox`] makes that choice from the [`RevocationBatch`] of newly final operations,
//! from membership changes and from acknowledgements. The caller numbers and persists the notices.
//!
//! # Invariants
//!
//! - The node that returned a response delivers its notice. If that node is removed, its
//!   successor takes over: the remaining member with the lowest ID.
//! - A successor also takes over from every member that was removed earlier, because their
//!   successor may be the one that is gone now.
//! - A successor skips notices that are known to have been acknowledged, so the outbox drops their
//!   commands.
//! - A retried command produces one notice, even if several nodes accepted it.
//! - If a response was never replicated to this node, or its record was evicted, this node reports
//!   its outcome as unknown and never as confirmed.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::revocation_feed::{NOTICE_BYTES_MAX, NOTICES_MAX, RevocationNotice};
use crate::{
    eventual::types::{
        EventualMembership,
        digest::{contains_op, merge_into},
    },
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::eventual::{ReplicaId, VersionVector},
    types::ids::NodeId,
};

/// A response from any node that the final order invalidated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RevokedResponse {
    pub(crate) notice: RevocationNotice,
    /// Identifies the command across retries: its idempotency key, or its session and sequence
    /// number.
    pub(crate) command_id: Bytes,
    /// Whether this attempt needs no notice of its own. The value is decided in two steps:
    ///
    /// 1. In a [`RevocationBatch`], it is provisional: it is set for every attempt that the state
    ///    machine deduplicated.
    /// 2. `RevocationOutbox::record` keeps it set only if an earlier attempt has a notice with the
    ///    same outcome. Only this final value is stored.
    pub(crate) is_duplicate: bool,
}

/// The result of comparing newly final operations with their tentative responses.
#[derive(Debug, Default)]
pub(crate) struct RevocationBatch {
    pub(crate) revoked: Vec<RevokedResponse>,
    /// For each author, the last operation whose response this node never received.
    pub(crate) unknown_up_to: VersionVector,
}

/// The outbox's durable state. Each version vector is a watermark: one sequence number per author.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutboxState {
    /// Responses up to here may have been revoked without this node knowing.
    unknown_up_to: VersionVector,
    /// Notices up to here have been acknowledged on some node.
    pub(crate) acked_up_to: VersionVector,
    /// This node has already added the notices up to here to its feed, as their authors' successor.
    /// Earlier builds also gave an entry to each author whose disk was replaced.
    claimed_up_to: VersionVector,
    /// The removed members that this node has *adopted*: it is their successor, and delivers their
    /// notices.
    adopted_nodes: BTreeSet<NodeId>,
    /// Adopted incarnations whose node ID belongs to a current member, because an earlier build let
    /// that member be added again, or restart on a new disk.
    adopted_authors: BTreeSet<ReplicaId>,
}

impl OutboxState {
    /// Returns the adopted authors that may have notices which this node cannot deliver, because it
    /// lacks their responses.
    pub(super) fn adopted_with_unknown_responses(&self) -> BTreeSet<ReplicaId> {
        let mut authors = BTreeSet::new();
        for (author, unknown) in &self.unknown_up_to {
            let is_adopted =
                self.adopted_nodes.contains(&author.node) || self.adopted_authors.contains(author);
            let delivered = self.acked_up_to.get(author).max(self.claimed_up_to.get(author));
            if is_adopted && Some(unknown) > delivered {
                authors.insert(*author);
            }
        }
        authors
    }
}

/// An operation's author and sequence number.
type OperationId = (ReplicaId, u64);

/// The most recent revoked responses of all nodes, and which of them this node must deliver.
#[derive(Debug, Default)]
pub(crate) struct RevocationOutbox {
    node_id: NodeId,
    pub(super) state: OutboxState,
    revoked: BTreeMap<OperationId, RevokedResponse>,
    /// Insertion order, for evicting the oldest.
    insertion_order: VecDeque<OperationId>,
    /// For each command, the attempt that has the notice.
    by_command: BTreeMap<Bytes, OperationId>,
    payload_bytes: usize,
    /// For each of this node's incarnations, the first response that came back from a peer.
    first_returned: VersionVector,
}

impl RevocationOutbox {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node_id: node, ..Self::default() }
    }

    /// Records that a peer has supplied an operation's response. If it is this node's own, the node
    /// gave it on a disk that it has lost, and may have delivered its notice then. It keeps the
    /// response for its successor, but delivers no notice.
    pub(super) fn on_remote_response(&mut self, author: ReplicaId, sequence: u64) {
        if author.node == self.node_id {
            self.first_returned.entry(author).or_insert(sequence);
        }
    }

    /// Records the revocations of newly final operations. Returns those that were not known yet,
    /// and the notices that this node must deliver.
    pub(super) fn record(
        &mut self,
        batch: RevocationBatch,
    ) -> (Vec<RevokedResponse>, Vec<RevocationNotice>) {
        self.mark_remote_unknown(&batch.unknown_up_to);
        // Evict first, so that a batch of any size is retained until the next one arrives.
        while !batch.revoked.is_empty() && self.payload_bytes > NOTICE_BYTES_MAX {
            self.evict_oldest();
        }

        let mut added = Vec::new();
        let mut notices = Vec::new();
        for mut revoked in batch.revoked {
            let RevocationNotice { author, sequence, .. } = revoked.notice;
            let earlier_attempt = self
                .by_command
                .get(&revoked.command_id)
                .filter(|earlier_attempt| **earlier_attempt != (author, sequence));
            let earlier_attempt =
                earlier_attempt.and_then(|earlier_attempt| self.revoked.get(earlier_attempt));
            // A retry needs no notice if an earlier attempt has one with the same outcome.
            // Injected bug: delivers a notice for every attempt.
            revoked.is_duplicate &= earlier_attempt
                .is_some_and(|it| it.notice.outcome == revoked.notice.outcome)
                && !bug_injected(Bug::DuplicateNotice);
            let was_returned = self.first_returned.get(&author).is_some_and(|it| *it <= sequence);
            if author.node == self.node_id && !was_returned && !revoked.is_duplicate {
                notices.push(revoked.notice.clone());
            }
            added.extend(self.insert(revoked.clone()).then_some(revoked));
        }
        (added, notices)
    }

    /// Stores a revocation, evicting the oldest if there are too many. Returns whether it was new.
    pub(super) fn insert(&mut self, mut revoked: RevokedResponse) -> bool {
        let id = (revoked.notice.author, revoked.notice.sequence);
        if self.revoked.contains_key(&id) {
            return false;
        }
        if !revoked.is_duplicate {
            self.by_command.insert(revoked.command_id.clone(), id);
        }
        self.payload_bytes += revoked.notice.payload_len();
        if contains_op(&self.state.acked_up_to, revoked.notice.author, revoked.notice.sequence) {
            revoked.notice.drop_command(&mut self.payload_bytes);
        }
        self.revoked.insert(id, revoked);
        self.insertion_order.push_back(id);
        debug_assert_eq!(
            self.insertion_order.len(),
            self.revoked.len(),
            "each record is queued once"
        );
        if self.insertion_order.len() > NOTICES_MAX {
            self.evict_oldest();
        }
        true
    }

    fn evict_oldest(&mut self) {
        let Some(id) = self.insertion_order.pop_front() else { return };
        let Some(oldest) = self.revoked.remove(&id) else { return };
        self.payload_bytes -= oldest.notice.payload_len();
        if self.by_command.get(&oldest.command_id) == Some(&id) {
            self.by_command.remove(&oldest.command_id);
        }
        debug_assert!(
            self.by_command.len() <= self.revoked.len(),
            "only retained records are indexed"
        );

        // If another node gave the response, or it was a duplicate, this node's feed was not given
        // a notice for it when it was recorded. The outcome therefore becomes unknown.
        if oldest.notice.author.node != self.node_id || oldest.is_duplicate {
            merge_into(&mut self.state.unknown_up_to, [id]);
        }
    }

    /// Records that each author's notices have been acknowledged up to the given operation, and
    /// drops their commands. Returns whether any acknowledgement was new.
    pub(super) fn ack(&mut self, acked: impl IntoIterator<Item = OperationId>) -> bool {
        let mut has_changed = false;
        for (author, sequence) in acked {
            let watermark = self.state.acked_up_to.entry(author).or_default();
            if sequence <= *watermark {
                continue;
            }
            let newly_acked = (author, *watermark + 1)..=(author, sequence);
            for (_, revoked) in self.revoked.range_mut(newly_acked) {
                revoked.notice.drop_command(&mut self.payload_bytes);
            }
            *watermark = sequence;
            has_changed = true;
        }
        has_changed
    }

    /// Marks the outcomes of other nodes' responses up to `up_to` as unknown.
    pub(super) fn mark_remote_unknown(&mut self, up_to: &VersionVector) {
        let others = up_to.iter().filter(|(author, _)| author.node != self.node_id);
        merge_into(
            &mut self.state.unknown_up_to,
            others.map(|(author, sequence)| (*author, *sequence)),
        );
    }

    /// Marks the outcomes of this node's responses up to `up_to` as unknown, after this node has
    /// evicted their notices, or installed a snapshot that includes their operations. Snapshots
    /// record no revocations.
    pub(super) fn mark_local_unknown(&mut self, up_to: VersionVector) {
        merge_into(&mut self.state.unknown_up_to, up_to);
    }

    /// Returns the revocation of a final operation, if one is recorded.
    pub(crate) fn get(&self, author: ReplicaId, sequence: u64) -> Option<&RevocationNotice> {
        self.revoked.get(&(author, sequence)).map(|revoked| &revoked.notice)
    }

    /// Returns whether a response may have been revoked even though [`get`](Self::get) finds
    /// nothing.
    pub(crate) fn is_unknown(&self, author: ReplicaId, sequence: u64) -> bool {
        contains_op(&self.state.unknown_up_to, author, sequence)
    }

    /// Returns the total size of the commands and their responses.
    pub(super) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &RevokedResponse> {
        self.insertion_order.iter().map(|id| &self.revoked[id])
    }

    /// Updates whose notices this node delivers when the members change from `before` to `next`.
    /// `version_vector` is this node's version vector.
    pub(super) fn on_membership_change(
        &mut self,
        before: &BTreeSet<NodeId>,
        next: &EventualMembership,
        version_vector: &VersionVector,
    ) {
        let after = &next.ids();
        let OutboxState { adopted_nodes: nodes, adopted_authors: authors, claimed_up_to, .. } =
            &mut self.state;
        let is_removal = !before.is_subset(after);
        // The successor is the remaining member with the lowest ID.
        // Injected bug: no member takes over a removed member's notices.
        if is_removal
            && before.intersection(after).next() == Some(&self.node_id)
            && !bug_injected(Bug::NoticesNotInherited)
        {
            nodes.extend(next.removed.keys());
            if before.difference(after).any(|it| may_be_successor(*it, before)) {
                authors.extend(claimed_up_to.keys());
            }
        }

        // If an earlier build has added a node ID again, keep responsibility only for its earlier incarnations.
        let is_readded = |node: &NodeId| nodes.contains(node) && after.contains(node);
        authors.extend(version_vector.keys().filter(|author| is_readded(&author.node)));
        nodes.retain(|node| !after.contains(node));
    }

    /// Gives up the notices of current `members`. An adoption is logged before the membership that
    /// causes it, so a crash can keep the adoption alone.
    pub(super) fn undo_unfinished_removal(&mut self, members: &BTreeSet<NodeId>) {
        self.state.adopted_nodes.retain(|node| !members.contains(node));
    }

    /// Returns whether this node has adopted one of its `members`, whose removal is thus not in
    /// effect yet.
    pub(crate) fn has_unfinished_removal(&self, members: &BTreeSet<NodeId>) -> bool {
        !self.state.adopted_nodes.is_disjoint(members)
    }

    /// Returns whether this node is the successor of `author`, an earlier incarnation of a current
    /// member.
    pub(crate) fn has_adopted(&self, author: ReplicaId) -> bool {
        self.state.adopted_authors.contains(&author)
    }

    /// Takes over the unacknowledged notices of the authors whose successor is this node. Each
    /// notice is returned only once.
    pub(super) fn claim_adopted_notices(&mut self) -> Vec<RevocationNotice> {
        let OutboxState {
            acked_up_to: acked,
            claimed_up_to: claimed,
            adopted_nodes: nodes,
            adopted_authors: authors,
            ..
        } = &mut self.state;
        if nodes.is_empty() && authors.is_empty() {
            return Vec::new();
        }
        let mut notices = Vec::new();
        // Visit each author once, jumping over its range of revocations.
        let mut next_author = self.revoked.keys().next().map(|(author, _)| *author);
        while let Some(author) = next_author {
            let end = (author, u64::MAX);
            if nodes.contains(&author.node) || authors.contains(&author) {
                let watermark = acked.get(&author).max(claimed.get(&author)).copied().unwrap_or(0);
                let pending = self.revoked.range((author, watermark.saturating_add(1))..=end);
                notices.extend(
                    pending.filter(|(_, it)| !it.is_duplicate).map(|(_, it)| it.notice.clone()),
                );
            }
            let later = self.revoked.range((Excluded(end), Unbounded));
            next_author = later.map(|((author, _), _)| *author).next();
        }
        merge_into(claimed, notices.iter().map(|notice| (notice.author, notice.sequence)));
        notices
    }
}

/// Returns whether `node` is one of the two lowest members. Only they become successors, and each
/// is the other's successor.
fn may_be_successor(node: NodeId, members: &BTreeSet<NodeId>) -> bool {
    members.iter().take(2).any(|member| *member == node)
}

#[cfg(test)]
mod tests;
