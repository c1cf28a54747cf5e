//! The replication protocol of eventual mode, without I/O.
//!
//! The caller feeds [`ProtocolState`] local proposals, peers' operations and [`SyncDigest`]s, the
//! time, and fsync completions. It gets back operations to log, operations to send, and this node's
//! own digest. The caller also decides the membership.
//!
//! A node keeps its operations in two orders. [`TentativeLog`] applies them in timestamp order.
//! Peers receive them in the order of the [`ArrivalLog`], and wait for those that a [`batch`]
//! omits, so a node that has an operation also has everything that its author had seen. This is
//! Bayou's prefix property, and it provides causal delivery. An operation is never dropped for
//! having a timestamp far in the future.
//!
//! # Terms
//!
//! - The *frontier* is the point in the order up to which operations are final.
//! - A *digest* summarizes which operations a node has, and carries its closed timestamp.
//! - The *ceiling* is a durable upper bound on the timestamps that the node's HLC may issue.
//! - To *accept* a proposal is to timestamp and apply it, which makes it an operation.
//!
//! # Invariants
//!
//! - Only durable operations are sent, so a crash never undoes something that a peer has seen.
//! - A digest's version vector covers only durable operations, so peers can rely on it after a
//!   crash.
//! - A new node accepts no writes until it has caught up with every peer. Otherwise it could
//!   assign a timestamp below a finality frontier that it does not know about.
//! - A new node takes no operations until every peer has responded. Otherwise it could take those
//!   of a removed node, which belong below that frontier.
//! - A new node closes no timestamp until every peer has recorded its disk; see [`joining`].

mod accept;
mod arrival_log;
pub(super) mod backlog;
pub(super) mod batch;
mod bootstrap;
mod clock_skew;
mod finality;
pub(super) mod history_summary;
mod joining;
mod load;
pub(super) mod peer;
mod peer_table;
mod peer_tracking;
mod rebuild;
mod state_hashes;
pub(super) mod tentative_log;
#[cfg(test)]
mod tests;
mod time;

pub(crate) use self::{bootstrap::BootstrapPermit, peer_tracking::PeerHandshake};

use std::collections::{BTreeMap, BTreeSet};

use self::{
    arrival_log::ArrivalLog,
    backlog::Volume,
    clock_skew::ClockSkew,
    history_summary::HistorySummary,
    peer_table::PeerTable,
    state_hashes::{PeerStateHashes, tag_state_hash},
    tentative_log::{
        AppliedState, FinalPrefix, TentativeLog, TentativeLogError,
        background_replay::BackgroundReplay, deferred_state::DeferredState,
    },
};
use super::{
    log::{
        FinalityRecord, Operation,
        response::{LoggedResponse, TentativeResponse},
        revocation_outbox::RevocationBatch,
    },
    types::{
        HlcTimestamp, SyncDigest,
        digest::{contains_op, covers, merge_into},
        hlc::HybridClock,
    },
};
use crate::{
    command::{
        applier::{Applier, Outcome},
        proposal::Proposal,
        version::ClusterVersion,
    },
    encoding::codec::CodecError,
    error::{CodedError, Error},
    schema::{DELETED_METHOD_ADVICE, MISSING_FIELD_ADVICE},
    status::eventual::{ReplicaId, VersionVector},
    types::ids::{DiskId, NodeId},
};

/// The error for a write that must wait for a higher timestamp ceiling to become durable. The write
/// has had no effect, because no timestamp was assigned. The node waits and retries, so the error
/// is not counted in the overload metric.
pub(super) fn ceiling_reached_error() -> Error {
    Error::Overloaded("writes are paused until the node has saved its clock state to disk".into())
}

