//! Lets elections succeed when an fsync takes longer than the election timeout.
//!
//! A voter fsyncs its vote before responding, and a candidate starts a new election after an
//! election timeout. On slower disks every vote would arrive too late, and candidates would retry
//! in new terms forever.
//!
//! So the candidate first sends the vote requests itself, with a longer timeout, and waits until a
//! majority has persisted its vote. openraft's own requests then get immediate responses. A node
//! whose vote fsync was slow also abstains from further elections until this one has had time to
//! finish.
//!
//! Only the responses to openraft's requests count. Voters see those as duplicates of the earlier
//! ones, so safety is unaffected. Elections on fast disks are not delayed.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use openraft::{
    RaftMetrics,
    alias::{VoteOf, WatchReceiverOf},
    async_runtime::watch::WatchReceiver,
    raft::{VoteRequest, VoteResponse},
};

use super::{
    peer_client::{RaftNetworkContext, RaftPeerClient},
    types::{TypeConfig, log_id_to_raft, to_peer, vote_from_raft},
    wire::WireVoteRequest,
};
use crate::{
    config::Config,
    runtime::Runtime,
    storage::Vote,
    transport::{Kind, Lane},
    types::quorum::is_joint_majority,
};

/// Requests votes ahead of openraft when disks are slow.
pub(crate) struct SlowDiskElection<R: Runtime> {
    shared: Arc<RaftNetworkContext<R>>,
    metrics: OnceLock<WatchReceiverOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>>,
}

/// What a node does after persisting a vote.
#[derive(Debug, PartialEq, Eq)]
struct SlowVotePlan {
    /// The timeout for early vote requests, if the node should send them.
    early_request_timeout: Option<Duration>,
    /// How long the node then neither requests nor grants pre-votes.
    suppress_for: Duration,
}

impl SlowVotePlan {
    /// Makes the plan from the duration of the vote's fsync, and from whether a vote request has
    /// timed out since this node last knew a leader.
    fn new(
        node_id: u64,
        vote: Vote,
        fsync_time: Duration,
        vote_timed_out: bool,
        config: &Config,
    ) -> Self {
        let is_slow = fsync_time > config.election_timeout.start / 2;
        let capped_fsync = fsync_time.min(config.append_timeout);
        let request_early =
            vote.voted_for == node_id && !vote.committed && (is_slow || vote_timed_out);
        // An undecided election needs three more fsyncs in sequence: the voters persist their
        // votes, then the leader persists the result, and then the followers do. Once the vote is
        // committed, only the last one remains.
        let remaining_fsyncs = if vote.committed { 1 } else { 3 };
        Self {
            early_request_timeout: request_early
                .then(|| config.append_timeout.max(2 * capped_fsync)),
            suppress_for: if is_slow { remaining_fsyncs * capped_fsync } else { Duration::ZERO },
        }
    }
}

impl<R: Runtime> SlowDiskElection<R> {
    pub(super) fn new(shared: Arc<RaftNetworkContext<R>>) -> Self {
        Self { shared, metrics: OnceLock::new() }
    }

    /// Supplies the Raft metrics, from which the voters are read.
    pub(crate) fn set_metrics(
        &self,
        metrics: WatchReceiverOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>,
    ) {
        self.metrics.get_or_init(|| metrics);
    }

    /// Runs after a vote is durable, while openraft is still waiting for `save_vote`.
    pub(super) async fn on_vote_persisted(
        &self,
        vote: &VoteOf<TypeConfig<R>>,
        fsync_time: Duration,
    ) {
        let RaftNetworkContext { node_id: id, config, pre_vote_guard, .. } = &*self.shared;
        // A committed vote means that there is a leader, so this call then also clears the flag.
        let vote_timed_out = pre_vote_guard.check_vote_timeout(vote.committed);
        let plan =
            SlowVotePlan::new(*id, vote_from_raft::<R>(vote), fsync_time, vote_timed_out, config);
        let mut suppress_for = plan.suppress_for;
        if let Some(timeout) = plan.early_request_timeout
            && matches!(R::timeout(timeout, self.request_votes(vote, timeout)).await, Ok(true))
        {
            // A majority has voted for this node, but its election timer expired during the wait.
            // Keep it from starting a new election before openraft has collected those votes.
            suppress_for = suppress_for.max(config.election_timeout.start);
        }
        pre_vote_guard.suppress_for(suppress_for);
    }

    /// Requests votes until a majority grants them or all voters have responded. Returns whether a
    /// majority did.
    async fn request_votes(&self, vote: &VoteOf<TypeConfig<R>>, timeout: Duration) -> bool {
        let Some(metrics) = self.metrics.get() else { return false };
        let members = metrics.borrow_watched().membership_config.membership().clone();
        let last_log_id = self.shared.store.log.state().last.map(log_id_to_raft::<R>);
        let request = &WireVoteRequest::<R>::from_raft(&VoteRequest::new(*vote, last_log_id));

        let peers = members.voter_ids().filter(|voter| *voter != self.shared.node_id);
        let peers =
            peers.filter_map(|voter| Some((voter, to_peer(voter, members.get_node(&voter)?))));
        let mut responses: FuturesUnordered<_> = peers
            .map(async |(target, peer)| {
                let shared = self.shared.clone();
                let voter = RaftPeerClient::new(target, peer, Lane::Control, shared);
                let response = voter.call(Lane::Control, Kind::Vote, request, timeout).await;
                response
                    .is_ok_and(|response: VoteResponse<TypeConfig<R>>| response.vote_granted)
                    .then_some(target)
            })
            .collect();

        let mut granted = vec![self.shared.node_id];
        loop {
            if is_joint_majority(members.get_joint_config(), |node| granted.contains(node)) {
                return true;
            }
            let Some(voter_if_granted) = responses.next().await else { return false };
            granted.extend(voter_if_granted);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(
        voted_for: u64,
        committed: bool,
        fsync_ms: u64,
        vote_timed_out: bool,
    ) -> (Option<u128>, u128) {
        let (vote, fsync_time) =
            (Vote { term: 3, voted_for, committed }, Duration::from_millis(fsync_ms));
        let plan = SlowVotePlan::new(1, vote, fsync_time, vote_timed_out, &Config::default());
        (plan.early_request_timeout.map(|time| time.as_millis()), plan.suppress_for.as_millis())
    }

    #[test]
    fn fast_disk_requests_early_only_after_vote_timeout() {
        assert_eq!([plan(1, false, 5, false), plan(2, false, 5, true)], [(None, 0); 2]);
        assert_eq!(plan(1, false, 5, true), (Some(2_000), 0));
    }

    #[test]
    fn slow_candidate_requests_early_and_slow_voter_abstains() {
        assert_eq!(plan(1, false, 1_300, false), (Some(2_600), 3_900));
        assert_eq!(
            [plan(2, false, 1_300, false), plan(1, true, 1_300, true)],
            [(None, 3_900), (None, 1_300)]
        );
    }

    #[test]
    fn suppression_is_capped_after_disk_stall() {
        assert_eq!(plan(2, false, 60_000, false), (None, 6_000));
    }
}
