//! Detects diverged state machines by comparing state hashes between members.
//!
//! A member stops if it loses the [vote](super::hash_vote), so in a cluster of three, the odd one
//! out stops. The state is not repaired, because a snapshot from a peer would only hide the bug.
//!
//! A comparison is undecided if the missing hashes could change its result. The member then warns,
//! and leaves the decision to a later comparison. For a [timed
//! hash](crate::state_checks::timed_hashes), only a majority decides.
//!
//! # Invariants
//!
//! - Only [`StateHashes`](crate::state_checks::state_hash::StateHashes) taken at the same log index
//!   are compared.
//! - A hash counts only if it comes from the member's recorded disk, in this cluster.
//! - If two members have different application versions or state schemas, a mismatch is logged and
//!   stops neither.
//! - A node that has diverged rejects all requests, including local reads. It stays stopped after a
//!   restart; see [`divergence`](crate::state_checks::divergence).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::{
    fail_stop::Lifecycle,
    hash_vote::{Ballot, HashVote},
};
use crate::{
    encoding::payload::observed_schema::{SchemaSummary, first_conflict},
    error::Error,
    runtime::{Instant, Runtime, low_priority},
    state_checks::{
        divergence::Divergence,
        state_hash::{self, StateHashes},
        timed_hashes::{COMPARISON_TICK, ComparisonSchedule},
    },
    status::{state_hash::StateHash, strong::Member},
    strong::{context::NodeContext, probe::Prober, raft::types::to_peer},
    transport::{
        Lane,
        rpc::{self, Rpc},
    },
    types::ids::NodeId,
    why::warnings::WarningKind,
};

/// How often to poll the members that do not have the hash yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member's application version and incarnation.
type VersionAndIncarnation = (u32, u64);

/// The members whose hash differs because they run another version, by node ID. Remembering them
/// avoids logging the mismatch again until they restart.
type ExpectedMismatches = BTreeMap<NodeId, VersionAndIncarnation>;

/// Compares state hashes with the peers, and stops this node if its state has diverged.
pub(crate) struct ConsistencyChecker<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prober: Arc<Prober<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    state_hashes: Arc<StateHashes>,
}

