//! Relays requests between members whose direct link is down.
//!
//! Finality needs every member to hear from every other member. If a node cannot reach a peer, it
//! wraps its requests to that peer in a [`RelayRequest`], and sends them to a neighbour that can.
//! The neighbour passes each request on over its own route, and returns the peer's response.
//!
//! A relayed exchange is still end to end: the two members see each other's own requests and
//! responses. The handshake, draining and membership votes therefore work as over a direct link.
//!
//! Over a relay, a replication task sends only its digest and closed timestamp. Operations travel
//! from neighbour to neighbour in ordinary [batches](super::replica::batch), and so do snapshots.
//! A member passes an operation on once it is several heartbeats late.
//!
//! A node looks for a route after a request (`Config::append_timeout`) and a test of the link have
//! failed, and returns to the direct link once that works. After a TLS error on the direct link, it
//! uses no relay for that member until the link has worked again.
//!
//! # Invariants
//!
//! - A relayed request reaches the target only at the address that its sender knows, so a response
//!   still proves which process owns that address.
//! - A sync request is relayed only if its sender has responded at the member's own address. A
//!   clone thus cannot extend its reach through relays.
//! - A route is set up only to a build that supports relays. An older build could not send its own
//!   requests back, so its peer would never learn that it is draining.
//! - A request passes through each member at most once.
//! - A relay's own failure is a transport error, and is never mistaken for the target's response.
//! - Unlike requests on a replication connection, relayed requests can overtake each other.

mod service;
mod transport;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(super) use self::{service::RelayService, transport::RelayTransport};
use crate::{
    encoding::codec,
    status::eventual::ReplicaId,
    transport::{Kind, Message, Peer},
};

/// The header word that marks a [`Kind::Sync`] message as a [`RelayRequest`]: "relayed!" in ASCII.
/// `Kind` is a public, exhaustive enum, so it cannot get a new variant.
pub(super) const RELAY_HEADER: u128 = 0x7265_6c61_7965_6421 << 64;

/// The kinds of request that may be relayed. All of them are safe to deliver twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum RelayedKind {
    Handshake,
    Sync,
    Paxos,
    Status,
}

impl RelayedKind {
    fn of(kind: Kind) -> Option<Self> {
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
pub(super) struct RelayRequest {
    sender: ReplicaId,
    target_id: u64,
    target_addr: String,
    /// The members that have relayed the request so far.
    path: Vec<u64>,
    kind: RelayedKind,
    header: u128,
    body: Bytes,
}

/// The header word and the body of the target's response.
pub(super) type RelayResponse = (u128, Bytes);

impl RelayRequest {
    fn target(&self) -> Peer {
        Peer { addr: self.target_addr.clone(), node: Some(self.target_id), disk: None }
    }

    /// Returns the message for the next relay.
    fn to_message(&self) -> Message {
        Message { kind: Kind::Sync, request: RELAY_HEADER, body: codec::encode(self).into() }
    }

    /// Returns the message for the target.
    fn into_inner(self) -> Message {
        Message { kind: self.kind.kind(), request: self.header, body: self.body }
    }
}
