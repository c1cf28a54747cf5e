//! Test helpers for the oracles: builders for observations, and [`OracleFixture`].
//!
//! An entry's hash is derived from its log ID, so building the same entry twice gives equal values.

use std::collections::BTreeSet;

use sixbells::storage::{LogId, LogState, Vote};

use super::{ClusterModel, Oracle};
use crate::sim::world::observation::{Host, LoggedEntry, Observation, OpOutcome, Replica};

pub(super) fn id(term: u64, index: u64) -> LogId {
    LogId { term, index }
}

pub(super) fn vote(term: u64, voted_for: Host) -> Vote {
    Vote { term, voted_for, committed: false }
}

pub(super) fn elected(term: u64, voted_for: Host) -> Vote {
    Vote { term, voted_for, committed: true }
}

pub(super) fn entry(term: u64, index: u64) -> LoggedEntry {
    LoggedEntry { id: id(term, index), hash: term * 1_000 + index, voters: None }
}

/// Builds an entry with the same log ID as [`entry`], but a different payload.
pub(super) fn conflicting_entry(term: u64, index: u64) -> LoggedEntry {
    LoggedEntry { hash: 7, ..entry(term, index) }
}

/// Builds a membership entry. Two voter sets make a joint configuration.
pub(super) fn membership_entry(term: u64, index: u64, voters: &[&[Host]]) -> LoggedEntry {
    let voters = voters.iter().map(|set| set.iter().copied().collect::<BTreeSet<_>>()).collect();
    LoggedEntry { voters: Some(voters), ..entry(term, index) }
}

pub(super) fn started(node: Host, vote: Option<Vote>, log: &[LoggedEntry]) -> Observation {
    let last = log.last().map(|entry| entry.id);
    let state = LogState { vote, last, ..LogState::default() };
    Observation::Started { node, state, log: log.to_vec() }
}

/// Builds a start event for a log that was compacted up to `purged`.
pub(super) fn started_after(node: Host, purged: LogId, log: &[LoggedEntry]) -> Observation {
    let last = log.last().map_or(purged, |entry| entry.id);
    let state = LogState { purged: Some(purged), last: Some(last), ..LogState::default() };
    Observation::Started { node, state, log: log.to_vec() }
}

pub(super) fn ended(node: Host) -> Observation {
    Observation::Ended { node }
}

pub(super) fn voted(node: Host, vote: Vote) -> Observation {
    Observation::Voted { node, vote }
}

pub(super) fn appended(node: Host, entries: &[LoggedEntry]) -> Observation {
    Observation::Appended { node, entries: entries.to_vec() }
}

pub(super) fn truncated(node: Host, last: Option<LogId>) -> Observation {
    Observation::Truncated { node, last }
}

pub(super) fn purged(node: Host, upto: LogId) -> Observation {
    Observation::Purged { node, upto }
}

pub(super) fn committed(node: Host, upto: LogId) -> Observation {
    Observation::Committed { node, upto }
}

/// Builds an apply event whose history hash is derived from `position` and `command`.
pub(super) fn applied(node: Host, position: u64, command: u64) -> Observation {
    Observation::Applied { node, position, command, chain: position * 1_000 + command }
}

pub(super) fn restored(node: Host, position: u64, chain: u64) -> Observation {
    Observation::Restored { node, position, chain }
}

pub(super) fn snapshot(node: Host, last: LogId, hash: u64) -> Observation {
    Observation::Snapshot { node, name: format!("{last}.snapshot"), last, hash }
}

pub(super) fn invoked(operation: u64) -> Observation {
    Observation::Invoked { client: 100, operation, write: true }
}

pub(super) fn completed(operation: u64, end: OpOutcome) -> Observation {
    Observation::Completed { client: 100, operation, end }
}

pub(super) fn member(node: Host, position: u64, chain: u64, state: u64) -> Replica {
    Replica { node, position, chain, state, applied: None }
}

/// Feeds observations to a single oracle and its [`ClusterModel`].
#[derive(Debug)]
pub(super) struct OracleFixture {
    oracle: Box<dyn Oracle>,
    model: ClusterModel,
}

impl OracleFixture {
    pub(super) fn new(oracle: impl Oracle + 'static) -> Self {
        Self { oracle: Box::new(oracle), model: ClusterModel::default() }
    }

    /// Starts nodes with empty logs.
    pub(super) fn start_nodes(&mut self, nodes: &[Host]) {
        for node in nodes {
            self.assert_accepts(&started(*node, None, &[]));
        }
    }

    /// Asserts that the oracle accepts an observation, and records it.
    #[track_caller]
    pub(super) fn assert_accepts(&mut self, observation: &Observation) {
        assert_eq!(self.oracle.observe(observation, &self.model), Ok(()), "{observation:?}");
        assert_eq!(self.model.observe(observation), Ok(()), "{observation:?}");
    }

    /// Asserts that the oracle rejects an observation with the given message fragment. The
    /// observation is not recorded.
    #[track_caller]
    pub(super) fn assert_rejects(&mut self, observation: &Observation, expected: &str) {
        let message = self.oracle.observe(observation, &self.model).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }

    /// Reports an fsync of all of the node's writes.
    #[track_caller]
    pub(super) fn sync(&mut self, node: Host) {
        let state = self.state(node);
        self.assert_accepts(&Observation::Synced { node, state });
    }

    /// Acknowledges all of the node's writes, whether or not they are durable.
    #[track_caller]
    pub(super) fn acknowledge(&mut self, node: Host) {
        let state = self.state(node);
        self.assert_accepts(&Observation::Promised { node, state });
    }

    /// Appends `entries` and fsyncs them.
    #[track_caller]
    pub(super) fn append_and_sync(&mut self, node: Host, entries: &[LoggedEntry]) {
        self.assert_accepts(&appended(node, entries));
        self.sync(node);
    }

    pub(super) fn state(&self, node: Host) -> LogState {
        self.model.account(node).map(|node_model| *node_model.log().state()).unwrap_or_default()
    }

    pub(super) fn finish(&mut self, members: &[Replica]) -> Result<(), String> {
        self.oracle.finish(members, &self.model)
    }

    pub(super) fn checks(&self) -> u64 {
        self.oracle.check_counts()
    }
}
