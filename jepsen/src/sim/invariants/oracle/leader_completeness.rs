//! Leader completeness: an entry committed in a term is in the log of every leader of a later term.
//!
//! A node becomes leader when it saves a committed vote for itself. Its log is then compared with
//! all entries that any node has committed so far. Purged entries count as present.
//!
//! The relevant term is the one in which an entry was committed, not the entry's own. For example,
//! a node that learns late that it won term 3 need not have an entry from term 2 that was committed
//! in term 4.

use sixbells::storage::Vote;

use super::{ClusterModel, CommittedEntry, NodeModel, Oracle};
use crate::sim::world::observation::{Host, Observation};

/// Detects leaders that are missing committed entries.
#[derive(Debug, Default)]
pub(super) struct LeaderCompleteness {
    checks: u64,
}

impl Oracle for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "leader completeness"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Voted { node, vote } if vote.committed && vote.voted_for == *node => {
                self.check_leader_log(*node, *vote, model)
            }
            _ => Ok(()),
        }
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

impl LeaderCompleteness {
    fn check_leader_log(
        &mut self,
        node: Host,
        vote: Vote,
        model: &ClusterModel,
    ) -> Result<(), String> {
        let log = model.account(node).map(NodeModel::log);
        let purged = |index| log.is_some_and(|log| log.purged(index));
        let unpurged =
            model.all_settled().rev().take_while(|committed| !purged(committed.id.index));

        for CommittedEntry { id, hash, in_term } in unpurged.filter(|s| s.in_term < vote.term) {
            self.checks += 1;
            let entry = log.and_then(|log| log.entry(id.index));
            if entry.is_some_and(|entry| entry.term == id.term && entry.hash == *hash) {
                continue;
            }

            let actual = entry.map_or_else(
                || "nothing".to_owned(),
                |entry| format!("{}.{} with hash {:x}", entry.term, id.index, entry.hash),
            );
            return Err(format!(
                "node {node} leads term {}, but has {actual} in place of {id} with hash \
                 {hash:x}, which was committed by term {in_term}",
                vote.term
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    /// Node 1 leads term 1 and has committed 1.1; nodes 2 and 3 follow.
    fn with_committed_entry() -> OracleFixture {
        let mut fixture = OracleFixture::new(LeaderCompleteness::default());
        fixture.start_nodes(&[1, 2, 3]);
        for node in 1..=3 {
            fixture.assert_accepts(&appended(node, &[entry(0, 0)]));
            fixture.assert_accepts(&voted(node, elected(1, 1)));
        }
        fixture.assert_accepts(&appended(1, &[entry(1, 1)]));
        fixture.assert_accepts(&appended(2, &[entry(1, 1)]));
        fixture.assert_accepts(&committed(1, id(1, 1)));
        fixture
    }

    #[test]
    fn accepts_leader_with_committed_entries() {
        let mut fixture = with_committed_entry();
        fixture.assert_accepts(&voted(2, vote(2, 2)));
        fixture.assert_accepts(&voted(2, elected(2, 2)));
        assert_eq!(fixture.checks(), 2);
    }

    #[test]
    fn accepts_leader_with_committed_entries_in_snapshot() {
        let mut fixture = with_committed_entry();
        fixture.assert_accepts(&purged(3, id(1, 1)));
        fixture.assert_accepts(&voted(3, elected(2, 3)));
    }

    #[test]
    fn detects_leader_missing_committed_entry() {
        let mut fixture = with_committed_entry();
        fixture.assert_rejects(
            &voted(3, elected(2, 3)),
            "node 3 leads term 2, but has nothing in place of 1.1",
        );
    }

    #[test]
    fn detects_leader_with_conflicting_entry() {
        let mut fixture = with_committed_entry();
        fixture.assert_accepts(&appended(3, &[entry(2, 1)]));
        fixture.assert_rejects(&voted(3, elected(3, 3)), "has 2.1 with hash 7d1 in place of 1.1");
    }

    /// Node 3 learns that it won term 2 only after node 1 has committed an entry from term 1 in
    /// term 3. Node 3 can no longer commit anything in term 2, so it need not have that entry.
    #[test]
    fn stale_leader_may_miss_entries_committed_in_later_terms() {
        let mut fixture = OracleFixture::new(LeaderCompleteness::default());
        fixture.start_nodes(&[1, 3]);
        fixture.assert_accepts(&voted(3, vote(2, 3)));
        fixture.assert_accepts(&appended(1, &[entry(0, 0), entry(1, 1)]));
        fixture.assert_accepts(&voted(1, elected(3, 1)));
        fixture.assert_accepts(&committed(1, id(1, 1)));
        fixture.assert_accepts(&voted(3, elected(2, 3)));
        fixture.assert_rejects(&voted(3, elected(4, 3)), "was committed by term 3");
    }
}
