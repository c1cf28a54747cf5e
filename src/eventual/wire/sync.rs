//! The sync request of anti-entropy replication, and its response.
//!
//! Every build understands [`SyncRequest`], and responds with its digest. Each extension is appended
//! only for peers whose protocol version supports it, and the header word gives that version. A
//! request with a [`StagingExt`] gets a [`SyncResponse`].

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
        protocol_version::{RELAY_PROTOCOL, STAGING_PROTOCOL, Versions, pack_versions},
        rpc::decode_request,
    },
    types::ids::NodeId,
};

/// A sync request: the sender's digest, and operations that the receiver is missing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SyncRequest {
    pub(crate) digest: SyncDigest,
    pub(crate) operations: Vec<Operation>,
}

/// The fields that protocol version 11 added to a sync request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SyncRequestExt {
    /// The tentative response to each operation, where known.
    pub(crate) responses: Vec<Option<LoggedResponse>>,
    /// For each author, how far its revocation notices have been acknowledged.
    pub(crate) acked_notices: VersionVector,
    /// Whether the sender has stopped accepting writes because it is leaving.
    pub(crate) is_draining: bool,
}

/// The fields that protocol version 13 added to a sync request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SendOnceExt {
    /// The operations that the request omits, because their authors send them directly.
    pub(crate) dependencies: Vec<Dependency>,
    /// The members whose operations the sender asks the receiver to pass on.
    pub(crate) wanted_members: BTreeSet<NodeId>,
    /// Whether the request comes through a relay, so that the sender's operations do not.
    pub(crate) is_relayed: bool,
}

/// The fields that protocol version 14 added to a sync request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct StagingExt {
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

/// The response to a sync request. Before protocol version 14, it consists only of the digest.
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

impl From<SyncDigest> for SyncResponse {
    fn from(digest: SyncDigest) -> Self {
        Self { digest, staged: VersionVector::new(), is_full: false }
    }
}

/// A sync request with its extensions. A peer that supports one supports all earlier ones.
#[derive(Debug)]
pub(crate) struct SyncMessage {
    pub(crate) request: SyncRequest,
    pub(crate) ext: Option<SyncRequestExt>,
    pub(crate) send_once: Option<SendOnceExt>,
    pub(crate) staging: Option<StagingExt>,
}

impl SyncMessage {
    pub(crate) fn encode(&self) -> Message {
        let request = &self.request;
        let (header, body) = match (&self.ext, &self.send_once, &self.staging) {
            (None, ..) => (0, codec::encode(request)),
            (Some(ext), None, _) => {
                (pack_versions(RELAY_PROTOCOL - 1, 0), codec::encode(&(request, ext)))
            }
            (Some(ext), Some(send_once), None) => {
                (pack_versions(RELAY_PROTOCOL, 0), codec::encode(&(request, ext, send_once)))
            }
            (Some(ext), Some(send_once), Some(staging)) => (
                pack_versions(STAGING_PROTOCOL, 0),
                codec::encode(&(request, ext, send_once, staging)),
            ),
        };
        Message { kind: Kind::Sync, request: header, body: body.into() }
    }

    /// Decodes a request and the extensions that its header word announces.
    pub(crate) fn decode(header: u128, body: &Bytes) -> Result<Self, Error> {
        let version = Versions::from_header(header).requester;
        Ok(if header == 0 {
            Self { request: decode_request(body)?, ext: None, send_once: None, staging: None }
        } else if version < RELAY_PROTOCOL {
            let (request, ext) = decode_request(body)?;
            Self { request, ext: Some(ext), send_once: None, staging: None }
        } else if version < STAGING_PROTOCOL {
            let (request, ext, send_once) = decode_request(body)?;
            Self { request, ext: Some(ext), send_once: Some(send_once), staging: None }
        } else {
            let (request, ext, send_once, staging) = decode_request(body)?;
            Self { request, ext: Some(ext), send_once: Some(send_once), staging: Some(staging) }
        })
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
    pub(crate) fn new(request: SyncRequest, mut responses: Vec<Option<LoggedResponse>>) -> Self {
        responses.resize(request.operations.len(), None);
        Self { digest: request.digest, operations: request.operations, responses }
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
