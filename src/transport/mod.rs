//! Request-reply messaging between nodes, and from clients to nodes.
//!
//! A [`Transport`] sends a [`Message`] to a [`Peer`] on a [`Lane`]. It returns the reply, or an
//! [`RpcError`] that indicates whether the message may have been delivered. [`tcp`] is the
//! production implementation, and the test kit's simulated networks implement the same trait. This
//! module is exempt from semantic versioning.
//!
//! A *cluster ID* is chosen at random during bootstrap, and distinguishes clusters of the same
//! name. The [disk ID](crate::storage::Identity::disk) keeps a node that has lost its data from
//! passing for the member that it was.
//!
//! An implementation must guarantee the following:
//!
//! - A message is delivered only to the intended node (matching cluster, node ID and disk ID), and
//!   only if that node [admits](Service::admit) the caller.
//! - Lanes are independent, so a snapshot cannot delay a heartbeat.
//! - Messages on [`Lane::Log`] and [`Lane::Snapshot`] are served one at a time, in the order sent.
//!   The next one may start early only if the service [ends its turn](Service::serve_in_turn).
//! - Messages may be lost or duplicated, with one exception: if a request on [`Lane::Client`]
//!   receives a reply, it was served only once. Callers rely on this to conclude that a rejected
//!   request was not executed.
//!
//! A transport does not retry requests or interpret message bodies.

pub(crate) mod audit;
pub(crate) mod encryption;
mod handshake_info;
mod header;
pub(crate) mod init;
pub(crate) mod loopback;
pub mod memory;
pub(crate) mod peer_versions;
pub(crate) mod protocol_version;
pub(crate) mod reply_budget;
mod rights;
pub(crate) mod rpc;
#[cfg(feature = "otel")]
pub(crate) mod spans;
pub(crate) mod swappable;
pub mod tcp;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod transfer;
pub(crate) mod versioned;
pub mod wire;
pub(crate) mod wrapper;

use std::{collections::BTreeSet, fmt, future::ready, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    error::{CodedError, ErrorCode, StartError},
    status::tls::TlsStatus,
    types::text::printable,
};

pub use crate::runtime::BoxFuture;

pub(crate) use self::handshake_info::cluster_ids_compatible;
pub use self::handshake_info::{Caller, HandshakeInfo};
pub(crate) use self::header::{FollowerFlags, RaftHeader};
pub use self::rights::{RequiredAccess, Rights};
pub use self::wire::Kind;

/// The cluster ID to pass to an RPC that may go to a node of any cluster.
pub const ANY_CLUSTER_ID: u64 = 0;

/// The maximum number of long polls that a caller waits for on one connection. Nodes of other builds
/// rely on it.
pub(crate) const LONG_POLLS_MAX: usize = 512;

/// Estimates how many hosts have the addresses `ips`. One host may have an address of each family.
pub(crate) fn host_count(ips: &[SocketAddr]) -> usize {
    let distinct: BTreeSet<_> = ips.iter().collect();
    let ipv6_count = distinct.iter().filter(|ip| ip.is_ipv6()).count();
    ipv6_count.max(distinct.len() - ipv6_count)
}

/// A traffic class. Each lane has its own connections, to avoid head-of-line blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Votes, heartbeats, leadership transfer: small and urgent.
    Control,
    /// Log entries.
    Log,
    /// Snapshot chunks.
    Snapshot,
    /// Client requests, including those forwarded by a node.
    Client,
}

/// The destination of a message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Where the node listens, `host:port`.
    pub addr: String,
    /// The expected node ID. Clients use `None` to accept any node at the address.
    pub node: Option<u64>,
    /// The expected disk ID, if known.
    pub disk: Option<u64>,
}

/// A request or a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The type of the body.
    pub kind: Kind,
    /// The request ID of a client's request, used for tracing and to recognize retries.
    ///
    /// Other messages use this field for handshake metadata, an error code, protocol versions or a
    /// cluster ID. A transport must therefore deliver it unchanged, in both requests and replies,
    /// and must not assume that it is unique.
    pub request: u128,
    /// The encoded content.
    pub body: Bytes,
}

/// The reason why a call received no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The message was not sent, for example because the connection was rejected or reached the
    /// wrong node. **Definitely not served.**
    #[error("failed to send a request to {to}: {reason}")]
    NotSent {
        /// The peer's address and ID.
        to: String,
        /// Why the message was not sent.
        reason: String,
    },
    /// The message may have been sent, but no reply came in time. **May have been served.**
    #[error("no reply from {to}: {reason}")]
    Lost {
        /// The peer's address and ID.
        to: String,
        /// Why no reply came, such as a timeout or a broken connection.
        reason: String,
    },
}

/// A [`CallError`] with a machine-readable error code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct RpcError {
    /// The error code.
    pub code: ErrorCode,
    /// Whether the message may have been delivered, with a human-readable reason.
    pub error: CallError,
}