/// A fatal error that stops the node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error(transparent)]
    TentativeLog(#[from] TentativeLogError),
    #[error("failed to decode an operation: {0}")]
    Codec(#[from] CodecError),
    /// There is a gap in the log, or between the snapshot and the log.
    #[error(
        "the log contains operation {sequence} of {author}, but earlier operations are missing"
    )]
    LogGap { author: ReplicaId, sequence: u64 },
    /// A replay changed the final state's hash, so `apply` has changed.
    #[error(
        "replaying the first {count} operations with this application version changes a state \
         that is already final. If `apply` has changed, gate the new behaviour on \
         `at.release()`, and raise `RELEASE` above {release}; see docs/upgrades.md. To accept \
         the new state, start every member once with `Config::state_hash_entries` set to 0"
    )]
    FinalStateChanged { count: u64, hash: u64, release: u32 },
    /// Clones of the application's state turned out to share mutable data, so the replay at startup
    /// must be repeated with deep copies.
    #[error("clones of the state share mutable data")]
    SharedState,
}

/// How far an operation has progressed on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationStatus {
    Missing,
    Tentative,
    Final,
}

/// The work of merging some operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MergeCost {
    /// The commands to apply or reapply.
    pub(crate) commands: u64,
    /// How far the earliest operation is behind this node's HLC.
    pub(crate) late_ms: u64,
}

/// Where the operations to insert come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OperationSource {
    /// This node's log, while it is loaded at startup.
    Log,
    Peer,
}

/// The settings that a node needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProtocolConfig {
    /// The tentative operations at which local writes are rejected.
    pub(crate) backlog_max: Volume,
    /// How far timestamps may deviate from the majority's wall-clock time.
    pub(crate) clock_skew_max_ms: i64,
    /// The number of final operations between state hashes, or 0 to disable hashing.
    pub(crate) state_hash_entries: u64,
}

/// One node's protocol state: its operations, its HLC and its view of each peer.
#[derive(Debug)]
pub(crate) struct ProtocolState {
    /// This node's ID and current incarnation.
    author: ReplicaId,
    /// The random ID of this node's data directory.
    disk_id: DiskId,
    config: ProtocolConfig,
    clock: HybridClock,
    tentative: TentativeLog,
    /// The version vector of all operations here, durable or not.
    version_vector: VersionVector,
    /// The same operations in the short form that tokens use.
    summary: HistorySummary,
    arrivals: ArrivalLog,
    /// Whether this node is leaving, and rejects writes while it replicates its remaining ones.
    is_draining: bool,
    /// Whether writes are rejected because an earlier run found that it was no longer a member.
    is_excluded: bool,
    /// The warning about a split brain, if there is one. Its code says whether writes are rejected.
    split_brain: Option<CodedError>,
    /// The latest durable record of how much of the order is final.
    finality: FinalityRecord,
    peer_hashes: PeerStateHashes,
    /// The first local operation whose final response differed in the replay at startup.
    changed_response: Option<(ReplicaId, u64)>,
    /// The previous incarnation according to this disk, or 0 on a new disk.
    previous_incarnation: u64,
    /// The operations that this disk had at startup.
    loaded_vector: VersionVector,
    /// How many operations this node's recent incarnations accepted, according to its peers.
    reported_op_counts: BTreeMap<ReplicaId, u64>,
    peers: PeerTable,
    skew: ClockSkew,
    bootstrap_permit: BootstrapPermit,
}

impl ProtocolState {
    pub(crate) fn peers(&self) -> &PeerTable {
        &self.peers
    }

    pub(crate) fn peers_mut(&mut self) -> &mut PeerTable {
        &mut self.peers
    }

    /// Returns the author and sequence number of the first local operation whose final response
    /// differed in the replay at startup.
    ///
    /// This does not prove that `apply` has changed. Equal responses can have different encodings,
    /// and the log has only a hash of a long one.
    pub(crate) fn changed_response(&self) -> Option<(ReplicaId, u64)> {
        self.changed_response
    }

    /// Like [`receive_with_replay`](Self::receive_with_replay), without a background replay.
    #[cfg(test)]
    pub(crate) fn receive(
        &mut self,
        operations: Vec<Operation>,
    ) -> Result<Vec<Operation>, ProtocolError> {
        self.receive_with_replay(operations, None)
    }

