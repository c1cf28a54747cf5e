//! The operations that peers may still need, in the order in which they reached this node.
//!
//! The operation log on disk has the same order, so a count is enough to say which operations are
//! durable. An operation's *position* is the number of operations that arrived before it.
//!
//! ```text
//! 0               compacted_count         durable_count             count
//! |--- compacted ---|------- durable -------|--- awaiting fsync ---|
//! ```
//!
//! # Invariants
//!
//! - The three counts never decrease, and keep the order shown above.
//! - The durable vector covers every operation before `durable_count`.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    eventual::{
        log::{
            Operation,
            response::{LoggedResponse, LoggedResponses, TentativeResponse},
            shrink_if_sparse,
        },
        types::{
            HlcTimestamp,
            digest::{contains_op, merge_into},
        },
    },
    status::eventual::{ReplicaId, VersionVector},
};

/// A node's operations in arrival order, with their responses.
#[derive(Debug, Default)]
pub(crate) struct ArrivalLog {
    /// The operations from position `compacted_count` on.
    operations: VecDeque<Operation>,
    /// The tentative responses to those operations, where known.
    responses: LoggedResponses,
    compacted_count: u64,
    compacted_vector: VersionVector,
    durable_count: u64,
    durable_vector: VersionVector,
}

impl ArrivalLog {
    /// Appends an operation, which is not durable yet.
    pub(super) fn push(&mut self, operation: Operation) {
        self.operations.push_back(operation);
    }

    /// Returns the number of operations, including compacted ones.
    pub(crate) fn count(&self) -> u64 {
        self.compacted_count + self.operations.len() as u64
    }

    /// Returns the operations from `position` on, except those that have been compacted.
    pub(super) fn iter_from(&self, position: u64) -> impl Iterator<Item = &Operation> {
        self.operations.range(self.index_of(position)..)
    }

    /// Converts a position to an index into `operations`.
    fn index_of(&self, position: u64) -> usize {
        usize::try_from(position.saturating_sub(self.compacted_count)).unwrap_or(usize::MAX)
    }

    /// Records that the first `count` operations are durable.
    pub(crate) fn mark_durable(&mut self, count: u64) {
        debug_assert!(count <= self.count(), "an operation arrives before it is durable");
        while self.durable_count < count {
            if let Some(operation) = self.operations.get(self.index_of(self.durable_count)) {
                merge_into(&mut self.durable_vector, [(operation.author, operation.sequence)]);
            }
            self.durable_count += 1;
        }
    }

    /// Returns the number of durable operations, including compacted ones.
    pub(crate) fn durable_count(&self) -> u64 {
        self.durable_count
    }

    /// Returns the version vector of the durable operations.
    pub(crate) fn durable_vector(&self) -> &VersionVector {
        &self.durable_vector
    }

    /// Returns whether every operation is durable.
    pub(crate) fn all_durable(&self) -> bool {
        self.durable_count == self.count()
    }

    /// Returns the timestamp up to which all operations are durable.
    pub(super) fn durable_timestamp(&self) -> HlcTimestamp {
        let earliest = self.iter_from(self.durable_count).map(|it| it.timestamp.0).min();
        HlcTimestamp(earliest.map_or(u64::MAX, |timestamp| timestamp.saturating_sub(1)))
    }

    /// Drops up to `max` durable operations from the front, as long as they are in `compactable`.
    /// Returns whether more may be ready.
    pub(super) fn compact(&mut self, compactable: &VersionVector, max: u64) -> bool {
        let limit = self.compacted_count + max;
        while self.compacted_count < self.durable_count.min(limit)
            && let Some(Operation { author, sequence, .. }) =
                self.operations.pop_front_if(|it| contains_op(compactable, it.author, it.sequence))
        {
            debug_assert!(
                contains_op(&self.durable_vector, author, sequence),
                "only durable operations are compacted"
            );
            // An installed snapshot may already cover more.
            merge_into(&mut self.compacted_vector, [(author, sequence)]);
            self.responses.remove(&(author, sequence));
            self.compacted_count += 1;
        }

        shrink_if_sparse(&mut self.operations);
        self.compacted_count == limit
    }

    /// Returns the position of the first operation that has not been compacted.
    pub(super) fn compacted_count(&self) -> u64 {
        self.compacted_count
    }

    /// Returns the operations that peers can only get from a snapshot.
    pub(super) fn compacted_vector(&self) -> &VersionVector {
        &self.compacted_vector
    }

    /// Counts the operations in a durable snapshot as durable and compacted. They get no positions.
    pub(super) fn add_snapshot(&mut self, covered: &VersionVector) {
        merge_into(&mut self.durable_vector, covered.clone());
        merge_into(&mut self.compacted_vector, covered.clone());
    }

    /// Lets operations that are in both the snapshot and the loaded log be sent individually.
    /// That spares peers a snapshot, which would hide whether their responses were revoked.
    pub(super) fn lower_compacted_vector(&mut self, logged: &[Operation]) {
        // The first and last sequence numbers of each author's last gapless run.
        let mut runs: BTreeMap<ReplicaId, (u64, u64)> = BTreeMap::new();
        for Operation { author, sequence, .. } in logged {
            let (run_start, run_end) = runs.entry(*author).or_insert((*sequence, *sequence));
            if *sequence != *run_end + 1 {
                *run_start = *sequence;
            }
            *run_end = *sequence;
        }

        for (author, compacted) in &mut self.compacted_vector {
            // This needs a gapless run of operations that reaches the end of the snapshot.
            if let Some((first, _)) = runs.get(author).filter(|(_, last)| last >= compacted) {
                *compacted = (*compacted).min(first - 1);
            }
        }
    }

    /// Records the response that an operation's author returned. `id` is the operation's author and
    /// sequence number.
    pub(crate) fn record_response(&mut self, id: (ReplicaId, u64), logged: LoggedResponse) {
        self.responses.insert(id, logged);
    }

    /// Marks a response as coming from `write_once_checked`, so that it is revoked if a different
    /// command ends up owning its idempotency key. Returns the updated record.
    pub(crate) fn mark_key_checked(
        &mut self,
        operation: &Operation,
        response: TentativeResponse,
    ) -> TentativeResponse {
        let response = TentativeResponse::KeyChecked(Box::new(response));
        if let Some(logged) = self.responses.get_mut(&(operation.author, operation.sequence)) {
            logged.response = response.clone();
        }
        response
    }

    /// Returns the response that an operation's author returned, if known.
    pub(crate) fn response_of(&self, operation: &Operation) -> Option<&LoggedResponse> {
        self.responses.get(&(operation.author, operation.sequence))
    }

    pub(super) fn responses(&self) -> &LoggedResponses {
        &self.responses
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn compaction_keeps_what_an_installed_snapshot_covers() {
        let author = ReplicaId { node: 1, incarnation: 7 };
        let mut log = ArrivalLog::default();
        log.push(Operation {
            author,
            sequence: 1,
            timestamp: HlcTimestamp(1),
            payload: Bytes::new(),
        });
        log.mark_durable(1);

        let snapshot = VersionVector::from([(author, 5)]);
        log.add_snapshot(&snapshot);
        log.compact(&snapshot, 10);
        assert_eq!((log.compacted_count(), log.compacted_vector()), (1, &snapshot));
    }
}
