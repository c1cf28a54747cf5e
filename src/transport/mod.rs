//! The network: requests and replies between nodes, and from clients to nodes.
//!
//! Owns [`Transport`], which sends whole messages with a deadline, and the types of what it sends. [`tcp`] is the
//! real implementation. A simulated network implements the same trait.
//!
//! In: a [`Message`] for a [`Peer`] on a [`Lane`]. Out: the reply, or a [`CallError`] that says whether the message
//! may have arrived. [`Unanswered`] adds the [`Fact`] by which the caller decides.
//!
//! Invariants
//! - A message reaches only the node that it is for (cluster, node id, disk id), and only if the two ends
//!   [fit](Service::admit).
//! - Messages of one lane do not wait for those of another. So a snapshot cannot delay a heartbeat.
//! - Messages on [`Lane::Log`] and [`Lane::Snapshot`] are served one at a time, in the order in which they were sent.
//! - A message may be lost or served twice, and the layers above allow for that. There is one exception: if the reply
//!   to a request on [`Lane::Client`] arrives, that request was served only once. So a refusal is final.
//!
//! Does not: retry, or interpret bodies.

pub(crate) mod audit;
pub(crate) mod encryption;
pub mod memory;
mod passport;
mod rights;
pub(crate) mod rpc;
pub mod tcp;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod versioned;
pub mod wire;

use std::{fmt, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;

use crate::base::{
    error::StartError,
    fact::{Explained, Fact, words},
};

pub use crate::base::BoxFuture;

pub(crate) use self::passport::may_be_one;
pub use self::passport::{Caller, Passport};
pub use self::rights::{Needs, Rights};
pub use self::wire::Kind;

/// Kinds of traffic. Each lane has its own connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Votes, heartbeats, leadership transfer: small and urgent.
    Control,
    /// Log entries.
    Log,
    /// Snapshot chunks.
    Snapshot,
    /// Requests of clients, including those that a node forwards.
    Client,
}

/// The node that a message is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Where the node listens, `host:port`.
    pub addr: String,
    /// The node's id. `None` accepts any node at this address, as a client does.
    pub node: Option<u64>,
    /// The node's disk id. `None` if it is not known yet.
    pub disk: Option<u64>,
}

/// A request or a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The type of the body.
    pub kind: Kind,
    /// The user's request that this belongs to, for traces. 0 for the protocol's own messages.
    pub request: u128,
    /// The encoded content.
    pub body: Bytes,
}

/// Why there is no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The message was not sent: no node listens, the connection was refused, or another node answered. **Definitely
    /// not served.**
    #[error("not sent to {to}: {reason}")]
    NotSent {
        /// The peer's address and id.
        to: String,
        /// Why the message was not sent.
        reason: String,
    },
    /// The message may have been sent, but no reply came in time. **May have been served.**
    #[error("no reply from {to}: {reason}")]
    Lost {
        /// The peer's address and id.
        to: String,
        /// Why no reply came, such as a timeout or a broken connection.
        reason: String,
    },
}

/// Why there is no reply, with what happened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct Unanswered {
    /// What happened.
    pub fact: Fact,
    /// Whether the message may have arrived, and the reason for people.
    pub error: CallError,
}

impl Unanswered {
    /// The message was not sent.
    pub fn not_sent(to: &Peer, Explained { fact, text }: Explained) -> Self {
        Self { fact, error: CallError::NotSent { to: to.to_string(), reason: text } }
    }

    /// The message may have been sent. That says nothing about the node.
    pub fn lost(to: &Peer, reason: impl Into<String>) -> Self {
        let error = CallError::Lost { to: to.to_string(), reason: reason.into() };
        Self { fact: Fact::Unknown, error }
    }

    pub(crate) fn was_sent(&self) -> bool {
        matches!(self.error, CallError::Lost { .. })
    }

    /// The fact and the reason, without the peer.
    pub(crate) fn reason(self) -> Explained {
        let (CallError::NotSent { reason, .. } | CallError::Lost { reason, .. }) = self.error;
        self.fact.because(reason)
    }

    /// The fact and the whole sentence.
    pub(crate) fn explained(&self) -> Explained {
        self.fact.because(self.to_string())
    }
}

impl From<CallError> for Unanswered {
    /// For a transport that names no fact. The sentences of this library's own transports are recognised.
    fn from(error: CallError) -> Self {
        let fact = match &error {
            CallError::NotSent { reason, .. } => words::of_call(reason),
            CallError::Lost { .. } => Fact::Unknown,
        };
        Self { fact, error }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "node {node} at {}", self.addr),
            None => f.write_str(&self.addr),
        }
    }
}

