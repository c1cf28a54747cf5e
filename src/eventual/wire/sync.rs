//! The sync request of anti-entropy replication, and its response.
//!
//! A request's body is a [`SyncRequest`], followed by a [`LinkExt`].

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    encoding::codec,
    error::Error,
    eventual::{
        log::{Operation, response::LoggedResponse},
        protocol::batch::Dependency,
        types::SyncDigest,
    },
    status::eventual::VersionVector,
    transport::{
        Kind, Message,
        protocol_version::{Versions, pack_versions},
        rpc::decode_request,
    },
    types::ids::NodeId,
};

/// The version in the header word of a request.
const REPLICATION_FORM: u16 = 14;

/// A sync request: the sender's digest, and operations that the receiver is missing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SyncRequest {
    pub(crate) digest: SyncDigest,
    pub(crate) operations: Vec<Operation>,
    /// The tentative response to each operation, where known.
    pub(crate) responses: Vec<Option<LoggedResponse>>,
    /// For each author, how far its revocation notices have been acknowledged.
    pub(crate) acked_notices: VersionVector,
    /// Whether the sender has stopped accepting writes because it is leaving.
    pub(crate) is_draining: bool,
}

/// The part of a sync request that describes the link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LinkExt {
    /// The operations that the request omits, because their authors send them directly.
    pub(crate) dependencies: Vec<Dependency>,
    /// The members whose operations the sender asks the receiver to pass on.
    pub(crate) wanted_members: BTreeSet<NodeId>,
    /// Whether the request comes through a relay, so that the sender's operations do not.
    pub(crate) is_relayed: bool,
    /// Whether the sender has further operations for the receiver.
    pub(crate) has_more: bool,
    /// The encoding of the digest's version vector and of the acknowledged notices.
    pub(crate) vectors: VectorEncoding,
}

/// How the vectors of a sync request are encoded. Each variant has the ID of a
/// [base](super::digest_base).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum VectorEncoding {
    /// The vectors are complete, and become the base.
    NewBase(u64),
    /// The vectors are differences from the base.
    Difference(u64),
}

impl VectorEncoding {
    pub(super) fn base_id(self) -> u64 {
        let (Self::NewBase(id) | Self::Difference(id)) = self;
        id
    }
}

/// The response to a replication task's request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SyncResponse {
    /// On the wire, its version vector is a difference from the request's base.
    pub(crate) digest: SyncDigest,
    /// The sender's operations that the receiver has staged. They are not durable.
    pub(crate) staged: VersionVector,
    /// Whether the receiver takes no operations for now, because it must first merge the staged
    /// ones, or is new and must first hear from every member.
    pub(crate) is_full: bool,
}

/// A complete sync request.
#[derive(Debug)]
pub(crate) struct SyncMessage {
    pub(crate) request: SyncRequest,
    pub(crate) link: LinkExt,
}

impl SyncMessage {
    pub(crate) fn encode(&self) -> Message {
        let body = codec::encode(&(&self.request, &self.link));
        Message { kind: Kind::Sync, request: pack_versions(REPLICATION_FORM, 0), body: body.into() }
    }

    /// Decodes a request, unless its header word announces another form.
    pub(crate) fn decode(header: u128, body: &Bytes) -> Result<Self, Error> {
        match Versions::from_header(header).requester {
            REPLICATION_FORM => {
                let (request, link) = decode_request(body)?;
                Ok(Self { request, link })
            }
            // `7095c113` sends form 0 if it has recorded no handshake with this node. This error
            // makes it repeat the handshake.
            form => Err(Error::invalid(format!("the sync request has the unknown form {form}"))),
        }
    }
}

/// Operations that a peer has sent, in its arrival order.
#[derive(Debug)]
pub(crate) struct Delivery {
    /// The digest of the request that carried them, which identifies the sender.
    pub(crate) digest: SyncDigest,
    pub(crate) operations: Vec<Operation>,
    /// The tentative response to each operation, where known.
    pub(crate) responses: Vec<Option<LoggedResponse>>,
}

impl Delivery {
    pub(crate) fn new(
        digest: SyncDigest,
        operations: Vec<Operation>,
        mut responses: Vec<Option<LoggedResponse>>,
    ) -> Self {
        responses.resize(operations.len(), None);
        Self { digest, operations, responses }
    }

    pub(crate) fn empty(digest: SyncDigest) -> Self {
        Self { digest, operations: Vec::new(), responses: Vec::new() }
    }

    /// Removes the first `count` operations, and returns them as a delivery of their own.
    pub(crate) fn split_off_front(&mut self, count: usize) -> Self {
        Self {
            digest: self.digest.clone(),
            operations: self.operations.drain(..count).collect(),
            responses: self.responses.drain(..count).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        error::ErrorCode, eventual::types::HlcTimestamp, status::eventual::ReplicaId,
        transport::rpc::tests::pin,
    };

    fn request() -> SyncRequest {
        let author = ReplicaId { node: 1, incarnation: 2 };
        let digest = SyncDigest {
            node_id: 1,
            members: [1].into(),
            wall_ms: 3,
            version_vector: VersionVector::new(),
            closed_timestamp: HlcTimestamp(4),
            last_local_op: (author, 5),
            state_hash: None,
        };
        SyncRequest {
            digest,
            operations: Vec::new(),
            responses: vec![None],
            acked_notices: [(author, 6)].into(),
            is_draining: true,
        }
    }

    #[test]
    fn request_has_the_bytes_of_protocol_version_19() {
        let link = LinkExt {
            dependencies: Vec::new(),
            wanted_members: [7].into(),
            is_relayed: false,
            has_more: true,
            vectors: VectorEncoding::Difference(8),
        };
        pin(request(), "01_ 01_01_ 03_ 00_ 04_ 01_02_05_ 00  00_ 01_00 01_01_02_06_ 01");
        pin(&link, "00_ 01_07_ 00 01 01.08_");

        let body = [codec::encode(&request()), codec::encode(&link)].concat();
        let message = SyncMessage { request: request(), link }.encode();
        assert_eq!(message.request, pack_versions(14, 0));
        assert_eq!(message.body, body);
        let decoded = SyncMessage::decode(message.request, &message.body).unwrap();
        assert_eq!(decoded.encode(), message);
    }

    /// A sender responds to this code by repeating its handshake.
    #[test]
    fn request_without_a_form_is_invalid() {
        let body = codec::encode(&request()).into();
        assert_eq!(SyncMessage::decode(0, &body).unwrap_err().code(), ErrorCode::Invalid);
    }
}
