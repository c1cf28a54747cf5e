//! What nodes tell each other about a replica that claims its position.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::ids::{DiskId, NodeId};

/// A replica's request to be the voter at `addr`, which is its entry in `list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PositionClaim {
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) addr: String,
    pub(crate) list: Vec<String>,
}

/// The node ID under which a replica must repeat its claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) node: NodeId,
    /// Whether the replica will replace a voter, as opposed to growing the cluster. Only older
    /// builds read this.
    pub(crate) is_healing: bool,
}

/// A member's reasons to delay a claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HealingStatus {
    /// Zero while this member's disk is recent, so that the leader delays a healing, unless its
    /// heal interval is zero.
    pub(crate) healed_ago: Option<Duration>,
    /// Whether its state hash differs from another member's, and no majority has settled that.
    pub(crate) state_differs: bool,
}

/// A process that runs at a voter's address, on another data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Occupant {
    /// A replica that is catching up.
    Healing { node: NodeId },
    /// A replica whose claim the leader has deferred.
    Waiting { node: NodeId, reason: String },
    /// A member that was replaced earlier.
    OldVolume { node: NodeId },
}

impl Occupant {
    pub(crate) fn describe(&self, voter: NodeId) -> String {
        match self {
            Self::Healing { node } => {
                format!("node {voter} has lost its disk, and is healing as node {node}")
            }
            Self::Waiting { node, reason } => format!(
                "node {voter} restarted without its data, and cannot heal as node {node} yet: {reason}"
            ),
            Self::OldVolume { node } => format!(
                "node {voter} was started on the old volume of node {node}, which has been replaced"
            ),
        }
    }
}
