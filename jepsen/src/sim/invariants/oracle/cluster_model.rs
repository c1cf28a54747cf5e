//! The model of the cluster that all oracles share.
//!
//! The [`ClusterModel`] tracks each node's current, durable and acknowledged log in an
//! [`NodeModel`]. It also keeps the committed entries, every membership ever written, and the
//! [`AppliedOrder`] of applied commands. It is updated after the oracles have checked an
//! observation, so they can compare the observation with the preceding state.
//!
//! # Invariants
//!
//! - The durable log results from a prefix of the node's writes. An fsync that matches no prefix
//!   contradicts the earlier observations, and is the only error reported here.
//! - The first node to commit an index defines the committed entry at that index.
//! - Data recovered at startup counts as both durable and acknowledged.
//! - Committed entries and memberships are kept for the whole run, to check nodes that lag.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sixbells::storage::{LogId, LogState, Vote};

use super::{
    applied_order::AppliedOrder,
    log_image::{EntrySummary, LogImage, Write, max_by_index},
};
use crate::sim::world::observation::{Host, LoggedEntry, Observation};

/// An entry that some node has reported as committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommittedEntry {
    /// The entry's log ID.
    pub id: LogId,
    /// A hash of the entry's payload.
    pub hash: u64,
    /// An upper bound on the term in which the entry was committed: the current term of the node
    /// that reported it. This can exceed the entry's own term, because leaders also commit their
    /// predecessors' entries.
    pub in_term: u64,
}

/// The observed state of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeModel {
    alive: bool,
    log: LogImage,
    durable: LogImage,
    /// The writes that are in `log` but not yet in `durable`.
    unsynced: VecDeque<Write>,
    /// The state that the log has reported to the node as durable.
    acknowledged: LogState,
    committed: Option<LogId>,
    snapshot: Option<u64>,
    /// Uncommitted entries that were durable when the disk was wiped. They still count towards a
    /// quorum.
    wiped_entries: BTreeMap<u64, EntrySummary>,
}

impl NodeModel {
    /// Whether the node's process is running.
    pub(crate) fn alive(&self) -> bool {
        self.alive
    }

    /// Returns the node's current log, or that of its last process if the node is down.
    pub(crate) fn log(&self) -> &LogImage {
        &self.log
    }

    /// Returns the highest vote acknowledged as durable since the disk was last wiped.
    pub(crate) fn promised_vote(&self) -> Option<Vote> {
        self.acknowledged.vote
    }

    /// Returns the last entry that was acknowledged as durable and has not been truncated.
    pub(crate) fn promised_last(&self) -> Option<LogId> {
        self.acknowledged.last
    }

    /// Returns the last log index in the node's latest snapshot.
    pub(crate) fn snapshot(&self) -> Option<u64> {
        self.snapshot
    }

