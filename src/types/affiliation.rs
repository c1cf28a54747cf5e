//! What binds a data directory to a cluster, or to an attempt to form one.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ids::{ClusterId, DiskId, NodeId};

/// One attempt of one process to form a cluster. It is stored, so its encoding must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// The ID that the cluster will have. Every attempt draws a new one.
    pub(crate) cluster_id: ClusterId,
    pub(crate) coordinator: NodeId,
    pub(crate) coordinator_disk: DiskId,
}

/// How a data directory got its cluster ID.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Affiliation {
    /// It has none.
    None,
    /// It has committed to an attempt, which may or may not have formed a cluster.
    Committed(Attempt),
    /// It has committed under an older build, which did not record the coordinator.
    CommittedToUnknown { founders: BTreeSet<NodeId> },
    /// A leader has added it, or it was force-recovered.
    Joined,
}
