//! The operation log: a node's operations, responses and metadata on disk.
//!
//! Eventual mode uses the same [`LogStore`] as strong mode, but entries are in arrival order, not
//! in the agreed order. Operations are also relayed to peers in arrival order. Each write takes a
//! [`FlushCallback`] that runs after the fsync; [`ignore_flush_result`] means that the caller does
//! not wait.
//!
//! The *outbox* ([`RevocationOutbox`]) holds the revoked responses of all nodes, and the *feed*
//! ([`RevocationFeed`]) holds the notices that this node delivers. A removed node's *successor* is
//! the member that delivers its remaining notices.
//!
//! # Invariants
//!
//! - A crash leaves a prefix of the log that includes every write whose callback received `Ok`. A
//!   surviving operation's causal dependencies therefore survive too.
//! - Each open starts a new incarnation, which is durable before any of its operations. A node
//!   that lost unsynced operations therefore never reuses their IDs. Incarnations start at a random
//!   value and grow by random steps, so this also holds if the disk is lost or rolled back to an
//!   older copy.

pub(crate) mod load;
pub(super) mod response;
pub(crate) mod revocation_feed;
mod revocation_log;
pub(super) mod revocation_outbox;
mod unread_notices;
pub(super) mod unreplicated;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::{
    response::{LoggedResponse, LoggedResponses, TentativeResponse},
    revocation_feed::{RevocationFeed, RevocationNotice},
    revocation_outbox::{OutboxState, RevocationOutbox, RevokedResponse},
};
use super::types::{
    EventualMembership, HlcTimestamp,
    digest::{contains_op, merge_into},
    paxos::AcceptorState,
};
use crate::{
    command::applier::Outcome,
    encoding::codec,
    runtime::sync::{Mutex, MutexGuard},
    status::eventual::{ReplicaId, VersionVector},
    storage::{FlushCallback, LogStore, Record, ignore_flush_result},
    types::ids::{ClusterId, DiskId, LogId, NodeId},
};

/// A proposal that a node has accepted and timestamped. This is the unit of replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operation {
    /// The node incarnation that accepted it.
    pub(crate) author: ReplicaId,
    /// Its position among the author's operations, starting at 1 and without gaps.
    pub(crate) sequence: u64,
    /// The author's HLC timestamp, which determines the operation's position in the final order.
    pub(crate) timestamp: HlcTimestamp,
    /// The encoded proposal.
    pub(crate) payload: Bytes,
}

impl Operation {
    /// Estimates the size of this operation and its response in a sync message.
    pub(crate) fn wire_size(&self, responses: &LoggedResponses) -> usize {
        let response =
            responses.get(&(self.author, self.sequence)).map_or(0, |logged| logged.response.len());
        self.payload.len() + size_of::<Self>() + response
    }
}

/// Records how much of the order is final, and which disks took part. It is durable before any read
/// observes the corresponding final state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FinalityRecord {
    /// No further operation can have a timestamp at or below this one.
    pub(crate) final_up_to: HlcTimestamp,
    /// The disk that each node ID belongs to, where known.
    pub(crate) disk_ids: BTreeMap<NodeId, DiskId>,
    /// The disks that an earlier build has retired. They can never rejoin.
    pub(crate) retired_disk_ids: BTreeSet<DiskId>,
}

/// An author that does not exist. It marks an [`OperationLogEntry::Excluded`] that only records
/// which operations are replicated. A new kind of entry would lock out the previous build.
const NOT_EXCLUDED: ReplicaId = ReplicaId { node: 0, incarnation: 0 };

