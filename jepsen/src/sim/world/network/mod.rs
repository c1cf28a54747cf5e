//! A simulated network with partitions, latency, limited bandwidth, loss and duplication.
//!
//! [`SimNetwork`] gives each node and client a [`Transport`], and tracks the listeners and the
//! calls in flight. It models whole messages rather than byte streams.
//!
//! # Invariants
//!
//! In addition to the [`Transport`] contract:
//!
//! - After [`CallError::NotSent`](sixbells::transport::CallError::NotSent), neither the request nor
//!   a duplicate of it is ever served. Only accepted requests are therefore duplicated.
//! - Requests on an ordered lane are delivered in the order sent, except for late duplicates.
//! - A message in flight survives the death of its sender. A request that is being served is
//!   cancelled when the serving host dies.
//! - The network's lock is never held while a service runs or is dropped, because the service may
//!   own a transport that takes the same lock.

mod balancer;
mod bandwidth;
mod conditions;
mod delivery;
#[cfg(test)]
mod tests;
mod transport;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    num::NonZeroU32,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::{
    ErrorCode,
    storage::Identity,
    transport::{Kind, Lane, Service, Transport},
};
use tokio::sync::{Semaphore, oneshot};

pub use self::{
    balancer::LoadBalancer,
    conditions::{Link, Links, MessageFault},
};
use self::{
    bandwidth::BandwidthLimits,
    conditions::{LinkConditions, chance, reverse},
    delivery::{CallOutcome, Connection, Envelope},
    transport::SimTransport,
};
use crate::sim::{Host, world};

/// The network between the hosts of a simulation. Clones refer to the same network.
#[derive(Clone, Default)]
pub struct SimNetwork {
    state: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
struct NetworkState {
    conditions: LinkConditions,
    bandwidth: BandwidthLimits,
    /// The host that each address resolves to, whether or not a node listens there.
    hosts: BTreeMap<String, Host>,
    transports: BTreeMap<Host, Vec<CloseSignal>>,
    listeners: BTreeMap<String, Listener>,
    /// The calls that await a response, by ID. The code that removes a call decides its outcome.
    pending_calls: BTreeMap<u64, PendingCall>,
    last_call_id: u64,
    last_transport_id: u64,
    /// The arrival time of the latest request on each ordered lane.
    last_arrival: BTreeMap<(Link, Lane), Duration>,
    /// When a call on each link last reached its intended node, regardless of cluster ID.
    last_contact: BTreeMap<Link, Duration>,
    /// When each host last received a call that expected a different disk ID.
    last_disk_mismatch: BTreeMap<Host, Duration>,
}

/// Signals that a transport has closed. The semaphore has no permits, so `acquire` returns only
/// when it is closed.
type CloseSignal = Arc<Semaphore>;

struct Listener {
    host: Host,
    identity: Identity,
    service: Arc<dyn Service>,
    close_signal: CloseSignal,
    /// The connections that the service has admitted.
    connections: BTreeSet<Connection>,
    /// The queued requests on ordered lanes, by caller. They need no limit, because callers limit
    /// their requests in flight.
    queues: BTreeMap<(Host, Lane), LaneQueue>,
    /// Client requests that are buffered for batching, by kind.
    batches: BTreeMap<Kind, Vec<Envelope>>,
}

#[derive(Default)]
struct LaneQueue {
    envelopes: VecDeque<Envelope>,
    /// Whether a task is draining this queue.
    draining: bool,
}

struct PendingCall {
    link: Link,
    lane: Lane,
    close_signal: CloseSignal,
    outcome_tx: oneshot::Sender<CallOutcome>,
}

impl SimNetwork {
    /// Creates a network with the baseline behaviour `links` and no other faults.
    pub fn new(links: Links) -> Self {
        let network = Self::default();
        network.set_links(links);
        network
    }

    /// Creates the transport of a node that listens at `addr` with the given identity.
    pub fn node(
        &self,
        host: Host,
        addr: impl Into<String>,
        identity: &Identity,
    ) -> Arc<dyn Transport> {
        self.new_transport(host, addr.into(), identity.cluster.clone(), Some(identity.clone()))
    }

