//! Persists revocations and the state of [`RevocationOutbox`] in the operation log.
//!
//! A revocation is always logged before the entry that makes its operation final. The protocol
//! state never compares a final response again, so a crash between the two would otherwise lose the
//! revocation.
//!
//! An entry holds the whole outbox state, which grows with restarts. Acknowledgements therefore wait
//! for [`OperationLog::flush_acks`], and a crash can repeat the notices of the last heartbeat. Every
//! other change is logged at once.

use std::collections::BTreeSet;

use super::{
    FinalityRecord, OperationLog, OperationLogEntry, OperationLogState,
    revocation_feed::{RevocationFeed, RevocationNotice},
    revocation_outbox::{OutboxState, RevocationBatch, RevocationOutbox},
};
use crate::{
    eventual::types::EventualMembership,
    status::eventual::{ReplicaId, VersionVector},
    storage::{FlushCallback, ignore_flush_result},
    telemetry::metric,
    types::ids::NodeId,
};

impl OperationLogState {
    /// Appends notices to this node's feed, and returns the entries that persist them.
    fn publish_notices(&mut self, notices: Vec<RevocationNotice>) -> Vec<OperationLogEntry> {
        let notices = self.feed.assign_numbers(notices);

        // Evict first, so that a consumer can read everything that one partition has revoked.
        while !notices.is_empty()
            && let Some(evicted) = self.feed.evict_if_too_large()
        {
            // Without its notice, the response must never be reported as confirmed.
            self.outbox.mark_local_unknown([(evicted.author, evicted.sequence)].into());
        }

        metric::REVOKED.add(notices.len() as u64);
        notices.iter().for_each(|notice| self.feed.insert(notice.clone()));
        notices.into_iter().map(OperationLogEntry::Notice).collect()
    }

    /// Acknowledges the feed's notices up to `number`.
    fn ack_notices(&mut self, number: u64) {
        self.has_unlogged_acks |= self.outbox.ack(self.feed.ack(number));
    }

    /// Drops the commands of old acknowledged notices. `local` is this node's incarnation, and
    /// `version_vector` is its version vector.
    fn drop_acked_commands(&mut self, local: ReplicaId, version_vector: &VersionVector) {
        // The feed infers evictions from its size, which is about to shrink. Without these marks,
        // a response whose notice was evicted would then be reported as confirmed.
        let mut accepted = version_vector.clone();
        accepted.retain(|author, _| self.has_all_responses_of(*author, local));
        self.outbox.mark_local_unknown(self.feed.possibly_evicted(accepted));
        self.feed.drop_acked_commands();
    }

    /// Returns the entry that persists the outbox state.
    fn outbox_entry(&mut self) -> OperationLogEntry {
        self.records_peer_responses = true;
        self.has_unlogged_acks = false;
        OperationLogEntry::Outbox(self.outbox.state.clone())
    }
}

impl OperationLog {
    /// Calls `read` with this node's notice feed and the revoked responses of all nodes.
    pub(crate) fn with_revocations<T>(
        &self,
        read: impl FnOnce(&RevocationFeed, &RevocationOutbox) -> T,
    ) -> T {
        let state = self.state();
        read(&state.feed, &state.outbox)
    }

    /// Applies `change` and returns its entries, followed by the outbox state if that has changed
    /// or has never been logged.
    fn update_outbox(
        &self,
        change: impl FnOnce(&mut OperationLogState) -> Vec<OperationLogEntry>,
    ) -> Vec<OperationLogEntry> {
        let state = &mut *self.state();
        let before = state.outbox.state.clone();
        let mut entries = change(state);
        if state.outbox.state != before || !state.records_peer_responses {
            entries.push(state.outbox_entry());
            self.warn_of_new_gaps(&before, &state.outbox.state);
        }
        entries
    }

    /// Warns if this node has taken over an author whose responses it lacks, or has found that it
    /// lacks those of an author that it took over earlier.
    fn warn_of_new_gaps(&self, before: &OutboxState, after: &OutboxState) {
        let authors =
            &after.adopted_with_unknown_responses() - &before.adopted_with_unknown_responses();
        let nodes: BTreeSet<NodeId> = authors.iter().map(|author| author.node).collect();
        for node in nodes {
            self.warn_of_unknown_responses(node);
        }
    }

    fn warn_of_unknown_responses(&self, issuer: u64) {
        tracing::warn!(
            node = self.author.node,
            "this node has taken over the revocation notices of a removed member, \
             but does not have all of the responses that node {issuer} gave to clients, so it \
             cannot tell whether they were revoked. Some notices might never be delivered"
        );
    }

    /// Changes the outbox state and logs it, without waiting for the fsync.
    fn update_outbox_state(&self, change: impl FnOnce(&mut OperationLogState)) {
        let entries = self.update_outbox(|state| {
            change(state);
            Vec::new()
        });
        if !entries.is_empty() {
            self.append_entries(&entries, ignore_flush_result());
        }
    }

