//! An election on disks that are slower than its timeout.
//!
//! Owns [`Canvass`]. A vote is synced before it is sent, and openraft waits for it no longer than `Config::election_timeout.start`. On
//! slower disks, every vote would come too late, and each candidate would begin anew in the next term.
//!
//! So the candidate asks for the votes itself first, and waits until a majority has synced them. Then openraft asks, and is answered at
//! once. Each node that has taken long to sync a vote stays out of further elections until this one can have ended.
//!
//! Invariants
//! - Only the answers to openraft's own request count. To a voter, the earlier request is a duplicate of it.
//! - An election on quick disks is not delayed.
//!
//! Does not: decide who votes for whom.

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
    link::{Network, Shared},
    types::{Types, peer, to_raft, vote_from_raft},
};
use crate::{
    base::{config::Config, runtime::Runtime},
    storage::Vote,
    transport::{Kind, Lane},
};

/// See the module.
pub(crate) struct Canvass<R: Runtime> {
    shared: Arc<Shared<R>>,
    metrics: OnceLock<WatchReceiverOf<Types<R>, RaftMetrics<Types<R>>>>,
}

/// What a node does after it has synced a vote.
#[derive(Debug, PartialEq, Eq)]
struct Plan {
    /// How long it waits for the votes of the others, if it asks for them first.
    asks_for: Option<Duration>,
    /// How long it then neither asks for pre-votes nor grants them.
    stays_out: Duration,
}

impl Plan {
    /// `were_late`: this node has asked for votes in vain since it last knew a leader, and one did not come in time.
    fn of(node: u64, vote: Vote, took: Duration, were_late: bool, config: &Config) -> Self {
        let is_slow = took > config.election_timeout.start / 2;
        let sync = took.min(config.append_timeout);
        let asks = vote.voted_for == node && !vote.committed && (is_slow || were_late);
        // After a voter, the leader and then each follower sync that it is elected.
        let syncs = if vote.committed { 1 } else { 3 };
        Self {
            asks_for: asks.then(|| config.append_timeout.max(2 * sync)),
            stays_out: if is_slow { syncs * sync } else { Duration::ZERO },
        }
    }
}

impl<R: Runtime> Canvass<R> {
    pub(super) fn new(shared: Arc<Shared<R>>) -> Self {
        Self { shared, metrics: OnceLock::new() }
    }

    /// From now on it knows who the voters are.
    pub(crate) fn follow(&self, metrics: WatchReceiverOf<Types<R>, RaftMetrics<Types<R>>>) {
        self.metrics.get_or_init(|| metrics);
    }

    /// A vote is durable, after so long. openraft waits for this.
    pub(super) async fn after(&self, vote: &VoteOf<Types<R>>, took: Duration) {
        let Shared { id, config, campaign, .. } = &*self.shared;
        let were_late = campaign.votes_were_late(vote.committed);
        let plan = Plan::of(*id, vote_from_raft::<R>(vote), took, were_late, config);
        let mut stays_out = plan.stays_out;
        if let Some(patience) = plan.asks_for
            && matches!(R::timeout(patience, self.wins(vote, patience)).await, Ok(true))
        {
            // The candidate's own timer has run out meanwhile.
            stays_out = stays_out.max(config.election_timeout.start);
        }
        campaign.stay_out(stays_out);
    }

    /// Asks all voters, until a majority has granted the vote or all have answered.
    async fn wins(&self, vote: &VoteOf<Types<R>>, patience: Duration) -> bool {
        let Some(metrics) = self.metrics.get() else { return false };
        let members = metrics.borrow_watched().membership_config.membership().clone();
        let last = self.shared.store.log.state().last.map(to_raft::<R>);
        let request = &VoteRequest::<Types<R>>::new(*vote, last);
        let others = members.voter_ids().filter(|voter| *voter != self.shared.id);
        let others =
            others.filter_map(|voter| Some((voter, peer(voter, members.get_node(&voter)?))));
        let mut asked: FuturesUnordered<_> = others
            .map(async |(target, peer)| {
                let (append_lane, shared) = (Lane::Control, self.shared.clone());
                let voter = Network { target, peer, append_lane, shared };
                let voted = voter.call(Lane::Control, Kind::Vote, request, patience).await;
                voted
                    .is_ok_and(|voted: VoteResponse<Types<R>>| voted.vote_granted)
                    .then_some(target)
            })
            .collect();
        let mut granted = vec![self.shared.id];
        loop {
            let mut sets = members.get_joint_config().iter();
            if sets.all(|set| granted.iter().filter(|id| set.contains(id)).count() * 2 > set.len())
            {
                return true;
            }
            let Some(voter) = asked.next().await else { return false };
            granted.extend(voter);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(voted_for: u64, committed: bool, ms: u64, were_late: bool) -> (Option<u128>, u128) {
        let (vote, took) = (Vote { term: 3, voted_for, committed }, Duration::from_millis(ms));
        let plan = Plan::of(1, vote, took, were_late, &Config::default());
        (plan.asks_for.map(|time| time.as_millis()), plan.stays_out.as_millis())
    }

    #[test]
    fn quick_disks_change_nothing_until_votes_come_late() {
        assert_eq!([plan(1, false, 5, false), plan(2, false, 5, true)], [(None, 0); 2]);
        assert_eq!(plan(1, false, 5, true), (Some(2_000), 0));
    }

    #[test]
    fn a_slow_candidate_asks_first_and_a_slow_voter_stays_out() {
        assert_eq!(plan(1, false, 1_300, false), (Some(2_600), 3_900));
        assert_eq!(
            [plan(2, false, 1_300, false), plan(1, true, 1_300, true)],
            [(None, 3_900), (None, 1_300)]
        );
    }

    #[test]
    fn a_disk_that_has_hung_does_not_keep_its_node_out_for_as_long() {
        assert_eq!(plan(2, false, 60_000, false), (None, 6_000));
    }
}