/// An entry in the operation log. Variants are encoded by position, so only append new ones.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum OperationLogEntry {
    /// The node started a new incarnation.
    Start {
        incarnation: u64,
    },
    /// A new ceiling.
    Ceiling(HlcTimestamp),
    /// An operation of this node, or a peer's operation whose response is unknown.
    Operation(Operation),
    /// More operations have become final. Builds up to commit `7b4ae0e` do not log finality, and
    /// cannot decode this or any later variant.
    Finality(FinalityRecord),
    /// The incarnation since which this log has recorded all local responses.
    ResponsesComplete {
        since_incarnation: u64,
    },
    /// The hashes of this node's responses to consecutive operations, starting at `first_sequence`.
    /// Only early builds wrote this.
    LegacyResponseHashes {
        first_sequence: u64,
        hashes: Vec<u64>,
    },
    /// A notice in this node's revocation feed.
    Notice(RevocationNotice),
    /// A new membership.
    Members(EventualMembership),
    /// This node's responses to consecutive operations, starting at `first_sequence`, and the
    /// application version that computed them. Builds up to commit `3820a58` do not log the
    /// application version, and cannot decode this or any later variant.
    Responses {
        app_version: u32,
        first_sequence: u64,
        responses: Vec<TentativeResponse>,
    },
    /// The application version for operations that precede the first agreed version.
    InitialAppVersion(u32),
    ClusterId(ClusterId),
    /// This node's Paxos acceptor state for the next membership change.
    Acceptor(AcceptorState),
    /// This node was *excluded*: it was removed, or its disk can no longer rejoin. `replicated`
    /// covers the operations that had reached the remaining members. An empty vector clears the
    /// exclusion. A vector that lists [`NOT_EXCLUDED`] describes the other side of a split brain.
    Excluded {
        replicated: VersionVector,
    },
    /// A lower bound for future notice numbers. Only early builds wrote this.
    MinNoticeNumber(u64),
    /// A peer's operation with its response. Builds up to commit `0d115aa` do not replicate
    /// responses, and cannot decode this or any later variant.
    RemoteOperation(Operation, LoggedResponse),
    /// A revoked response of any node.
    Revocation(RevokedResponse),
    /// Which notices have been acknowledged, and whose notices this node delivers.
    Outbox(OutboxState),
    StateHash(FinalStateHash),
    HlcOffset(HlcOffset),
    /// All members have supported this protocol version. Builds up to commit `7095c113` cannot
    /// decode this or any later variant.
    AgreedProtocol(u16),
    /// A consumer has polled this node's revocation feed.
    HasConsumer,
}

/// The hash of the final state after `op_count` operations, as older builds logged it. It is checked
/// once, at the first start of a build that has the [replay
/// check](crate::state_checks::replay_check).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FinalStateHash {
    pub(crate) op_count: u64,
    pub(crate) hash: u64,
    /// The fingerprint of the state's schema, with all bits inverted if the state contains sets.
    /// The earliest builds hashed sets in iteration order, and did not invert it.
    pub(crate) schema_fingerprint: u64,
}

/// Records that timestamps starting at `effective_from` are `offset_ms` ahead of wall-clock time.
/// Used to show the real time of a stopped node's unreplicated writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HlcOffset {
    pub(crate) effective_from: HlcTimestamp,
    pub(crate) offset_ms: u64,
}

/// Metadata for which the latest log entry wins. It is appended again before a prefix of the log is
/// purged, so it is never lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogMetadata {
    pub(crate) finality: FinalityRecord,
    /// The upper bound on all issued timestamps. After a restart, the HLC resumes above it.
    pub(crate) ceiling: HlcTimestamp,
    /// The membership, once it has changed, or all founders have confirmed it.
    pub(crate) members: Option<EventualMembership>,
    /// The application version for operations that precede the first agreed version, if known.
    pub(crate) initial_app_version: Option<u32>,
    pub(crate) cluster_id: ClusterId,
    pub(super) acceptor: Option<AcceptorState>,
    /// The operations that had reached the members that have excluded this node, or the other side
    /// of a split brain.
    pub(crate) replicated_at_exclusion: Option<VersionVector>,
    pub(crate) state_hash: Option<FinalStateHash>,
    pub(crate) hlc_offset: Option<HlcOffset>,
    /// The protocol version that all members have supported, or 0 if none is logged.
    pub(crate) agreed_protocol: u16,
    /// Whether a consumer has ever polled the revocation feed.
    pub(crate) has_consumer: bool,
}

impl LogMetadata {
    /// Returns whether an earlier run stopped because it was no longer part of the cluster.
    pub(crate) fn is_excluded(&self) -> bool {
        self.replicated_at_exclusion.as_ref().is_some_and(|it| !it.contains_key(&NOT_EXCLUDED))
    }

