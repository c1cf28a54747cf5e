//! An in-process network for tests, with configurable latency and partitions.
//!
//! [`MemoryNetwork`] creates [`Transport`]s that behave as follows:
//!
//! - A cut link drops messages in one direction, and the caller waits until its timeout.
//! - The cluster name, node ID and disk ID (which identifies a data directory) are checked as in
//!   the TCP handshake.
//! - As with TCP, a node admits a caller once per connection, and not for every message. A caller
//!   has one connection per peer and lane, which lasts until either side closes.
//! - A closed transport neither sends nor serves, and its in-flight calls fail.
//! - Ordering and timing depend only on the runtime, so a deterministic runtime gives a
//!   deterministic cluster.
//!
//! Unlike the simulator's network, it never duplicates messages. As with TCP, requests on an
//! ordered lane are served in the order sent, even if the latency changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    sync::Arc,
    time::Duration,
};

use futures_util::future::try_join;
use tokio::{sync::Semaphore, task::unconstrained};

use super::{Caller, HandshakeInfo, Lane, Message, Peer, RpcError, Service, Transport, Turn};
use crate::{
    error::{CodedError, ErrorCode, StartError},
    runtime::{
        BoxFuture, Runtime, Select3,
        sync::{Mutex, MutexGuard},
    },
    storage::Identity,
};

/// An in-process network that connects test nodes and clients. Clones refer to the same network.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    state: Arc<Mutex<MemoryNetworkState>>,
}

#[derive(Default)]
struct MemoryNetworkState {
    /// The listening nodes, by address.
    listeners: BTreeMap<String, MemoryListener>,
    /// The `(from, to)` address pairs whose messages are dropped.
    cut_links: BTreeSet<(String, String)>,
    /// The one-way latency of every link.
    latency: Duration,
}

#[derive(Clone)]
struct MemoryListener {
    identity: Identity,
    service: Arc<dyn Service>,
    close_signal: CloseSignal,
}

/// A semaphore without permits, so that `acquire` returns only when the transport closes it.
type CloseSignal = Arc<Semaphore>;

impl MemoryNetwork {
    /// Creates a transport for the node with identity `identity`, listening at `addr`.
    pub fn node<R: Runtime>(
        &self,
        addr: impl Into<String>,
        identity: &Identity,
    ) -> Arc<dyn Transport> {
        self.transport::<R>(addr.into(), identity.cluster.clone(), Some(identity.clone()))
    }

    /// Creates a transport for a client of `cluster`. `addr` identifies the client when cutting
    /// links.
    pub fn client<R: Runtime>(
        &self,
        addr: impl Into<String>,
        cluster: impl Into<String>,
    ) -> Arc<dyn Transport> {
        self.transport::<R>(addr.into(), cluster.into(), None)
    }

    fn transport<R: Runtime>(
        &self,
        addr: String,
        cluster: String,
        identity: Option<Identity>,
    ) -> Arc<dyn Transport> {
        let network = self.clone();
        let close_signal = Arc::new(Semaphore::new(0));
        Arc::new(MemoryTransport::<R> {
            network,
            addr,
            cluster_name: cluster,
            identity,
            close_signal,
            turns: Mutex::default(),
            connections: Mutex::default(),
            runtime: PhantomData,
        })
    }

    /// Cuts the link from one address to another, in that direction.
    pub fn cut(&self, from: &str, to: &str) {
        self.state().cut_links.insert((from.to_owned(), to.to_owned()));
    }

    /// Cuts every link between an address and the others given, both ways.
    pub fn isolate(&self, addr: &str, others: &[&str]) {
        for other in others {
            self.cut(addr, other);
            self.cut(other, addr);
        }
    }

    /// Sets the one-way latency of subsequent requests and replies.
    pub fn delay(&self, delay: Duration) {
        self.state().latency = delay;
    }

    /// Restores all cut links.
    pub fn heal(&self) {
        self.state().cut_links.clear();
    }

    /// Returns the service that listens at `addr`.
    #[cfg(test)]
    pub(crate) fn service_at(&self, addr: &str) -> Arc<dyn Service> {
        self.state().listeners[addr].service.clone()
    }

