//! Checks Raft's safety properties separately for each cluster in an operator scenario.
//!
//! The regular oracles inspect logs and assume a single cluster, so [`SafetyChecker`] replaces them
//! during the scenario. From votes and applied commands alone, it checks that in each cluster:
//!
//! - A term has at most one leader.
//! - All members apply the same command at each position, and no command at two positions.
//! - The initial state includes every command from the backup or the recovered node.
//! - The final state includes every command that any member applied.

use std::collections::{BTreeMap, BTreeSet};

use sixbells_jepsen::internal::{Host, Observation};

use super::uniqueness::ClusterIndex;

/// Tracks which cluster each node belongs to, and records the first safety violation.
#[derive(Debug, Default)]
pub(super) struct SafetyChecker {
    /// The cluster that each node's disk belongs to. A node has no entry during forced recovery.
    pub(super) node_clusters: BTreeMap<Host, ClusterIndex>,
    /// The nodes that were added as learners, and the cluster that each joined.
    pub(super) learners: BTreeMap<Host, ClusterIndex>,
    /// The nodes that have stopped themselves.
    pub(super) stopped: BTreeSet<Host>,
    /// The leader of each (cluster, term).
    leaders: BTreeMap<(ClusterIndex, u64), Host>,
    /// The hash chain at each (cluster, position).
    chains: BTreeMap<(ClusterIndex, u64), u64>,
    /// The position of each (cluster, operation number).
    positions: BTreeMap<(ClusterIndex, u64), u64>,
    /// The minimum number of commands that each cluster started with.
    inherited: BTreeMap<ClusterIndex, u64>,
    /// The highest position applied in each cluster.
    max_applied: BTreeMap<ClusterIndex, u64>,
    violation: Option<String>,
}

impl SafetyChecker {
    pub(super) fn observe(&mut self, event: &Observation) {
        if let (Err(message), None) = (self.check_event(event), &self.violation) {
            self.violation = Some(message);
        }
    }

    fn check_event(&mut self, event: &Observation) -> Result<(), String> {
        match *event {
            Observation::Voted { node, vote } if vote.committed => {
                let Some(&cluster) = self.node_clusters.get(&node) else { return Ok(()) };
                let term = vote.term;
                let leader = vote.voted_for;
                let known = *self.leaders.entry((cluster, term)).or_insert(leader);
                if known != leader {
                    return Err(format!(
                        "nodes {known} and {leader} both lead term {term} of the same cluster"
                    ));
                }
            }
            Observation::Applied { node, position, command, chain } => {
                let Some(&cluster) = self.node_clusters.get(&node) else { return Ok(()) };
                let max_applied = self.max_applied.entry(cluster).or_default();
                *max_applied = position.max(*max_applied);
                if let Some(inherited) =
                    self.inherited.get(&cluster).filter(|inherited| position <= **inherited)
                {
                    return Err(format!(
                        "node {node} applied a command at position {position}, but its cluster \
                         should have inherited {inherited} commands"
                    ));
                }

                if *self.chains.entry((cluster, position)).or_insert(chain) != chain {
                    return Err(format!(
                        "node {node} applied different commands up to position {position} than \
                         another member of its cluster"
                    ));
                }

                let known = *self.positions.entry((cluster, command)).or_insert(position);
                if known != position {
                    return Err(format!(
                        "node {node} applied the same command at positions {known} and {position}"
                    ));
                }
            }
            Observation::Failed { node, .. } => drop(self.stopped.insert(node)),
            _ => {}
        }
        Ok(())
    }

    /// Records that a new cluster must start with at least `commands` commands.
    pub(super) fn set_inherited(&mut self, cluster: ClusterIndex, commands: u64) {
        self.inherited.insert(cluster, commands);
    }

    /// Returns the first violation observed so far as an error.
    pub(super) fn check(&self) -> Result<(), String> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    /// Like [`check`](Self::check), but also fails if `commands`, the cluster's final count, is
    /// lower than a position that a member has applied.
    pub(super) fn check_final(&self, cluster: ClusterIndex, commands: u64) -> Result<(), String> {
        self.check()?;
        match self.max_applied.get(&cluster) {
            Some(max_applied) if *max_applied > commands => Err(format!(
                "the cluster had {max_applied} commands, but ended with only {commands}"
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use sixbells::storage::Vote;

    use super::*;

    /// Nodes 1 and 2 are in one cluster, and node 3 is in another.
    fn checker_after(events: &[Observation]) -> SafetyChecker {
        let mut checker = SafetyChecker {
            node_clusters: [(1, 0), (2, 0), (3, 1)].into(),
            ..SafetyChecker::default()
        };
        events.iter().for_each(|event| checker.observe(event));
        checker
    }

    fn applied(node: Host, position: u64, command: u64) -> Observation {
        Observation::Applied { node, position, command, chain: command }
    }

    #[test]
    fn detects_two_leaders_only_within_a_cluster() {
        let elected = |node| Observation::Voted {
            node,
            vote: Vote { term: 4, voted_for: node, committed: true },
        };
        assert_eq!(checker_after(&[elected(1), elected(3)]).check(), Ok(()));
        assert!(
            checker_after(&[elected(1), elected(2)])
                .check()
                .unwrap_err()
                .contains("both lead term 4")
        );
    }

    #[test]
    fn detects_divergent_and_duplicate_commands() {
        assert_eq!(
            checker_after(&[applied(1, 5, 70), applied(2, 5, 70), applied(3, 5, 71)]).check(),
            Ok(())
        );
        let other = checker_after(&[applied(1, 5, 70), applied(2, 5, 71)]).check();
        assert!(other.unwrap_err().contains("different commands"));
        let twice = checker_after(&[applied(1, 5, 70), applied(1, 6, 70)]).check();
        assert!(twice.unwrap_err().contains("5 and 6"));
    }

    #[test]
    fn detects_lost_applied_commands() {
        let checker = checker_after(&[applied(1, 5, 70)]);
        assert_eq!((checker.check_final(0, 5), checker.check_final(1, 0)), (Ok(()), Ok(())));
        assert!(checker.check_final(0, 4).unwrap_err().contains("had 5"));
    }

    #[test]
    fn detects_missing_inherited_commands() {
        let mut checker = checker_after(&[]);
        checker.set_inherited(1, 100);
        checker.observe(&applied(3, 101, 70));
        assert_eq!(checker.check(), Ok(()));
        checker.observe(&applied(3, 100, 71));
        assert!(checker.check().unwrap_err().contains("inherited 100"));
    }
}
