//! Durability: acknowledged data is never lost.
//!
//! Two kinds of acknowledgement are checked. Votes and entries that the log reported as durable
//! must be present after a restart. Writes that were acknowledged to a client must be in every
//! member's final state.
//!
//! Data that a node recovers at startup counts as acknowledged, because the node relies on it.
//! Entries that the node itself truncates or purges are exempt, as is everything on a wiped disk.
//! Unacknowledged data may or may not survive.

use std::collections::{BTreeMap, BTreeSet};

use sixbells::storage::LogState;

use super::{ClusterModel, NodeModel, Oracle, describe_vote};
use crate::sim::world::observation::{Host, LoggedEntry, Observation, OpOutcome, Replica};

/// Detects the loss of acknowledged votes, entries and client writes.
#[derive(Debug, Default)]
pub(super) struct Durability {
    writes: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
    checks: u64,
}

impl Oracle for Durability {
    fn name(&self) -> &'static str {
        "durability"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Started { node, state, log } => {
                let Some(node_model) = model.account(*node) else { return Ok(()) };
                self.checks += 1;
                check_vote_recovered(*node, node_model, state)?;
                check_entries_recovered(*node, node_model, state, log)
            }
            Observation::Invoked { operation, write: true, .. } => {
                self.writes.insert(*operation);
                Ok(())
            }
            Observation::Completed { operation, end: OpOutcome::Ok, .. } => {
                if self.writes.contains(operation) {
                    self.acknowledged.insert(*operation);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, members: &[Replica], model: &ClusterModel) -> Result<(), String> {
        for operation in &self.acknowledged {
            self.checks += 1;
            let Some(position) = model.order().position(*operation) else {
                return Err(format!(
                    "operation {operation} was acknowledged, but no node applied it"
                ));
            };
            if let Some(lagging) = members.iter().find(|member| member.position < position) {
                return Err(format!(
                    "operation {operation} was acknowledged and applied at position {position}, \
                     but node {} had applied only {} commands by the end of the run",
                    lagging.node, lagging.position
                ));
            }
        }
        Ok(())
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

fn check_vote_recovered(
    node: Host,
    node_model: &NodeModel,
    state: &LogState,
) -> Result<(), String> {
    let Some(acknowledged) = node_model.promised_vote() else { return Ok(()) };
    if state.vote.is_some_and(|found| found >= acknowledged) {
        return Ok(());
    }
    Err(format!(
        "node {node} had persisted {}, but restarted with {}",
        describe_vote(Some(acknowledged)),
        describe_vote(state.vote)
    ))
}

/// Checks the recovered log against the acknowledged prefix of the previous process's log.
fn check_entries_recovered(
    node: Host,
    node_model: &NodeModel,
    state: &LogState,
    log: &[LoggedEntry],
) -> Result<(), String> {
    let Some(acknowledged) = node_model.promised_last() else { return Ok(()) };
    let purged = |index| state.purged.is_some_and(|purged| purged.index >= index);
    let recovered: BTreeMap<u64, &LoggedEntry> =
        log.iter().map(|entry| (entry.id.index, entry)).collect();
    let expected =
        node_model.log().upto(acknowledged.index).map(|(id, summary)| (id, Some(summary.hash)));

    // The last acknowledged entry may have been removed by a purge that the crash undid. Its hash
    // is then unknown, so only its ID is compared.
    for (id, hash) in expected.chain([(acknowledged, None)]).filter(|(id, _)| !purged(id.index)) {
        let candidate = recovered.get(&id.index);
        let same =
            |entry: &&LoggedEntry| entry.id == id && hash.is_none_or(|hash| hash == entry.hash);
        if candidate.is_some_and(same) {
            continue;
        }

        let actual = candidate.map_or_else(
            || "nothing".to_owned(),
            |entry| format!("{} with hash {:x}", entry.id, entry.hash),
        );
        return Err(format!(
            "node {node} had persisted its log up to {acknowledged}, but restarted with {actual} in \
             place of {id}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    /// Starts node 1 with an acknowledged vote in term 1 and acknowledged entries up to 1.2.
    fn with_acknowledged_log() -> OracleFixture {
        let mut fixture = OracleFixture::new(Durability::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&voted(1, elected(1, 1)));
        fixture.assert_accepts(&appended(1, &[entry(0, 0), entry(1, 1), entry(1, 2)]));
        fixture.acknowledge(1);
        fixture
    }

    fn log_of_three() -> [LoggedEntry; 3] {
        [entry(0, 0), entry(1, 1), entry(1, 2)]
    }

    #[test]
    fn crash_may_lose_unacknowledged_data() {
        let mut fixture = with_acknowledged_log();
        fixture.assert_accepts(&appended(1, &[entry(1, 3)]));
        fixture.assert_accepts(&voted(1, vote(2, 2)));
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&started(1, Some(elected(1, 1)), &log_of_three()));
        assert_eq!(fixture.checks(), 1);
    }

    #[test]
    fn detects_lost_vote() {
        let mut fixture = with_acknowledged_log();
        let found = started(1, Some(vote(1, 1)), &log_of_three());
        fixture.assert_rejects(
            &found,
            "had persisted a vote for node 1 (elected) in term 1, but restarted with a vote",
        );
    }

    #[test]
    fn detects_lost_entry() {
        let mut fixture = with_acknowledged_log();
        let found = started(1, Some(elected(1, 1)), &[entry(0, 0), entry(1, 1)]);
        fixture.assert_rejects(
            &found,
            "its log up to 1.2, but restarted with nothing in place of 1.2",
        );
    }

    #[test]
    fn detects_changed_entry() {
        let mut fixture = with_acknowledged_log();
        let found =
            started(1, Some(elected(1, 1)), &[entry(0, 0), conflicting_entry(1, 1), entry(1, 2)]);
        fixture.assert_rejects(&found, "but restarted with 1.1 with hash 7 in place of 1.1");
    }

    /// A node relies on recovered entries, so they must survive even if they were never
    /// acknowledged.
    #[test]
    fn recovered_entries_count_as_acknowledged() {
        let mut fixture = OracleFixture::new(Durability::default());
        fixture.assert_accepts(&started(1, None, &[entry(0, 0)]));
        fixture.assert_accepts(&ended(1));
        fixture.assert_rejects(
            &started(1, None, &[]),
            "its log up to 0.0, but restarted with nothing",
        );
    }

    #[test]
    fn ignores_late_acknowledgement_of_truncated_entries() {
        let mut fixture = with_acknowledged_log();
        fixture.assert_accepts(&appended(1, &[entry(1, 3)]));
        let late = fixture.state(1);
        fixture.assert_accepts(&truncated(1, Some(id(1, 1))));
        fixture.assert_accepts(&Observation::Promised { node: 1, state: late });
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&started(1, Some(elected(1, 1)), &[entry(0, 0), entry(1, 1)]));
    }

    #[test]
    fn detects_loss_of_acknowledged_snapshot_position() {
        let mut fixture = with_acknowledged_log();
        fixture.assert_accepts(&purged(1, id(1, 9)));
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&started(1, Some(elected(1, 1)), &log_of_three()));
        fixture.assert_accepts(&purged(1, id(1, 9)));
        fixture.acknowledge(1);
        fixture.assert_accepts(&ended(1));
        let found = started(1, Some(elected(1, 1)), &log_of_three());
        fixture.assert_rejects(
            &found,
            "its log up to 1.9, but restarted with nothing in place of 1.9",
        );
    }

    #[test]
    fn wiped_disk_is_exempt() {
        let mut fixture = with_acknowledged_log();
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&Observation::Wiped { node: 1 });
        fixture.assert_accepts(&started(1, None, &[]));
    }

    /// Records operation 70 as applied at position 1 and acknowledged.
    fn with_acknowledged_write() -> OracleFixture {
        let mut fixture = OracleFixture::new(Durability::default());
        fixture.assert_accepts(&invoked(70));
        fixture.assert_accepts(&applied(1, 1, 70));
        fixture.assert_accepts(&completed(70, OpOutcome::Ok));
        fixture
    }

    #[test]
    fn accepts_write_applied_by_all_members() {
        let mut fixture = with_acknowledged_write();
        fixture.assert_accepts(&invoked(71));
        fixture.assert_accepts(&completed(71, OpOutcome::Info));
        assert_eq!(fixture.finish(&[member(1, 1, 0, 0), member(2, 1, 0, 0)]), Ok(()));
        assert_eq!(fixture.checks(), 1);
    }

    #[test]
    fn detects_acknowledged_write_never_applied() {
        let mut fixture = with_acknowledged_write();
        fixture.assert_accepts(&invoked(71));
        fixture.assert_accepts(&completed(71, OpOutcome::Ok));
        let message = fixture.finish(&[member(1, 1, 0, 0)]).unwrap_err();
        assert!(message.contains("operation 71 was acknowledged, but no node"), "{message}");
    }

    #[test]
    fn detects_acknowledged_write_missing_from_member() {
        let mut fixture = with_acknowledged_write();
        let message = fixture.finish(&[member(1, 1, 0, 0), member(2, 0, 0, 0)]).unwrap_err();
        assert!(message.contains("node 2 had applied only 0 commands"), "{message}");
    }
}