    /// Called at startup. If the log comes from a build that did not record peers' responses, marks
    /// the responses to peers' operations in `version_vector` as unknown.
    pub(crate) fn migrate_legacy_log(&self, version_vector: &VersionVector) {
        if !self.state().records_peer_responses {
            self.update_outbox_state(|state| state.outbox.mark_remote_unknown(version_vector));
        }
    }

    /// Marks outcomes as unknown after installing a snapshot, which does not record revocations.
    /// This affects peers' operations up to `covered`, and local operations up to `local`.
    pub(crate) fn save_unknown_outcomes(
        &self,
        covered: &VersionVector,
        local: VersionVector,
        on_durable: FlushCallback,
    ) {
        let entries = self.update_outbox(|state| {
            state.outbox.mark_remote_unknown(covered);
            state.outbox.mark_local_unknown(local);
            Vec::new()
        });
        self.append_entries(&entries, on_durable);
    }

    /// Persists a new finality record, preceded by the revocations that it causes.
    pub(crate) fn save_finality(
        &self,
        finality: FinalityRecord,
        batch: RevocationBatch,
        on_durable: FlushCallback,
    ) {
        let mut entries = self.update_outbox(|state| {
            state.metadata.finality = finality.clone();
            let (revoked, notices) = state.outbox.record(batch);
            revoked
                .into_iter()
                .map(OperationLogEntry::Revocation)
                .chain(state.publish_notices(notices))
                .collect()
        });
        entries.push(OperationLogEntry::Finality(finality));
        self.append_entries(&entries, on_durable);
    }

    /// Persists a new membership, and the removed members whose notices this node now delivers.
    /// `previous_ids` holds the previous members' IDs, and `version_vector` is this node's version
    /// vector.
    pub(crate) fn save_members(
        &self,
        previous_ids: &BTreeSet<NodeId>,
        next: &EventualMembership,
        version_vector: &VersionVector,
        on_durable: FlushCallback,
    ) {
        self.update_outbox_state(|state| {
            state.outbox.on_membership_change(previous_ids, next, version_vector);
        });
        self.save_metadata(OperationLogEntry::Members(next.clone()), on_durable);
    }

    /// Called at startup, in case a crash has interrupted [`Self::save_members`].
    pub(crate) fn undo_unfinished_removal(&self, members: &EventualMembership) {
        self.state().outbox.undo_unfinished_removal(&members.ids());
    }

    /// Adds the unacknowledged notices that this node has taken over as a successor to its feed.
    ///
    /// `on_durable` creates the fsync callback, and is called only if there is something to log.
    pub(crate) fn publish_adopted_notices(&self, on_durable: impl FnOnce() -> FlushCallback) {
        let entries = self.update_outbox(|state| {
            let notices = state.outbox.claim_adopted_notices();
            state.publish_notices(notices)
        });
        if !entries.is_empty() {
            self.append_entries(&entries, on_durable());
        }
    }

    /// Lets consumers read the notices that have been logged so far, which must be durable.
    pub(crate) fn mark_notices_durable(&self) {
        self.state().feed.mark_durable();
    }

    /// Returns, for each author, how far its notices have been acknowledged on any node.
    pub(crate) fn acked_notices(&self) -> VersionVector {
        self.state().outbox.state.acked_up_to.clone()
    }

    /// Merges the acknowledgements that a peer reported.
    pub(crate) fn merge_acks(&self, acked: VersionVector) {
        let state = &mut *self.state();
        state.has_unlogged_acks |= state.outbox.ack(acked);
    }

    /// Acknowledges this node's notices up to `number`. `version_vector` is this node's version
    /// vector.
    pub(crate) fn ack_notices(&self, number: u64, version_vector: &VersionVector) {
        self.state().ack_notices(number);
        if self.state().feed.has_commands_to_drop() {
            self.update_outbox_state(|state| {
                state.drop_acked_commands(self.author, version_vector);
            });
        }
    }

