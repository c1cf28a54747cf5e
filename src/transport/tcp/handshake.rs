//! The connection handshake, which checks that the caller has reached the intended node.
//!
//! The caller sends `Hello` with the expected cluster name, node ID and disk ID. The server replies
//! with `Welcome`, or with `Refused`, which carries an [`ErrorCode`] number in `request` and a
//! message in its body. Both sides check the IDs and the other's [`HandshakeInfo`] before any
//! request is sent, within time and size limits.
//!
//! An address is not enough, because addresses are reused and disks are replaced. A node with a new
//! disk ID may have forgotten its votes and acknowledged entries.
//!
//! Authentication happens earlier, in TLS. This module checks each claimed node ID against the
//! [`PeerIdentity`], so another process on a node's host cannot impersonate it. Over plaintext, a
//! peer can claim any ID.

use std::{io::IoSlice, sync::Arc, time::Duration};

use bytes::Bytes;
use serde::Serialize;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedSemaphorePermit, Semaphore},
};

use super::stream::{self, FrameReader, StreamError};
use crate::{
    encoding::codec,
    error::{CodedError, ErrorCode},
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{
        Caller, HandshakeInfo, Kind, Lane, Message, Peer, Service,
        encryption::{MemberScope, PeerIdentity, member_name},
        wire::{self, Frame, Hello, Welcome},
    },
    types::text::printable,
};

/// How long a node waits for the `Hello` of a caller that has connected.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a caller waits for the response. It is shorter so that the caller retries promptly.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(2);

/// The wildcard that an admin client sends if it does not know the cluster name.
pub(crate) const ANY_CLUSTER: &str = "\0";

/// A node's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EndpointId {
    pub(super) cluster_name: String,
    pub(super) node_id: u64,
    pub(super) disk_id: u64,
}

/// What a node has said about itself in its `Welcome`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Responder {
    /// 0 if the node has no cluster ID.
    pub(super) cluster_id: u64,
    pub(super) disk_id: u64,
}

/// The reason that an inbound connection was rejected.
#[derive(Debug)]
pub(super) enum HandshakeError {
    /// The peer did not follow the protocol.
    Protocol(StreamError),
    /// Authentication failed.
    Unauthenticated(String),
    /// The peer was sent a rejection, for example because it expected another node.
    Refused(CodedError),
    /// The connection limit for members or clients was reached.
    Full { is_member: bool },
    /// Newer connections evicted this one before it completed the handshake.
    Evicted,
    /// The handshake rate or concurrency limit was reached.
    RateLimited,
    /// Authentication timed out.
    TimedOut,
}

/// The result of a successful inbound handshake.
#[derive(Debug)]
pub(super) struct AcceptedHello {
    /// The calling node; `None` for a client.
    pub(super) from: Option<u64>,
    pub(super) lane: Lane,
    /// Counts toward the connection limit until dropped.
    pub(super) permit: OwnedSemaphorePermit,
}

/// Connection permits. Members have a separate pool, so that clients cannot block an election.
#[derive(Debug)]
pub(super) struct ConnectionPermits {
    pub(super) clients: Arc<Semaphore>,
    pub(super) members: Arc<Semaphore>,
}

/// Runs the caller's side of the handshake.
///
/// `to` is the intended peer, and `peer_identity` is what TLS has verified about the actual one.
/// `explain` turns a stream error into its likely cause, such as a TLS misconfiguration.
pub(super) async fn initiate<R, W>(
    reader: &mut FrameReader<R>,
    writer: &mut W,
    hello: &Hello,
    local_info: HandshakeInfo,
    to: &Peer,
    peer_identity: &PeerIdentity,
    explain: &(dyn Fn(&StreamError) -> CodedError + Sync),
) -> Result<Responder, CodedError>
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let exchange = async {
        send(writer, Kind::Hello, encode_body(hello), local_info.to_header()).await?;
        reader.next().await
    };
    let response = match TokioRuntime::timeout(WELCOME_TIMEOUT, exchange).await {
        Ok(Ok(frame)) => frame.message,
        Ok(Err(error)) => return Err(explain(&error).with_prefix("the handshake failed: ")),
        Err(_) => {
            let text = format!("no response to the handshake within {WELCOME_TIMEOUT:?}");
            return Err(ErrorCode::Unknown.with_message(text));
        }
    };

    if response.kind == Kind::Refused {
        return Err(decode_rejection(&response).with_prefix("refused: "));
    }
    if response.kind != Kind::Welcome {
        return Err(ErrorCode::Refused.with_message(format!(
            "the handshake failed with an unexpected response of type `{:?}`",
            response.kind
        )));
    }

    let welcome = codec::decode_tagged::<Welcome>(&response.body);
    let welcome = welcome.map_err(|e| {
        ErrorCode::Refused.with_message(format!("failed to decode the handshake response: {e}"))
    })?;
    let identity = EndpointId {
        cluster_name: hello.cluster_name.clone(),
        node_id: welcome.node_id,
        disk_id: welcome.disk_id,
    };
    if let Some(reason) = identity_mismatch(&identity, hello) {
        return Err(reason.with_prefix(format!("{to} answered, but ")));
    }

    let cluster_name =
        Some(&*hello.cluster_name).filter(|cluster_name| *cluster_name != ANY_CLUSTER);
    if !peer_identity.may_act_as(cluster_name, welcome.node_id) {
        let name = member_name(cluster_name.unwrap_or("CLUSTER"), welcome.node_id);
        return Err(ErrorCode::CertificateName.with_message(format!(
            "{to} answered as node {}, but its certificate lacks the name {name}",
            welcome.node_id
        )));
    }

    let peer_info = response.handshake_info();
    peer_info
        .check_version()
        .and(peer_info.check_same_cluster(local_info))
        .map_err(|reason| reason.with_prefix(format!("node {} ", welcome.node_id)))?;
    Ok(Responder { cluster_id: peer_info.cluster, disk_id: welcome.disk_id })
}

