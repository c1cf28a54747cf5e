//! Loads a node from its snapshot and log, and checks the replay against what was final.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    BootstrapPermit, OperationSource, ProtocolConfig, ProtocolError, ProtocolState,
    arrival_log::ArrivalLog,
    clock_skew::ClockSkew,
    history_summary::HistorySummary,
    peer_table::PeerTable,
    state_hashes::PeerStateHashes,
    tentative_log::{AppliedState, FinalPrefix, TentativeLog},
};
use crate::{
    command::applier::Outcome,
    eventual::{
        log::{
            FinalityRecord, LoadedLog, LogMetadata, Operation,
            response::{LoggedResponse, LoggedResponses, TentativeResponse},
        },
        types::{HlcTimestamp, digest::contains_op, hlc::HybridClock},
    },
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    state_checks::state_hash::StateHashes,
    status::{
        eventual::{ReplicaId, VersionVector},
        state_hash::StateHash,
    },
    types::ids::{DiskId, NodeId},
};

impl ProtocolState {
    /// Loads a node by replaying the log on top of a snapshot's state.
    ///
    /// # Errors
    /// Fails if the log has a gap or an invalid operation, or if the replay changes the final
    /// state. After [`ProtocolError::SharedState`], the caller must try again with deep copies.
    pub(crate) fn open(
        node: NodeId,
        disk_id: DiskId,
        members: &BTreeSet<NodeId>,
        config: ProtocolConfig,
        snapshot: (AppliedState, FinalPrefix),
        loaded: LoadedLog,
    ) -> Result<Self, ProtocolError> {
        let mut protocol = Self::from_snapshot(node, disk_id, members, config, snapshot, &loaded);
        let LoadedLog { metadata, operations, responses, revoked, .. } = loaded;
        let keys: Vec<_> = operations.iter().map(|o| (o.timestamp, o.author, o.sequence)).collect();

        protocol.arrivals.lower_compacted_vector(&operations);
        protocol.replay_log(operations)?;

        protocol.restore_responses(&keys, responses, &metadata);
        protocol.changed_response = protocol.tentative.find_changed_response(
            node,
            metadata.finality.final_up_to,
            protocol.arrivals.responses(),
            &revoked,
        );

        // Insertion stops at a gap, in which case the last operation is missing.
        if let Some(&(_, author, sequence)) = keys.last()
            && !contains_op(&protocol.version_vector, author, sequence)
        {
            return Err(ProtocolError::LogGap { author, sequence });
        }
        protocol.verify_state_hash(&metadata)?;

        protocol.arrivals.mark_durable(protocol.arrivals.count());
        protocol.loaded_vector = protocol.version_vector.clone();
        protocol.finalize(metadata.finality);
        Ok(protocol)
    }

    /// Creates a node that has only the snapshot's operations.
    fn from_snapshot(
        node: NodeId,
        disk_id: DiskId,
        members: &BTreeSet<NodeId>,
        config: ProtocolConfig,
        (initial, final_prefix): (AppliedState, FinalPrefix),
        loaded: &LoadedLog,
    ) -> Self {
        let metadata = &loaded.metadata;
        let others = members.iter().copied().filter(|member| *member != node);
        let mut arrivals = ArrivalLog::default();
        arrivals.add_snapshot(&final_prefix.covered);

        Self {
            author: ReplicaId { node, incarnation: loaded.incarnation },
            disk_id,
            config,
            clock: HybridClock::new(metadata.ceiling),
            version_vector: final_prefix.covered.clone(),
            summary: HistorySummary::new(&final_prefix.covered),
            tentative: TentativeLog::new(
                initial,
                final_prefix,
                StateHashes::new(config.state_hash_entries),
            ),
            arrivals,
            is_draining: false,
            is_excluded: metadata.is_excluded(),
            split_brain: None,
            finality: FinalityRecord::default(),
            peer_hashes: PeerStateHashes::default(),
            changed_response: None,
            previous_incarnation: loaded.previous_incarnation,
            loaded_vector: VersionVector::new(),
            reported_op_counts: BTreeMap::new(),
            skew: ClockSkew::new(config.clock_skew_max_ms, others.clone().collect()),
            peers: PeerTable::new(others),
            bootstrap_permit: BootstrapPermit::AnyDisks,
        }
    }