/// Serves the requests that arrive at a node.
pub trait Service: Send + Sync + 'static {
    /// Serves one request. The caller waits no longer than `remaining`.
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message>;

    /// What the node shows of itself at each connection, also when it calls.
    fn passport(&self) -> Passport {
        Passport::new(0, 0)
    }

    /// Whether the node accepts this caller. If not, the error is the reason, for people. It continues a sentence
    /// that begins with the node's name. This is asked at each connection, before any request is served.
    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(ready(self.passport().fits(caller.passport)))
    }

    /// As [`admit`](Self::admit), with the fact beside the reason. A transport that can pass the fact on asks this one.
    fn admit_explained(&self, caller: Caller) -> BoxFuture<'static, Result<(), Explained>> {
        let admitted = self.admit(caller);
        Box::pin(async { admitted.await.map_err(|text| words::of_refusal(&text).because(text)) })
    }

    /// What the caller of this request must have proven.
    fn needs(&self, request: &Message) -> Needs {
        Needs::of(request.kind)
    }

    /// Writes into a request which client sent it, in place of what the client says itself. `None` if it has proven no name.
    fn sign(&self, request: Message, _client: Option<&str>) -> Message {
        request
    }

    /// A caller takes this node for one of its cluster's members, but with another disk. It was refused.
    fn mistaken(&self, _caller: Caller) {}

    /// Whether it is cheaper for this service to serve requests of this kind together.
    fn shares(&self, _kind: Kind) -> bool {
        false
    }

    /// Serves requests that arrived together, of one kind that it [`shares`](Self::shares). It serves each as
    /// [`serve`](Self::serve) would, and answers each as soon as it can. There are at most 4,096, and they fit one
    /// frame.
    fn serve_together(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        let served = requests.into_iter().map(|request| {
            let (message, answer) = (request.message, request.answer);
            let served = self.serve(message, request.remaining);
            async move { answer(served.await) }
        });
        let served = join_all(served);
        Box::pin(async move { drop(served.await) })
    }
}

/// A request, and where its reply goes.
pub struct Request {
    /// The request.
    pub message: Message,
    /// The caller waits no longer than this.
    pub remaining: Duration,
    /// Takes the reply. If this is dropped, there is no reply.
    pub answer: Box<dyn FnOnce(Message) + Send>,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { message, remaining, .. } = self;
        f.debug_struct("Request").field("message", message).field("remaining", remaining).finish()
    }
}

/// The network.
pub trait Transport: Send + Sync + fmt::Debug + 'static {
    /// Sends a request, and waits for its reply for at most `timeout`.
    fn call<'a>(
        &'a self,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, CallError>>;

    /// Sends a request as [`call`](Self::call) does, but not to a node that shows another cluster's
    /// [number](Passport::cluster). 0 is any. A network that shows no passports sends it without that check.
    fn call_within<'a>(
        &'a self,
        _cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, CallError>> {
        self.call(to, lane, request, timeout)
    }

    /// As [`call_within`](Self::call_within), with the fact beside the error. Nodes and clients call this one if they decide
    /// anything by the failure. Implement it if your transport knows why a call fails, or wraps one that does.
    fn call_explained<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, Unanswered>> {
        let call = self.call_within(cluster, to, lane, request, timeout);
        Box::pin(async { Ok(call.await?) })
    }

    /// The [number](Passport::cluster) that a node has shown on the connection that clients' requests to it take now. 0 if
    /// there is no connection, or if it shows none.
    fn cluster_of(&self, _node: &Peer) -> u64 {
        0
    }

    /// A number that grows whenever bytes arrive from a node on [`Lane::Client`], also in the middle of a reply. It lets a client tell a
    /// node that sends a long reply from a silent one. A network that delivers replies whole and side by side can leave it at 0.
    fn reads_from(&self, _node: &Peer) -> u64 {
        0
    }

    /// Takes the address, but serves nothing yet. A node calls this before it writes anything. An address that is
    /// already taken often means that the node was started under a wrong id.
    ///
    /// # Errors
    /// As [`listen`](Self::listen), which takes the address if this was not called.
    fn bind(&self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(ready(Ok(())))
    }

    /// Starts to serve. A node calls this once, before its first `call`. A client never does.
    ///
    /// # Errors
    /// [`StartError::Bind`] if the node cannot listen on the address.
    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>>;

    /// What is wrong with the network as a whole, such as a certificate that cannot be used. One sentence each.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// As [`warnings`](Self::warnings), each with its fact.
    fn warnings_explained(&self) -> Vec<Explained> {
        self.warnings().into_iter().map(|text| Fact::Unknown.because(text)).collect()
    }

    /// Stops serving, and closes every connection. Calls under way end with an error at once.
    fn close(&self);

    /// After [`close`](Self::close): waits until the address is free. A network without sockets need not wait.
    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