    /// Creates the transport of a client of `cluster`. The client must have its own host.
    pub fn client(
        &self,
        host: Host,
        addr: impl Into<String>,
        cluster: impl Into<String>,
    ) -> Arc<dyn Transport> {
        self.new_transport(host, addr.into(), cluster.into(), None)
    }

    fn new_transport(
        &self,
        host: Host,
        addr: String,
        cluster: String,
        identity: Option<Identity>,
    ) -> Arc<dyn Transport> {
        let close_signal = Arc::new(Semaphore::new(0));
        let mut state = self.lock();
        state.hosts.insert(addr.clone(), host);
        let transports = state.transports.entry(host).or_default();
        transports.retain(|transport| !transport.is_closed());
        transports.push(Arc::clone(&close_signal));
        state.last_transport_id += 1;
        let id = state.last_transport_id;
        drop(state);
        Arc::new(SimTransport {
            network: self.clone(),
            id,
            host,
            addr,
            cluster,
            identity,
            close_signal,
        })
    }

    /// Closes all transports of a killed host and drops its services. Each call in flight to the
    /// host is equally likely to be reset, as after a process exit, or to time out, as after a
    /// power loss.
    ///
    /// Call this after [`world::kill`], so that tasks spawned by the services' destructors never
    /// run. Calling it for every host at the end of a run breaks the reference cycles between
    /// services and transports.
    pub fn unplug(&self, host: Host) {
        let mut state = self.lock();
        let transports = state.transports.remove(&host).unwrap_or_default();
        transports.iter().for_each(|transport| transport.close());
        let listeners: Vec<_> =
            state.listeners.extract_if(.., |_, listener| listener.host == host).collect();
        let outbound: Vec<_> =
            state.pending_calls.extract_if(.., |_, pending| pending.link.from == host).collect();
        let inbound = state.calls_to(host);
        drop(state);
        drop(outbound);
        world::on(host, || drop(listeners));
        for (call, link) in inbound {
            if chance(0.5) {
                self.send_response(call, reverse(link), CallOutcome::ConnectionLost);
            }
        }
    }

    /// Sets the baseline behaviour of all links. Messages in flight keep their latency.
    pub fn set_links(&self, links: Links) {
        self.lock().conditions.links = links;
    }

    /// Returns the baseline behaviour of all links.
    pub fn links(&self) -> Links {
        self.lock().conditions.links.clone()
    }

    /// Drops all requests and replies sent by `from` to `to`, including those in flight.
    pub fn cut(&self, from: Host, to: Host) {
        self.partition([Link { from, to }]);
    }

    /// Cuts the link between two hosts in both directions.
    pub fn cut_both(&self, one: Host, other: Host) {
        let link = Link { from: one, to: other };
        self.partition([link, reverse(link)]);
    }

    /// Cuts `links`, in addition to those already cut. Here, a link's `from` is the sender of a
    /// message, whereas for a real cluster's proxies it is the node that opened the connection.
    pub fn partition(&self, links: impl IntoIterator<Item = Link>) {
        self.lock().conditions.cut.extend(links);
    }

    /// Restores the cut `links`. Dropped messages are not redelivered.
    pub fn mend(&self, links: &[Link]) {
        self.lock().conditions.cut.retain(|link| !links.contains(link));
    }

    /// Makes calls over `links` fail their handshake, as if the cluster secrets differed.
    pub fn refuse(&self, links: impl IntoIterator<Item = Link>) {
        self.refuse_because(ErrorCode::OtherSecret, links);
    }

    /// Makes calls over `links` fail with the given error code. Replies to calls in the other
    /// direction still arrive.
    pub fn refuse_because(&self, code: ErrorCode, links: impl IntoIterator<Item = Link>) {
        self.lock().conditions.refused.extend(links.into_iter().map(|link| (link, code)));
    }

    /// Stops rejecting calls over `links`.
    pub fn accept(&self, links: &[Link]) {
        self.lock().conditions.refused.retain(|link, _| !links.contains(link));
    }

