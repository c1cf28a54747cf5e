//! Commit safety: a committed entry is durable on a quorum, and never changes.
//!
//! When the first node reports an index as committed, its entry must be durable on a quorum. Every
//! other node must later commit the same entry at that index.
//!
//! # Rules
//!
//! - The quorum may come from the membership in effect at the entry, or from any membership written
//!   after it in the same or a later term. The leader uses its latest membership, which the reporting node may not have
//!   received. A joint configuration requires a majority of both voter sets.
//! - An entry that was compacted into a snapshot counts as durable, and so does one on a disk that
//!   has since been wiped. Learners do not count towards a quorum.
//! - Only committed entries may be purged or included in a snapshot.
//! - A node must not truncate entries that it has committed, unless a local snapshot covers them.

use std::collections::{BTreeMap, BTreeSet};

use sixbells::storage::LogId;

use super::{ClusterModel, NodeModel, Oracle};
use crate::sim::{
    exemptions::Exemption,
    world::observation::{Host, Observation},
};

/// Detects commits without a quorum, and changes to committed entries.
#[derive(Debug, Default)]
pub(super) struct CommitSafety {
    /// The index up to which each node's log has been compared since the node last started.
    compared: BTreeMap<Host, u64>,
    checks: u64,
}

impl Oracle for CommitSafety {
    fn name(&self) -> &'static str {
        "commit safety"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Started { node, .. } | Observation::Wiped { node } => {
                self.compared.remove(node);
                Ok(())
            }
            Observation::Committed { node, upto } => {
                check_in_log(*node, *upto, model)?;
                self.check_agreement(*node, *upto, model)?;
                self.check_quorum(*node, *upto, model)
            }
            Observation::Truncated { node, last } => check_truncation(*node, *last, model),
            Observation::Purged { node, upto } => check_committed(*node, "purged", *upto, model),
            Observation::Snapshot { node, last, .. } => {
                check_committed(*node, "took a snapshot at", *last, model)
            }
            _ => Ok(()),
        }
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

impl CommitSafety {
    /// Compares the node's newly committed entries with those that other nodes have committed.
    fn check_agreement(
        &mut self,
        node: Host,
        upto: LogId,
        model: &ClusterModel,
    ) -> Result<(), String> {
        let Some(node_model) = model.account(node) else { return Ok(()) };
        let from = self.compared.get(&node).map_or(0, |index| index.saturating_add(1));
        let log = node_model.log().upto(upto.index).rev().take_while(|(id, _)| id.index >= from);
        for (id, entry) in log {
            let Some(committed) = model.settled(id.index) else { continue };
            if committed.id != id || committed.hash != entry.hash {
                return Err(format!(
                    "node {node} committed {id} with hash {:x}, but {} with hash {:x} was already \
                     committed at that index",
                    entry.hash, committed.id, committed.hash
                ));
            }
        }
        let furthest = self.compared.entry(node).or_default();
        *furthest = upto.index.max(*furthest);
        Ok(())
    }

    /// Checks that `upto` is durable on a quorum, if this node is the first to commit it.
    fn check_quorum(
        &mut self,
        node: Host,
        upto: LogId,
        model: &ClusterModel,
    ) -> Result<(), String> {
        if model.settled(upto.index).is_some() {
            return Ok(());
        }
        let entry = model.account(node).and_then(|node_model| node_model.log().entry(upto.index));
        let (Some(entry), Some(voters)) = (entry, model.voters(node, upto.index)) else {
            return Ok(());
        };
        self.checks += 1;
        let durable_on = model.vouchers(upto, entry.hash);
        let mut memberships = std::iter::once(voters).chain(model.voters_following(upto));
        if let Some(deciding) = memberships.find(|voters| is_quorum(&durable_on, voters)) {
            if deciding != voters {
                Exemption::LaterQuorum.record();
            }
            if !is_quorum(&model.holders(upto, entry.hash), deciding) {
                Exemption::WipedQuorum.record();
            }
            return Ok(());
        }
        Err(format!(
            "node {node} committed {upto}, but the entry is durable only on {durable_on:?}, which \
             is not a quorum of {voters:?}"
        ))
    }
}

/// Whether `nodes` includes a majority of every voter set.
fn is_quorum(nodes: &BTreeSet<Host>, voters: &[BTreeSet<Host>]) -> bool {
    voters.iter().all(|set| set.intersection(nodes).count() > set.len() / 2)
}

fn check_in_log(node: Host, upto: LogId, model: &ClusterModel) -> Result<(), String> {
    let log = model.account(node).map(NodeModel::log);
    if log.is_some_and(|log| log.purged(upto.index)) {
        return check_committed(node, "committed the purged entry", upto, model);
    }
    let entry = log.and_then(|log| log.entry(upto.index));
    if entry.is_some_and(|entry| entry.term == upto.term) {
        return Ok(());
    }
    let actual = entry.map_or_else(
        || "nothing".to_owned(),
        |entry| LogId { term: entry.term, index: upto.index }.to_string(),
    );
    Err(format!("node {node} committed {upto}, but its log has {actual} at that index"))
}

fn check_truncation(node: Host, last: Option<LogId>, model: &ClusterModel) -> Result<(), String> {
    let Some(node_model) = model.account(node) else { return Ok(()) };
    let Some(committed) = node_model.committed() else { return Ok(()) };
    let kept = last.is_some_and(|last| last.index >= committed.index);
    let in_snapshot = node_model.snapshot() >= Some(committed.index);
    if kept || in_snapshot || node_model.log().purged(committed.index) {
        return Ok(());
    }
    let end = last.map_or_else(|| "nothing".to_owned(), |last| last.to_string());
    Err(format!("node {node} truncated its log to {end} after committing {committed}"))
}

fn check_committed(
    node: Host,
    action: &str,
    id: LogId,
    model: &ClusterModel,
) -> Result<(), String> {
    match model.settled(id.index) {
        Some(committed) if committed.id == id => Ok(()),
        Some(committed) => Err(format!(
            "node {node} {action} {id}, but {} was committed at that index",
            committed.id
        )),
        None => Err(format!("node {node} {action} {id}, which no node had committed")),
    }
}

#[cfg(test)]
mod tests;
