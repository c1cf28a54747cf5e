//! Describes all of a node's operations in a size that does not grow with restarts.
//!
//! A session's token must cover everything that a node has, but the version vector has an entry
//! for every run of every node, because a member that has lost data may need any of them. The
//! summary *folds* the runs that have ended and are wholly final into one [`FinalCut`], and lists
//! only the other authors.
//!
//! # Invariants
//!
//! - Every operation of the protocol state is within the cut, or belongs to a listed author.
//! - A cut contains only final operations. Every member has stored those, so a member lacks a cut
//!   only if it is new or has lost data, and never because it has yet to finalize it.
//! - The author of the cut's last operation stays listed. The two sides of a split brain finalize
//!   different operations, which a count alone would not reveal.

use std::collections::BTreeSet;

use super::ProtocolState;
use crate::{
    eventual::types::HlcTimestamp,
    status::eventual::{ReplicaId, VersionVector},
};

/// All operations up to a final timestamp. No further operation can fall in that range, so a
/// node that has `count` operations there has all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FinalCut {
    pub(crate) timestamp: HlcTimestamp,
    pub(crate) count: u64,
}

/// A node's operations, as a cut and the authors that it may not cover.
#[derive(Debug)]
pub(super) struct HistorySummary {
    cut: Option<FinalCut>,
    listed: BTreeSet<ReplicaId>,
}

impl HistorySummary {
    pub(super) fn new(version_vector: &VersionVector) -> Self {
        Self { cut: None, listed: version_vector.keys().copied().collect() }
    }

    pub(super) fn list(&mut self, author: ReplicaId) {
        self.listed.insert(author);
    }
}

impl ProtocolState {
    /// Returns a cut and a version vector that together cover every operation here.
    pub(crate) fn summarize_history(&self) -> (Option<FinalCut>, VersionVector) {
        let entry = |author: &ReplicaId| Some((*author, *self.version_vector.get(author)?));
        (self.summary.cut, self.summary.listed.iter().filter_map(entry).collect())
    }

    /// Returns whether this node has every operation in `cut`.
    pub(crate) fn has_cut(&self, cut: FinalCut) -> bool {
        let tentative = self.tentative.iter().take_while(|it| it.timestamp <= cut.timestamp);
        self.tentative.final_count() + tentative.count() as u64 >= cut.count
    }

    /// Moves the cut to the frontier if the summary lists more authors than it needs. An old cut is
    /// cheaper to check, because the other members have finalized it too.
    pub(super) fn fold_history(&mut self) {
        // A summary needs one author for each member, and the author of the cut's last operation.
        if self.summary.listed.len() <= self.peers.by_id.len() + 2 {
            return;
        }
        let Some((timestamp, last_author)) = self.tentative.frontier() else { return };

        let mut needed: BTreeSet<_> = self.tentative.iter().map(|it| it.author).collect();
        needed.extend(self.peers.by_id.values().map(|peer| peer.author));
        needed.extend([self.author, last_author]);
        needed.retain(|author| self.version_vector.contains_key(author));

        let cut = FinalCut { timestamp, count: self.tentative.final_count() };
        debug_assert!(
            self.summary.cut.is_none_or(|old| old.timestamp <= timestamp && old.count <= cut.count),
            "the frontier never moves back"
        );
        self.summary = HistorySummary { cut: Some(cut), listed: needed };
    }
}
