//! Detects state divergence by comparing the state hashes in peers' sync messages.
//!
//! Only hashes taken after the same number of final operations are compared. This node counts as
//! diverged only if its peers outvote it (see [`outvoted_by`]). The vote is decided once a majority
//! agrees on a hash or all members have reported. The caller then rules out version differences and
//! stops the node.
//!
//! Only the final state is hashed, because tentative states legitimately differ.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    eventual::types::hash_vote::{outvoted_by, plurality_size},
    state_checks::state_hash::UNORDERED_SETS_FLAG,
    status::{eventual::ReplicaId, state_hash::StateHash},
    types::ids::NodeId,
};

/// A flag in the transmitted operation count. `7095c113` ignores a hash whose count has no flag.
const HASH_FORMAT_FLAG: u64 = 1 << 63;

/// Returns the `(count, hash)` pair to send in a digest, with a format flag set in `count`. A state
/// that contains sets uses `UNORDERED_SETS_FLAG` instead of [`HASH_FORMAT_FLAG`].
pub(crate) fn tag_state_hash(count: u64, hash: &StateHash) -> (u64, u64) {
    let flag = if hash.has_sets { UNORDERED_SETS_FLAG } else { HASH_FORMAT_FLAG };
    (count | flag, hash.value)
}

/// The number of operation counts for which hashes are retained.
const RETAINED_COUNTS_MAX: usize = 16;

/// The state hashes that peers have recently reported.
#[derive(Debug, Default)]
pub(crate) struct PeerStateHashes {
    /// Hashes by operation count, then by node.
    by_count: BTreeMap<u64, BTreeMap<NodeId, u64>>,
    /// Peers whose mismatch has already been logged.
    logged_mismatches: BTreeSet<u64>,
    /// Peer incarnations that are ignored because they run another application version.
    ignored: BTreeMap<NodeId, ReplicaId>,
}

impl PeerStateHashes {
    /// Records a peer's hash, unless it comes from an ignored incarnation.
    pub(crate) fn record(&mut self, node: NodeId, author: ReplicaId, (count, hash): (u64, u64)) {
        if self.ignored.get(&node) == Some(&author) {
            return;
        }
        let count = count & !(HASH_FORMAT_FLAG | UNORDERED_SETS_FLAG);
        self.by_count.entry(count).or_default().insert(node, hash);
        while self.by_count.len() > RETAINED_COUNTS_MAX {
            self.by_count.pop_first();
        }
    }

    /// Returns the peers' hashes after `count` operations.
    pub(crate) fn at(&self, count: u64) -> BTreeMap<NodeId, u64> {
        self.by_count.get(&count).cloned().unwrap_or_default()
    }

    /// Ignores a peer's hashes for the lifetime of `author`, its current incarnation (run).
    pub(crate) fn ignore_peer(&mut self, node: NodeId, author: ReplicaId) {
        self.ignored.insert(node, author);
        for others in self.by_count.values_mut() {
            others.remove(&node);
        }
    }

    /// Compares the local hashes `local_hashes` with the peers', and logs new mismatches. If this
    /// node is outvoted, returns the peers that disagree and the operation count.
    pub(crate) fn find_divergence(
        &mut self,
        local_hashes: &BTreeMap<u64, u64>,
        node_id: NodeId,
        member_count: usize,
    ) -> Option<(Vec<NodeId>, u64)> {
        for (count, peer_hashes) in &self.by_count {
            let Some(local) = local_hashes.get(count) else { continue };
            let disagreeing =
                peer_hashes.iter().filter(|(_, hash)| *hash != local).map(|(node, _)| *node);
            for node in disagreeing.filter(|node| self.logged_mismatches.insert(*node)) {
                tracing::error!(
                    node,
                    count,
                    "state divergence detected: the local state hash differs from a peer's"
                );
            }
            let all_reported = peer_hashes.len() + 1 >= member_count;
            // Wait for more reports while no hash has a majority.
            if !all_reported && plurality_size(*local, peer_hashes) * 2 <= member_count {
                continue;
            }
            // In a tie, the hash of the member with the lowest ID wins.
            let wins_tie = peer_hashes
                .first_key_value()
                .is_none_or(|(lowest_id, hash)| node_id < *lowest_id || hash == local);
            if outvoted_by(*local, peer_hashes, wins_tie).is_some() {
                let disagreeing = peer_hashes.iter().filter(|(_, hash)| *hash != local);
                return Some((disagreeing.map(|(node, _)| *node).collect(), *count));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mismatch must stop the diverged member, not whichever members notice it first.
    #[test]
    fn only_outvoted_member_counts_as_diverged() {
        let local_hashes = BTreeMap::from([(100, 7)]);
        let mut hashes = PeerStateHashes::default();
        let report = |hashes: &mut PeerStateHashes, node, hash| {
            let hash = StateHash { value: hash, has_sets: node == 3, fields: Vec::new() };
            hashes.record(node, ReplicaId { node, incarnation: 1 }, tag_state_hash(100, &hash));
        };
        report(&mut hashes, 3, 8);
        assert_eq!(
            hashes.find_divergence(&local_hashes, 1, 3),
            None,
            "node 2 has not reported yet"
        );
        report(&mut hashes, 2, 7);
        assert_eq!(hashes.find_divergence(&local_hashes, 1, 3), None);
        let diverged = BTreeMap::from([(100, 9)]);
        assert_eq!(hashes.find_divergence(&diverged, 1, 4), None, "no majority yet");
        report(&mut hashes, 3, 7);
        assert_eq!(hashes.find_divergence(&diverged, 1, 3), Some((vec![2, 3], 100)));

        // Both peers turn out to run a newer version, whose state has an additional field.
        for node in [2, 3] {
            hashes.ignore_peer(node, ReplicaId { node, incarnation: 1 });
            report(&mut hashes, node, 7);
        }
        assert_eq!(hashes.find_divergence(&diverged, 1, 3), None);
    }
}
