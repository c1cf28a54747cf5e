//! Opens a link's connection: chooses one of the name's IP addresses, and checks who answers there.
//!
//! A *remembered* IP is one that the name had when it last resolved. It keeps a cluster running
//! while the name servers are down. But a name also vanishes with its pod, whose IP may then go to
//! a node of an unrelated cluster.
//!
//! # Invariants
//!
//! - A remembered IP serves only to reach the same member or the same cluster. Any other answer is
//!   reported as `NameNotFound`, so that it is no evidence of a lost disk or a second cluster.
//! - The node at a remembered IP is sent a disk ID only after it has presented that ID itself. An
//!   unrelated node would conclude that it has lost its data.
//! - Requests to a member always follow a handshake with its disk ID, because only that makes the
//!   member reject clones and removed nodes.

use std::{io, net::SocketAddr, time::Duration};

use tokio::net::TcpStream;

use super::{
    dns::Resolved,
    handshake::{self, Responder},
    happy_eyeballs::connect_any,
    link_target::LinkTarget,
    socket,
    stream::{FrameReader, StreamError},
};
use crate::{
    error::{CodedError, ErrorCode},
    runtime::{AsyncRuntime, TokioRuntime, platform},
    transport::{
        Lane, Peer,
        encryption::{CredentialsRevoked, PeerStream, ReadHalf, StreamHalves, WriteHalf},
        host_count,
        wire::{FRAME_BYTES_MAX, HELLO_BYTES_MAX, Hello},
    },
};

/// The timeout for the TCP connection, and again for the TLS handshake. It allows for a round trip
/// around the world and one lost SYN.
const CONNECT_TIMEOUT: Duration =
    Duration::from_millis(1_500).saturating_add(platform::REFUSAL_DELAY);

/// A connection that has completed its handshake.
pub(super) struct Connection {
    pub(super) reader: FrameReader<ReadHalf>,
    pub(super) writer: WriteHalf,
    pub(super) revoked: CredentialsRevoked,
    pub(super) addr: SocketAddr,
    pub(super) responder: Responder,
}

/// Resolves the target's name, connects and performs the handshake.
pub(super) async fn dial(target: &LinkTarget) -> Result<Connection, CodedError> {
    let resolved = target.resolver.resolve(&target.dial_addr).await;
    let Resolved { addrs, failure } =
        resolved.map_err(|text| ErrorCode::NameNotFound.with_message(text))?;

    if let Some(failure) = failure {
        let found = search(target, &addrs, |responder| is_expected(target, responder)).await;
        let found = found.map_err(|error| blame_lookup(&failure, &error))?;
        return reopen_for_link(target, found).await;
    }

    let connection = if host_count(&addrs) > 1 {
        reopen_for_link(target, search(target, &addrs, |_| true).await?).await?
    } else {
        let connected = connect_any(&addrs, connect_addr).await;
        let socket = connected.map_err(|error| with_ipv6_hint(error, &addrs))?;
        open(target, socket, &target.to, target.lane).await?
    };
    target.resolver.record_responder(&target.dial_addr, connection.responder);
    Ok(connection)
}

/// Returns the first connection to one of `addrs` whose responder `is_wanted`. Whole handshakes
/// compete, because the kernel accepts connections for a frozen process. They name no disk ID.
async fn search(
    target: &LinkTarget,
    addrs: &[SocketAddr],
    is_wanted: impl Fn(Responder) -> bool + Copy + Send + Sync,
) -> Result<Connection, CodedError> {
    let to = &Peer { disk: None, ..target.to.clone() };
    let attempt = move |addr| async move {
        let socket = connect_addr(addr).await?;
        let connection = open(target, socket, to, search_lane(target.lane)).await?;
        if !is_wanted(connection.responder) {
            return Err(ErrorCode::OtherNode.with_message("an unknown node answered"));
        }
        Ok(connection)
    };
    connect_any(addrs, attempt).await
}

/// Returns the lane on which a link searches. On an ordered lane, a handshake that lost the race
/// could arrive last, and supersede the winner's connection.
fn search_lane(lane: Lane) -> Lane {
    if lane == Lane::Client { Lane::Client } else { Lane::Control }
}

/// Connects again to the node that a [`search`] has `found`, if the link needs another handshake.
async fn reopen_for_link(target: &LinkTarget, found: Connection) -> Result<Connection, CodedError> {
    if target.to.disk.is_none() && search_lane(target.lane) == target.lane {
        return Ok(found);
    }
    let addr = found.addr;
    drop(found);
    open(target, connect_addr(addr).await?, &target.to, target.lane).await
}

