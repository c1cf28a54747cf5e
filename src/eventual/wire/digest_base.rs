//! Shortens the version vectors in sync messages, which have an entry for every run of every node.
//!
//! A sender first sends its vectors in full, as a new *base*. Once the receiver has responded, later
//! requests and their responses list only the entries that differ from that base. Only the messages
//! are shortened: both sides expand a vector before they use it.
//!
//! # Invariants
//!
//! - A receiver rejects a request whose base it does not have, for example after its restart. The
//!   sender drops its base after any failure, so its next request is complete.
//! - A sender's incarnation never uses the same ID for two bases.

use std::sync::Arc;

use super::sync::{SyncRequest, SyncResponse, VectorEncoding};
use crate::{
    error::Error,
    status::eventual::{ReplicaId, VersionVector},
};

/// The vectors of an earlier sync request, which both of its nodes remember.
#[derive(Debug)]
pub(crate) struct DigestBase {
    sender: ReplicaId,
    id: u64,
    version_vector: VersionVector,
    acked_notices: VersionVector,
}

impl DigestBase {
    /// Returns the base that a complete request introduces.
    fn new(request: &SyncRequest, id: u64) -> Self {
        Self {
            sender: request.digest.author(),
            id,
            version_vector: request.digest.version_vector.clone(),
            acked_notices: request.acked_notices.clone(),
        }
    }

    pub(crate) fn shorten_response(&self, response: &mut SyncResponse) {
        let vector = &mut response.digest.version_vector;
        *vector = difference(vector, &self.version_vector);
    }

    pub(crate) fn expand_response(&self, response: &mut SyncResponse) {
        let vector = &mut response.digest.version_vector;
        *vector = expand(vector, &self.version_vector);
    }
}

/// Replaces the vectors of a complete request by their differences from `acknowledged`, unless that
/// base is outdated. Returns the request's base.
pub(crate) fn shorten_request(
    request: &mut SyncRequest,
    vectors: &mut VectorEncoding,
    acknowledged: Option<DigestBase>,
) -> DigestBase {
    let Some(base) = acknowledged else { return DigestBase::new(request, vectors.base_id()) };

    // Only one run of each member writes at a time. Any further entries are from runs that have
    // ended, and would be repeated in every request.
    let version_vector = difference(&request.digest.version_vector, &base.version_vector);
    let acked_notices = difference(&request.acked_notices, &base.acked_notices);
    if version_vector.len().max(acked_notices.len()) > request.digest.members.len() {
        return DigestBase::new(request, vectors.base_id());
    }

    request.digest.version_vector = version_vector;
    request.acked_notices = acked_notices;
    *vectors = VectorEncoding::Difference(base.id);
    base
}

/// Reverses [`shorten_request`]. `known` is the latest base from the sender's node. Returns the
/// request's base.
pub(crate) fn expand_request(
    request: &mut SyncRequest,
    vectors: VectorEncoding,
    known: Option<Arc<DigestBase>>,
) -> Result<Arc<DigestBase>, Error> {
    let VectorEncoding::Difference(id) = vectors else {
        return Ok(Arc::new(DigestBase::new(request, vectors.base_id())));
    };
    let digest = &mut request.digest;
    let Some(base) = known.filter(|base| base.sender == digest.author() && base.id == id) else {
        return Err(Error::invalid("the request refers to a digest that this node does not have"));
    };

    digest.version_vector = expand(&digest.version_vector, &base.version_vector);
    request.acked_notices = expand(&request.acked_notices, &base.acked_notices);
    Ok(base)
}

/// Returns the entries of `vector` that differ from `base`. An entry that `vector` lacks is 0.
fn difference(vector: &VersionVector, base: &VersionVector) -> VersionVector {
    let mut changed = VersionVector::new();
    for (author, sequence) in vector {
        if base.get(author) != Some(sequence) {
            changed.insert(*author, *sequence);
        }
    }
    changed.extend(base.keys().filter(|author| !vector.contains_key(author)).map(|it| (*it, 0)));
    changed
}

/// Reverses [`difference`].
fn expand(difference: &VersionVector, base: &VersionVector) -> VersionVector {
    let mut vector = base.clone();
    for (author, sequence) in difference {
        if *sequence == 0 {
            vector.remove(author);
        } else {
            vector.insert(*author, *sequence);
        }
    }
    vector
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vector(entries: &[(u64, u64)]) -> VersionVector {
        let author = |incarnation| ReplicaId { node: 1, incarnation };
        entries.iter().map(|(incarnation, sequence)| (author(*incarnation), *sequence)).collect()
    }

    /// The vector of a node whose disk was lost or rolled back is behind the base.
    #[test]
    fn difference_keeps_higher_lower_new_and_missing_entries() {
        let base = vector(&[(1, 5), (2, 5), (3, 5), (4, 5)]);
        let current = vector(&[(1, 5), (2, 6), (3, 4), (5, 1)]);

        let changed = difference(&current, &base);

        assert_eq!(changed, vector(&[(2, 6), (3, 4), (4, 0), (5, 1)]));
        assert_eq!(expand(&changed, &base), current);
    }
}