    /// Returns the last entry that the node has committed since the disk was last wiped.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.committed
    }

    /// Whether the entry is durable on this node, or was before its disk was wiped. A leader may
    /// legitimately count an acknowledgement that was sent before the wipe.
    fn has_persisted(&self, id: LogId, hash: u64) -> bool {
        self.durable.covers_content(id, hash)
            || self.wiped_entries.get(&id.index) == Some(&EntrySummary { term: id.term, hash })
    }

    fn write(&mut self, write: Write) {
        self.log.write(write);
        self.unsynced.push_back(write);
    }

    fn start(&mut self, state: &LogState, log: &[LoggedEntry]) {
        self.alive = true;
        self.log = LogImage::from_recovered(state, log);
        self.durable = self.log.clone();
        self.unsynced.clear();
        self.acknowledged =
            LogState { vote: max_vote(self.acknowledged.vote, state.vote), ..*state };
    }

    /// Resets the node, but remembers its durable entries beyond the cluster's commit index.
    fn wipe(&mut self, commit_index: Option<u64>) {
        let mut wiped_entries = std::mem::take(&mut self.wiped_entries);
        let first_uncommitted =
            commit_index.map_or(0, |commit_index| commit_index.saturating_add(1));
        let lost =
            self.durable.upto(u64::MAX).rev().take_while(|(id, _)| id.index >= first_uncommitted);
        wiped_entries.extend(lost.map(|(id, entry)| (id.index, entry)));
        *self = Self { wiped_entries, ..Self::default() };
    }

    fn truncate(&mut self, last: Option<LogId>) {
        self.write(Write::Truncate(last));
        // Earlier acknowledgements no longer apply to entries that the node truncates.
        let keep = self.log.state().last;
        if self.acknowledged.last.map(|id| id.index) > keep.map(|id| id.index) {
            self.acknowledged.last = keep;
        }
    }

    /// Records an acknowledgement. Its last entry is ignored if that has been truncated in the
    /// meantime.
    fn acknowledge(&mut self, state: &LogState) {
        self.acknowledged.vote = max_vote(self.acknowledged.vote, state.vote);
        let higher = state.last.map(|id| id.index) > self.acknowledged.last.map(|id| id.index);
        if higher && state.last.is_some_and(|last| self.log.covers(last)) {
            self.acknowledged.last = state.last;
        }
    }

    /// Applies the shortest prefix of the unsynced writes that brings the durable log to `state`.
    /// If several prefixes match, they end at the same log ID, and so have the same entries.
    fn sync(&mut self, state: &LogState) -> Result<(), String> {
        let matches_target = |current: &LogState| {
            (current.vote, current.purged, current.last) == (state.vote, state.purged, state.last)
        };
        let mut current = *self.durable.state();
        let mut writes = 0;
        let mut found = matches_target(&current);
        for write in &self.unsynced {
            if found {
                break;
            }
            write.apply_to_state(&mut current);
            writes += 1;
            found = matches_target(&current);
        }
        if !found {
            return Err(format!("{state:?}, which does not match any prefix of its writes"));
        }
        for write in self.unsynced.drain(..writes) {
            self.durable.write(write);
        }
        Ok(())
    }
}

/// Returns the greater vote, or `one` if the votes are equal or incomparable.
fn max_vote(one: Option<Vote>, other: Option<Vote>) -> Option<Vote> {
    match (one, other) {
        (Some(old), Some(new)) if new > old => Some(new),
        (None, new) => new,
        (old, _) => old,
    }
}

/// The observed logs of all nodes, and the entries and commands that they have agreed on.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterModel {
    nodes: BTreeMap<Host, NodeModel>,
    committed: BTreeMap<u64, CommittedEntry>,
    /// The voter sets of every membership entry ever written, keyed by `(index, term)`.
    memberships: BTreeMap<(u64, u64), Vec<BTreeSet<Host>>>,
    order: AppliedOrder,
}

impl ClusterModel {
    /// Returns the state of `node`, if it has been observed.
    pub(crate) fn account(&self, node: Host) -> Option<&NodeModel> {
        self.nodes.get(&node)
    }

    /// Returns the committed entry at `index`.
    pub(crate) fn settled(&self, index: u64) -> Option<CommittedEntry> {
        self.committed.get(&index).copied()
    }

    /// Returns all committed entries, in order.
    pub(crate) fn all_settled(&self) -> impl DoubleEndedIterator<Item = &CommittedEntry> {
        self.committed.values()
    }

    /// Returns the last entry that any node has committed.
    pub(crate) fn frontier(&self) -> Option<LogId> {
        self.committed.last_key_value().map(|(_, entry)| entry.id)
    }

    /// Returns the order of applied commands.
    pub(crate) fn order(&self) -> &AppliedOrder {
        &self.order
    }

    /// Returns the nodes that have made an entry durable, in their log or in a snapshot.
    pub(crate) fn vouchers(&self, id: LogId, hash: u64) -> BTreeSet<Host> {
        let persisted =
            self.nodes.iter().filter(|(_, node_model)| node_model.has_persisted(id, hash));
        persisted.map(|(node, _)| *node).collect()
    }