    /// Updates the field that `entry` sets, if it is a metadata entry.
    pub(super) fn apply(&mut self, entry: &OperationLogEntry) {
        match entry {
            OperationLogEntry::Ceiling(ceiling) => self.ceiling = *ceiling,
            OperationLogEntry::Finality(finality) => self.finality.clone_from(finality),
            OperationLogEntry::Members(members) => self.members = Some(members.clone()),
            OperationLogEntry::InitialAppVersion(app_version) => {
                self.initial_app_version = Some(*app_version);
            }
            OperationLogEntry::ClusterId(id) => self.cluster_id = *id,
            OperationLogEntry::Acceptor(acceptor) => self.acceptor = Some(acceptor.clone()),
            OperationLogEntry::Excluded { replicated } => {
                self.replicated_at_exclusion =
                    Some(replicated.clone()).filter(|replicated| !replicated.is_empty());
            }
            OperationLogEntry::StateHash(state_hash) => self.state_hash = Some(*state_hash),
            OperationLogEntry::HlcOffset(hlc_offset) => self.hlc_offset = Some(*hlc_offset),
            OperationLogEntry::AgreedProtocol(version) => self.agreed_protocol = *version,
            OperationLogEntry::HasConsumer => self.has_consumer = true,
            OperationLogEntry::Start { .. }
            | OperationLogEntry::RemoteOperation(..)
            | OperationLogEntry::Revocation(_)
            | OperationLogEntry::Outbox(_)
            | OperationLogEntry::MinNoticeNumber(_)
            | OperationLogEntry::Operation(_)
            | OperationLogEntry::ResponsesComplete { .. }
            | OperationLogEntry::LegacyResponseHashes { .. }
            | OperationLogEntry::Responses { .. }
            | OperationLogEntry::Notice(_) => {}
        }
    }

    /// Returns log entries that reproduce this metadata.
    fn to_entries(&self) -> Vec<OperationLogEntry> {
        let Self {
            finality,
            ceiling,
            members,
            initial_app_version,
            cluster_id,
            acceptor,
            replicated_at_exclusion: exclusion,
            state_hash,
            hlc_offset,
            agreed_protocol,
            has_consumer,
        } = self.clone();
        let always = [OperationLogEntry::Ceiling(ceiling), OperationLogEntry::Finality(finality)]
            .into_iter();
        always
            .chain(members.map(OperationLogEntry::Members))
            .chain(initial_app_version.map(OperationLogEntry::InitialAppVersion))
            .chain((cluster_id != 0).then_some(OperationLogEntry::ClusterId(cluster_id)))
            .chain(acceptor.map(OperationLogEntry::Acceptor))
            .chain(exclusion.map(|replicated| OperationLogEntry::Excluded { replicated }))
            .chain(state_hash.map(OperationLogEntry::StateHash))
            .chain(hlc_offset.map(OperationLogEntry::HlcOffset))
            .chain(
                (agreed_protocol != 0)
                    .then_some(OperationLogEntry::AgreedProtocol(agreed_protocol)),
            )
            .chain(has_consumer.then_some(OperationLogEntry::HasConsumer))
            .collect()
    }
}

impl OperationLogEntry {
    fn operation(&self) -> Option<&Operation> {
        match self {
            OperationLogEntry::Operation(operation)
            | OperationLogEntry::RemoteOperation(operation, _) => Some(operation),
            _ => None,
        }
    }
}

/// The state loaded from the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadedLog {
    /// The new incarnation.
    pub(crate) incarnation: u64,
    /// The previous incarnation, or 0 if there was none.
    pub(crate) previous_incarnation: u64,
    pub(crate) metadata: LogMetadata,
    /// The operations, in arrival order.
    pub(crate) operations: Vec<Operation>,
    /// The tentative responses of all nodes.
    pub(crate) responses: LoggedResponses,
    /// The final outcomes of local operations whose responses were revoked, by author and sequence
    /// number.
    pub(crate) revoked: BTreeMap<(ReplicaId, u64), Outcome>,
}

