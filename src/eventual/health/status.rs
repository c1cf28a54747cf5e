//! Builds this node's [`EventualStatus`] from local state, without contacting peers.

use std::{collections::BTreeMap, time::Duration};

use super::HealthReporter;
use crate::{
    config::Config,
    error::{CodedError, ErrorCode},
    eventual::{log::OperationLog, protocol::ProtocolState, types::EventualMembership},
    runtime::Runtime,
    status::eventual::{BlockedOn, EventualStatus},
    storage::Identity,
    transport::Transport,
    types::ids::NodeId,
};

/// A peer that makes no progress for this long is reported as blocking finality. Its closed
/// timestamp normally advances with every heartbeat.
const STALL_THRESHOLD_MS: u64 = 1_000;

impl EventualStatus {
    /// Builds the fields that come from the protocol state, and leaves placeholders for
    /// [`with_node_state`](Self::with_node_state). `stall_times` is how long each peer has made no
    /// progress, and `fault` is why the node stopped, if it has.
    fn from_protocol(
        identity: &Identity,
        protocol: &ProtocolState,
        wall_ms: u64,
        stall_times: &BTreeMap<NodeId, Duration>,
        fault: Option<&CodedError>,
    ) -> Self {
        let tentative_log = protocol.tentative();
        Self {
            cluster: identity.cluster.clone(),
            id: identity.node,
            have: protocol.version_vector().clone(),
            stable: tentative_log.final_count(),
            tentative: tentative_log.len(),
            revised: tentative_log.stats.revised,
            rollbacks: tentative_log.stats.rollbacks,
            applies: tentative_log.stats.applies,
            heard: protocol
                .peers()
                .closed_timestamps()
                .map(|(node, timestamp)| {
                    (node, timestamp.wall_ms().saturating_sub(protocol.hlc_offset_ms()))
                })
                .collect(),
            clock_ahead_ms: protocol.ahead_of_median_ms(wall_ms),
            waits_for: protocol.peer_pending_initial_sync(),
            fault: fault.map(ToString::to_string),
            fault_fact: fault.map(|fault| fault.code),
            encoding: protocol.cluster_version().map(|version| version.encoding),
            release: tentative_log.current().applier.effective_app_version(),
            members: BTreeMap::new(),
            revoked: 0,
            tentative_max: 0,
            number: 0,
            waits: BlockedOn::longest_stall(stall_times).filter(|_| tentative_log.len() > 0),
            outdated: protocol
                .upgrade_required_error()
                .map(|error| error.message_without_outcome()),
            warnings: Vec::new(),
            warning_facts: Vec::new(),
            left: protocol.peers().drained(),
            relayed: BTreeMap::new(),
            running_release: Some(tentative_log.current().applier.running_app_version()),
            up_ms: 0,
            snapshot_release: None,
            tls: None,
        }
    }

    /// Fills in the fields that do not come from the protocol state.
    fn with_node_state(
        self,
        config: &Config,
        members: &EventualMembership,
        log: Option<&OperationLog>,
        warnings: impl Iterator<Item = CodedError>,
    ) -> Self {
        let (warning_facts, warnings) =
            warnings.map(|warning| (warning.code, warning.text)).unzip();
        let revoked = log.map_or(0, |log| log.with_revocations(|feed, _| feed.len()) as u64);
        let tentative_max = config.tentative_operations_max as u64;
        let cluster_id = log.map_or(0, OperationLog::cluster_id);
        let members = members.nodes.clone();
        Self {
            members,
            revoked,
            tentative_max,
            number: cluster_id,
            warnings,
            warning_facts,
            ..self
        }
    }
}

impl BlockedOn {
    /// Returns the peer that has been stalled the longest, if that exceeds the threshold.
    fn longest_stall(stalled: &BTreeMap<NodeId, Duration>) -> Option<Self> {
        // Ties go to the lowest ID.
        let (node, stalled) = stalled.iter().rev().max_by_key(|(_, stalled)| **stalled)?;
        let ms = u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX);
        (ms > STALL_THRESHOLD_MS).then_some(Self { node: *node, ms })
    }
}

impl<R: Runtime> HealthReporter<R> {
    pub(crate) fn status(&self) -> EventualStatus {
        self.update_timer_warning();

        let mut relayed = self.ctx.transport.lasting_routes(self.ctx.wall_clock.uptime_ms());
        let status = {
            let protocol = self.store.protocol();
            relayed.retain(|node, _| protocol.peers().is_reachable(*node));
            let stall_times = self.health.stall_times(&protocol);
            EventualStatus::from_protocol(
                &self.ctx.identity,
                &protocol,
                self.ctx.wall_clock.now_ms(),
                &stall_times,
                self.ctx.stop_reason(),
            )
        };

        let split_brain = self.store.protocol().split_brain_warning();
        let membership_warnings = self
            .write_rejection()
            .into_iter()
            .chain(split_brain)
            .filter(|_| status.fault.is_none());

        // Report denied connections: they keep a removed node from learning of its removal.
        let denied: Vec<_> = self
            .ctx
            .membership()
            .replicators()
            .filter_map(|replicator| replicator.access_denied_error())
            .collect();
        let membership_warnings = membership_warnings.chain(denied).collect::<Vec<_>>();
        let backlog_warning = self.store.protocol().backlog_warning();
        let init_warning = self.store.protocol().init_warning();
        // `warnings` returns the transport's warnings with their error codes.
        let warnings = self
            .health
            .warnings()
            .chain(self.ctx.transport.warnings())
            .chain(membership_warnings)
            .chain(init_warning.map(|text| ErrorCode::Misconfigured.with_message(text)))
            .chain(self.unread_notices_warning())
            .chain(backlog_warning);
        let up_ms = self.ctx.wall_clock.uptime_ms().unsigned_abs();
        let snapshot_release = self.store.snapshot_version();
        let tls = self.ctx.transport.tls_status();
        EventualStatus { relayed, up_ms, snapshot_release, tls, ..status }.with_node_state(
            &self.ctx.config,
            &self.ctx.membership().members,
            self.store.log().as_deref(),
            warnings,
        )
    }

    /// Warns while unread revocation notices leave no room for another command.
    fn unread_notices_warning(&self) -> Option<CodedError> {
        let backlog = self.store.protocol().tentative().backlog();
        let problem = self.store.log()?.unread_notices_problem(backlog.count + 1, backlog.bytes)?;
        Some(ErrorCode::Misconfigured.with_message(problem))
    }

    /// Explains why this node rejects writes, if it is fenced or draining.
    fn write_rejection(&self) -> Option<CodedError> {
        let protocol = self.store.protocol();
        let id = self.ctx.identity.node;
        protocol.write_fence().or_else(|| {
            protocol.is_draining().then(|| {
                ErrorCode::Removed.with_message(format!(
                    "node {id} is rejecting new writes while it replicates its remaining writes \
                     to the other members. To decommission the node, shut it down and remove it"
                ))
            })
        })
    }
}