    /// Makes calls over `links` time out, as if a firewall dropped the packets to the callee's
    /// port. Replies to calls in the other direction still arrive.
    pub fn filter(&self, links: impl IntoIterator<Item = Link>) {
        self.lock().conditions.filtered.extend(links);
    }

    /// Restores all links that are cut, filtered or rejecting calls.
    pub fn heal(&self) {
        let mut state = self.lock();
        state.conditions.cut.clear();
        state.conditions.refused.clear();
        state.conditions.filtered.clear();
    }

    /// Overrides the latency of one direction of a link.
    pub fn slow(&self, from: Host, to: Host, delay: Range<Duration>) {
        self.lock().conditions.slow.insert(Link { from, to }, delay);
    }

    /// Adds `latency` to every message from or to `host`, for the rest of the run.
    pub fn set_distance(&self, host: Host, latency: Duration) {
        self.lock().conditions.distances.insert(host, latency);
    }

    /// Limits the bandwidth of `links` until the given time, replacing any earlier limit.
    pub fn limit_bandwidth(&self, links: &[Link], bytes_per_second: NonZeroU32, until: Duration) {
        let mut state = self.lock();
        links.iter().for_each(|link| state.bandwidth.limit(*link, bytes_per_second, until));
    }

    /// Restores the baseline latency of `links`.
    pub fn reset_latency(&self, links: &[Link]) {
        self.lock().conditions.slow.retain(|link, _| !links.contains(link));
    }

    /// Restores the baseline latency of all links.
    pub fn reset_all_latencies(&self) {
        self.lock().conditions.slow.clear();
    }

    /// Resets the connections between two hosts. Calls in flight fail immediately, but their
    /// requests may still be delivered.
    pub fn reset(&self, one: Host, other: Host) {
        let between = Link { from: one, to: other };
        let mut state = self.lock();
        let broken: Vec<_> = state
            .pending_calls
            .extract_if(.., |_, PendingCall { link, .. }| {
                *link == between || *link == reverse(between)
            })
            .collect();
        broken.iter().for_each(|_| state.conditions.record_fault(MessageFault::Reset));

        for listener in state.listeners.values_mut() {
            let to = listener.host;
            listener.connections.retain(|connection| {
                let link = Link { from: connection.from, to };
                link != between && link != reverse(between)
            });
        }
        drop(state);
        drop(broken);
    }

    /// Returns the number of messages affected by each kind of fault. Compare two readings to see
    /// whether a fault had any effect.
    pub fn counts(&self) -> BTreeMap<MessageFault, u64> {
        self.lock().conditions.counts.clone()
    }

    /// Whether a node listens at `addr`.
    pub fn is_listening(&self, addr: &str) -> bool {
        self.lock().listeners.contains_key(addr)
    }

    /// Returns the cluster ID of the node listening at `addr`, which is 0 until the node has one.
    pub fn cluster_at(&self, addr: &str) -> Option<u64> {
        let service = self.lock().listeners.get(addr).map(|listener| listener.service.clone());
        service.map(|service| service.handshake_info().cluster)
    }

    /// Returns when a call from host `from` last reached its intended node on host `to`.
    pub fn last_call(&self, from: Host, to: Host) -> Option<Duration> {
        self.lock().last_contact.get(&Link { from, to }).copied()
    }

    /// Returns when `host` last received a call that expected a different disk ID.
    pub fn last_disk_mismatch(&self, host: Host) -> Option<Duration> {
        self.lock().last_disk_mismatch.get(&host).copied()
    }

    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NetworkState {
    /// Returns the calls in flight to `host`, oldest first.
    fn calls_to(&self, host: Host) -> Vec<(u64, Link)> {
        let to_host = self.pending_calls.iter().filter(|(_, pending)| pending.link.to == host);
        to_host.map(|(call, pending)| (*call, pending.link)).collect()
    }
}

impl fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNetwork").field("conditions", &self.lock().conditions).finish()
    }
}
