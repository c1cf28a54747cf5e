//! The request and the response of the peer handshake.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    config::mode::Mode,
    encoding::codec,
    eventual::types::{EventualMembership, HlcTimestamp},
    status::eventual::{ReplicaId, VersionVector},
    transport::{
        Kind,
        rpc::{Format, Rpc},
        versioned::added_fields,
    },
    types::ids::{ClusterId, DiskId, NodeId},
};

/// A handshake request, which identifies the node that sends it (the *caller*).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HandshakeRequest {
    pub(super) mode: Mode,
    pub(super) node_id: NodeId,
    pub(super) disk_id: DiskId,
    pub(super) members: EventualMembership,
}

impl Rpc for HandshakeRequest {
    type Reply = HandshakeResponse;
    const KIND: Kind = Kind::Probe;
    const FORMAT: Format<HandshakeResponse> = Format::VERSIONED;

    fn body(self) -> Bytes {
        codec::encode(&self).into()
    }
}

/// A handshake response, which describes the responder and what it knows about the caller.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HandshakeResponse {
    /// The responder's node ID and incarnation.
    pub(super) author: ReplicaId,
    pub(super) disk_id: DiskId,
    pub(super) members: EventualMembership,
    /// Whether the caller's ID belongs to another disk.
    pub(super) is_caller_refused: bool,
    /// The caller's highest closed timestamp known to the responder, in case the caller's disk was
    /// rolled back.
    pub(super) caller_closed_timestamp: HlcTimestamp,
    /// The responder's wall clock. The caller compares clocks before it closes any timestamp.
    pub(super) wall_ms: u64,
    /// The responder's application version. It is always `Some`.
    pub(crate) app_version: Option<u32>,
    /// The application version for operations that precede the first agreed version, if known.
    pub(crate) initial_app_version: Option<u32>,
    /// The responder's cluster ID, or 0 if it knows none yet.
    pub(crate) cluster_id: ClusterId,
    /// The number of operations that each of the caller's recent incarnations reported accepting.
    pub(crate) caller_op_counts: Vec<(ReplicaId, u64)>,
    /// The responder's version vector, or an empty one if the caller is the responder itself.
    pub(crate) version_vector: VersionVector,
    /// The highest protocol version that the responder understands.
    pub(crate) protocol_version: u16,
    /// The responder's uptime, or 0 while it is too new to vote. Only `7095c113` reads it.
    pub(crate) uptime_ms: u64,
}

added_fields! { HandshakeResponse {} }

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::{protocol_version::pack_versions, rpc::tests::pin};

    #[test]
    fn response_has_the_bytes_of_protocol_version_19() {
        let author = ReplicaId { node: 1, incarnation: 2 };
        let response = HandshakeResponse {
            author,
            disk_id: 3,
            members: EventualMembership::initial([(1, "a".into())].into()),
            is_caller_refused: true,
            caller_closed_timestamp: HlcTimestamp(4),
            wall_ms: 5,
            app_version: Some(6),
            initial_app_version: Some(7),
            cluster_id: 8,
            caller_op_counts: vec![(author, 9)],
            version_vector: [(author, 10)].into(),
            protocol_version: 19,
            uptime_ms: 11,
        };

        let reply = HandshakeRequest::reply(pack_versions(19, 0), &Ok(response));

        assert_eq!(reply.request, pack_versions(19, 19));
        // A body is encoded as its length, followed by its bytes.
        pin(
            reply.body,
            "ba_ 00. 01_02_ 03_ 00_00_01_01_01_6100_ 01 04_ 05_ 0106. 0107. 08_ \
             01_01_02_09_ 01_01_02_0a_ 1300 0b_",
        );
    }
}
