//! Relays requests between members whose direct link is down.
//!
//! Finality needs every member to hear from every other member. If a node cannot reach a peer, it
//! wraps its requests to that peer in a [`RelayRequest`], and sends them to a neighbour that can.
//! The neighbour passes each request on over its own route, and returns the peer's response.
//! Each node knows only the next hop, which it finds by pinging the peer through its neighbours.
//!
//! A relayed exchange is still end to end: the two members see each other's own requests and
//! responses. The handshake, draining and membership votes therefore work as over a direct link.
//!
//! Over a relay, a replication task sends only its digest and closed timestamp. Operations travel
//! from neighbour to neighbour in ordinary [batches](super::protocol::batch), and so do snapshots.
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
//! - A request passes through each member at most once.
//! - A relay's own failure is a transport error, and is never mistaken for the target's response.
//! - Unlike requests on a replication connection, relayed requests can overtake each other.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt, future::join, stream::FuturesUnordered};

use super::{
    context::{EventualContext, membership_state::Replicator},
    store::ProtocolStore,
    types::HANDSHAKE_TIMEOUT,
    wire::relay::{RelayRequest, RelayResponse, RelayedKind},
};
use crate::{
    error::Error,
    runtime::{
        Instant, Runtime,
        sync::Mutex,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    transport::{
        Message, Peer, RpcError,
        rpc::{self, Rpc},
    },
};

/// The pause between two searches for a route to one member, in heartbeats.
const SEARCH_INTERVAL_HEARTBEATS: u32 = 4;

/// A route is of no use if a handshake would time out on it.
const PING_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

/// Maintains this node's routes, and relays for other members.
pub(crate) struct RelayService<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    /// The peers whose direct link has failed with a TLS error, and has not worked since.
    tls_failures: Mutex<BTreeSet<Peer>>,
}

impl<R: Runtime> RelayService<R> {
    pub(super) fn new(ctx: Arc<EventualContext<R>>, store: Arc<ProtocolStore<R>>) -> Self {
        Self { ctx, store, tls_failures: Mutex::default() }
    }

    /// Passes a request on towards its target, and returns the target's response.
    pub(super) async fn handle_relay(
        &self,
        mut request: RelayRequest,
        deadline: R::Instant,
    ) -> Result<RelayResponse, Error> {
        let target = request.target();
        let is_member = self.ctx.membership().replicators().any(|it| it.peer == target);
        if !is_member {
            return Err(Error::unavailable(format!("{target} is not one of its peers")));
        }

        let sender = request.sender;
        let is_first_hop = request.path.is_empty();
        if is_first_hop
            && request.kind == RelayedKind::Sync
            && !self.store.protocol().peers().has_handshake_with(sender.node, sender)
        {
            return Err(Error::unavailable(format!(
                "the relay has not reached this process at the address of node {0}. Check that \
                 node {0} has been added to the cluster with that address",
                sender.node
            )));
        }

        let relay = self.ctx.transport.relay_for(&target);
        let next_hop = relay.as_ref().unwrap_or(&target).node;
        if next_hop.is_some_and(|node| node == sender.node || request.path.contains(&node)) {
            return Err(Error::Unavailable("its route leads back to the sender".into()));
        }

        request.path.push(self.ctx.identity.node);
        let remaining = deadline.saturating_duration_since(R::Instant::now());
        match self.ctx.transport.send(request, relay.as_ref(), remaining).await {
            Ok(response) => Ok((response.request, response.body)),
            Err(error) => Err(Error::unavailable(error.reason().text)),
        }
    }

    /// Keeps the route to one peer up to date, until the future is dropped. Sends nothing while the
    /// exchanges over the direct link succeed.
    pub(super) async fn maintain_route(&self, replicator: &Replicator) {
        let target = &replicator.peer;
        loop {
            if self.ctx.transport.relay_for(target).is_none() {
                replicator.exchange_failed.notified().await;
            }
            self.update_route(replicator, self.find_relay(target).await);
            let heartbeat = self.ctx.config.heartbeat;
            R::sleep(heartbeat.saturating_mul(SEARCH_INTERVAL_HEARTBEATS)).await;
        }
    }