impl RpcError {
    /// Creates an error for a message that was definitely not sent.
    pub fn not_sent(to: &Peer, CodedError { code, text, .. }: CodedError) -> Self {
        Self { code, error: CallError::NotSent { to: to.to_string(), reason: text } }
    }

    /// Creates an error for a message that may have been sent. It implies nothing about the peer's
    /// health.
    pub fn lost(to: &Peer, reason: impl Into<String>) -> Self {
        let error = CallError::Lost { to: to.to_string(), reason: reason.into() };
        Self { code: ErrorCode::Unknown, error }
    }

    /// Whether the message may have reached the peer.
    pub(crate) fn was_sent(&self) -> bool {
        matches!(self.error, CallError::Lost { .. })
    }

    /// Whether the request was not sent because the peer is busy with this caller's earlier ones.
    pub(crate) fn is_backlog(&self) -> bool {
        self.code == ErrorCode::BacklogFull && !self.was_sent()
    }

    /// Returns the error code and reason, without the peer's name.
    pub(crate) fn reason(self) -> CodedError {
        let (CallError::NotSent { reason, .. } | CallError::Lost { reason, .. }) = self.error;
        self.code.with_message(reason)
    }

    /// Returns the error code and the full message.
    pub(crate) fn to_coded_error(&self) -> CodedError {
        self.code.with_message(self.to_string())
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "node {node} at {}", printable(&self.addr)),
            None => f.write_str(&printable(&self.addr)),
        }
    }
}

/// A request's exclusive use of an ordered lane. Dropping it lets the next request start.
pub struct Turn {
    _guard: Box<dyn Send>,
}

impl Turn {
    /// Creates a turn that drops `guard`, such as a semaphore permit, when it ends.
    pub fn new(guard: impl Send + 'static) -> Self {
        Self { _guard: Box::new(guard) }
    }

    /// Makes the turn last until `reply` is ready.
    pub(crate) fn hold_during(
        self,
        reply: BoxFuture<'static, Message>,
    ) -> BoxFuture<'static, Message> {
        Box::pin(async move {
            let _turn = self;
            reply.await
        })
    }
}

impl fmt::Debug for Turn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Turn")
    }
}

/// Serves the requests that arrive at a node.
pub trait Service: Send + Sync + 'static {
    /// Serves one request. The caller waits no longer than `remaining`.
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message>;

    /// Serves a request on [`Lane::Log`] or [`Lane::Snapshot`]. The transport starts the caller's
    /// next request on that lane once `turn` is dropped.
    ///
    /// By default, the turn lasts until the reply is ready. A Raft follower ends it as soon as the
    /// entries are queued, so that consecutive requests share an fsync. A transport that calls only
    /// [`serve`](Self::serve) is correct too, but then each request waits for an fsync of its own.
    fn serve_in_turn(
        &self,
        request: Message,
        remaining: Duration,
        turn: Turn,
    ) -> BoxFuture<'static, Message> {
        turn.hold_during(self.serve(request, remaining))
    }

    /// Returns the handshake metadata that this node presents on inbound and outbound connections.
    fn handshake_info(&self) -> HandshakeInfo {
        // No cluster ID and no incarnation.
        HandshakeInfo::new(0, 0)
    }

    /// Decides whether to accept a caller. Called once per connection, before any request is
    /// served.
    ///
    /// The error's message is worded to follow the node's name, as in "node 3 ...".
    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        Box::pin(ready(self.handshake_info().check_same_cluster(caller.handshake_info)))
    }

    /// Returns the authorization that `request` requires.
    fn required_access(&self, request: &Message) -> RequiredAccess {
        RequiredAccess::of(request.kind)
    }

    /// Serves a request from a client that has only [`Rights::Read`].
    ///
    /// Override this if [`serve`](Self::serve) gives a read a side effect that such a client must
    /// not cause. Requests that are served in batches may bypass it.
    fn serve_read_only(
        &self,
        request: Message,
        remaining: Duration,
    ) -> BoxFuture<'static, Message> {
        self.serve(request, remaining)
    }

    /// If `request` is a long poll, returns a future that produces its reply without waiting for an
    /// event.
    ///
    /// To free capacity, a transport may drop the future from [`serve`](Self::serve) and await this
    /// one instead. This future must have no effect until it is polled.
    fn interrupt_long_poll(
        &self,
        _request: &Message,
        _remaining: Duration,
    ) -> Option<BoxFuture<'static, Message>> {
        None
    }

    /// Stamps a request with the authenticated client name, overwriting any name that the client
    /// supplied. The name is `None` if the client has no authenticated name.
    fn attach_identity(&self, request: Message, _client: Option<&str>) -> Message {
        request
    }

    /// Called after a caller was rejected because it expected this node to have a different disk
    /// ID.
    fn on_disk_id_mismatch(&self, _caller: Caller) {}

    /// Called after a caller was rejected because it expected the node `expected` at this address.
    /// A [replica](crate::Node::replica) uses this to detect a split brain.
    fn on_node_id_mismatch(&self, _caller: Caller, _expected: u64) {}

    /// Returns `true` if requests of this kind are cheaper to serve in batches.
    fn is_batchable(&self, _kind: Kind) -> bool {
        false
    }

    /// Serves a batch of requests of one kind that [is batchable](Self::is_batchable).
    ///
    /// Each request is handled as by [`serve`](Self::serve) and receives its reply as soon as
    /// possible. A batch has at most 4,096 requests and fits in one frame.
    fn serve_batch(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        let served =
            join_all(requests.into_iter().map(|Request { message, remaining, answer }| {
                let reply = self.serve(message, remaining);
                async move { answer(reply.await) }
            }));
        Box::pin(async move { drop(served.await) })
    }
}

