//! A node's status in eventual mode, and the replica IDs and version vectors that it contains.
//!
//! [`eventual`](crate::eventual) defines the terms.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::tls::TlsStatus;
use crate::{encoding::payload::Encoding, error::ErrorCode, types::text::printable};

/// The status of a node in eventual mode, from that node's point of view.
///
/// `Display` gives a one-line summary.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EventualStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The node's ID.
    pub id: u64,
    /// The node's version vector: how many operations from each [`ReplicaId`] its state includes.
    #[doc(alias = "version_vector")]
    #[serde(with = "pairs")]
    pub have: VersionVector,
    /// The number of operations whose position in the global order is final.
    #[doc(alias = "final")]
    pub stable: u64,
    /// The number of operations that may still be reordered, which can change their responses.
    pub tentative: u64,
    /// The number of responses that changed after this node first computed them.
    pub revised: u64,
    /// How many times a late operation forced this node to roll back and reapply later ones.
    pub rollbacks: u64,
    /// The number of commands applied, including those reapplied after a rollback.
    pub applies: u64,
    /// Each peer's closed timestamp, in milliseconds since the Unix epoch.
    ///
    /// The peer will send no operations older than this, so the oldest closed timestamp limits
    /// which operations can become final.
    #[doc(alias("closed timestamp", "watermark"))]
    pub heard: BTreeMap<u64, u64>,
    /// A lower bound on how far this node's wall clock is ahead of most other members' clocks, in
    /// milliseconds. Negative if it is behind.
    pub clock_ahead_ms: i64,
    /// On a new node, a member that it must sync with before it accepts writes.
    pub waits_for: Option<u64>,
    /// The reason the node stopped, or `None` if it is running.
    pub fault: Option<String>,
    /// The cluster's encoding for commands and state. `None` before the first command.
    #[serde(default)]
    pub encoding: Option<Encoding>,
    /// The application version under which the next command is applied. See
    /// [`StateMachine::RELEASE`](crate::StateMachine::RELEASE).
    #[serde(default)]
    pub release: u32,
    /// The members' addresses, by node ID.
    #[serde(default)]
    pub members: BTreeMap<u64, String>,
    /// The number of revocations of this node's responses that it still retains.
    #[serde(default)]
    pub revoked: u64,
    /// The limit on tentative operations. See
    /// [`Config::tentative_operations_max`](crate::Config::tentative_operations_max).
    #[serde(default)]
    pub tentative_max: u64,
    /// The member that is blocking finality, if operations have waited for it for more than a
    /// second.
    #[serde(default)]
    pub waits: Option<BlockedOn>,
    /// A random cluster ID, which distinguishes clusters with the same name. It is 0 for the first
    /// few seconds of a new cluster.
    #[doc(alias = "cluster_id")]
    #[serde(default)]
    pub number: u64,
    /// Set, with an explanation, if this node cannot decode an operation from a newer application
    /// version. The node serves no requests until it is upgraded.
    #[serde(default)]
    pub outdated: Option<String>,
    /// Problems that have not stopped the node, such as an expiring certificate or a stalled disk.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The error code of each of the [`warnings`](Self::warnings), in the same order. Empty if the
    /// node did not report codes.
    #[serde(default)]
    pub warning_facts: Vec<ErrorCode>,
    /// The error code of [`fault`](Self::fault), if the node reported one.
    #[serde(default)]
    pub fault_fact: Option<ErrorCode>,
    /// The members that handed off all their writes to this node when they last shut down.
    #[serde(default)]
    pub left: Vec<u64>,
    /// The members that this node cannot reach directly, each with the member that relays its
    /// requests to them. They do not block finality.
    #[serde(default)]
    pub relayed: BTreeMap<u64, u64>,
    /// The application version that this node runs, or `None` if its sixbells build does not report
    /// it. While it is above [`release`](Self::release), an upgrade is unfinished.
    #[serde(default)]
    pub running_release: Option<u32>,
    /// The node's uptime in milliseconds, or 0 if its sixbells build does not report it.
    #[serde(default)]
    pub up_ms: u64,
    /// The application version at which a replay of this node's log begins, or `None` if unknown.
    /// It reaches [`release`](Self::release) once a snapshot covers that version's activation. When
    /// it has done so on **every** member, the version's `at.release()` guards can be deleted.
    #[serde(default)]
    pub snapshot_release: Option<u32>,
    /// The node's TLS settings, or `None` if its build or its transport does not report them.
    #[serde(default)]
    pub tls: Option<TlsStatus>,
}

