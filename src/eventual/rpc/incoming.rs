//! Decodes incoming messages into typed requests, and defines who may send each one.
//!
//! A message's [`Kind`] does not always identify the request, because eventual mode reuses the
//! kinds of strong mode: receipt requests travel as `Admin`, and Paxos requests as `Vote`. Relay
//! requests travel as `Sync`. [`EventualRequest::decode`] undoes that. Authorization, client
//! identification and dispatch all use it, so they cannot disagree about a message.

use bytes::Bytes;

use crate::{
    command::proposal::Proposal,
    config::mode::Mode,
    encoding::codec,
    error::Error,
    eventual::{
        membership::messages::HandshakeRequest,
        propose::Token,
        requests::receipt::{ReceiptRequest, WriteWithReceipt},
        types::paxos::PaxosRequest,
        wire::relay::{RELAY_HEADER, RelayRequest},
    },
    transport::{
        Kind, Message, RequiredAccess,
        rpc::{self, AdminRequest, Rpc, SnapshotChunk, StatusRequest, decode_request},
    },
};

/// A request to a node in eventual mode. Large, infrequent requests are boxed.
pub(crate) enum EventualRequest<'a> {
    Propose {
        token: Token,
        proposal: Proposal,
    },
    /// A read that must observe everything in `token`.
    ReadCausal {
        token: Token,
        query: Bytes,
    },
    /// A read of the current state, including writes that may still be reordered.
    ReadLocal {
        query: &'a Bytes,
    },
    /// A read of the final state, which is never rolled back.
    ReadFinal {
        query: &'a Bytes,
    },
    Receipt(ReceiptRequest),
    Status(StatusRequest),
    Admin(AdminRequest),
    /// Replication from a peer. The handler decodes the body, whose layout depends on the header
    /// word.
    Sync {
        body: &'a Bytes,
    },
    Relay(Box<RelayRequest>),
    SnapshotChunk(Box<SnapshotChunk>),
    Handshake(Box<HandshakeRequest>),
    Paxos(Box<PaxosRequest>),
}

impl<'a> EventualRequest<'a> {
    /// Fails if the message is malformed, is not a request, or is meant for strong mode.
    pub(crate) fn decode(message: &'a Message) -> Result<Self, Error> {
        let Message { kind, body, .. } = message;
        let wrong_mode = || rpc::mode_mismatch(Mode::Eventual, *kind);
        Ok(match kind {
            Kind::ProposeAfter => {
                let (token, proposal) = decode_request(body)?;
                Self::Propose { token, proposal }
            }
            Kind::ReadAfter => {
                let (token, query) = decode_request(body)?;
                Self::ReadCausal { token, query }
            }
            Kind::ReadLocal => Self::ReadLocal { query: body },
            Kind::ReadStable => Self::ReadFinal { query: body },
            Kind::Sync if message.request == RELAY_HEADER => {
                Self::Relay(Box::new(decode_request(body)?))
            }
            Kind::Sync => Self::Sync { body },
            Kind::Snapshot => Self::SnapshotChunk(Box::new(decode_request(body)?)),
            Kind::Status => Self::Status(rpc::decode_status_request(body)?),
            Kind::Admin => Self::decode_admin(body).ok_or_else(wrong_mode)?,
            // Strong mode sends these two kinds with different bodies.
            Kind::Probe => Self::Handshake(codec::decode(body).map_err(|_malformed| wrong_mode())?),
            Kind::Vote => Self::Paxos(codec::decode(body).map_err(|_malformed| wrong_mode())?),
            _ => return Err(wrong_mode()),
        })
    }

    /// Decodes a [`ReceiptRequest`] or an [`AdminRequest`]. No body is valid as both.
    fn decode_admin(body: &[u8]) -> Option<Self> {
        let receipt = codec::decode(body).map(Self::Receipt);
        receipt.or_else(|_| codec::decode(body).map(Self::Admin)).ok()
    }
}

/// Returns the access that `message` requires. Only the kinds that have a table of RPCs are decoded.
pub(crate) fn required_access(message: &Message) -> RequiredAccess {
    if !matches!(message.kind, Kind::Status | Kind::Admin) {
        return RequiredAccess::of(message.kind);
    }
    match EventualRequest::decode(message) {
        Ok(EventualRequest::Receipt(request)) => request.required_access(),
        Ok(EventualRequest::Status(request)) => request.required_access(),
        Ok(EventualRequest::Admin(request)) => request.required_access(),
        _ => RequiredAccess::of(message.kind),
    }
}

/// Stamps the proposal in `message` with the client's authenticated name, replacing any name that
/// the client supplied. A malformed message is left unchanged, and is rejected on dispatch.
pub(crate) fn attach_identity(message: Message, client: Option<&str>) -> Message {
    if !message.kind.may_carry_command() {
        return message;
    }
    let body = match EventualRequest::decode(&message) {
        Ok(EventualRequest::Propose { token, proposal }) if proposal.client() != client => {
            codec::encode(&(token, proposal.with_client(client))).into()
        }
        Ok(EventualRequest::Receipt(ReceiptRequest::WriteWithReceipt { token, proposal })) => {
            WriteWithReceipt { token, proposal: proposal.with_client(client) }.body()
        }
        _ => return message,
    };
    Message { body, ..message }
}

#[cfg(test)]
mod tests;