    /// Looks for a route at startup, and returns whether `target` now has one. Writes wait for this
    /// search, so it sends all its pings at once. It asks every peer, because this node may not
    /// know yet which of them are reachable.
    pub(super) async fn find_initial_route(&self, replicator: &Replicator) -> bool {
        let target = &replicator.peer;
        let peers = self.ctx.membership().replicators().map(|it| it.peer.clone()).collect();
        let (needs_relay, relay) =
            join(self.needs_relay(target), self.first_to_reach(target, peers)).await;
        self.update_route(replicator, relay.filter(|_| needs_relay));
        self.ctx.transport.relay_for(target).is_some()
    }

    /// Forgets an earlier TLS error if the exchange with `target` used the direct link.
    pub(super) fn on_exchange_succeeded(&self, target: &Peer) {
        if self.ctx.transport.relay_for(target).is_none() {
            self.tls_failures.lock().remove(target);
        }
    }

    fn update_route(&self, replicator: &Replicator, relay: Option<Peer>) {
        let transport = &self.ctx.transport;
        let target = &replicator.peer;
        match relay {
            // Injected bug: never uses a relay.
            Some(relay) if !bug_injected(Bug::NoRelay) => {
                transport.set_route(target, relay, self.ctx.wall_clock.uptime_ms());
            }
            _ if transport.relay_for(target).is_some() => {
                // The address may lead to another process from here than it does from the relay.
                replicator.needs_handshake.store(true, Ordering::Relaxed);
                transport.clear_route(target);
            }
            _ => {}
        }
    }

    /// Returns a neighbour that can reach `target`, unless this node can reach `target` itself.
    /// Keeps the current relay if it is fast. A slow one could make other members' routes through
    /// this node time out.
    async fn find_relay(&self, target: &Peer) -> Option<Peer> {
        if !self.needs_relay(target).await {
            return None;
        }
        let started = R::Instant::now();
        let current = self.ctx.transport.relay_for(target);
        let working = self.first_to_reach(target, current.into_iter().collect()).await;
        if working.is_some() && started.elapsed() < PING_TIMEOUT / 4 {
            return working;
        }
        // Soon after startup, even the current relay may not count as a neighbour yet.
        self.first_to_reach(target, self.neighbours()).await.or(working)
    }

    /// Returns whether the direct link to `target` is down. A TLS error does not count, because a
    /// relay must not bypass a rejected certificate, or hide it from the operator.
    async fn needs_relay(&self, target: &Peer) -> bool {
        let result = self.ping(target, None).await;
        let mut tls_failures = self.tls_failures.lock();
        match &result {
            Ok(_) => _ = tls_failures.remove(target),
            // Remember the error, because the next ping may time out before the peer rejects it.
            Err(error) if error.code.is_tls_error() => _ = tls_failures.insert(target.clone()),
            Err(_) => {}
        }
        result.is_err() && !tls_failures.contains(target)
    }

    /// Returns whether `target` reports its status through `relay`.
    async fn can_relay(&self, relay: &Peer, target: &Peer) -> bool {
        let response = self.ping(target, Some(relay)).await;
        response.is_ok_and(|it| rpc::EventualStatus::read_reply(&it).is_ok())
    }

    /// Returns the candidate through which `target` responds first.
    async fn first_to_reach(&self, target: &Peer, candidates: Vec<Peer>) -> Option<Peer> {
        let try_relay = async |relay: Peer| self.can_relay(&relay, target).await.then_some(relay);
        let candidates = candidates.into_iter().filter(|relay| relay != target);
        let mut attempts: FuturesUnordered<_> = candidates.map(try_relay).collect();
        while let Some(attempt) = attempts.next().await {
            if attempt.is_some() {
                return attempt;
            }
        }
        None
    }

    /// Returns the peers that this node reaches directly.
    fn neighbours(&self) -> Vec<Peer> {
        let mut peers: Vec<_> = self.ctx.membership().replicators().collect();
        peers.retain(|it| self.ctx.transport.relay_for(&it.peer).is_none());
        let protocol = self.store.protocol();
        let is_usable =
            |node: u64| protocol.peers().is_reachable(node) && protocol.peers().has_handshake(node);
        peers.iter().filter(|it| is_usable(it.node_id)).map(|it| it.peer.clone()).collect()
    }

    /// Sends `target` a status request.
    async fn ping(&self, target: &Peer, relay: Option<&Peer>) -> Result<Message, RpcError> {
        let transport = &self.ctx.transport;
        let status = rpc::EventualStatus.message();
        let request =
            transport.wrap(target, &status).expect("invariant: a member's status can be relayed");
        transport.send(request, relay, PING_TIMEOUT).await
    }
}