    /// Returns the voter sets in effect at `index` in the log of `node`. They come from the latest
    /// membership entry up to `index` that the log contains, or that was committed and purged.
    pub(crate) fn voters(&self, node: Host, index: u64) -> Option<&[BTreeSet<Host>]> {
        let log = self.account(node)?.log();
        let is_in_log = |id: LogId| {
            if log.purged(id.index) {
                self.settled(id.index).is_some_and(|entry| entry.id == id)
            } else {
                log.covers(id)
            }
        };
        let mut before = self.memberships.range(..=(index, u64::MAX)).rev();
        before
            .find(|((index, term), _)| is_in_log(LogId { term: *term, index: *index }))
            .map(|(_, voters)| voters.as_slice())
    }

    /// Returns the voter sets of every membership entry that could follow `id` in a leader's log.
    pub(super) fn voters_following(&self, id: LogId) -> impl Iterator<Item = &[BTreeSet<Host>]> {
        let after = self.memberships.range((id.index.saturating_add(1), 0)..);
        after.filter(move |((_, term), _)| *term >= id.term).map(|(_, voters)| voters.as_slice())
    }

    /// Like [`vouchers`](Self::vouchers), but without the disks that have been wiped since.
    pub(super) fn holders(&self, id: LogId, hash: u64) -> BTreeSet<Host> {
        let holders = self.nodes.iter().filter(|(_, it)| it.durable.covers_content(id, hash));
        holders.map(|(node, _)| *node).collect()
    }

