//! Monotonicity: a node's term, commit index and applied position never decrease.
//!
//! The term must not decrease even across restarts. The commit index and applied position are
//! checked per process, because a restarted node starts from an empty state or a snapshot.
//!
//! Commands must be applied at consecutive positions. A snapshot may replace the state only if it
//! is at the same position or a later one.

use std::collections::BTreeMap;

use sixbells::storage::{LogId, Vote};

use super::{ClusterModel, NodeModel, Oracle};
use crate::sim::world::observation::{Host, Observation};

/// Detects regressions on a single node, and skipped commands.
#[derive(Debug, Default)]
pub(super) struct Monotonicity {
    positions: BTreeMap<Host, u64>,
    commits: BTreeMap<Host, LogId>,
    checks: u64,
}

impl Oracle for Monotonicity {
    fn name(&self) -> &'static str {
        "monotonicity"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Started { node, state, .. } => {
                let node_model = model.account(*node);
                // A node may restore its state before it opens its log.
                if node_model.is_some_and(NodeModel::alive) {
                    self.reset_node(*node);
                }
                self.check_term(*node, node_model.and_then(NodeModel::promised_vote), state.vote)
            }
            Observation::Ended { node }
            | Observation::Failed { node, .. }
            | Observation::Wiped { node } => {
                self.reset_node(*node);
                Ok(())
            }
            Observation::Voted { node, vote } => {
                let node_model = model.account(*node);
                self.check_term(
                    *node,
                    node_model.and_then(|a: &NodeModel| a.log().state().vote),
                    Some(*vote),
                )?;
                self.check_term(*node, node_model.and_then(NodeModel::promised_vote), Some(*vote))
            }
            Observation::Committed { node, upto } => self.check_commit(*node, *upto),
            Observation::Applied { node, position, .. } => self.check_apply(*node, *position),
            Observation::Restored { node, position, .. } => self.check_restore(*node, *position),
            _ => Ok(()),
        }
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

impl Monotonicity {
    fn reset_node(&mut self, node: Host) {
        self.positions.remove(&node);
        self.commits.remove(&node);
    }

    fn check_term(
        &mut self,
        node: Host,
        old: Option<Vote>,
        new: Option<Vote>,
    ) -> Result<(), String> {
        let Some(old) = old else { return Ok(()) };
        self.checks += 1;
        let new = new.map_or(0, |vote| vote.term);
        if new >= old.term {
            return Ok(());
        }
        Err(format!("node {node} regressed from term {} to term {new}", old.term))
    }

    fn check_commit(&mut self, node: Host, upto: LogId) -> Result<(), String> {
        self.checks += 1;
        match self.commits.insert(node, upto) {
            Some(old) if old.index > upto.index => {
                Err(format!("the commit index of node {node} regressed from {old} to {upto}"))
            }
            _ => Ok(()),
        }
    }

    fn check_apply(&mut self, node: Host, position: u64) -> Result<(), String> {
        self.checks += 1;
        let old = self.positions.insert(node, position).unwrap_or(0);
        if old.checked_add(1) == Some(position) {
            return Ok(());
        }
        Err(format!("node {node} applied position {position} directly after position {old}"))
    }

    fn check_restore(&mut self, node: Host, position: u64) -> Result<(), String> {
        self.checks += 1;
        match self.positions.insert(node, position) {
            Some(old) if old > position => {
                Err(format!("node {node} rolled its state back from position {old} to {position}"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    #[test]
    fn accepts_progress_and_reset_on_restart() {
        let mut fixture = OracleFixture::new(Monotonicity::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(1, 1)));
        fixture.assert_accepts(&voted(1, elected(1, 1)));
        fixture.acknowledge(1);
        fixture.assert_accepts(&committed(1, id(1, 4)));
        fixture.assert_accepts(&committed(1, id(1, 4)));
        fixture.assert_accepts(&applied(1, 1, 70));
        fixture.assert_accepts(&restored(1, 3, 33));
        fixture.assert_accepts(&applied(1, 4, 73));
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&restored(1, 2, 22));
        fixture.assert_accepts(&started(1, Some(elected(1, 1)), &[]));
        fixture.assert_accepts(&applied(1, 3, 72));
        fixture.assert_accepts(&committed(1, id(1, 2)));
        assert_eq!(fixture.checks(), 10);
    }

    #[test]
    fn detects_term_regression() {
        let mut fixture = OracleFixture::new(Monotonicity::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(3, 1)));
        fixture.assert_rejects(&voted(1, vote(2, 2)), "node 1 regressed from term 3 to term 2");
    }

    #[test]
    fn detects_term_regression_across_restart() {
        let mut fixture = OracleFixture::new(Monotonicity::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, vote(3, 1)));
        fixture.acknowledge(1);
        fixture.assert_accepts(&ended(1));
        fixture.assert_rejects(&started(1, None, &[]), "node 1 regressed from term 3 to term 0");
    }

    #[test]
    fn detects_commit_index_regression() {
        let mut fixture = OracleFixture::new(Monotonicity::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&committed(1, id(1, 4)));
        fixture.assert_rejects(
            &committed(1, id(1, 3)),
            "commit index of node 1 regressed from 1.4 to 1.3",
        );
    }

    #[test]
    fn detects_skipped_or_repeated_position() {
        for position in [1, 3] {
            let mut fixture = OracleFixture::new(Monotonicity::default());
            fixture.start_nodes(&[1]);
            fixture.assert_accepts(&applied(1, 1, 70));
            fixture.assert_rejects(&applied(1, position, 70), "directly after position 1");
        }
    }

    #[test]
    fn restart_without_snapshot_must_apply_from_start() {
        let mut fixture = OracleFixture::new(Monotonicity::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&applied(1, 1, 70));
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&started(1, None, &[]));
        fixture.assert_rejects(
            &applied(1, 2, 71),
            "node 1 applied position 2 directly after position 0",
        );
    }

    #[test]
    fn detects_restore_of_older_state() {
        let mut fixture = OracleFixture::new(Monotonicity::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&restored(1, 3, 33));
        fixture.assert_rejects(
            &restored(1, 2, 22),
            "node 1 rolled its state back from position 3 to 2",
        );
    }
}
