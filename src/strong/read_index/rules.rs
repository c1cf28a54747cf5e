//! The decisions of a follower's read, without any I/O.
//!
//! The model in `tests/model` compiles this file, so it may depend only on `crate::types`.

use std::collections::BTreeSet;

use crate::types::{
    ids::{LogId, NodeId, Term},
    quorum::is_quorum,
};

/// A leader's Raft state when a follower's request for a read index arrives.
pub(crate) struct Leader<'a> {
    pub(crate) node_id: NodeId,
    pub(crate) term: Term,
    pub(crate) committed: LogId,
    /// The voters of the latest configuration in its log. A joint configuration has two sets.
    pub(crate) voter_sets: &'a [BTreeSet<NodeId>],
}

/// Whether a request that `follower` sent in `follower_term` proves that the leader's commit index
/// covers every acknowledged write.
pub(crate) fn confirms(leader: &Leader<'_>, follower: NodeId, follower_term: Term) -> bool {
    // A leader knows the true commit index only once it has committed an entry of its own term.
    if follower_term != leader.term || leader.committed.term != leader.term {
        return false;
    }
    is_quorum(leader.voter_sets, &BTreeSet::from([leader.node_id, follower]))
}

/// Whether `read_index` is known to be committed, and is beyond the local commit index.
///
/// A read index is either the leader's commit index or the first entry of its term, which may not
/// be committed yet. It cannot be that entry if it follows another of the same term.
pub(crate) fn advances(read_index: LogId, committed: LogId) -> bool {
    read_index.term == committed.term && read_index.index > committed.index
}
