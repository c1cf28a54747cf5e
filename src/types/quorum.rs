//! Decides whether a set of nodes is a quorum.

use std::collections::BTreeSet;

use crate::types::ids::NodeId;

/// Whether `nodes` include a majority of every voter set. Joint consensus has two such sets.
pub(crate) fn is_quorum(voter_sets: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> bool {
    is_joint_majority(voter_sets, |node| nodes.contains(node))
}

/// Whether `includes` holds for a majority of every voter set. This is true if there is no set.
pub(crate) fn is_joint_majority<'a>(
    voter_sets: impl IntoIterator<
        Item = impl IntoIterator<Item = &'a NodeId, IntoIter: ExactSizeIterator>,
    >,
    includes: impl Fn(&NodeId) -> bool,
) -> bool {
    voter_sets.into_iter().all(|voters| {
        let voters = voters.into_iter();
        let total = voters.len();
        2 * voters.filter(|node| includes(node)).count() > total
    })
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