    /// Updates the model with an observation.
    ///
    /// # Errors
    /// Fails if the observation contradicts earlier ones, which indicates a bug in the simulated
    /// disk or its instrumentation.
    pub(crate) fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Started { node, state, log } => {
                self.record_memberships(log);
                self.node_mut(*node).start(state, log);
            }
            Observation::Ended { node } | Observation::Failed { node, .. } => {
                self.node_mut(*node).alive = false;
            }
            Observation::Wiped { node } => {
                let commit_index = self.frontier().map(|id| id.index);
                self.node_mut(*node).wipe(commit_index);
            }
            Observation::Synced { node, state } => return self.sync(*node, state),
            Observation::Promised { node, state } => self.node_mut(*node).acknowledge(state),
            Observation::Committed { node, upto } => self.commit(*node, *upto),
            Observation::Applied { position, command, chain, .. } => {
                self.order.apply(*position, *command, *chain);
            }
            Observation::Restored { position, chain, .. } => {
                self.order.restore(*position, *chain);
            }
            Observation::Voted { node, vote } => self.node_mut(*node).write(Write::Vote(*vote)),
            Observation::Appended { node, entries } => self.append(*node, entries),
            Observation::Truncated { node, last } => self.node_mut(*node).truncate(*last),
            Observation::Purged { node, upto } => self.node_mut(*node).write(Write::Purge(*upto)),
            Observation::Snapshot { node, last, .. } => {
                let node_model = self.node_mut(*node);
                node_model.snapshot = node_model.snapshot.max(Some(last.index));
            }
            Observation::Placed { .. }
            | Observation::Ticked { .. }
            | Observation::Invoked { .. }
            | Observation::Completed { .. } => {}
        }
        Ok(())
    }

    fn node_mut(&mut self, node: Host) -> &mut NodeModel {
        self.nodes.entry(node).or_default()
    }

    fn append(&mut self, node: Host, entries: &[LoggedEntry]) {
        self.record_memberships(entries);
        let node_model = self.node_mut(node);
        for entry in entries {
            node_model.write(Write::Entry(entry.id, entry.hash));
        }
    }

    fn record_memberships(&mut self, entries: &[LoggedEntry]) {
        for LoggedEntry { id, voters, .. } in entries {
            if let Some(voters) = voters {
                self.memberships.entry((id.index, id.term)).or_insert_with(|| voters.clone());
            }
        }
    }

    /// Records an fsync. A mismatch is ignored if the process has exited, because its next start
    /// reports what is actually on disk.
    fn sync(&mut self, node: Host, state: &LogState) -> Result<(), String> {
        let node_model = self.node_mut(node);
        let synced = node_model.sync(state);
        if node_model.alive {
            synced.map_err(|what| format!("node {node} reported an fsync of {what}"))
        } else {
            Ok(())
        }
    }

    fn commit(&mut self, node: Host, upto: LogId) {
        let first_uncommitted = self.frontier().map_or(0, |last| last.index.saturating_add(1));
        let node_model = self.nodes.entry(node).or_default();
        node_model.committed = max_by_index(node_model.committed, Some(upto));
        let in_term =
            node_model.log.state().vote.map_or(upto.term, |vote| vote.term.max(upto.term));
        let new = node_model
            .log
            .upto(upto.index)
            .rev()
            .take_while(|(id, _)| id.index >= first_uncommitted);
        let new =
            new.map(|(id, entry)| (id.index, CommittedEntry { id, hash: entry.hash, in_term }));
        self.committed.extend(new);
        for node_model in
            self.nodes.values_mut().filter(|node_model| !node_model.wiped_entries.is_empty())
        {
            node_model.wiped_entries =
                node_model.wiped_entries.split_off(&upto.index.saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    fn model_from(observed: &[Observation]) -> ClusterModel {
        let mut model = ClusterModel::default();
        for observed in observed {
            assert_eq!(model.observe(observed), Ok(()), "{observed:?}");
        }
        model
    }

    fn synced(node: Host, last: LogId) -> Observation {
        Observation::Synced { node, state: LogState { last: Some(last), ..LogState::default() } }
    }

    /// An fsync must not make durable a truncation and rewrite that were submitted after it
    /// started.
    #[test]
    fn fsync_covers_only_earlier_writes() {
        let mut model = model_from(&[
            started(1, None, &[entry(0, 0)]),
            appended(1, &[entry(1, 1), entry(1, 2)]),
            truncated(1, Some(id(0, 0))),
            appended(1, &[entry(2, 1)]),
            synced(1, id(1, 2)),
        ]);
        let durable =
            |model: &ClusterModel| model.account(1).unwrap().durable.entry(1).unwrap().term;
        assert_eq!(durable(&model), 1);
        assert_eq!(model.account(1).unwrap().log().entry(1).unwrap().term, 2);
        model.observe(&synced(1, id(2, 1))).unwrap();
        assert_eq!(durable(&model), 2);
    }

    #[test]
    fn fsync_may_cover_part_of_an_append() {
        let model = model_from(&[
            started(1, None, &[]),
            appended(1, &[entry(0, 0), entry(1, 1), entry(1, 2)]),
            synced(1, id(1, 1)),
        ]);
        assert_eq!(model.vouchers(id(1, 1), entry(1, 1).hash), BTreeSet::from([1]));
        assert_eq!(model.vouchers(id(1, 2), entry(1, 2).hash), BTreeSet::new());
    }

    #[test]
    fn fsync_of_unwritten_entry_is_an_error() {
        let mut model = model_from(&[started(1, None, &[]), appended(1, &[entry(0, 0)])]);
        let message = model.observe(&synced(1, id(1, 1))).unwrap_err();
        assert!(message.contains("node 1 reported an fsync of"), "{message}");
        model.observe(&ended(1)).unwrap();
        assert_eq!(model.observe(&synced(1, id(1, 1))), Ok(()));
    }

    #[test]
    fn membership_is_effective_from_append_until_truncation() {
        let mut model = model_from(&[
            started(1, None, &[]),
            appended(
                1,
                &[membership_entry(0, 0, &[&[1]]), entry(1, 1), membership_entry(1, 2, &[&[1, 2]])],
            ),
        ]);
        let old = [BTreeSet::from([1])];
        let new = [BTreeSet::from([1, 2])];
        assert_eq!(model.voters(1, 1), Some(old.as_slice()));
        assert_eq!(model.voters(1, 2), Some(new.as_slice()));
        assert_eq!(model.voters_following(LogId { term: 0, index: 1 }).count(), 1);
        model.observe(&truncated(1, Some(id(1, 1)))).unwrap();
        assert_eq!(model.voters(1, 2), Some(old.as_slice()));
    }
}