/// An inbound request with its reply callback.
pub struct Request {
    /// The request.
    pub message: Message,
    /// The time left until the caller's deadline.
    pub remaining: Duration,
    /// Sends the reply. If the callback is dropped, no reply is sent.
    pub answer: Box<dyn FnOnce(Message) + Send>,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { message, remaining, .. } = self;
        f.debug_struct("Request").field("message", message).field("remaining", remaining).finish()
    }
}

/// The network interface of a node or client. See the module documentation for its contract.
pub trait Transport: Send + Sync + fmt::Debug + 'static {
    /// Sends a request, and waits for its reply for at most `timeout`.
    ///
    /// The request is not sent to a node whose [cluster ID](HandshakeInfo::cluster) differs from
    /// `cluster`, unless that is [`ANY_CLUSTER_ID`].
    fn call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>>;

    /// Opens the connection for `lane` in the background, or keeps it open, so that a later call
    /// does not wait for the handshakes. A node repeats this hint for as long as it applies.
    fn preconnect(&self, _to: &Peer, _lane: Lane) {}

    /// Returns the [cluster ID](HandshakeInfo::cluster) that the node presented on the current
    /// client connection, or 0 if there is no connection or ID.
    fn cluster_of(&self, _node: &Peer) -> u64 {
        0
    }

    /// Returns a counter that increases whenever bytes arrive from the node on [`Lane::Client`],
    /// even partway through a reply.
    ///
    /// Clients use it to distinguish a large reply from an unresponsive node. A transport that
    /// delivers replies whole and independently can always return 0.
    fn recv_progress(&self, _node: &Peer) -> u64 {
        0
    }

    /// Validates the address of a new member, and returns the form to store.
    ///
    /// The default accepts any address unchanged, so a test network can use its own format.
    ///
    /// # Errors
    /// What is wrong with the address, as a phrase such as "has no port".
    fn member_address(&self, addr: &str) -> Result<String, String> {
        Ok(addr.to_owned())
    }

    /// Returns the socket address that this node listens on, if it has one. A node uses it to warn
    /// that other machines cannot connect.
    fn bound_addr(&self) -> Option<SocketAddr> {
        None
    }

    /// Returns what `addr` resolves to on this machine. By default, host names do not resolve.
    fn look_up<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Option<SocketAddr>> {
        Box::pin(ready(addr.parse().ok()))
    }

    /// Returns everything that `addr` last resolved to, without a new lookup.
    fn known_ips(&self, _addr: &str) -> Vec<SocketAddr> {
        Vec::new()
    }

    /// Reports that the node behind `to` was of no use on [`Lane::Client`]. Returns `true` if later
    /// calls go to another host of that name. Pending calls are not affected.
    fn try_next_ip(&self, _to: &Peer) -> bool {
        false
    }

    /// Resolves `to` again, so that later calls on [`Lane::Client`] do not use a connection to an IP
    /// address that the name has lost. Returns whether the name resolves.
    fn follow_name<'a>(&'a self, _to: &'a Peer) -> BoxFuture<'a, bool> {
        Box::pin(ready(true))
    }

    /// Binds the listen address without serving requests yet.
    ///
    /// A node calls this before writing to disk, because an address conflict often means that it
    /// was started with the wrong ID.
    ///
    /// # Errors
    /// See [`listen`](Self::listen), which binds the address if this method was not called.
    fn bind(&self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(ready(Ok(())))
    }

    /// Starts serving requests. A node calls this once, before its first `call`. Clients do not
    /// call it.
    ///
    /// # Errors
    /// [`StartError::Bind`] if the node cannot listen on the address.
    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>>;

    /// Returns when the certificate of this node expires, as the time since the Unix epoch.
    fn certificate_expiry(&self) -> Option<Duration> {
        None
    }

    /// Returns the active TLS settings, or `None` if they are unknown.
    fn tls_status(&self) -> Option<TlsStatus> {
        None
    }

    /// Returns transport-wide warnings, such as an unusable certificate, as one sentence each.
    fn warnings(&self) -> Vec<CodedError> {
        Vec::new()
    }

    /// Stops serving and closes all connections. In-flight calls fail immediately.
    fn close(&self);

    /// Waits until the listen address is released after [`close`](Self::close). A transport without
    /// sockets can return immediately.
    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