fn decode_rejection(rejection: &Message) -> CodedError {
    rejection.rejection_code().with_message(printable(&String::from_utf8_lossy(&rejection.body)))
}

/// Runs the server's side of the handshake, and acquires a connection permit.
pub(super) async fn accept<R, W>(
    reader: &mut FrameReader<R>,
    writer: &mut W,
    identity: &EndpointId,
    service: &dyn Service,
    peer_identity: &PeerIdentity,
    permits: &ConnectionPermits,
) -> Result<AcceptedHello, HandshakeError>
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let first = TokioRuntime::timeout(HELLO_TIMEOUT, reader.next()).await;
    let frame = match first {
        Ok(Ok(frame)) => frame,
        Ok(Err(error)) => {
            let reason = error.diagnose(None);
            if reason.code == ErrorCode::OneSidedTls {
                // A plaintext reply shows the caller that this node has no TLS. Just closing the
                // connection would not.
                send_rejection(writer, &reason).await;
                return Err(HandshakeError::Refused(reason));
            }
            return Err(HandshakeError::Protocol(error));
        }
        Err(_) => {
            return Err(HandshakeError::Protocol(StreamError::Other(
                "timed out waiting for the handshake",
            )));
        }
    };
    if frame.message.kind != Kind::Hello {
        return Err(HandshakeError::Protocol(StreamError::Other(
            "the first frame is not a handshake",
        )));
    }

    match admit_hello(&frame.message, identity, service, peer_identity).await {
        Ok((from, lane)) => {
            let permits = if from.is_some() { &permits.members } else { &permits.clients };
            let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
                send_rejection(
                    writer,
                    &ErrorCode::Full.with_message(format!(
                        "node {} has too many connections",
                        identity.node_id
                    )),
                )
                .await;
                return Err(HandshakeError::Full { is_member: from.is_some() });
            };
            let welcome =
                encode_body(&Welcome { node_id: identity.node_id, disk_id: identity.disk_id });
            let local_info = service.handshake_info();
            let sent = send(writer, Kind::Welcome, welcome, local_info.to_header()).await;
            sent.map(|()| AcceptedHello { from, lane, permit }).map_err(HandshakeError::Protocol)
        }
        Err(rejection) => {
            send_rejection(writer, &rejection).await;
            Err(HandshakeError::Refused(rejection))
        }
    }
}

/// Validates and authorizes a `Hello`. Returns the caller's node ID (`None` for a client) and lane.
async fn admit_hello(
    hello: &Message,
    identity: &EndpointId,
    service: &dyn Service,
    peer_identity: &PeerIdentity,
) -> Result<(Option<u64>, Lane), CodedError> {
    let handshake_info = hello.handshake_info();
    let hello = codec::decode_tagged::<Hello>(&hello.body);
    let hello = hello.map_err(|e| {
        ErrorCode::Refused.with_message(format!("failed to decode the handshake: {e}"))
    })?;
    let caller = Caller {
        node: hello.from,
        handshake_info,
        knows_disk: hello.from.is_some() && hello.disk_id.is_some(),
    };

    if let Some(reason) = identity_mismatch(identity, &hello) {
        let is_authenticated = hello
            .from
            .is_some_and(|node| peer_identity.may_act_as(Some(&identity.cluster_name), node));
        if is_authenticated && caller.knows_disk {
            // Report the mismatch to the node, which uses it to detect split brain.
            match (reason.code, hello.node_id) {
                (ErrorCode::OtherDisk, Some(_)) => service.on_disk_id_mismatch(caller),
                (ErrorCode::OtherNode, Some(node)) => service.on_node_id_mismatch(caller, node),
                _ => {}
            }
        }
        return Err(reason);
    }

    let caller_name = hello.from.map_or("the client ".into(), |node| format!("node {node} "));
    handshake_info.check_version().map_err(|reason| reason.with_prefix(caller_name))?;

    let lane = Lane::from_byte(hello.lane);
    let lane = lane.ok_or_else(|| {
        ErrorCode::Refused.with_message(format!(
            "the handshake requested connection lane {}, which does not exist",
            hello.lane
        ))
    })?;

    authorize(hello.from, lane, identity, peer_identity)?;

    let admitted = service.admit(caller).await;
    admitted.map_err(|reason| reason.with_prefix(format!("node {} ", identity.node_id)))?;
    Ok((hello.from, lane))
}