    /// Applies the logged operations. Fails if clones of the state turn out to share mutable data.
    fn replay_log(&mut self, operations: Vec<Operation>) -> Result<(), ProtocolError> {
        self.insert_operations(operations, OperationSource::Log, None)?;

        let current = &self.tentative.current().applier;
        current.clone_check().check(current.machine());
        if self.needs_rebuild() {
            return Err(ProtocolError::SharedState);
        }
        Ok(())
    }

    /// Records the logged responses of the replayed operations. If a response differs from its
    /// replay only because of the application version, records the replayed one, so that it is not
    /// revoked.
    fn restore_responses(
        &mut self,
        keys: &[(HlcTimestamp, ReplicaId, u64)],
        mut responses: LoggedResponses,
        metadata: &LogMetadata,
    ) {
        let app_version = self.tentative.current().applier.running_app_version();
        for &(timestamp, author, sequence) in keys {
            let Some(mut logged) = responses.remove(&(author, sequence)) else { continue };
            if bug_injected(Bug::RestartDropsNotices) {
                // Injected bug: forgets the logged responses, so their revocation goes unnoticed.
                continue;
            }

            if let Some(replayed) = self.tentative.outcome(timestamp, author)
                && differs_only_by_version(&logged, replayed, timestamp, app_version, metadata)
            {
                let mut response = TentativeResponse::from_outcome(replayed);
                if matches!(logged.response, TentativeResponse::KeyChecked(_)) {
                    response = TentativeResponse::KeyChecked(Box::new(response));
                }
                logged = LoggedResponse { response, app_version: Some(app_version) };
            }
            self.arrivals.record_response((author, sequence), logged);
        }
    }

    /// Fails if the replay did not reproduce the logged hash of the final state.
    fn verify_state_hash(&self, metadata: &LogMetadata) -> Result<(), ProtocolError> {
        if let Some(logged_hash) = metadata.state_hash
            && let Some(state) =
                self.tentative.state_at(logged_hash.op_count, metadata.finality.final_up_to)?
            && let Ok(StateHash { value: hash, has_sets, .. }) = StateHash::of(&state.applier)
            // The hashes are comparable only if both or neither ignore the order of sets, which the
            // log marks by inverting the fingerprint. That changes with the sixbells build, and
            // with the application's set types.
            && has_sets
                == (logged_hash.schema_fingerprint
                    == !state.applier.machine().app_schema().state_fingerprint())
            && hash != logged_hash.hash
        {
            let app_version = state.applier.effective_app_version();
            return Err(ProtocolError::FinalStateChanged {
                count: logged_hash.op_count,
                hash,
                release: app_version,
            });
        }
        Ok(())
    }
}

/// Returns whether another application version logged the response, and it matches its replay
/// except for fields that only one of the versions has.
fn differs_only_by_version(
    logged: &LoggedResponse,
    replayed: &Outcome,
    timestamp: HlcTimestamp,
    app_version: u32,
    metadata: &LogMetadata,
) -> bool {
    match logged.response.without_key_check() {
        TentativeResponse::KeyChecked(_) => false,
        // In a hash, other fields look like a real change. Assume the former for final responses,
        // which were verified under the version that wrote them.
        TentativeResponse::Hash(_) => {
            let is_trusted = match logged.app_version {
                Some(previous) => previous != app_version,
                None => metadata.initial_app_version.is_some(),
            };
            is_trusted && timestamp <= metadata.finality.final_up_to
        }
        TentativeResponse::Full(_) => {
            logged.app_version.is_some_and(|previous| {
                match previous.cmp(&app_version) {
                    Ordering::Less => logged.response.equals_ignoring_added_fields(replayed),
                    // The application was rolled back to an older version.
                    Ordering::Greater => logged.equals_across_versions(replayed, app_version),
                    Ordering::Equal => false,
                }
            })
        }
    }
}