impl<R: Runtime> ConsistencyChecker<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        prober: &Arc<Prober<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        state_hashes: &Arc<StateHashes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            prober: prober.clone(),
            lifecycle: lifecycle.clone(),
            state_hashes: state_hashes.clone(),
        })
    }

    /// Compares each new state hash with the peers', until the node closes.
    pub(crate) async fn consistency_check_loop(&self) {
        let mut last_compared = None;
        let mut expected_mismatches = ExpectedMismatches::default();
        while !self.ctx.is_closed() {
            self.ctx
                .warnings
                .set(WarningKind::StateHashFailed, self.state_hashes.failure_warning());

            let Some((index, local)) =
                self.state_hashes.newest().filter(|(index, _)| last_compared != Some(*index))
            else {
                self.state_hashes.changed().await;
                continue;
            };
            last_compared = Some(index);

            let deadline = R::Instant::now() + self.ctx.config.request_timeout;
            let vote = self.collect_votes(index, &local, deadline, &mut expected_mismatches).await;
            if let Some(winner) = vote.outvoted_by() {
                return self.stop_diverged(index, &local, winner, &vote).await;
            }
            self.report(index, &vote);
        }
    }

    /// Compares the newest timed hash with the peers', until the node diverges.
    pub(crate) async fn timed_check_loop(&self) {
        let mut schedule = ComparisonSchedule::default();
        let mut expected_mismatches = ExpectedMismatches::default();
        loop {
            R::sleep(COMPARISON_TICK).await;
            let Some((index, local)) = schedule.next(&self.state_hashes.timed) else { continue };

            // Poll only once, because the schedule repeats the comparison.
            let deadline = R::Instant::now();
            let vote = self.collect_votes(index, &local, deadline, &mut expected_mismatches).await;
            if let Some(winner) = vote.opposed_by_majority() {
                return self.stop_diverged(index, &local, winner, &vote).await;
            }

            self.report(index, &vote);
            if vote.has_majority() {
                schedule.confirm();
            }
        }
    }

    /// Updates the status after a vote that this node has not lost.
    fn report(&self, index: u64, vote: &HashVote) {
        if vote.has_match() {
            self.state_hashes.record_match(index);
        }
        match vote.dissenters().next() {
            Some((node, _)) if !vote.has_majority() => self.report_undecided(index, node, vote),
            _ if vote.has_match() || vote.has_majority() => {
                self.ctx.warnings.clear(WarningKind::StateDiffers);
            }
            _ => {}
        }
    }

    /// Reports a mismatch with `node` that no majority has settled.
    fn report_undecided(&self, index: u64, node: NodeId, vote: &HashVote) {
        let text = format!(
            "after entry {index}, the state of node {} differs from that of node {node}, and no \
             majority of the voters has confirmed it",
            self.ctx.identity.node
        );
        if vote.leader_hash() == Some(vote.local_hash) {
            // The other node stops or warns. A warning here would outlast that node's repair.
            tracing::error!("{text}");
        } else {
            self.ctx.warnings.raise(WarningKind::StateDiffers, text);
        }
    }

    /// Records that this node has lost `vote` to `winner`, a node ID and its hash, and stops.
    async fn stop_diverged(
        &self,
        index: u64,
        local: &StateHash,
        winner: (u64, u64),
        vote: &HashVote,
    ) {
        let membership = self.ctx.membership();
        let peers = vote
            .dissenters()
            .filter_map(|(node, _)| Some((node, membership.get_node(&node)?.addr.clone())))
            .collect();
        let divergence =
            Divergence { index, position: format!("entry {index}"), local, winner, peers };
        let reason = divergence.record::<R>(&*self.ctx.transport, &self.ctx.disk).await;
        self.lifecycle.fail_stop(reason);
    }

    /// Polls the members for their hashes at `index`, until all have one, the result is certain or
    /// `deadline` has passed.
    async fn collect_votes(
        &self,
        index: u64,
        local: &StateHash,
        deadline: R::Instant,
        expected_mismatches: &mut ExpectedMismatches,
    ) -> HashVote {
        let membership = self.ctx.membership();
        let mut vote = HashVote {
            local_hash: local.value,
            ballots: membership.nodes().map(|(node, _)| (*node, Ballot::Pending)).collect(),
            voter_sets: membership.get_joint_config().clone(),
            leader: self.ctx.live_leader(),
        };
        vote.ballots.insert(self.ctx.identity.node, Ballot::Hash(local.value));

        loop {
            let missing: Vec<_> =
                membership.nodes().filter(|(node, _)| vote.ballots[*node].is_missing()).collect();
            let polls = missing.iter().map(|(node, member)| {
                self.fetch_ballot(**node, member, index, local, expected_mismatches)
            });
            let responses = join_all(polls).await;
            for ((&node, _), response) in missing.into_iter().zip(responses) {
                vote.ballots
                    .insert(node, response.map_or(Ballot::Unreachable, |(ballot, _)| ballot));
                if let Some((Ballot::OtherVersion(_), run @ (release, _))) = response
                    && expected_mismatches.insert(node, run) != Some(run)
                {
                    tracing::info!(
                        index,
                        node,
                        release,
                        "this node's state differs from that of a member that runs a different \
                         application version. The mismatch is expected if the schema changed"
                    );
                }
            }
            vote.leader = self.ctx.live_leader().or(vote.leader);

            let is_final = (vote.has_majority() && vote.has_match())
                || vote.outvoted_by().is_some()
                || !vote.ballots.values().any(|ballot| ballot.is_missing());
            if is_final || self.ctx.is_closed() || R::Instant::now() + POLL_INTERVAL >= deadline {
                return vote;
            }
            R::sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks a member for its hash at `index`. Returns `None` if it does not respond.
    async fn fetch_ballot(
        &self,
        node: NodeId,
        member: &Member,
        index: u64,
        local: &StateHash,
        expected_mismatches: &ExpectedMismatches,
    ) -> Option<(Ballot, VersionAndIncarnation)> {
        let probe = self.prober.probe_member(node, member).await.ok()?;
        let app_version = probe.app_version.unwrap_or(0);
        let run = (app_version, probe.incarnation);
        let Some(hash) = state_hash::published_hash(&probe.state_hashes, index) else {
            return Some((Ballot::Pending, run));
        };

        // Equal fingerprints do not prove that the schemas match, so also compare them in detail.
        let local_schema = self.ctx.schemas.fingerprints().state;
        let counts = hash == local.value
            || (app_version == self.ctx.machine.app_version
                && probe.schemas.is_none_or(|fingerprints| fingerprints.state == local_schema)
                && self.has_same_state_schema(node, member, run, expected_mismatches).await?);
        Some((if counts { Ballot::Hash(hash) } else { Ballot::OtherVersion(hash) }, run))
    }

    /// Whether a peer's state schema matches this node's, or `None` if the peer does not respond.
    async fn has_same_state_schema(
        &self,
        node_id: NodeId,
        member: &Member,
        version_and_incarnation: VersionAndIncarnation,
        expected_mismatches: &ExpectedMismatches,
    ) -> Option<bool> {
        if expected_mismatches.get(&node_id) == Some(&version_and_incarnation) {
            return Some(false);
        }
        let peer = to_peer(node_id, member);
        let timeout = self.ctx.config.request_timeout;
        let call = rpc::SchemaSummary.call(&*self.ctx.transport, &peer, Lane::Client, timeout);
        let peer_schema = call.await.ok()?.ok()?;
        Some(first_conflict(&self.state_schema().await.ok()?, &peer_schema).is_none())
    }

    /// Summarizes the fields and variants of the local state's types.
    pub(crate) async fn state_schema(&self) -> Result<SchemaSummary, Error> {
        let captured = self.ctx.state.capture();
        let schema = low_priority::<R, _>(move || captured?.schema_summary())
            .await
            .and_then(|schema| schema);
        schema.map_err(|e| Error::unavailable(e.to_string()))
    }
}