/// A node's durable log. Callers must serialize writes, which they do with the protocol lock.
#[derive(Debug)]
pub(crate) struct OperationLog {
    store: Arc<dyn LogStore>,
    /// This node's current incarnation.
    author: ReplicaId,
    /// The running application version.
    app_version: u32,
    state: Mutex<OperationLogState>,
}

/// The log's in-memory state.
#[derive(Debug, Default)]
struct OperationLogState {
    /// Index of the next entry.
    next_index: u64,
    metadata: LogMetadata,
    /// The notices that this node delivers to its application.
    feed: RevocationFeed,
    /// The revoked responses of all nodes, in case this node must deliver them later.
    outbox: RevocationOutbox,
    /// Whether a consumer has polled the feed in this run.
    was_polled: bool,
    /// Whether the outbox has acknowledgements that are not in the log yet.
    has_unlogged_acks: bool,
    /// Whether this log has been written by a build that records peers' responses.
    records_peer_responses: bool,
    /// The incarnation since which this log has recorded all local responses.
    responses_complete_since: Option<u64>,
    /// The entries at which a purge may end, in log order. Each operation is one. Of consecutive
    /// other entries, only the last is.
    purge_points: VecDeque<PurgePoint>,
    /// Index of the first entry.
    first_index: u64,
    /// The total size of the entries that were loaded at startup or appended since.
    end_offset: u64,
    /// The part of `end_offset` that has been purged.
    first_offset: u64,
    /// The estimated size of the operations appended since the last purge.
    bytes_since_purge: u64,
    /// The number of ceilings that were loaded at startup or appended since.
    ceiling_count: u64,
}

/// An entry at which a purge may end.
#[derive(Clone, Copy, Debug)]
struct PurgePoint {
    id: LogId,
    /// The log's `end_offset` after this entry.
    end_offset: u64,
    /// The author and sequence number, if the entry is an operation.
    operation: Option<(ReplicaId, u64)>,
}

impl OperationLogState {
    /// Accounts for an appended or loaded entry, and records it as a possible purge point.
    fn track_entry(&mut self, record: &Record, entry: &OperationLogEntry) {
        self.end_offset += record.payload.len() as u64;
        if matches!(entry, OperationLogEntry::Ceiling(_)) {
            self.ceiling_count += 1;
        }
        if let OperationLogEntry::RemoteOperation(operation, _) = entry {
            self.outbox.on_remote_response(operation.author, operation.sequence);
        }

        let operation = entry.operation();
        match operation {
            Some(operation) => {
                self.bytes_since_purge += operation.payload.len() as u64 + OPERATION_OVERHEAD_BYTES;
            }
            // Consecutive entries without an operation share one purge point.
            None => drop(self.purge_points.pop_back_if(|point| point.operation.is_none())),
        }
        let operation = operation.map(|it| (it.author, it.sequence));
        self.purge_points.push_back(PurgePoint {
            id: record.id,
            end_offset: self.end_offset,
            operation,
        });
    }

    /// Returns whether a purge up to `up_to` would remove enough to be worth its cost.
    fn is_purge_worthwhile(&self, up_to: PurgePoint, removes_operations: bool) -> bool {
        let purged_entries = up_to.id.index + 1 - self.first_index;
        let frees_space = removes_operations && self.bytes_since_purge >= PURGE_BYTES_MIN;
        if purged_entries < PURGE_ENTRIES_MIN as u64 && !frees_space {
            return false;
        }

        // A purge must append all retained revocations again, because the removed prefix may hold
        // their only copy. It pays off only if it removes four times as many entries or bytes. A
        // purge therefore usually waits until large notices have been acknowledged.
        let rewritten_entries = (self.feed.len() + self.outbox.iter().len()) as u64;
        let rewritten_bytes = (self.feed.payload_bytes() + self.outbox.payload_bytes()) as u64
            + rewritten_entries * REVOCATION_OVERHEAD_BYTES;
        let purged_bytes = up_to.end_offset - self.first_offset;
        purged_entries >= 4 * rewritten_entries || purged_bytes >= 4 * rewritten_bytes
    }

