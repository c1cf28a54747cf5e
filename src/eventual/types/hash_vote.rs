//! Decides which member is wrong when states diverge after the same commands, in eventual mode.
//!
//! The state hash held by the most members wins. The member with the lowest ID breaks a tie.

use std::collections::BTreeMap;

use crate::types::ids::NodeId;

/// Returns how many members, including this one, share the most common hash.
pub(crate) fn plurality_size(local_hash: u64, peer_hashes: &BTreeMap<NodeId, u64>) -> usize {
    let all = || peer_hashes.values().chain([&local_hash]);
    all().map(|hash| all().filter(|other| *other == hash).count()).max().unwrap_or(0)
}

/// Returns the ID of a member whose hash has more votes than the local one, if any. An equal number
/// of votes is enough unless `wins_ties` is set. `peer_hashes` is keyed by node ID.
pub(crate) fn outvoted_by(
    local_hash: u64,
    peer_hashes: &BTreeMap<NodeId, u64>,
    wins_ties: bool,
) -> Option<u64> {
    let peer_votes_for = |hash: u64| peer_hashes.values().filter(|other| **other == hash).count();
    let local_votes = peer_votes_for(local_hash) + 1;
    let different = peer_hashes.iter().filter(|(_, hash)| **hash != local_hash);
    let (node, rival_votes) = different
        .map(|(node, hash)| (*node, peer_votes_for(*hash)))
        .max_by_key(|(_, count)| *count)?;
    (rival_votes > local_votes || rival_votes == local_votes && !wins_ties).then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_loses_even_as_leader() {
        let alone = BTreeMap::from([(2, 7), (3, 7)]);
        assert!(outvoted_by(8, &alone, true).is_some());
        let with_another = BTreeMap::from([(2, 7), (3, 8)]);
        assert_eq!(outvoted_by(7, &with_another, false), None);
        assert_eq!(outvoted_by(7, &BTreeMap::new(), false), None, "no peer reported a hash");
    }

    #[test]
    fn tiebreaker_wins_tie() {
        let other = BTreeMap::from([(2, 7)]);
        assert_eq!((outvoted_by(8, &other, false), outvoted_by(8, &other, true)), (Some(2), None));
        let all_differ = BTreeMap::from([(2, 7), (3, 8)]);
        assert!(outvoted_by(9, &all_differ, false).is_some());
        assert_eq!(outvoted_by(9, &all_differ, true), None);
    }

    #[test]
    fn counts_most_common_hash() {
        assert_eq!(plurality_size(7, &BTreeMap::new()), 1);
        assert_eq!(plurality_size(7, &BTreeMap::from([(2, 8), (3, 7)])), 2);
        assert_eq!(plurality_size(9, &BTreeMap::from([(2, 8), (3, 8), (4, 7)])), 2);
    }
}
