//! Oracles that continuously check the safety invariants of a Raft cluster.
//!
//! Each `Oracle` checks one property, using the `Observation`s made during a run and the final
//! [`Replica`]s. Where possible, names and definitions follow figure 3 of the Raft paper (Ongaro
//! and Ousterhout, "In Search of an Understandable Consensus Algorithm").
//!
//! `OracleSet` runs all oracles and keeps the first `Violation`. They share a `ClusterModel`,
//! which models every node's log.
//!
//! # Rules for oracles
//!
//! - Check observed events, not the status that a node reports about itself.
//! - Check each observation against the model's state just before that observation.
//! - Count the checks in `Oracle::check_counts`. A run says nothing about a property that was never
//!   checked.
//! - Take logarithmic time per entry, because oracles run throughout every simulation. Node starts,
//!   elections and disk wipes may take time linear in the log length.

mod applied_order;
mod cluster_model;
mod commit_safety;
mod durability;
mod election_safety;
mod exactly_once;
#[cfg(test)]
mod fixture;
mod leader_completeness;
mod log_image;
mod log_matching;
mod monotonicity;
mod state_machine_safety;

use std::{fmt, time::Duration};

use sixbells::storage::Vote;

pub(crate) use self::{
    cluster_model::{ClusterModel, CommittedEntry, NodeModel},
    state_machine_safety::NOT_DETERMINISTIC,
};
use self::{
    commit_safety::CommitSafety, durability::Durability, election_safety::ElectionSafety,
    exactly_once::ExactlyOnce, leader_completeness::LeaderCompleteness, log_matching::LogMatching,
    monotonicity::Monotonicity, state_machine_safety::StateMachineSafety,
};
use crate::sim::world::observation::{Observation, Replica};

/// A checker for one invariant that must hold throughout a run.
pub(crate) trait Oracle: fmt::Debug {
    /// Returns the oracle's name in violations and coverage reports.
    fn name(&self) -> &'static str;

    /// Checks an observation, which has not been recorded in the [`ClusterModel`] yet.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String>;

    /// Checks the final state, after all faults have healed and the cluster is idle.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn finish(&mut self, _members: &[Replica], _model: &ClusterModel) -> Result<(), String> {
        Ok(())
    }

    /// Returns the number of checks performed. Zero means that the run did not exercise this
    /// oracle.
    fn check_counts(&self) -> u64;
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the oracle that detected it. `LEDGER` means that the observations contradict
    /// each other, because of a simulator bug or because the log persisted writes out of order.
    pub oracle: &'static str,
    /// The simulated time since the start of the run.
    pub at: Duration,
    /// A description of the violation.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} check failed at {:?}: {}", self.oracle, self.at, self.message)
    }
}

/// The oracle name for contradictions that the [`ClusterModel`] detects.
pub(crate) const LEDGER: &str = "ledger";

/// All oracles, and the model of the cluster that they share.
#[derive(Debug)]
pub(crate) struct OracleSet {
    model: ClusterModel,
    oracles: Vec<Box<dyn Oracle>>,
    violation: Option<Violation>,
}

impl Default for OracleSet {
    fn default() -> Self {
        let oracles: Vec<Box<dyn Oracle>> = vec![
            Box::new(ElectionSafety::default()),
            Box::new(LogMatching::default()),
            Box::new(LeaderCompleteness::default()),
            Box::new(CommitSafety::default()),
            Box::new(Monotonicity::default()),
            Box::new(Durability::default()),
            Box::new(StateMachineSafety::default()),
            Box::new(ExactlyOnce::default()),
        ];
        Self { model: ClusterModel::default(), oracles, violation: None }
    }
}

impl OracleSet {
    /// Passes an observation made at simulated time `at` to every oracle. Observations after the
    /// first violation are ignored, because the cluster's state is already invalid.
    pub(crate) fn observe(&mut self, at: Duration, observation: &Observation) {
        if self.violation.is_some() {
            return;
        }
        for oracle in &mut self.oracles {
            if let Err(message) = oracle.observe(observation, &self.model) {
                self.violation = Some(Violation { oracle: oracle.name(), at, message });
                return;
            }
        }
        if let Err(message) = self.model.observe(observation) {
            self.violation = Some(Violation { oracle: LEDGER, at, message });
        }
    }