    /// Applies a peer's operations, stopping at the first sequence gap. Returns the new ones, which
    /// the caller must log. `replayed` is a completed replay from
    /// [`prepare_replay`](Self::prepare_replay), if any.
    pub(crate) fn receive_with_replay(
        &mut self,
        operations: Vec<Operation>,
        replayed: Option<BackgroundReplay>,
    ) -> Result<Vec<Operation>, ProtocolError> {
        let before = self.arrivals.count();
        self.insert_operations(operations, OperationSource::Peer, replayed)?;
        self.activate_closed_timestamps();
        Ok(self.arrivals.iter_from(before).cloned().collect())
    }

    /// Estimates the work of merging `operations`, unless they commute.
    pub(crate) fn merge_cost(&self, operations: &[Operation]) -> MergeCost {
        let Some(earliest) = operations.iter().map(|it| (it.timestamp, it.author)).min() else {
            return MergeCost::default();
        };
        MergeCost {
            commands: operations.len() as u64 + self.tentative.replay_count(earliest),
            late_ms: self.clock.last().wall_ms().saturating_sub(earliest.0.wall_ms()),
        }
    }

    /// Prepares the replay that `operations` require, so that it can run on another thread. Returns
    /// `None` if it would apply fewer than `min_commands` commands.
    pub(crate) fn prepare_replay(
        &mut self,
        operations: &[Operation],
        min_commands: u64,
    ) -> Option<BackgroundReplay> {
        if self.tentative.len() + (operations.len() as u64) < min_commands {
            return None;
        }
        let mut version_vector = self.version_vector.clone();
        let mut new_operations = Vec::new();
        for operation in operations {
            let last_sequence = version_vector.entry(operation.author).or_default();
            if operation.sequence == *last_sequence + 1 {
                *last_sequence += 1;
                new_operations.push(operation);
            }
        }
        let replay = self.tentative.prepare_replay(&new_operations, min_commands)?;
        // Order local writes that arrive during the replay after these operations.
        new_operations.iter().for_each(|operation| self.clock.observe(operation.timestamp));
        Some(replay)
    }

    /// Inserts operations, skipping duplicates and stopping at the first gap.
    fn insert_operations(
        &mut self,
        operations: Vec<Operation>,
        source: OperationSource,
        replayed: Option<BackgroundReplay>,
    ) -> Result<(), ProtocolError> {
        let mut new_operations = Vec::new();
        for operation in operations {
            let last_sequence = self.version_vector.get(&operation.author).copied().unwrap_or(0);
            if operation.sequence <= last_sequence {
                // Peers may still need a logged operation that the snapshot covers.
                if source == OperationSource::Log {
                    self.arrivals.push(operation);
                }
                continue;
            }
            if operation.sequence > last_sequence + 1 {
                break;
            }
            let proposal = Proposal::from_bytes(operation.payload.clone())?;
            self.clock.observe(operation.timestamp);
            self.register_and_queue(operation.clone());
            new_operations.push((operation, proposal));
        }
        Ok(self.tentative.insert_with_replay(new_operations, replayed)?)
    }

    /// Adds a local or received operation to the version vector, and queues it for peers.
    fn register_and_queue(&mut self, operation: Operation) {
        let previous = self.version_vector.insert(operation.author, operation.sequence);
        debug_assert_eq!(operation.sequence, previous.unwrap_or(0) + 1, "sequences have no gaps");
        self.summary.list(operation.author);
        self.arrivals.push(operation);
    }

    /// Drops up to `max` operations that are in the durable `snapshot` and on every peer. Returns
    /// the version vector of all compacted operations, and whether more may be ready.
    pub(crate) fn compact(&mut self, snapshot: &VersionVector, max: u64) -> (VersionVector, bool) {
        let replicated_upto = |author: &ReplicaId, up_to: u64| {
            let sequences = self
                .peers
                .by_id
                .values()
                .map(|peer| peer.version_vector.get(author).copied().unwrap_or(0));
            sequences.min().unwrap_or(up_to).min(up_to)
        };

        let compactable: VersionVector = snapshot
            .iter()
            .map(|(author, up_to)| (*author, replicated_upto(author, *up_to)))
            .collect();
        let has_more = self.arrivals.compact(&compactable, max);
        (self.arrivals.compacted_vector().clone(), has_more)
    }

