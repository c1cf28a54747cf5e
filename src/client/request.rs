//! The types that describe a [`ClientRequest`] and the [`AttemptFailure`] of an attempt, and
//! address validation.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    config::address,
    error::{Error, ErrorCode, StartError, overloaded},
    status::{eventual::EventualStatus, strong::Status},
    transport::{
        Kind, Message, Peer, RpcError,
        rpc::{self, Rpc},
    },
    types::ids::RequestId,
};

/// Returns a peer that matches any node ID and disk ID at `addr`.
pub(super) fn any_node_at(addr: impl Into<String>) -> Peer {
    Peer { addr: addr.into(), node: None, disk: None }
}

/// Normalizes a user-supplied address. Anything that does not parse is returned unchanged, because
/// in-memory networks use arbitrary names.
pub(super) fn normalize_addr(input: &str) -> String {
    address::normalize(input).unwrap_or_else(|_| input.to_owned())
}

/// Validates and normalizes user-supplied addresses.
///
/// # Errors
/// Returns [`StartError::Config`], with a suggested fix, if the list is empty or an address is
/// invalid.
pub(super) fn parse_addrs(input: &[String]) -> Result<Vec<String>, StartError> {
    if input.is_empty() {
        return Err(StartError::Config("client: no address was given".into()));
    }
    let normalized = input.iter().map(|input| {
        let normalized = match address::normalize(input) {
            Ok(addr) if address::port(&addr) == Some(0) => {
                Err("has the port 0, which is not a valid destination. Use the port that the \
                     node listens on"
                    .into())
            }
            normalized => normalized,
        };
        normalized
            .map_err(|reason| StartError::Config(format!("client: the address {input:?} {reason}")))
    });
    normalized.collect()
}

/// Where a request is routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteTarget {
    /// The leader, or a node that may know it.
    Leader,
    /// Like `Leader`, but only in the cluster with this ID, which owns the request's session. 0
    /// matches any cluster.
    LeaderOf(u64),
    /// The node that serves this client's change feeds, or else as `Leader`.
    FeedNode,
    /// The first reachable address.
    Nearest,
    /// In eventual mode, the node that responded last, or else any node that can serve the request.
    AnyNode,
}

/// How an attempt reaches the node that executes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The contacted node handles the request itself.
    Direct,
    /// The contacted node forwards the command to the leader.
    Forwarded,
}

/// A request that can be sent any number of times.
pub(super) struct ClientRequest<'a, T> {
    pub(super) kind: Kind,
    /// The request ID. A status request carries the protocol version here instead.
    pub(super) id: RequestId,
    pub(super) target: RouteTarget,
    pub(super) body: Body<'a>,
    /// Decodes a response.
    pub(super) decode: &'a (dyn Fn(&Message) -> Result<T, Error> + Send + Sync),
    pub(super) timeout_policy: TimeoutPolicy,
    /// Added to the timeout of the first attempt. This time does not count towards the deadline.
    pub(super) extra_time: Duration,
}

pub(super) enum Body<'a> {
    Fixed(Bytes),
    PerAttempt(&'a (dyn Fn() -> Bytes + Send + Sync)),
}

/// Requests the status of the node that the next write would go to.
pub(super) fn status_request() -> ClientRequest<'static, Status> {
    ClientRequest::from_rpc(rpc::BareStatus, rpc::BareStatus::HEADER, RouteTarget::Leader)
}

/// Requests the status of a node in eventual mode.
pub(super) fn eventual_status_request(
    target: RouteTarget,
) -> ClientRequest<'static, EventualStatus> {
    ClientRequest::from_rpc(rpc::EventualStatus, rpc::EventualStatus::HEADER, target)
}

impl<'a, T> ClientRequest<'a, T> {
    /// Creates a request with [`TimeoutPolicy::Fixed`].
    pub(super) fn from_rpc<Q: Rpc<Reply = T>>(rpc: Q, id: RequestId, target: RouteTarget) -> Self {
        Self::with_body(Q::KIND, id, target, Body::Fixed(rpc.body()), &Q::read_reply)
    }

    /// Like [`from_rpc`](Self::from_rpc), for a `body` that is built for each attempt.
    pub(super) fn new(
        kind: Kind,
        id: RequestId,
        target: RouteTarget,
        body: &'a (dyn Fn() -> Bytes + Send + Sync),
        decode: &'a (dyn Fn(&Message) -> Result<T, Error> + Send + Sync),
    ) -> Self {
        Self::with_body(kind, id, target, Body::PerAttempt(body), decode)
    }

    fn with_body(
        kind: Kind,
        id: RequestId,
        target: RouteTarget,
        body: Body<'a>,
        decode: &'a (dyn Fn(&Message) -> Result<T, Error> + Send + Sync),
    ) -> Self {
        let timeout_policy = TimeoutPolicy::Fixed;
        Self { kind, id, target, body, decode, timeout_policy, extra_time: Duration::ZERO }
    }

    pub(super) fn with_timeout(self, timeout_policy: TimeoutPolicy) -> Self {
        Self { timeout_policy, ..self }
    }

    /// Builds the message for the next attempt.
    pub(super) fn message(&self, delivery: Delivery) -> Message {
        let body = match &self.body {
            Body::Fixed(body) => body.clone(),
            Body::PerAttempt(build) => build(),
        };
        match delivery {
            Delivery::Direct => Message { kind: self.kind, request: self.id, body },
            Delivery::Forwarded => rpc::Forward { proposal: body }.with_header(self.id),
        }
    }
}

/// How long an attempt waits for its response. Resending a request that a slow node is still
/// working on would only slow it down further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeoutPolicy {
    /// Wait for `ClientConfig::attempt_timeout`.
    Fixed,
    /// Wait while the node confirms that it is the leader or, for a query, an up-to-date follower.
    /// Used for commands and for queries that need current data.
    WhileLeader,
    /// Wait while the node responds to probes. Used for local queries.
    WhileAlive,
    /// Like `WhileAlive`, for a backup chunk, which is expected to take long.
    Download,
    /// Wait up to `ClientConfig::deadline` unless the node becomes a suspect. The node holds the
    /// request until something changes.
    LongPoll,
}

impl TimeoutPolicy {
    pub(super) fn needs_quorum(self) -> bool {
        matches!(self, Self::WhileLeader | Self::LongPoll)
    }
}

/// How an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AttemptFailure {
    /// No response arrived.
    Transport(RpcError),
    /// The node responded with an error.
    Response(Error),
}

impl From<AttemptFailure> for Error {
    fn from(failure: AttemptFailure) -> Self {
        match failure {
            AttemptFailure::Response(error) => error,
            AttemptFailure::Transport(lost) if lost.was_sent() => lost.error.into(),
            // `Full` means that the node is at its connection limit.
            AttemptFailure::Transport(full) if full.code == ErrorCode::Full => {
                overloaded("connections", full.reason().text)
            }
            // `into()` would map an unsent request to `NotLeader`, which suits a node that only
            // tries the leader. A client tries every node, so it reports the actual cause.
            AttemptFailure::Transport(not_sent) => Error::Unavailable(not_sent.to_coded_error()),
        }
    }
}
