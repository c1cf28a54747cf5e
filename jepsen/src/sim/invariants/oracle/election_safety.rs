//! Election safety: at most one leader is elected in a term.
//!
//! A vote saved as `committed` identifies the leader of its term, so all such votes must agree. In
//! addition, a node must not vote for two candidates in one term or revert to an older vote, even
//! across a restart.
//!
//! # Exceptions
//!
//! - A node may follow the winner of a term after voting for another candidate, as the ordering of
//!   [`Vote`] allows.
//! - A vote that the log never acknowledged binds only the process that wrote it.
//! - Wiping a disk discards its vote. The library rejects a member that returns with an empty disk;
//!   if it did not, this oracle would detect the resulting second leader.

use std::collections::BTreeMap;

use sixbells::storage::Vote;

use super::{ClusterModel, NodeModel, Oracle, describe_vote};
use crate::sim::{
    exemptions::Exemption,
    world::observation::{Host, Observation},
};

/// Detects two leaders in one term, double votes and vote regressions.
#[derive(Debug, Default)]
pub(super) struct ElectionSafety {
    leaders: BTreeMap<u64, Host>,
    checks: u64,
}

impl Oracle for ElectionSafety {
    fn name(&self) -> &'static str {
        "election safety"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Voted { node, vote } => {
                self.checks += 1;
                let node_model = model.account(*node);
                check_vote_transition(
                    *node,
                    node_model.and_then(|node_model| node_model.log().state().vote),
                    Some(*vote),
                )?;
                check_vote_transition(
                    *node,
                    node_model.and_then(NodeModel::promised_vote),
                    Some(*vote),
                )?;
                self.check_single_leader(*node, *vote)
            }
            Observation::Started { node, state, .. } => {
                let acknowledged = model.account(*node).and_then(NodeModel::promised_vote);
                check_vote_transition(*node, acknowledged, state.vote)?;
                if model.account(*node).is_some_and(|it| it.log().state().vote > state.vote) {
                    Exemption::UnacknowledgedVote.record();
                }
                state.vote.map_or(Ok(()), |vote| self.check_single_leader(*node, vote))
            }
            _ => Ok(()),
        }
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

impl ElectionSafety {
    fn check_single_leader(&mut self, node: Host, vote: Vote) -> Result<(), String> {
        if !vote.committed {
            return Ok(());
        }
        let leader = *self.leaders.entry(vote.term).or_insert(vote.voted_for);
        if leader == vote.voted_for {
            return Ok(());
        }
        Err(format!(
            "term {} has two leaders: node {leader}, and node {} according to node {node}",
            vote.term, vote.voted_for
        ))
    }
}

/// Checks that a node may change its vote from `old` to `new`.
fn check_vote_transition(node: Host, old: Option<Vote>, new: Option<Vote>) -> Result<(), String> {
    match (old, new) {
        (Some(old), Some(new)) if old.term == new.term && old.partial_cmp(&new).is_none() => {
            Err(format!(
                "node {node} voted twice in term {}: for {} and for {}",
                old.term, old.voted_for, new.voted_for
            ))
        }
        (Some(vote), new) if new.is_none_or(|new| new < vote) => Err(format!(
            "node {node} regressed from {} to {}",
            describe_vote(old),
            describe_vote(new)
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    #[test]
    fn accepts_following_winner_after_voting_for_loser() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1, 2]);
        fixture.assert_accepts(&voted(1, vote(1, 1)));
        fixture.assert_accepts(&voted(2, vote(1, 2)));
        fixture.assert_accepts(&voted(2, elected(1, 2)));
        fixture.assert_accepts(&voted(1, elected(1, 2)));
        fixture.assert_accepts(&voted(1, vote(2, 1)));
        assert_eq!(fixture.checks(), 5);
    }

    #[test]
    fn detects_two_leaders_in_one_term() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1, 2, 3]);
        fixture.assert_accepts(&voted(1, elected(4, 1)));
        fixture
            .assert_rejects(&voted(3, elected(4, 2)), "term 4 has two leaders: node 1, and node 2");
    }

    #[test]
    fn detects_second_leader_in_recovered_vote() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1, 2]);
        fixture.assert_accepts(&voted(1, elected(4, 1)));
        fixture.assert_accepts(&ended(2));
        fixture.assert_rejects(&started(2, Some(elected(4, 2)), &[]), "term 4 has two leaders");
    }

    #[test]
    fn detects_double_vote() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(3, 1)));
        fixture
            .assert_rejects(&voted(1, vote(3, 2)), "node 1 voted twice in term 3: for 1 and for 2");
    }

    #[test]
    fn acknowledged_vote_must_survive_restart() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(3, 1)));
        fixture.acknowledge(1);
        fixture.assert_accepts(&ended(1));
        fixture.assert_rejects(
            &started(1, Some(vote(2, 1)), &[]),
            "node 1 regressed from a vote for node 1",
        );
    }

    #[test]
    fn crash_may_lose_unacknowledged_vote() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(3, 1)));
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&started(1, None, &[]));
        fixture.assert_accepts(&voted(1, vote(3, 2)));
    }

    #[test]
    fn wiped_disk_may_have_no_vote() {
        let mut fixture = OracleFixture::new(ElectionSafety::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(3, 1)));
        fixture.acknowledge(1);
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&Observation::Wiped { node: 1 });
        fixture.assert_accepts(&started(1, None, &[]));
    }
}