    fn state(&self) -> MutexGuard<'_, MemoryNetworkState> {
        self.state.lock()
    }
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryNetwork").field("cut", &self.state().cut_links).finish()
    }
}

struct MemoryTransport<R> {
    network: MemoryNetwork,
    addr: String,
    cluster_name: String,
    /// `None` for a client.
    identity: Option<Identity>,
    close_signal: CloseSignal,
    /// One permit for each destination address and ordered lane.
    turns: Mutex<BTreeMap<(String, Lane), Arc<Semaphore>>>,
    /// The close signal of the listener that has admitted each connection, by peer and lane.
    connections: Mutex<BTreeMap<Peer, BTreeMap<Lane, CloseSignal>>>,
    runtime: PhantomData<fn() -> R>,
}

impl<R> fmt::Debug for MemoryTransport<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.addr)
    }
}

/// Where a message goes.
enum MemoryRoute {
    To(MemoryListener),
    /// The link is cut, so no reply will arrive.
    Partitioned,
}

impl<R: Runtime> MemoryTransport<R> {
    /// Finds the node at the peer's address, and checks that it has the expected identity.
    fn route(&self, to: &Peer) -> Result<MemoryRoute, CodedError> {
        if self.close_signal.is_closed() {
            return Err(ErrorCode::Unknown.with_message("the transport is closed"));
        }
        let state = self.network.state();
        if state.cut_links.contains(&(self.addr.clone(), to.addr.clone())) {
            return Ok(MemoryRoute::Partitioned);
        }
        let listener = state.listeners.get(&to.addr);
        let listener =
            listener.ok_or_else(|| ErrorCode::NotListening.with_message("nobody listens"))?;
        let Identity { cluster, node, disk, .. } = &listener.identity;
        if *cluster != self.cluster_name {
            let text =
                format!("the address belongs to cluster {cluster:?}, not {:?}", self.cluster_name);
            return Err(ErrorCode::OtherClusterName.with_message(text));
        }
        if let Some(expected) = to.node.filter(|expected| expected != node) {
            let message = format!("the address belongs to node {node}");
            let service = listener.service.clone();
            drop(state);
            service.on_node_id_mismatch(self.caller(to), expected);
            return Err(ErrorCode::OtherNode.with_message(message));
        }
        if to.disk.is_some_and(|expected| expected != *disk) {
            let message = format!(
                "node {node} has a different disk from the one recorded in the cluster membership, \
                 which means that its data was lost"
            );
            let service = listener.service.clone();
            drop(state);
            // Report the disk ID mismatch to the node, which uses it to detect split brain.
            service.on_disk_id_mismatch(self.caller(to));
            return Err(ErrorCode::OtherDisk.with_message(message));
        }
        Ok(MemoryRoute::To(listener.clone()))
    }

    /// Describes this endpoint as it would appear in a handshake with `to`.
    fn caller(&self, to: &Peer) -> Caller {
        // This node's own service, unless another transport has taken over the address.
        let local = {
            let state = self.network.state();
            let local = state.listeners.get(&self.addr);
            local
                .filter(|local| Arc::ptr_eq(&local.close_signal, &self.close_signal))
                .map(|local| local.service.clone())
        };
        // A client has no cluster ID or
        // incarnation, so it sends zeros.
        let info = local.map_or_else(|| HandshakeInfo::new(0, 0), |local| local.handshake_info());
        Caller::new(self.identity.as_ref().map(|identity| identity.node), info, to)
    }

    /// Asks `listener` to admit this transport, unless the connection is already open.
    async fn connect(
        &self,
        listener: &MemoryListener,
        to: &Peer,
        lane: Lane,
    ) -> Result<(), CodedError> {
        let MemoryListener { identity, service, close_signal } = listener;
        if let Some(open) = self.connections.lock().get(to).and_then(|lanes| lanes.get(&lane))
            && Arc::ptr_eq(open, close_signal)
        {
            return Ok(());
        }

        let admitted = service.admit(self.caller(to)).await;
        admitted.map_err(|reason| reason.with_prefix(format!("node {} ", identity.node)))?;
        self.connections.lock().entry(to.clone()).or_default().insert(lane, close_signal.clone());
        Ok(())
    }