    /// Returns whether a peer is missing operations that have been compacted here.
    pub(crate) fn needs_snapshot(&self, node: NodeId) -> bool {
        self.peers.by_id.get(&node).is_some_and(|peer| {
            peer.has_sent_digest()
                && !covers(&peer.version_vector, self.arrivals.compacted_vector())
        })
    }

    /// Returns whether a snapshot of `count` operations should be installed. A node that has all
    /// those operations finalizes them itself, because a snapshot would hide which of its responses
    /// the final order changed.
    pub(crate) fn should_install(&self, count: u64, final_prefix: &FinalPrefix) -> bool {
        self.tentative.final_count() < count && !covers(&self.version_vector, &final_prefix.covered)
    }

    /// Returns the last tentative operation of each local incarnation that a snapshot covers.
    pub(crate) fn local_tentative_in(&self, final_prefix: &FinalPrefix) -> VersionVector {
        let local = self.arrivals.iter_from(0).filter(|o| o.author.node == self.author.node);
        let tentative = local.filter(|o| !self.tentative.is_final(o.timestamp, o.author));
        let covered =
            tentative.filter(|o| contains_op(&final_prefix.covered, o.author, o.sequence));
        covered.map(|o| (o.author, o.sequence)).collect()
    }

    /// Returns whether a snapshot contains operations that this node accepted but no longer has,
    /// because its disk was replaced or rolled back.
    pub(crate) fn is_missing_local_ops_in(&self, final_prefix: &FinalPrefix) -> bool {
        let mut own =
            final_prefix.covered.iter().filter(|(author, _)| author.node == self.author.node);
        own.any(|(author, sequence)| {
            *sequence > 0 && !contains_op(&self.version_vector, *author, *sequence)
        })
    }

    /// Installs a peer's snapshot if it is ahead of the local final state.
    pub(crate) fn install_snapshot(
        &mut self,
        state: AppliedState,
        final_prefix: FinalPrefix,
    ) -> Result<(), ProtocolError> {
        let covered = final_prefix.covered.clone();
        if let Some((timestamp, _)) = final_prefix.frontier {
            self.clock.observe(timestamp);
        }
        if self.tentative.install_snapshot(state, final_prefix)? {
            self.arrivals.add_snapshot(&covered);
            merge_into(&mut self.version_vector, covered);
            self.summary = HistorySummary::new(&self.version_vector);
            self.fold_history();
        }
        self.activate_closed_timestamps();
        Ok(())
    }

    /// Records that a higher timestamp ceiling is durable.
    pub(crate) fn raise_ceiling(&mut self, ceiling: HlcTimestamp) {
        if self.is_draining {
            return;
        }
        self.clock.raise_ceiling(ceiling);
    }

    /// Returns a new ceiling to persist, `ahead_ms` past the HLC, if the current one is too close
    /// or much too high. A ceiling that is too high is lowered immediately.
    pub(crate) fn next_ceiling(&mut self, wall_ms: u64, ahead_ms: u64) -> Option<HlcTimestamp> {
        if self.is_draining
            || self.awaits_init()
            || self.peer_pending_initial_sync().or(self.peers.awaiting_first_attempt()).is_some()
        {
            return None;
        }
        let hlc_now = self.clock.peek(self.hlc_physical_ms(wall_ms));
        let hlc_plus_ms = |ms| HlcTimestamp::from_wall_ms(hlc_now.wall_ms() + ms);
        // The ceiling may have been raised under a wrong clock, and a restart would resume from it.
        let is_too_high = self.clock.ceiling() > hlc_plus_ms(2 * ahead_ms);
        if is_too_high {
            self.clock.lower_ceiling(hlc_plus_ms(ahead_ms));
        }
        // Renew the ceiling once half of its margin is used up, so that writes rarely wait.
        (is_too_high || hlc_plus_ms(ahead_ms / 2) >= self.clock.ceiling())
            .then(|| hlc_plus_ms(ahead_ms))
    }