    /// Returns whether this log recorded all responses of `author`. `local` is this node's current
    /// incarnation.
    fn has_all_responses_of(&self, author: ReplicaId, local: ReplicaId) -> bool {
        author.node == local.node
            && self.responses_complete_since <= Some(author.incarnation)
            && author.incarnation <= local.incarnation
    }
}

/// The estimated overhead per operation, including its response.
const OPERATION_OVERHEAD_BYTES: u64 = 256;

/// The estimated size of a logged revocation, without its command and response.
const REVOCATION_OVERHEAD_BYTES: u64 = 96;

/// The minimum number of entries that a purge must remove, unless the operations are large.
const PURGE_ENTRIES_MIN: usize = 256;

/// Once the log has grown by this much, even a few operations are worth a purge.
const PURGE_BYTES_MIN: u64 = 64 << 10;

impl LoadedLog {
    /// Returns whether the log holds no operations, and no metadata other than the initial
    /// application version and the cluster ID.
    pub(crate) fn is_new(&self) -> bool {
        // These two fields may be set on a new node. All others must have their defaults.
        let LogMetadata { initial_app_version, cluster_id, .. } = self.metadata;
        self.operations.is_empty()
            && self.metadata
                == LogMetadata { initial_app_version, cluster_id, ..LogMetadata::default() }
    }

    /// Returns whether the node has received an operation, or has begun to join. A membership alone
    /// does not count, because a node adopts one even if its application may not join.
    pub(crate) fn has_data(&self) -> bool {
        !self.operations.is_empty()
            || self.metadata.ceiling != HlcTimestamp(0)
            || self.metadata.finality != FinalityRecord::default()
    }
}

impl OperationLog {
    /// Loads the log and starts a new incarnation. `random` must be a random number below 2^63,
    /// and `app_version` is the running application version.
    ///
    /// # Errors
    /// Returns `InvalidData` if the log is corrupt, or any other I/O error.
    pub(crate) fn open(
        store: Arc<dyn LogStore>,
        node: NodeId,
        random: u64,
        app_version: u32,
    ) -> io::Result<(Self, LoadedLog)> {
        let (mut state, loaded) = load::load(&*store, node, random)?;
        let incarnation = loaded.incarnation;
        state.metadata = loaded.metadata.clone();
        let author = ReplicaId { node, incarnation };
        let since_incarnation = *state.responses_complete_since.get_or_insert(incarnation);
        let log = Self { store, author, app_version, state: Mutex::new(state) };
        // No need to wait: the fsync of the first operation also makes these entries durable.
        log.append_entries(
            &[
                OperationLogEntry::Start { incarnation },
                OperationLogEntry::ResponsesComplete { since_incarnation },
            ],
            ignore_flush_result(),
        );
        Ok((log, loaded))
    }

    /// Appends locally accepted operations and their responses. An empty append is a barrier that
    /// completes once all earlier writes are durable.
    pub(crate) fn append(
        &self,
        operations: Vec<Operation>,
        responses: Vec<TentativeResponse>,
        on_durable: FlushCallback,
    ) {
        let first = operations.first().map_or(0, |first| first.sequence);
        debug_assert!(
            operations
                .last()
                .is_none_or(|last| last.sequence - first + 1 == operations.len() as u64),
            "local operations are logged without gaps"
        );
        debug_assert!(
            responses.is_empty() || responses.len() == operations.len(),
            "logged operations and responses line up"
        );

        let mut entries: Vec<OperationLogEntry> =
            operations.into_iter().map(OperationLogEntry::Operation).collect();
        if !responses.is_empty() {
            entries.push(OperationLogEntry::Responses {
                app_version: self.app_version,
                first_sequence: first,
                responses,
            });
        }
        self.append_entries(&entries, on_durable);
    }

    /// Appends operations received from a peer, each with its response if known.
    pub(crate) fn append_remote(
        &self,
        operations: Vec<(Operation, Option<LoggedResponse>)>,
        on_durable: FlushCallback,
    ) {
        let entries = operations.into_iter().map(|(operation, logged)| match logged {
            Some(logged) => OperationLogEntry::RemoteOperation(operation, logged),
            None => OperationLogEntry::Operation(operation),
        });
        self.append_entries(&entries.collect::<Vec<_>>(), on_durable);
    }