/// Whether the link may use the `responder` at a remembered IP.
fn is_expected(target: &LinkTarget, responder: Responder) -> bool {
    if let Some(disk_id) = target.to.disk {
        return responder.disk_id == disk_id;
    }
    let was_met = target.resolver.has_led_to(&target.dial_addr, responder);
    match target.own_cluster_id() {
        0 => was_met,
        // A node also calls peers outside its cluster, such as one that was force-recovered.
        own_id => responder.cluster_id == own_id || (was_met && target.from.is_some()),
    }
}

/// Replaces the `error` from a remembered IP with the `failure` of the lookup.
fn blame_lookup(failure: &str, error: &CodedError) -> CodedError {
    tracing::debug!(failure, %error, "failed to connect to the last known IP address");
    // A closed port still shows that the process has exited, which speeds up a failover.
    if error.code == ErrorCode::NotListening {
        return error.clone().with_prefix(format!("{failure}. At its last known IP address: "));
    }
    ErrorCode::NameNotFound
        .with_message(format!("{failure}. The node was not found at its last known IP address"))
}

/// Explains that a node may be running although its port seems closed.
fn with_ipv6_hint(mut error: CodedError, addrs: &[SocketAddr]) -> CodedError {
    if error.code == ErrorCode::NotListening && addrs.iter().all(SocketAddr::is_ipv6) {
        error.text += ". If the node is running, it must listen on [::], not 0.0.0.0, because the \
            address is IPv6 only";
    }
    error
}

/// Performs the handshakes on a new TCP connection, asking for the node `to` and for `lane`.
async fn open(
    target: &LinkTarget,
    (stream, addr): (TcpStream, SocketAddr),
    to: &Peer,
    lane: Lane,
) -> Result<Connection, CodedError> {
    let PeerStream { halves: StreamHalves { read, write: mut writer }, identity, revoked } =
        secure(target, stream, addr).await?;
    let mut reader = FrameReader::new(read, HELLO_BYTES_MAX);

    let hello = Hello {
        cluster_name: target.cluster_name.as_ref().to_owned(),
        from: target.from,
        node_id: to.node,
        disk_id: to.disk,
        lane: lane.to_byte(),
    };
    let explain = |error: &StreamError| error.diagnose(target.encryption.as_deref());
    let local_info = target.handshake_info().for_peer(to);
    let responder =
        handshake::initiate(&mut reader, &mut writer, &hello, local_info, to, &identity, &explain)
            .await?;

    reader.frame_bytes_max = FRAME_BYTES_MAX;
    Ok(Connection { reader, writer, revoked, addr, responder })
}

/// Runs the TLS handshake if TLS is configured. During a migration to TLS, falls back to plaintext.
async fn secure(
    target: &LinkTarget,
    stream: TcpStream,
    addr: SocketAddr,
) -> Result<PeerStream, CodedError> {
    let Some(encryption) = &target.encryption else { return Ok(PeerStream::plaintext(stream)) };
    let connect = encryption.connect(stream, &target.to.addr);
    let connected =
        match TokioRuntime::timeout(CONNECT_TIMEOUT, connect).await {
            Ok(connected) => connected,
            Err(_) => Err(ErrorCode::Unknown
                .with_message(format!("no TLS handshake within {CONNECT_TIMEOUT:?}"))),
        };
    match connected {
        Err(error) if encryption.allows_plaintext() && peer_may_lack_tls(error.code) => {
            Ok(PeerStream::plaintext(connect_addr(addr).await?.0))
        }
        connected => connected,
    }
}

/// Whether this handshake error could mean that the peer has no TLS. Falling back to plaintext
/// after other errors would hide a wrong secret or certificate.
fn peer_may_lack_tls(code: ErrorCode) -> bool {
    code == ErrorCode::OneSidedTls || !code.is_tls_error()
}

async fn connect_addr(addr: SocketAddr) -> Result<(TcpStream, SocketAddr), CodedError> {
    let connect_error = |error: io::Error| {
        let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
        let code = if is_refused { ErrorCode::NotListening } else { ErrorCode::Unknown };
        code.with_message(error.to_string())
    };
    let connect = TokioRuntime::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr));
    let Ok(connected) = connect.await else {
        return Err(ErrorCode::Unknown
            .with_message(format!("the connection attempt timed out after {CONNECT_TIMEOUT:?}")));
    };
    let stream = connected.map_err(connect_error)?;
    socket::configure(&stream).map_err(connect_error)?;
    Ok((stream, addr))
}