    /// Advances the closed timestamp, and returns the digest to send to peers.
    pub(crate) fn next_digest(&mut self, wall_ms: u64) -> SyncDigest {
        self.close_timestamp(wall_ms);
        let closed = self.clock.closed_timestamp().min(self.arrivals.durable_timestamp());
        SyncDigest {
            node_id: self.author.node,
            members: self.members(),
            wall_ms,
            version_vector: self.arrivals.durable_vector().clone(),
            closed_timestamp: self.closed_timestamp_cap().map_or(closed, |cap| closed.min(cap)),
            last_local_op: (
                self.author,
                self.version_vector.get(&self.author).copied().unwrap_or(0),
            ),
            state_hash: self
                .tentative
                .hashes()
                .newest()
                .map(|(count, hash)| tag_state_hash(count, &hash)),
        }
    }

    pub(crate) fn members(&self) -> BTreeSet<NodeId> {
        self.peers.by_id.keys().copied().chain([self.author.node]).collect()
    }

    /// If more members report another state hash than this node's, returns the peers that disagree
    /// and the operation count at which they do.
    pub(crate) fn find_divergence(&mut self) -> Option<(Vec<NodeId>, u64)> {
        let local_hashes = self.tentative.hashes().recent();
        let members = self.peers.by_id.len() + 1;
        self.peer_hashes.find_divergence(&local_hashes, self.author.node, members)
    }

    /// Returns the peers' state hashes after `count` operations.
    pub(crate) fn peer_state_hashes(&self, count: u64) -> BTreeMap<NodeId, u64> {
        self.peer_hashes.at(count)
    }

    /// Ignores a peer's state hashes until it restarts, because it runs another application
    /// version.
    pub(crate) fn ignore_state_hashes_of(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.by_id.get(&node) {
            self.peer_hashes.ignore_peer(node, peer.author);
        }
    }

    /// Processes a digest from an incarnation that has responded at the member's address.
    pub(crate) fn on_digest(&mut self, digest: SyncDigest) -> Result<(), ProtocolError> {
        if let Some(peer) = self.peers.by_id.get_mut(&digest.node_id) {
            peer.record_stored(&digest);
        }
        self.on_unverified_digest(digest)
    }

    /// Processes a digest without counting its operations as stored by the member.
    fn on_unverified_digest(&mut self, digest: SyncDigest) -> Result<(), ProtocolError> {
        if let Some(state_hash) = digest.state_hash {
            self.peer_hashes.record(digest.node_id, digest.author(), state_hash);
        }
        // Only a node that has never joined the cluster has no ceiling.
        let is_joining = self.clock.ceiling() == HlcTimestamp(0);
        let Some(peer) = self.peers.by_id.get_mut(&digest.node_id) else { return Ok(()) };
        if is_joining {
            // A joining node must assign timestamps above everything that is final on the peer, and
            // nothing above the peer's closed timestamp is final there.
            self.clock.observe(digest.closed_timestamp);
        }
        peer.on_digest(digest);
        self.activate_closed_timestamps();
        Ok(())
    }

    /// Like [`on_digest`](Self::on_digest), for a digest in a response. Unlike an incoming request,
    /// a response proves which incarnation owns the member's address.
    pub(crate) fn on_response_digest(&mut self, digest: SyncDigest) -> Result<(), ProtocolError> {
        if let Some(peer) = self.peers.by_id.get_mut(&digest.node_id) {
            peer.confirm_author(digest.author());
        }
        self.on_digest(digest)
    }

    /// Records the current outcome of a local operation as its tentative response. Returns the
    /// outcome for the client and the record for the log.
    pub(crate) fn record_local_response(
        &mut self,
        operation: &Operation,
    ) -> (Outcome, TentativeResponse) {
        let Operation { timestamp, author, sequence, .. } = *operation;
        let outcome =
            self.tentative.outcome(timestamp, author).cloned().unwrap_or(Outcome::NoResult);
        let response = TentativeResponse::from_outcome(&outcome);
        let app_version = Some(self.tentative.current().applier.running_app_version());
        let logged = LoggedResponse { response: response.clone(), app_version };
        self.arrivals.record_response((author, sequence), logged);
        (outcome, response)
    }