/// Authorizes the caller as the node that it claims to be, or as a client if `from` is `None`.
fn authorize(
    from: Option<u64>,
    lane: Lane,
    identity: &EndpointId,
    peer_identity: &PeerIdentity,
) -> Result<(), CodedError> {
    if let Some(name) = &peer_identity.denied_name {
        let role = if from.is_some() { "member" } else { "client" };
        return Err(ErrorCode::ShutOut.with_message(format!(
            "a name in the certificate is on the deny list, so the {role} {name} \
             is denied access; see `Tls::refuse` and `Tls::only_granted`"
        )));
    }

    match from {
        Some(node) if !peer_identity.may_act_as(Some(&identity.cluster_name), node) => {
            return Err(ErrorCode::CertificateName.with_message(format!(
                "node {node} failed to prove its identity. Either node {node} is configured with \
                 a client credential, or its certificate lacks the name {}",
                member_name(&identity.cluster_name, node)
            )));
        }
        // A client whose certificate has no DNS name.
        None if matches!(&peer_identity.member_scope, MemberScope::Named(names) if names.is_empty()) =>
        {
            return Err(ErrorCode::CertificateName.with_message(
                "the caller's certificate has no DNS name, so the connecting client cannot be \
                 identified",
            ));
        }
        None if peer_identity.rights.is_none() => {
            let name = peer_identity.name.as_deref().unwrap_or("without a name");
            return Err(ErrorCode::ShutOut.with_message(format!(
                "the first DNS name in the certificate has not been granted access, so the client \
                 {name} is denied access; see `Tls::refuse` and `Tls::only_granted`"
            )));
        }
        None if lane != Lane::Client && !matches!(peer_identity.member_scope, MemberScope::All) => {
            return Err(
                ErrorCode::Refused.with_message("clients may only connect on the client lane")
            );
        }
        _ => {}
    }
    Ok(())
}

/// Sends a rejection on a best-effort basis.
async fn send_rejection<W: AsyncWrite + Unpin + Send>(writer: &mut W, reason: &CodedError) {
    let body = Bytes::copy_from_slice(reason.text.as_bytes());
    if let Err(ended) = send(writer, Kind::Refused, body, reason.code.number()).await {
        tracing::debug!(%ended, "failed to send the handshake rejection");
    }
}

/// Returns an error if `hello` is addressed to a node other than `actual`.
fn identity_mismatch(actual: &EndpointId, hello: &Hello) -> Option<CodedError> {
    let EndpointId { cluster_name, node_id, disk_id } = actual;
    let accepts_any_cluster = hello.cluster_name == ANY_CLUSTER && hello.from.is_none();
    if *cluster_name != hello.cluster_name && !accepts_any_cluster {
        let text = format!(
            "the address belongs to cluster {cluster_name:?}, not {:?}",
            hello.cluster_name
        );
        return Some(ErrorCode::OtherClusterName.with_message(text));
    }
    if let Some(expected) = hello.node_id
        && expected != *node_id
    {
        return Some(
            ErrorCode::OtherNode.with_message(format!(
                "the address belongs to node {node_id}, not node {expected}"
            )),
        );
    }
    if let Some(expected) = hello.disk_id
        && expected != *disk_id
    {
        return Some(ErrorCode::OtherDisk.with_message(format!(
            "node {node_id} has a different disk from the one recorded in the cluster membership \
             (disk ID {disk_id:016x} instead of {expected:016x}). Its address may have been \
             reused, or its volume may not be mounted. If its data was lost, replace it under a \
             new ID"
        )));
    }
    None
}

/// Encodes a handshake body, preceded by a format tag.
fn encode_body<T: Serialize>(value: &T) -> Bytes {
    codec::encode_tagged(value).into()
}

/// Writes one handshake frame. It has no call ID or deadline, so both are zero.
async fn send<W>(writer: &mut W, kind: Kind, body: Bytes, header: u128) -> Result<(), StreamError>
where
    W: AsyncWrite + Unpin + Send,
{
    let message = Message { request: header, ..wire::message_without_request_id(kind, body) };
    let frame = Frame { call_id: 0, remaining: Duration::ZERO, message };
    let mut batch = Vec::new();
    wire::write_frame(&frame, &mut batch);
    stream::write_all(writer, &mut [IoSlice::new(&batch)]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_has_the_code_of_its_header() {
        let code = |request| {
            let body = Bytes::from_static(b"node 2 has too many connections");
            decode_rejection(&Message { kind: Kind::Refused, request, body }).code
        };
        assert_eq!(code(0), ErrorCode::Refused);
        assert_eq!(code(ErrorCode::Removed.number()), ErrorCode::Removed);
        assert_eq!(code(9_999), ErrorCode::Refused);
    }
}
