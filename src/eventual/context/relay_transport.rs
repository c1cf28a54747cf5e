//! The routing table, and a [`Transport`] that sends requests according to it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    eventual::wire::relay::{RelayRequest, RelayResponse, RelayedKind},
    runtime::{BoxFuture, sync::Mutex},
    status::eventual::ReplicaId,
    transport::{
        ANY_CLUSTER_ID, Kind, Lane, Message, Peer, RpcError, Transport, rpc, wrapper::Wrapper,
    },
    types::ids::NodeId,
};

/// How long a member must have been relayed before the status says so. A member that has just
/// restarted may be relayed briefly, while the direct connection is still backing off.
const LASTING_ROUTE_MS: i64 = 1_000;

/// How this node reaches a member to which it has no direct link.
#[derive(Debug)]
struct Route {
    /// The neighbour that passes requests on.
    relay: Peer,
    /// This node's uptime when it began to use a relay for the member.
    since_ms: i64,
}

/// Wraps a transport, and sends requests through a relay if their destination has a route.
#[derive(Debug)]
pub(crate) struct RelayTransport {
    /// This node's ID and incarnation.
    local: ReplicaId,
    direct: Arc<dyn Transport>,
    routes: Mutex<BTreeMap<Peer, Route>>,
}

impl RelayTransport {
    pub(crate) fn new(local: ReplicaId, direct: Arc<dyn Transport>) -> Self {
        Self { local, direct, routes: Mutex::default() }
    }

    /// Returns the neighbour that relays requests to `target`, or `None` if they go directly.
    pub(crate) fn relay_for(&self, target: &Peer) -> Option<Peer> {
        self.routes.lock().get(target).map(|route| route.relay.clone())
    }

    /// Sends future requests to `target` through `relay`.
    pub(crate) fn set_route(&self, target: &Peer, relay: Peer, uptime_ms: i64) {
        let mut routes = self.routes.lock();
        let since_ms = routes.get(target).map_or(uptime_ms, |route| route.since_ms);
        routes.insert(target.clone(), Route { relay, since_ms });
    }

    /// Sends future requests to `target` directly.
    pub(crate) fn clear_route(&self, target: &Peer) {
        self.routes.lock().remove(target);
    }

    /// Returns the IDs of the members that have needed a relay for some time, and of their relays.
    pub(crate) fn lasting_routes(&self, uptime_ms: i64) -> BTreeMap<NodeId, NodeId> {
        let routes = self.routes.lock();
        let lasting = routes.iter().filter(|(_, it)| uptime_ms - it.since_ms >= LASTING_ROUTE_MS);
        lasting.filter_map(|(target, route)| target.node.zip(route.relay.node)).collect()
    }

    /// Wraps a request from this node to `target`. Returns `None` if it may not be relayed.
    pub(crate) fn wrap(&self, target: &Peer, request: &Message) -> Option<RelayRequest> {
        Some(RelayRequest {
            sender: self.local,
            target_id: target.node?,
            target_addr: target.addr.clone(),
            path: Vec::new(),
            kind: RelayedKind::of(request.kind)?,
            header: request.request,
            body: request.body.clone(),
        })
    }

    /// Sends `request` to its target, either through `relay` or directly.
    ///
    /// Every hop uses the control lane. The replication lane serves one request at a time, so a
    /// slow target would hold up the replication between the other members.
    pub(crate) async fn send(
        &self,
        request: RelayRequest,
        relay: Option<&Peer>,
        timeout: Duration,
    ) -> Result<Message, RpcError> {
        let target = request.target();
        let call =
            |to, message| self.direct.call(ANY_CLUSTER_ID, to, Lane::Control, message, timeout);
        let Some(relay) = relay else { return call(&target, request.into_inner()).await };
        let failed = |reason| RpcError::lost(&target, format!("relaying by {relay}: {reason}"));
        let reply = call(relay, request.to_message()).await;
        let reply = reply.map_err(|error| failed(error.reason().text))?;
        let (header, body) = rpc::read_reply::<RelayResponse>(&reply)
            .map_err(|error| failed(error.to_coded().text))?;
        Ok(Message { kind: Kind::Reply, request: header, body })
    }
}

impl Wrapper for RelayTransport {
    fn inner(&self) -> &dyn Transport {
        &*self.direct
    }

    fn on_call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        if let Some(relay) = self.relay_for(to)
            && let Some(wrapped) = self.wrap(to, &request)
        {
            return Box::pin(async move { self.send(wrapped, Some(&relay), timeout).await });
        }
        self.direct.call(cluster, to, lane, request, timeout)
    }
}