    /// Logs any new acknowledgements, without waiting for the fsync.
    pub(crate) fn flush_acks(&self) {
        if self.state().has_unlogged_acks {
            let entry = self.state().outbox_entry();
            self.append_entries(&[entry], ignore_flush_result());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use bytes::Bytes;

    use super::*;
    use crate::error::Note;
    use crate::{
        command::applier::Outcome,
        eventual::{
            log::{revocation_feed::NOTICES_MAX, revocation_outbox::RevokedResponse},
            types::HlcTimestamp,
        },
    };

    const AUTHOR: ReplicaId = ReplicaId { node: 1, incarnation: 7 };

    fn new_state() -> OperationLogState {
        let outbox = RevocationOutbox::new(AUTHOR.node);
        OperationLogState { outbox, ..OperationLogState::default() }
    }

    fn notice(author: ReplicaId, sequence: u64, command: Bytes) -> RevocationNotice {
        let timestamp = HlcTimestamp(sequence);
        RevocationNotice {
            number: 0,
            author,
            sequence,
            timestamp,
            command,
            outcome: Outcome::Expired,
        }
    }

    /// Revokes local writes of 1 MiB each, in one batch.
    fn revoke(state: &mut OperationLogState, sequences: RangeInclusive<u64>) {
        let command = Bytes::from(vec![0; 1 << 20]);
        let revoked = sequences.map(|sequence| RevokedResponse {
            notice: notice(AUTHOR, sequence, command.clone()),
            command_id: sequence.to_string().into(),
            is_duplicate: false,
        });
        let batch = RevocationBatch { revoked: revoked.collect(), ..RevocationBatch::default() };

        let (_, notices) = state.outbox.record(batch);
        state.publish_notices(notices);
        state.feed.mark_durable();
    }

    fn ack(state: &mut OperationLogState, number: u64, version_vector: &VersionVector) {
        state.ack_notices(number);
        state.drop_acked_commands(AUTHOR, version_vector);
    }

    #[test]
    fn large_revocations_are_evicted_and_never_reported_as_confirmed() {
        let mut state = new_state();
        revoke(&mut state, 1..=1_000);
        assert_eq!((state.feed.len(), state.outbox.iter().len()), (1_000, 1_000));

        revoke(&mut state, 1_001..=1_010);
        assert_eq!((state.feed.len(), state.outbox.iter().len()), (256 + 10, 256 + 10));
        assert!(state.outbox.is_unknown(AUTHOR, 744) && !state.outbox.is_unknown(AUTHOR, 745));

        let mut loaded = RevocationFeed::default();
        for notice in state.feed.iter().chain(state.feed.iter()) {
            loaded.insert(notice.clone());
        }
        loaded.start_run(7);
        assert!(loaded.may_have_evicted(AUTHOR.node, HlcTimestamp(744)));
        assert_eq!(loaded.read_after(743, 1).unwrap_err().note(), Some(&Note::ResumeFrom(744)));
        assert!(loaded.read_after(0, 1).is_err());
        assert_eq!(loaded.read_after(744, 1).unwrap()[0].sequence, 745);
        assert_eq!(std::iter::from_fn(|| loaded.evict_if_too_large()).count(), 10);
    }

    #[test]
    fn only_acknowledged_notices_lose_their_commands() {
        let mut state = new_state();
        revoke(&mut state, 1..=30);
        let version_vector = VersionVector::from([(AUTHOR, 30)]);

        ack(&mut state, 10, &version_vector);
        assert_eq!(
            (state.feed.payload_bytes() >> 20, state.outbox.payload_bytes() >> 20),
            (28, 20)
        );
        assert_eq!(state.feed.read_after(10, 1).unwrap()[0].command.len(), 1 << 20);

        // The latest notices can be read again, also after a restart.
        ack(&mut state, 30, &version_vector);
        assert_eq!((state.feed.payload_bytes() >> 20, state.outbox.payload_bytes() >> 20), (8, 0));
        let mut loaded = RevocationFeed::default();
        state.feed.iter().for_each(|notice| loaded.insert(notice.clone()));
        loaded.start_run(7);
        for feed in [&state.feed, &loaded] {
            assert_eq!(feed.read_after(22, 1).unwrap()[0].command.len(), 1 << 20);
            assert_eq!(feed.read_after(21, 1).unwrap_err().note(), Some(&Note::ResumeFrom(22)));
            assert_eq!(feed.read_after(0, 1).unwrap_err().note(), Some(&Note::ResumeFrom(22)));
            assert!((1..=30).all(|sequence| feed.get(AUTHOR, sequence).is_some()));
        }
        assert!(!state.outbox.is_unknown(AUTHOR, 1), "nothing was evicted");

        // The notices without commands do not count when they are acknowledged again.
        loaded.ack(30);
        assert!(!loaded.has_commands_to_drop());
    }

    /// Only the feed's size tells that notices were evicted because of their number.
    #[test]
    fn evicted_notice_is_not_confirmed_after_the_feed_has_shrunk() {
        let mut state = new_state();
        state.feed.start_run(7);
        let earlier_run = ReplicaId { incarnation: AUTHOR.incarnation - 1, ..AUTHOR };
        state.publish_notices(vec![notice(earlier_run, 1, Bytes::new())]);
        let small = NOTICES_MAX as u64;
        state.publish_notices((1..=small).map(|n| notice(AUTHOR, n, Bytes::new())).collect());
        assert!(state.feed.get(earlier_run, 1).is_none());

        // Large notices displace the small ones, and are acknowledged.
        revoke(&mut state, small + 1..=small + 300);
        revoke(&mut state, small + 301..=small + 301);
        let last_number = state.feed.iter().last().unwrap().number;
        ack(&mut state, last_number, &[(earlier_run, 1), (AUTHOR, small + 302)].into());

        assert!(!state.feed.may_have_evicted(AUTHOR.node, HlcTimestamp(1)), "it is no longer full");
        assert!(state.outbox.is_unknown(earlier_run, 1) && state.outbox.is_unknown(AUTHOR, small));
        assert!(!state.outbox.is_unknown(AUTHOR, small + 302), "a later write is confirmed");
    }
}
