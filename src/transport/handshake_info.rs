//! Handshake metadata: the cluster ID, incarnation and protocol version.
//!
//! A [`HandshakeInfo`] occupies the 16-byte `request` header field of `Hello` and `Welcome`, in
//! little-endian order:
//!
//! ```text
//! cluster u64 | incarnation u48 | protocol version u16
//! ```
//!
//! The metadata is not authenticated: any peer that can connect can claim any value.

use crate::{
    error::{CodedError, ErrorCode},
    storage::ClusterMeta,
    transport::protocol_version::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN},
};

/// The highest incarnation number.
const INCARNATION_MAX: u64 = (1 << 48) - 1;

/// Handshake metadata, exchanged on every connection in addition to the cluster name and node
/// identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandshakeInfo {
    /// The cluster ID, chosen at random during bootstrap. It is 0 if the node has not joined a
    /// cluster yet, or the cluster has no ID.
    pub cluster: u64,
    /// The node's 48-bit incarnation number. It increases with each restart, and differs even
    /// between copies of a data directory. It is 0 for clients, or if the disk was too full to
    /// record it.
    pub incarnation: u64,
    /// The highest protocol version that the node or client supports.
    pub protocol_version: u16,
}

/// A node or client that is requesting a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Caller {
    /// The calling node; `None` for a client.
    pub node: Option<u64>,
    /// The caller's handshake metadata.
    pub handshake_info: HandshakeInfo,
    /// Whether the caller knows the target node's disk ID, which implies that it considers the
    /// target a member of its cluster.
    pub knows_disk: bool,
}

/// Whether two cluster IDs are equal or either is unset (0).
pub(crate) fn cluster_ids_compatible(one: u64, other: u64) -> bool {
    one == other || one == 0 || other == 0
}

impl HandshakeInfo {
    /// Creates handshake metadata from a cluster ID and an incarnation, with this build's protocol
    /// version.
    pub fn new(cluster_id: u64, incarnation: u64) -> Self {
        Self { cluster: cluster_id, incarnation, protocol_version: PROTOCOL_VERSION }
    }

    /// Returns the handshake metadata of a strong-mode node.
    pub(crate) fn from_cluster_meta(cluster_meta: &ClusterMeta) -> Self {
        Self::new(cluster_meta.cluster_id(), cluster_meta.incarnation())
    }

    /// Checks that both sides belong to the same cluster.
    ///
    /// # Errors
    /// Fails if both have a cluster ID and the IDs differ. The message is worded to follow this
    /// side's name, as in "node 3 ...".
    pub fn check_same_cluster(self, other: HandshakeInfo) -> Result<(), CodedError> {
        if cluster_ids_compatible(self.cluster, other.cluster) {
            return Ok(());
        }
        let local_id = self.cluster;
        let peer_id = other.cluster;
        Err(ErrorCode::OtherCluster.with_message(format!(
            "belongs to another cluster of the same name (cluster ID {local_id:016x}, not \
             {peer_id:016x}). List each node in the peers of one cluster only, and give each \
             cluster a unique name"
        )))
    }

    /// Checks that this build can talk to the sender of this metadata. The message is worded to
    /// follow the sender's name.
    pub(super) fn check_version(self) -> Result<(), CodedError> {
        if self.protocol_version >= PROTOCOL_VERSION_MIN {
            return Ok(());
        }
        Err(ErrorCode::OlderBuild.with_message(format!(
            "runs a sixbells build that is too old (protocol version {}, but at least \
             {PROTOCOL_VERSION_MIN} is required). Upgrade it as sixbells's CHANGELOG.md describes",
            self.protocol_version
        )))
    }

    /// Returns the metadata to send to `to`. A caller that does not know the peer's disk ID is only
    /// probing, which must work across clusters, so the cluster ID is omitted.
    pub(super) fn for_peer(self, to: &super::Peer) -> Self {
        Self { cluster: if to.disk.is_some() { self.cluster } else { 0 }, ..self }
    }

    /// Packs the metadata into the header field, in the layout shown in the module documentation.
    pub(super) fn to_header(self) -> u128 {
        let Self { cluster: cluster_id, incarnation, protocol_version } = self;
        u128::from(cluster_id)
            | u128::from(incarnation & INCARNATION_MAX) << 64
            | u128::from(protocol_version) << 112
    }

    pub(super) fn from_header(header: u128) -> Self {
        let [c0, c1, c2, c3, c4, c5, c6, c7, s0, s1, s2, s3, s4, s5, r0, r1] = header.to_le_bytes();
        Self {
            cluster: u64::from_le_bytes([c0, c1, c2, c3, c4, c5, c6, c7]),
            incarnation: u64::from_le_bytes([s0, s1, s2, s3, s4, s5, 0, 0]),
            protocol_version: u16::from_le_bytes([r0, r1]),
        }
    }
}

impl Caller {
    /// Describes a connection from `node` as the target `to` sees it.
    pub fn new(node: Option<u64>, handshake_info: HandshakeInfo, to: &super::Peer) -> Self {
        Self { node, handshake_info: handshake_info.for_peer(to), knows_disk: to.disk.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes must not change, because different builds exchange them.
    #[test]
    fn golden_bytes() {
        let info = HandshakeInfo {
            cluster: 0x0807_0605_0403_0201,
            incarnation: 0x0e0d_0c0b_0a09,
            protocol_version: 0x100f,
        };
        let bytes = info.to_header().to_le_bytes();
        assert_eq!(bytes, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]);
        assert_eq!(HandshakeInfo::from_header(info.to_header()), info);
    }

    #[test]
    fn only_distinct_nonzero_cluster_ids_conflict() {
        let info = |cluster| HandshakeInfo::new(cluster, 1);
        for (one, other) in [(0, 0), (0, 7), (7, 0), (7, 7)] {
            assert_eq!(info(one).check_same_cluster(info(other)), Ok(()));
        }
        assert!(info(7).check_same_cluster(info(8)).is_err());
    }
}