    /// Delivers a request and awaits its reply. An error means that the request was not served.
    async fn exchange(
        &self,
        route: MemoryRoute,
        to: &Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> Result<Message, CodedError> {
        if let MemoryRoute::To(listener) = route {
            let service = &listener.service;
            let arrival = async {
                self.connect(&listener, to, lane).await?;
                self.simulate_latency().await;
                Ok::<_, CodedError>(())
            };
            // Join the queue now, because a later request may arrive first.
            let turn = async { Ok(self.wait_for_turn(to, lane).await) };
            let reply = match try_join(turn, arrival).await? {
                (Some(turn), ()) => service.serve_in_turn(request, timeout, turn).await,
                (None, ()) => service.serve(request, timeout).await,
            };

            self.simulate_latency().await;
            if !self.network.state().cut_links.contains(&(to.addr.clone(), self.addr.clone())) {
                return Ok(reply);
            }
        }
        // The request or the reply was dropped, so wait for the caller's timeout.
        std::future::pending().await
    }

    /// Waits for the earlier requests on `lane`. Returns `None` if the lane is not ordered.
    async fn wait_for_turn(&self, to: &Peer, lane: Lane) -> Option<Turn> {
        if !matches!(lane, Lane::Log | Lane::Snapshot) {
            return None;
        }
        let key = (to.addr.clone(), lane);
        let turns =
            self.turns.lock().entry(key).or_insert_with(|| Semaphore::new(1).into()).clone();

        // A task that has used up its tokio budget would yield without joining the queue.
        unconstrained(turns.acquire_owned()).await.ok().map(Turn::new)
    }

    async fn simulate_latency(&self) {
        let delay = self.network.state().latency;
        if !delay.is_zero() {
            R::sleep(delay).await;
        }
    }
}

impl<R: Runtime> Transport for MemoryTransport<R> {
    fn call<'a>(
        &'a self,
        _cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        Box::pin(async move {
            let not_sent = |reason| RpcError::not_sent(to, reason);
            let route = self.route(to).map_err(not_sent)?;
            let peer_closed = match &route {
                MemoryRoute::To(listener) => listener.close_signal.clone(),
                // Never closed: across a cut link, the caller cannot see the peer shut down.
                MemoryRoute::Partitioned => Arc::new(Semaphore::new(0)),
            };
            let exchange = self.exchange(route, to, lane, request, timeout);
            let reply_or_close =
                R::select3(self.close_signal.acquire(), peer_closed.acquire(), exchange);
            let lost = |reason: &str| RpcError::lost(to, reason);
            match R::timeout(timeout, reply_or_close).await {
                Ok(Select3::Third(reply)) => reply.map_err(not_sent),
                Ok(Select3::First(_) | Select3::Second(_)) => Err(lost("the connection broke")),
                Err(_elapsed) => Err(lost("timed out")),
            }
        })
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            let identity = self.identity.clone().ok_or_else(|| {
                StartError::Config("transport: a client does not listen".to_owned())
            })?;
            let listener =
                MemoryListener { identity, service, close_signal: self.close_signal.clone() };
            let mut state = self.network.state();
            if state.listeners.contains_key(&self.addr) {
                let source = std::io::ErrorKind::AddrInUse.into();
                return Err(StartError::Bind { addr: self.addr.clone(), source });
            }
            state.listeners.insert(self.addr.clone(), listener);
            Ok(())
        })
    }

    fn close(&self) {
        self.close_signal.close();
        let removed = {
            let mut state = self.network.state();
            let is_ours = state
                .listeners
                .get(&self.addr)
                .is_some_and(|listener| Arc::ptr_eq(&listener.close_signal, &self.close_signal));
            if is_ours { state.listeners.remove(&self.addr) } else { None }
        };
        // Dropped outside the lock: the service may hold the last handle of a whole node.
        drop(removed);
    }
}
