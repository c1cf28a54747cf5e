//! The data that the steps of the zone algorithm share.

use crate::collection::Map;

/// A write and the reads of its value. Absent calls and links are `u32::MAX`.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteCluster {
    pub(super) writer: u32,
    /// The cluster whose compare-and-set consumes this value.
    pub(super) next: u32,
    /// The cluster whose value this writer consumes.
    pub(super) previous: u32,
    /// Whether the write must have taken effect.
    pub(super) required: bool,
    /// The read that returned first.
    pub(super) first_read: u32,
    /// The read that was invoked last.
    pub(super) last_read: u32,
}

/// The working memory of the zone algorithm.
#[derive(Debug, Default)]
pub(super) struct ZoneBuffers {
    pub(super) clusters: Vec<WriteCluster>,
    /// The cluster of each written value.
    pub(super) values: Map<u64, u32>,
    /// The cluster of each operation.
    pub(super) cluster_of: Vec<u32>,
    /// A worklist of clusters, later reused for their offsets in the linearization.
    pub(super) worklist: Vec<u32>,
}