    /// Returns the responses that finalizing up to `up_to` would revoke, because the final order
    /// gives different ones.
    pub(crate) fn revocations_up_to(&self, up_to: HlcTimestamp) -> RevocationBatch {
        self.tentative.revocations_up_to(up_to, self.arrivals.responses())
    }

    /// Returns the cluster version according to the tentative state.
    pub(crate) fn cluster_version(&self) -> Option<ClusterVersion> {
        let applier = &self.tentative.current().applier;
        // Until an application version is agreed, use the lowest that the members report. A member
        // that has not reported yet counts as version 0.
        applier.version().map(|version| ClusterVersion {
            app_version: version.agreed_app_version().unwrap_or_else(|| {
                self.peers.min_app_version(applier.running_app_version()).unwrap_or(0)
            }),
            ..version
        })
    }

    /// Returns whether a member runs an application version before `app_version`, or might.
    pub(crate) fn may_have_member_before(&self, app_version: u32) -> bool {
        !self.has_agreed_app_version(app_version)
            && self.peers.min_app_version(app_version) < Some(app_version)
    }

    /// Returns whether the agreed application version is at least `app_version`.
    pub(crate) fn has_agreed_app_version(&self, app_version: u32) -> bool {
        let agreed =
            self.tentative.current().applier.version().and_then(ClusterVersion::agreed_app_version);
        agreed.is_some_and(|agreed| agreed >= app_version)
    }

    /// Returns an applier in the initial state.
    pub(crate) fn empty_applier(&self) -> Applier {
        self.tentative.current().applier.to_initial_state()
    }

    /// Sets the application version for operations before the first agreed version. Only valid on a
    /// new node.
    pub(crate) fn set_initial_app_version(&mut self, app_version: u32) {
        self.tentative.set_initial_app_version(app_version);
    }

    /// Returns an error if this node cannot serve requests because its application version cannot
    /// decode a peer's operation.
    pub(crate) fn upgrade_required_error(&self) -> Option<Error> {
        self.tentative.undecodable().map(|(author, reason)| {
            Error::unavailable(format!(
                "this node must be upgraded. It runs application version {}, which cannot decode \
                 an operation from node {}. Cause: {reason}. {DELETED_METHOD_ADVICE}. \
                 {MISSING_FIELD_ADVICE}",
                self.tentative.current().applier.running_app_version(),
                author.node
            ))
        })
    }

    pub(crate) fn arrivals(&self) -> &ArrivalLog {
        &self.arrivals
    }

    pub(crate) fn arrivals_mut(&mut self) -> &mut ArrivalLog {
        &mut self.arrivals
    }

    pub(crate) fn tentative(&self) -> &TentativeLog {
        &self.tentative
    }

    /// Takes the final state that is due for hashing, if any.
    pub(crate) fn take_state_to_hash(&mut self) -> Option<DeferredState> {
        self.tentative.take_state_to_hash()
    }

    /// Takes the final state after the first operation of a minute, if it is due for hashing.
    pub(crate) fn take_minute_state(&mut self) -> Option<DeferredState> {
        self.tentative.take_minute_state()
    }

    /// Advances the HLC so that future timestamps are above `timestamp`.
    pub(crate) fn observe_timestamp(&mut self, timestamp: HlcTimestamp) {
        self.clock.observe(timestamp);
    }

    /// Returns the highest timestamp issued or observed.
    pub(crate) fn last_timestamp(&self) -> HlcTimestamp {
        self.clock.last()
    }

    /// Returns this node's node ID and incarnation.
    pub(crate) fn author(&self) -> ReplicaId {
        self.author
    }

    pub(crate) fn operation_status(
        &self,
        author: ReplicaId,
        sequence: u64,
        timestamp: HlcTimestamp,
    ) -> OperationStatus {
        if !contains_op(&self.version_vector, author, sequence) {
            OperationStatus::Missing
        } else if self.tentative.is_final(timestamp, author) {
            OperationStatus::Final
        } else {
            OperationStatus::Tentative
        }
    }

    /// Returns the version vector of all operations here, durable or not.
    pub(crate) fn version_vector(&self) -> &VersionVector {
        &self.version_vector
    }
}