    /// Returns the size of the entries that have not been purged.
    pub(crate) fn retained_bytes(&self) -> u64 {
        let state = self.state();
        state.end_offset - state.first_offset
    }

    /// Returns the number of ceilings that were loaded at startup or appended since. Unlike
    /// other entries, they accumulate even on an idle node.
    pub(crate) fn ceiling_count(&self) -> u64 {
        self.state().ceiling_count
    }

    /// Logs the HLC offset if it has grown.
    pub(crate) fn save_hlc_offset(&self, hlc_offset: HlcOffset) {
        if hlc_offset.offset_ms > 0
            && self
                .state()
                .metadata
                .hlc_offset
                .is_none_or(|saved| saved.offset_ms < hlc_offset.offset_ms)
        {
            self.save_metadata(OperationLogEntry::HlcOffset(hlc_offset), ignore_flush_result());
        }
    }

    /// Persists a new timestamp ceiling.
    pub(crate) fn save_ceiling(&self, ceiling: HlcTimestamp, on_durable: FlushCallback) {
        self.save_metadata(OperationLogEntry::Ceiling(ceiling), on_durable);
    }

    /// Applies and persists a metadata entry.
    pub(super) fn save_metadata(&self, entry: OperationLogEntry, on_durable: FlushCallback) {
        self.state().metadata.apply(&entry);
        self.append_entries(&[entry], on_durable);
    }

    /// Logs the founders' membership, unless a membership is logged already. From then on, editing
    /// `peers` cannot change it.
    pub(crate) fn save_founders(&self, members: EventualMembership) {
        if self.state().metadata.members.is_none() {
            self.save_metadata(OperationLogEntry::Members(members), ignore_flush_result());
        }
    }

    /// Returns the protocol version that all members have supported, or 0 if none is logged.
    pub(crate) fn agreed_protocol(&self) -> u16 {
        self.state().metadata.agreed_protocol
    }

