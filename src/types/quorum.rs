//! Decides whether a set of nodes is a quorum.

use std::collections::BTreeSet;

use crate::types::ids::NodeId;

/// Whether `nodes` include a majority of every voter set. Joint consensus has two such sets.
pub(crate) fn is_quorum(voter_sets: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> bool {
    voter_sets.iter().all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_consensus_needs_both_majorities() {
        let joint = [[1, 2, 3].into(), [2, 3, 4, 5].into()];
        assert!(!is_quorum(&joint, &[1, 2, 3].into()));
        assert!(!is_quorum(&joint, &[3, 4, 5].into()));
        assert!(is_quorum(&joint, &[2, 3, 4].into()));
    }
}
