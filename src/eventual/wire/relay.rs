//! The request that a [relay](crate::eventual::relay) passes on, and its response.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    encoding::codec,
    status::eventual::ReplicaId,
    transport::{Kind, Message, Peer},
    types::ids::NodeId,
};

/// The header word that marks a [`Kind::Sync`] message as a [`RelayRequest`]: "relayed!" in ASCII.
/// `Kind` is a public, exhaustive enum, so it cannot get a new variant.
pub(crate) const RELAY_HEADER: u128 = 0x7265_6c61_7965_6421 << 64;

/// The kinds of request that may be relayed. All of them are safe to deliver twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RelayedKind {
    Handshake,
    Sync,
    Paxos,
    Status,
}

impl RelayedKind {
    pub(crate) fn of(kind: Kind) -> Option<Self> {
        [Self::Handshake, Self::Sync, Self::Paxos, Self::Status]
            .into_iter()
            .find(|relayed| relayed.kind() == kind)
    }

    fn kind(self) -> Kind {
        match self {
            Self::Handshake => Kind::Probe,
            Self::Sync => Kind::Sync,
            Self::Paxos => Kind::Vote,
            Self::Status => Kind::Status,
        }
    }
}

/// Asks a member to pass a request on to another member, the *target*.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RelayRequest {
    pub(crate) sender: ReplicaId,
    pub(crate) target_id: NodeId,
    pub(crate) target_addr: String,
    /// The members that have relayed the request so far.
    pub(crate) path: Vec<NodeId>,
    pub(crate) kind: RelayedKind,
    pub(crate) header: u128,
    pub(crate) body: Bytes,
}

/// The header word and the body of the target's response.
pub(crate) type RelayResponse = (u128, Bytes);

impl RelayRequest {
    pub(crate) fn target(&self) -> Peer {
        Peer { addr: self.target_addr.clone(), node: Some(self.target_id), disk: None }
    }

    /// Returns the message for the next relay.
    pub(crate) fn to_message(&self) -> Message {
        Message { kind: Kind::Sync, request: RELAY_HEADER, body: codec::encode(self).into() }
    }

    /// Returns the message for the target.
    pub(crate) fn into_inner(self) -> Message {
        Message { kind: self.kind.kind(), request: self.header, body: self.body }
    }
}