    /// Returns the cluster ID, or 0 if none is known yet.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.state().metadata.cluster_id
    }

    /// Returns the application version for operations before the first agreed version, if known.
    pub(crate) fn initial_app_version(&self) -> Option<u32> {
        self.state().metadata.initial_app_version
    }

    /// Returns the operations that had reached the members at an earlier exclusion. The other side of
    /// a split brain does not count, because it may have been discarded since.
    pub(crate) fn replicated_at_exclusion(&self) -> VersionVector {
        let is_excluded = self.state().metadata.is_excluded();
        if is_excluded { self.known_replicated() } else { VersionVector::new() }
    }

    /// Returns the operations that are logged as replicated, by an exclusion or a split brain.
    fn known_replicated(&self) -> VersionVector {
        let mut known = self.state().metadata.replicated_at_exclusion.clone().unwrap_or_default();
        known.remove(&NOT_EXCLUDED);
        known
    }

    /// Logs that the other side of a split brain has the `replicated` ones of the `local`
    /// operations, or clears that record. An exclusion takes precedence.
    pub(crate) fn save_replicated_on_rivals(
        &self,
        replicated: Option<&VersionVector>,
        local: &VersionVector,
    ) {
        let record = replicated.map(|replicated| {
            // The other side keeps writing, which must not cause an entry per call.
            let shared = local.iter().filter_map(|(author, sequence)| {
                Some((*author, *sequence.min(replicated.get(author)?)))
            });
            let mut record = self.known_replicated();
            merge_into(&mut record, shared);
            record.insert(NOT_EXCLUDED, 0);
            record
        });

        let is_needed = {
            let metadata = &self.state().metadata;
            !metadata.is_excluded() && metadata.replicated_at_exclusion != record
        };
        if is_needed {
            let entry = OperationLogEntry::Excluded { replicated: record.unwrap_or_default() };
            self.save_metadata(entry, ignore_flush_result());
        }
    }

    /// Returns this node's Paxos state for the next membership change.
    pub(super) fn acceptor_state(&self) -> AcceptorState {
        self.state().metadata.acceptor.clone().unwrap_or_default()
    }

    /// Records that the responses of earlier incarnations are incomplete. Called when this node
    /// gets its own operations back from a peer, which means that its disk was replaced or rolled
    /// back.
    pub(crate) fn mark_responses_incomplete(&self) {
        let since_incarnation = self.author.incarnation;
        if self.state().responses_complete_since.replace(since_incarnation)
            != Some(since_incarnation)
        {
            self.append_entries(
                &[OperationLogEntry::ResponsesComplete { since_incarnation }],
                ignore_flush_result(),
            );
        }
    }

    /// Returns whether this log recorded all responses of `author`, even if they were purged since.
    pub(crate) fn has_all_responses_of(&self, author: ReplicaId) -> bool {
        self.state().has_all_responses_of(author, self.author)
    }

    fn append_entries(&self, entries: &[OperationLogEntry], on_durable: FlushCallback) {
        let mut state = self.state();
        let mut records = Vec::with_capacity(entries.len());
        for entry in entries {
            // There are no terms in this mode, so the field records the writing incarnation.
            let id = LogId { term: self.author.incarnation, index: state.next_index };
            state.next_index += 1;
            let record = Record { id, payload: codec::encode_tagged(entry).into() };
            state.track_entry(&record, entry);
            records.push(record);
        }
        drop(state);
        self.store.append(records, on_durable);
    }

    /// Removes the log prefix whose operations are all in `compacted`, if it is long enough to be
    /// worthwhile. Those operations must be in a durable snapshot and on every peer.
    pub(crate) fn purge(&self, compacted: &VersionVector) {
        let mut state = self.state();
        let is_purgeable = |point: &&PurgePoint| {
            point
                .operation
                .is_none_or(|(author, sequence)| contains_op(compacted, author, sequence))
        };
        let purgeable_count = state.purge_points.iter().take_while(is_purgeable).count();
        let mut purgeable = state.purge_points.range(..purgeable_count);
        let Some(&up_to) = purgeable.clone().next_back() else { return };
        if !state.is_purge_worthwhile(up_to, purgeable.any(|point| point.operation.is_some())) {
            return;
        }

        state.purge_points.drain(..purgeable_count);
        state.first_index = up_to.id.index + 1;
        state.first_offset = up_to.end_offset;
        state.bytes_since_purge = 0;
        shrink_if_sparse(&mut state.purge_points);

        let incarnation = self.author.incarnation;
        let since_incarnation = state.responses_complete_since.unwrap_or(incarnation);
        let notices = state.feed.iter().cloned().map(OperationLogEntry::Notice);
        let revocations =
            notices.chain(state.outbox.iter().cloned().map(OperationLogEntry::Revocation));
        let outbox_state = OperationLogEntry::Outbox(state.outbox.state.clone());
        let header = [
            OperationLogEntry::Start { incarnation },
            OperationLogEntry::ResponsesComplete { since_incarnation },
            outbox_state,
        ];
        // Append the metadata and revocations again first, because the prefix may contain them.
        let rewritten: Vec<OperationLogEntry> =
            header.into_iter().chain(state.metadata.to_entries()).chain(revocations).collect();
        drop(state);

        self.append_entries(&rewritten, ignore_flush_result());
        self.store.purge(up_to.id, ignore_flush_result());
    }

    fn state(&self) -> MutexGuard<'_, OperationLogState> {
        self.state.lock()
    }
}

