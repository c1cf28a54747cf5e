//! Builds this node's [`Status`] from the Raft metrics, the state summary and the warnings.
//!
//! This only reads local memory, and never blocks Raft.

use std::collections::BTreeMap;

use openraft::{ServerState, async_runtime::watch::WatchReceiver};

use super::HealthMonitor;
use crate::{
    runtime::{Instant, Runtime},
    status::strong::{Role, Status},
    strong::{
        context::{cluster_view::Leader, liveness::last_quorum_ack},
        raft::{
            errors,
            types::{TypeConfig, log_id_from_raft},
        },
    },
    transport::Transport,
    types::ids::NodeId,
};

impl<R: Runtime> HealthMonitor<R> {
    /// On the leader, the number of committed entries that each member has yet to apply. Omits
    /// peers that have not responded recently.
    fn members_apply_lag(&self) -> BTreeMap<NodeId, u64> {
        if !matches!(self.ctx.leader(), Leader::Local) {
            return BTreeMap::new();
        }
        let lag = self.ctx.apply_lag();
        let peers = lag.peers.iter().filter(|(_, peer)| peer.is_current);
        let peers = peers.map(|(node, peer)| (*node, peer.entries));
        peers.chain([(self.ctx.identity.node, lag.entries)]).collect()
    }

    /// Returns this node's status.
    pub(crate) fn status(&self) -> Status {
        let summary = self.ctx.state.with_cached_summary(|summary| {
            (summary.applied(), summary.session_count, summary.idempotency_key_count)
        });
        let warnings = self
            .ctx
            .warnings
            .messages()
            .into_iter()
            .chain(self.ctx.transport.warnings().into_iter().map(|warning| warning.text));
        let occupants = self.ctx.occupants().into_iter();
        let warnings = warnings.chain(occupants.map(|(voter, it)| it.describe(voter))).collect();
        let readers = self.ctx.reader_ids();
        let apply_lag = self.members_apply_lag();

        let metrics = self.ctx.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let (voters, learners): (BTreeMap<_, _>, BTreeMap<_, _>) = membership
            .nodes()
            .map(|(node, member)| (*node, member.clone()))
            .partition(|(node, _)| membership.voter_ids().any(|voter| voter == *node));

        let log_id = |id: &Option<openraft::alias::LogIdOf<TypeConfig<R>>>| {
            id.as_ref().map(log_id_from_raft::<R>)
        };
        let last = metrics.last_log_index;
        let lag = |matched: u64| last.map_or(0, |last| last.saturating_sub(matched));
        let replication = metrics.replication.iter().flatten();

        // The summary is unavailable once the state machine has failed.
        let poisoned = summary.as_ref().err().map(ToString::to_string);
        let (applied, sessions, idempotency_keys) = summary.unwrap_or_default();
        let stopped = metrics.running_state.as_ref().err().map(errors::describe_fatal);
        let fault = self.ctx.state.fault().or(stopped).or(poisoned);

        // Read the version first, because an activation is recorded before it becomes visible.
        let release = self.ctx.state.version().map(|version| version.app_version);
        let snapshot_index = metrics.snapshot.as_ref().map(|last| last.index);
        let snapshot_release = self.ctx.compaction.uncovered_version(snapshot_index).or(release);

        Status {
            cluster: self.ctx.identity.cluster.clone(),
            id: self.ctx.identity.node,
            role: role(metrics.state, fault.is_some()),
            leader: self.ctx.liveness.usable_leader(&metrics),
            term: metrics.current_term,
            last_log_index: last,
            committed: log_id(&metrics.local_committed),
            applied,
            snapshot: log_id(&metrics.snapshot),
            purged: log_id(&metrics.purged),
            voters,
            learners,
            readers,
            apply_lag,
            lag: replication
                .filter(|(node, _)| **node != self.ctx.identity.node)
                // The lag is unknown until a member has responded to this leader.
                .filter_map(|(node, id)| Some((*node, lag(id.as_ref()?.index))))
                .collect(),
            quorum_ack_age_ms: last_quorum_ack(&metrics).map(age_ms::<R>),
            sessions: sessions as u64,
            idempotency_keys: idempotency_keys as u64,
            duplicates: self.ctx.state.duplicates(),
            agreed: self.state_hashes.last_matched_index(),
            fault,
            warnings,
            encoding: self.ctx.state.version().map(|version| version.encoding),
            release: release.unwrap_or(0),
            snapshot_release,
            running_release: Some(self.ctx.machine.app_version),
            // Cluster time: the later of the last applied timestamp and the running clock.
            time: self
                .ctx
                .state
                .cluster_time()
                .map(|last| last.max(self.ctx.clock.peek(self.ctx.uptime.now_us()))),
            restoring: self.bootstrap.restore_percent(),
        }
    }
}

fn age_ms<R: Runtime>(acked: R::Instant) -> u64 {
    u64::try_from((R::Instant::now() - acked).as_millis()).unwrap_or(u64::MAX)
}

fn role(state: ServerState, stopped: bool) -> Role {
    match state {
        _ if stopped => Role::Stopped,
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}
