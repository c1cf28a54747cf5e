//! Log matching: two logs that have an entry with the same index and term are identical up to it.
//!
//! The oracle checks that each log ID has a single payload and a single predecessor across all
//! logs. The property follows by induction, so each entry only needs checking when it is appended
//! or recovered. Logs must also have no gaps, and their terms must not decrease.
//!
//! A log ID must never be reused, even if a crash loses every copy of its entry. Only the term's
//! leader can assign the ID, and a leader that loses entries must not lead that term again.

use std::collections::BTreeMap;

use sixbells::storage::LogId;

use super::{ClusterModel, Oracle};
use crate::sim::world::observation::{Host, LoggedEntry, Observation};

/// Detects conflicting entries with the same log ID, and gaps in a log.
#[derive(Debug, Default)]
pub(super) struct LogMatching {
    entries: BTreeMap<LogId, FirstOccurrence>,
    checks: u64,
}

/// The first observed occurrence of a log ID.
#[derive(Clone, Copy, Debug)]
struct FirstOccurrence {
    hash: u64,
    predecessor: Option<LogId>,
    node: Host,
}

impl Oracle for LogMatching {
    fn name(&self) -> &'static str {
        "log matching"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Appended { node, entries } => {
                let last =
                    model.account(*node).and_then(|node_model| node_model.log().state().last);
                self.check_contiguous(*node, last, entries)?;
                Ok(())
            }
            Observation::Started { node, state, log } => {
                let last = self.check_contiguous(*node, state.purged, log)?;
                if last == state.last {
                    return Ok(());
                }
                Err(format!(
                    "node {node} started with a log that should end {}, but ends {}",
                    describe_end(state.last),
                    describe_end(last)
                ))
            }
            _ => Ok(()),
        }
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

impl LogMatching {
    /// Checks that `entries` continue a log that ends at `last`, and returns the new end.
    fn check_contiguous(
        &mut self,
        node: Host,
        mut last: Option<LogId>,
        entries: &[LoggedEntry],
    ) -> Result<Option<LogId>, String> {
        for entry in entries {
            let id = entry.id;
            let next = last.map_or(0, |last| last.index.saturating_add(1));
            if id.index != next || last.is_some_and(|last| last.term > id.term) {
                return Err(format!(
                    "node {node} appended {id} to a log that ended {}",
                    describe_end(last)
                ));
            }
            self.check_entry(node, entry, last)?;
            last = Some(id);
        }
        Ok(last)
    }

    fn check_entry(
        &mut self,
        node: Host,
        entry: &LoggedEntry,
        predecessor: Option<LogId>,
    ) -> Result<(), String> {
        self.checks += 1;
        let id = entry.id;
        let occurrence = FirstOccurrence { hash: entry.hash, predecessor, node };
        let known = *self.entries.entry(id).or_insert(occurrence);

        if known.hash != entry.hash {
            return Err(format!(
                "entry {id} has two different payloads: hash {:x} on node {}, and hash {:x} on \
                 node {node}",
                known.hash, known.node, entry.hash
            ));
        }
        if known.predecessor != predecessor {
            return Err(format!(
                "entry {id} comes {} on node {}, but {} on node {node}",
                describe_predecessor(known.predecessor),
                known.node,
                describe_predecessor(predecessor)
            ));
        }
        Ok(())
    }
}

fn describe_end(last: Option<LogId>) -> String {
    last.map_or_else(|| "with nothing".to_owned(), |last| format!("with {last}"))
}

fn describe_predecessor(predecessor: Option<LogId>) -> String {
    predecessor.map_or_else(|| "first".to_owned(), |predecessor| format!("after {predecessor}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    /// A follower has an entry overwritten by a new leader, installs a snapshot, and restarts.
    #[test]
    fn accepts_matching_logs_across_truncation_snapshot_and_restart() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        fixture.start_nodes(&[1, 2]);
        fixture.assert_accepts(&appended(1, &[entry(0, 0), entry(1, 1), entry(2, 2)]));
        fixture.assert_accepts(&appended(2, &[entry(0, 0), entry(1, 1), entry(1, 2)]));
        fixture.assert_accepts(&truncated(2, Some(id(1, 1))));
        fixture.assert_accepts(&appended(2, &[entry(2, 2)]));
        fixture.assert_accepts(&purged(2, id(2, 5)));
        fixture.assert_accepts(&appended(2, &[entry(2, 6)]));
        fixture.assert_accepts(&ended(2));
        fixture.assert_accepts(&started_after(2, id(2, 5), &[entry(2, 6)]));
        fixture.assert_accepts(&appended(1, &[entry(2, 3), entry(2, 4), entry(2, 5), entry(2, 6)]));
        assert_eq!(fixture.checks(), 13);
    }

    #[test]
    fn detects_conflicting_payloads() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        fixture.start_nodes(&[1, 2]);
        fixture.assert_accepts(&appended(1, &[entry(0, 0), entry(1, 1)]));
        fixture.assert_rejects(
            &appended(2, &[entry(0, 0), conflicting_entry(1, 1)]),
            "1.1 has two different payloads",
        );
    }

    #[test]
    fn detects_conflicting_predecessors() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        fixture.start_nodes(&[1, 2]);
        fixture.assert_accepts(&appended(1, &[entry(0, 0), entry(1, 1), entry(2, 2)]));
        let log = [entry(0, 0), entry(0, 1), entry(2, 2)];
        fixture.assert_rejects(
            &appended(2, &log),
            "2.2 comes after 1.1 on node 1, but after 0.1 on node 2",
        );
    }

    #[test]
    fn checks_recovered_log() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        fixture.start_nodes(&[1]);
        fixture.assert_accepts(&appended(1, &[entry(0, 0)]));
        fixture.assert_rejects(
            &started(2, None, &[conflicting_entry(0, 0)]),
            "0.0 has two different payloads",
        );
    }

    #[test]
    fn detects_gap_on_append() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        fixture.start_nodes(&[1, 2]);
        fixture.assert_accepts(&appended(1, &[entry(0, 0)]));
        fixture.assert_rejects(
            &appended(1, &[entry(1, 2)]),
            "node 1 appended 1.2 to a log that ended with 0.0",
        );
        fixture.assert_rejects(&appended(2, &[entry(1, 2)]), "to a log that ended with nothing");
    }

    #[test]
    fn detects_decreasing_term() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        fixture.start_nodes(&[1]);
        fixture.assert_rejects(
            &appended(1, &[entry(2, 0), entry(1, 1)]),
            "appended 1.1 to a log that ended",
        );
    }

    #[test]
    fn detects_wrong_last_log_id() {
        let mut fixture = OracleFixture::new(LogMatching::default());
        let state = sixbells::storage::LogState { last: Some(id(1, 3)), ..Default::default() };
        let found = Observation::Started { node: 1, state, log: vec![entry(0, 0)] };
        fixture.assert_rejects(&found, "should end with 1.3, but ends with 0.0");
    }
}