impl EventualStatus {
    /// Returns whether the node accepts writes.
    ///
    /// A node rejects writes if it is still joining, has stopped, needs an upgrade, is handing off
    /// its writes, has too many tentative operations, or may have been removed from the cluster.
    pub fn accepts_writes(&self) -> bool {
        let is_running = self.fault.is_none() && self.outdated.is_none();
        let blocks_writes = |code: &ErrorCode| {
            matches!(
                code,
                ErrorCode::Removed
                    | ErrorCode::SplitBrain
                    | ErrorCode::Misconfigured
                    | ErrorCode::BacklogFull
            )
        };
        is_running && self.waits_for.is_none() && !self.warning_facts.iter().any(blocks_writes)
    }
}

/// A member that is preventing operations from becoming final.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(rename = "Waits")]
pub struct BlockedOn {
    /// The member's ID.
    pub node: u64,
    /// How many milliseconds the reporting node has waited for the member to advance its closed
    /// timestamp or to store operations, capped at that node's uptime.
    pub ms: u64,
}

impl fmt::Display for EventualStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, id, stable, tentative, revised, .. } = self;
        write!(
            f,
            "node {id} of {cluster:?}, eventual: {stable} operations final, {tentative} \
             tentative, {revised} responses revised"
        )?;
        if let Some(node) = self.waits_for {
            write!(f, "; rejecting writes until it has synced with node {node}")?;
        }
        if let Some(BlockedOn { node, ms }) = self.waits {
            write!(f, "; node {node} has blocked finality for {} s", ms / 1_000)?;
        }
        for (node, via) in &self.relayed {
            write!(f, "; reaches node {node} only through node {via}")?;
        }
        if let Some(reason) = &self.outdated {
            write!(f, "; {}", printable(reason))?;
        }
        if let Some(fault) = &self.fault {
            write!(f, "; stopped: {}", printable(fault))?;
        }
        self.warnings.iter().try_for_each(|warning| write!(f, "; warning: {}", printable(warning)))
    }
}

/// The origin of an operation in eventual mode: one run of a node, from startup to shutdown.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename = "Author")]
pub struct ReplicaId {
    /// The node's ID.
    pub node: u64,
    /// Identifies the run. It increases each time the node starts with the same data directory.
    pub incarnation: u64,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} (incarnation {:x})", self.node, self.incarnation)
    }
}

/// A version vector. An entry of `n` covers that [`ReplicaId`]'s operations 1 to `n`.
#[doc(alias("version vector", "vector clock"))]
pub type VersionVector = BTreeMap<ReplicaId, u64>;

/// Returns whether two non-empty nodes were restored from different backups, or only one of them
/// was restored. A backup appears in a version vector as node 0, with an incarnation that
/// identifies the file.
pub(crate) fn have_different_backups(one: &VersionVector, other: &VersionVector) -> bool {
    let backup = |(author, _): (&ReplicaId, _)| {
        // A backup's incarnation is a 32-bit checksum plus one, whereas a real one is random below
        // 2^63.
        (author.node == 0 && author.incarnation <= 1 << 32).then_some(*author)
    };
    one.first_key_value()
        .map(backup)
        .zip(other.first_key_value().map(backup))
        .is_some_and(|(one, other)| one != other)
}

/// Serializes a version vector as a list of pairs, because JSON object keys must be strings.
pub(crate) mod pairs {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{ReplicaId, VersionVector};

    pub(crate) fn serialize<S: Serializer>(
        vector: &VersionVector,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        out.collect_seq(vector)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<VersionVector, D::Error> {
        Ok(Vec::<(ReplicaId, u64)>::deserialize(input)?.into_iter().collect())
    }
}