/// Shrinks a mostly empty queue. Queues of operations grow large while a member is unreachable.
pub(super) fn shrink_if_sparse<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 8 * (queue.len() + PURGE_ENTRIES_MIN) {
        queue.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryLog;

    fn operation(sequence: u64) -> Operation {
        let author = ReplicaId { node: 1, incarnation: 7 };
        Operation {
            author,
            sequence,
            timestamp: HlcTimestamp(sequence),
            payload: Bytes::from_static(b"x"),
        }
    }

    fn open(store: &MemoryLog) -> (OperationLog, LoadedLog) {
        OperationLog::open(Arc::new(store.clone()), 1, 7, 0).unwrap()
    }

    /// A node that lost unsynced operations and then reused their IDs would diverge permanently.
    #[test]
    fn restart_after_crash_starts_new_incarnation() {
        let store = MemoryLog::new();
        let (log, loaded) = open(&store);
        assert_eq!(loaded.incarnation, 7);
        let response = TentativeResponse::from_outcome(&Outcome::Expired);
        log.append(vec![operation(1)], vec![response.clone()], Box::new(drop));
        log.save_ceiling(HlcTimestamp(50), Box::new(drop));
        store.pause();
        log.append(vec![operation(2)], Vec::new(), Box::new(drop));
        let (_, loaded) = open(&store.crash());
        assert_eq!((loaded.incarnation > 7, loaded.metadata.ceiling), (true, HlcTimestamp(50)));
        let logged = LoggedResponse { response, app_version: Some(0) };
        assert_eq!(loaded.responses, [((operation(1).author, 1), logged)].into());
        assert_eq!(loaded.operations, [operation(1)]);
    }

    /// If a rolled-back data directory reused an incarnation, peers would drop its newly
    /// acknowledged writes as duplicates.
    #[test]
    fn rolled_back_disk_gets_unique_incarnation() {
        let store = MemoryLog::new();
        drop(open(&store));
        let mut older = store.crash();
        let mut incarnations = std::collections::BTreeSet::new();
        for random in 0..100 {
            older = older.crash();
            let copy = older.crash();
            let (_, loaded) = OperationLog::open(Arc::new(copy), 1, random * 7_919, 0).unwrap();
            assert!(incarnations.insert(loaded.incarnation), "{}", loaded.incarnation);
        }
    }

    #[test]
    fn copy_on_the_other_side_of_a_split_brain_is_no_exclusion() {
        let store = MemoryLog::new();
        let (log, _) = open(&store);
        let operations = VersionVector::from([(operation(1).author, 1)]);
        log.save_replicated_on_rivals(Some(&operations), &operations);

        let (log, loaded) = open(&store.crash());
        assert_eq!(log.known_replicated(), operations);
        assert!(!loaded.metadata.is_excluded() && log.replicated_at_exclusion().is_empty());
    }

    #[test]
    fn purge_preserves_metadata_and_revocations() {
        let store = MemoryLog::new();
        let (log, _) = open(&store);
        log.save_ceiling(HlcTimestamp(50), Box::new(drop));
        let finality = FinalityRecord {
            final_up_to: HlcTimestamp(40),
            disk_ids: [(1, 11)].into(),
            retired_disk_ids: [12].into(),
        };
        let revoked = RevocationNotice {
            number: 0,
            author: operation(1).author,
            sequence: 1,
            timestamp: HlcTimestamp(1),
            command: Bytes::new(),
            outcome: Outcome::Expired,
        };
        let revocations = vec![RevokedResponse {
            notice: revoked,
            command_id: Bytes::new(),
            is_duplicate: false,
        }];
        let batch = revocation_outbox::RevocationBatch {
            revoked: revocations,
            unknown_up_to: VersionVector::new(),
        };
        log.save_finality(finality.clone(), batch, Box::new(drop));
        log.save_metadata(OperationLogEntry::InitialAppVersion(3), Box::new(drop));
        log.save_metadata(OperationLogEntry::ClusterId(9), Box::new(drop));
        log.append((1..=305).map(operation).collect(), Vec::new(), Box::new(drop));
        log.purge(&VersionVector::from([(operation(1).author, 303)]));
        let (log, loaded) = open(&store.crash());
        let metadata = LogMetadata {
            ceiling: HlcTimestamp(50),
            finality,
            initial_app_version: Some(3),
            cluster_id: 9,
            ..LogMetadata::default()
        };
        assert_eq!((loaded.incarnation > 7, loaded.metadata), (true, metadata));
        let author = operation(1).author;
        assert!(log.with_revocations(|feed, outbox| {
            feed.get(author, 1).and(outbox.get(author, 1)).is_some()
        }));
        assert_eq!(loaded.operations, [operation(304), operation(305)]);
    }
}