    /// Runs every oracle's final check, unless there has already been a violation.
    pub(crate) fn finish(&mut self, at: Duration, members: &[Replica]) {
        if self.violation.is_some() {
            return;
        }
        for oracle in &mut self.oracles {
            if let Err(message) = oracle.finish(members, &self.model) {
                self.violation = Some(Violation { oracle: oracle.name(), at, message });
                return;
            }
        }
    }

    /// Returns the first violation, if any.
    pub(crate) fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Returns each oracle's name and the number of checks that it performed.
    pub(crate) fn coverage(&self) -> Vec<(&'static str, u64)> {
        self.oracles.iter().map(|oracle| (oracle.name(), oracle.check_counts())).collect()
    }
}

/// Formats a vote for a violation message.
fn describe_vote(vote: Option<Vote>) -> String {
    match vote {
        None => "no vote".to_owned(),
        Some(Vote { term, voted_for, committed: false }) => {
            format!("a vote for node {voted_for} in term {term}")
        }
        Some(Vote { term, voted_for, committed: true }) => {
            format!("a vote for node {voted_for} (elected) in term {term}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{fixture::*, *};
    use crate::sim::world::observation::OpOutcome;

    const AT: Duration = Duration::from_secs(3);

    /// Node 1 is elected, commits a command and takes a snapshot. Then node 2 is elected and node 3
    /// restarts.
    fn valid_run() -> Vec<Observation> {
        let log = [membership_entry(0, 0, &[&[1, 2, 3]]), entry(1, 1)];
        let mut observations = vec![invoked(70)];
        for node in 1..=3 {
            observations.extend([started(node, None, &log[..1]), voted(node, vote(1, 1))]);
        }
        observations.extend(
            (1..=3).flat_map(|node| [voted(node, elected(1, 1)), appended(node, &log[1..])]),
        );
        for node in 1..=3 {
            let state = sixbells::storage::LogState {
                vote: Some(elected(1, 1)),
                last: Some(id(1, 1)),
                ..Default::default()
            };
            observations.push(Observation::Synced { node, state });
            observations.push(Observation::Promised { node, state });
        }
        for node in 1..=3 {
            observations.extend([committed(node, id(1, 1)), applied(node, 1, 70)]);
        }
        observations.extend([
            completed(70, OpOutcome::Ok),
            snapshot(1, id(1, 1), 5),
            purged(1, id(1, 1)),
        ]);
        observations.extend([voted(2, vote(2, 2)), voted(2, elected(2, 2)), ended(3)]);
        observations.push(started(3, Some(elected(1, 1)), &log));
        observations.push(applied(3, 1, 70));
        observations
    }

    fn observe_all(observations: &[Observation]) -> OracleSet {
        let mut oracles = OracleSet::default();
        for observation in observations {
            oracles.observe(AT, observation);
        }
        oracles
    }

    #[test]
    fn valid_run_passes_and_exercises_every_oracle() {
        let mut oracles = observe_all(&valid_run());
        oracles.finish(AT, &[member(1, 1, 1_070, 9), member(2, 1, 1_070, 9)]);
        assert_eq!(oracles.violation(), None);
        assert_eq!(oracles.coverage().len(), 8);
        for (oracle, checks) in oracles.coverage() {
            assert!(checks > 0, "{oracle} performed no checks");
        }
    }

    #[test]
    fn the_first_violation_is_kept() {
        let mut oracles = observe_all(&valid_run());
        oracles.observe(AT, &voted(3, elected(2, 3)));
        oracles.observe(2 * AT, &applied(1, 5, 71));
        oracles.finish(2 * AT, &[member(1, 0, 0, 0)]);
        let violation = oracles.violation().unwrap();
        assert_eq!((violation.oracle, violation.at), ("election safety", AT));
        assert!(violation.to_string().contains("at 3s: term 2 has two leaders"), "{violation}");
    }

    #[test]
    fn final_check_reports_violation() {
        let mut oracles = observe_all(&valid_run());
        oracles.finish(AT, &[member(1, 1, 1_070, 9), member(2, 1, 1_070, 8)]);
        assert_eq!(oracles.violation().unwrap().oracle, "state machine safety");
    }

    #[test]
    fn contradictory_observations_are_a_violation() {
        let mut oracles = observe_all(&valid_run());
        oracles.observe(AT, &Observation::Synced { node: 1, state: Default::default() });
        assert_eq!(oracles.violation().unwrap().oracle, LEDGER);
    }
}
