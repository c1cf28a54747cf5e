//! Keeps leadership on a node that has two-way links to a quorum.
//!
//! Raft needs only the leader's calls to succeed, but followers call the leader for every write and
//! linearizable read. If a firewall blocks the leader's port, the leader keeps its quorum while no
//! other node can serve. So the leader regularly asks the voters to call it back, and hands over if
//! too few of them can.
//!
//! # Invariants
//!
//! - A transferee must pass the same check. Otherwise it might lose the election, or hand leadership
//!   back again.
//! - The calls use the control lane and are answered from memory, so that a full queue, a slow disk
//!   or a slow `apply` does not look like a broken link.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};

use super::{LeaderService, handover::HandoverBackoff};
use crate::{
    error::{Error, ErrorCode},
    runtime::{Instant, Runtime, spawn_joinable},
    strong::{context::liveness::leader_timeout, raft::types::to_peer},
    transport::{
        Lane,
        rpc::{self, Rpc},
    },
    types::quorum::is_quorum,
};

/// For how many election timeouts every check must fail before the leader hands over. This outlasts
/// the transport's backoff after a brief fault.
const HANDOVER_AFTER_TIMEOUTS: u32 = 5;

/// The leader also hands over if this many of the last [`RECENT_CHECKS`] checks have failed, because
/// a port that opens now and then passes an occasional check.
const RECENT_FAILURES_MIN: usize = 5;
const RECENT_CHECKS: usize = 7;

/// Whether each of the leader's recent checks has failed, oldest first.
#[derive(Default)]
struct RecentChecks([bool; RECENT_CHECKS]);

impl RecentChecks {
    fn record(&mut self, has_failed: bool) {
        self.0.rotate_left(1);
        self.0[RECENT_CHECKS - 1] = has_failed;
    }

    fn have_mostly_failed(&self) -> bool {
        self.0.iter().filter(|has_failed| **has_failed).count() >= RECENT_FAILURES_MIN
    }
}

impl<R: Runtime> LeaderService<R> {
    /// Gives up leadership if too few voters can call this node.
    pub(crate) async fn two_way_link_loop(&self) {
        let handover_after = HANDOVER_AFTER_TIMEOUTS * self.ctx.config.election_timeout.end;
        let mut backoff = HandoverBackoff::<R>::new();
        let mut failing_since = None;
        let mut recent = RecentChecks::default();
        loop {
            let started = R::Instant::now();
            let is_leader = self.ctx.live_leader() == Some(self.ctx.identity.node);
            let has_failed = is_leader && !self.has_two_way_quorum().await;
            recent.record(has_failed);

            if !has_failed {
                failing_since = None;
            } else if (failing_since.get_or_insert(started).elapsed() >= handover_after
                || recent.have_mostly_failed())
                && backoff.has_elapsed()
            {
                self.hand_over_to_linked_voter(&mut backoff).await;
            }
            R::sleep_until(started + leader_timeout(&self.ctx.config)).await;
        }
    }

    async fn hand_over_to_linked_voter(&self, backoff: &mut HandoverBackoff<R>) {
        let mut answers = self.ask_voters(&rpc::HasTwoWayQuorum, |_| true);
        while let Some(answer) = answers.next().await {
            if let Ok(Some(transferee)) = answer
                && self.hand_over(transferee, "too few voters can call this node", backoff).await
            {
                return;
            }
        }
    }

    /// Checks that `node` has two-way links to a quorum. This retries briefly, because the links to
    /// a node that has just restarted may still be backing off.
    pub(super) async fn check_two_way_quorum_of(&self, node: u64) -> Result<(), Error> {
        let deadline = R::Instant::now() + leader_timeout(&self.ctx.config);
        loop {
            let mut answer = self.ask_voters(&rpc::HasTwoWayQuorum, |voter| voter == node);
            if let Some(Ok(Some(_))) = answer.next().await {
                return Ok(());
            }
            if !self.ctx.back_off(deadline).await {
                return Err(Error::refused(
                    ErrorCode::NotNow,
                    format!(
                        "node {node} does not have two-way links to a majority of voters. Run \
                         `sixbells why` to find the broken links, or choose another voter"
                    ),
                ));
            }
        }
    }

    /// Whether this node and the voters that can call it back form a quorum.
    pub(crate) async fn has_two_way_quorum(&self) -> bool {
        let node_id = self.ctx.identity.node;
        let membership = self.ctx.membership();
        let deadline = R::Instant::now() + self.nested_call_timeout(1);
        let mut answers = self.ask_voters(&rpc::CallBack { node: node_id }, |_| true);

        let mut linked = BTreeSet::from([node_id]);
        while !is_quorum(membership.get_joint_config(), &linked) {
            let Ok(Some(answer)) = R::timeout_at(deadline, answers.next()).await else {
                return false;
            };
            linked.extend(answer.ok().flatten());
        }
        true
    }

    /// Returns whether this node can call the member `node`.
    pub(crate) async fn handle_call_back(&self, node: u64) -> Result<bool, Error> {
        self.ctx.ensure_running()?;
        let Some(member) = self.ctx.membership().get_node(&node).cloned() else { return Ok(false) };
        let call = R::timeout(self.nested_call_timeout(0), self.ctx.fetch_status(node, &member));
        Ok(matches!(call.await, Ok(Ok(_))))
    }

    /// Sends `question` to the selected other voters. Each answer is the voter's ID if it says yes.
    /// The calls outlive their caller, or the transport would count the minority's replies as late.
    fn ask_voters(
        &self,
        question: &impl Rpc<Reply = bool>,
        is_selected: impl Fn(u64) -> bool,
    ) -> FuturesUnordered<R::JoinHandle<Option<u64>>> {
        let timeout = self.nested_call_timeout(2).max(self.ctx.config.append_timeout);

        let answers = FuturesUnordered::new();
        let membership = self.ctx.membership();
        for voter in membership.voter_ids() {
            if voter != self.ctx.identity.node
                && is_selected(voter)
                && let Some(member) = membership.get_node(&voter)
            {
                let peer = to_peer(voter, member);
                let transport = self.ctx.transport.clone();
                let question = question.clone();
                answers.push(spawn_joinable::<R, _>(async move {
                    let reply = question.call(&*transport, &peer, Lane::Control, timeout).await;
                    is_yes(&reply.ok()?).then_some(voter)
                }));
            }
        }
        answers
    }

    /// The timeout for a call whose handler waits for `depth` further levels of calls.
    fn nested_call_timeout(&self, depth: u32) -> Duration {
        leader_timeout(&self.ctx.config) + depth * self.ctx.config.election_timeout.end
    }
}

/// Reads a voter's answer. An error from a running voter says nothing about its links, so it counts
/// as yes.
fn is_yes(reply: &Result<bool, Error>) -> bool {
    !matches!(reply, Ok(false) | Err(Error::Stopped(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overloaded_voter_counts_as_linked_but_stopped_one_does_not() {
        assert!(is_yes(&Err(Error::Overloaded("too many requests".into()))));
        assert!(!is_yes(&Err(Error::Stopped("the disk is full".into()))));
    }
}
