//! The test harness for eventual mode: three replicas on an in-memory network and disks.
//!
//! Its tests pause tokio's clock, and the nodes' wall clocks follow that clock.

use std::{cell::Cell, collections::BTreeMap, io, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{
    Client, ClientConfig, Config, Environment, Error, EventualNode, Node, StateMachine,
    runtime::{AsyncRuntime, Instant, OptionalSend, Runtime, TokioRuntime},
    transport::memory::MemoryNetwork,
};

use crate::support::{
    cluster::{NodeStorage, Wait, eventually},
    faulty_disk::{DiskFaults, FaultyDisk},
    recording_transport::{RecordingTransport, Traffic},
    tokio_delegate::delegate_to_tokio,
};

/// An account that cannot be overdrawn.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) funds: u64,
}

impl Default for Account {
    fn default() -> Self {
        Self { funds: 100 }
    }
}

impl StateMachine for Account {
    type Command = u64;
    type Response = Result<u64, String>;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, amount: u64) -> Result<u64, String> {
        match self.funds.checked_sub(amount) {
            Some(left) => {
                self.funds = left;
                Ok(left)
            }
            None => Err("insufficient funds".into()),
        }
    }

    fn query(&self, (): ()) -> u64 {
        self.funds
    }
}

pub(crate) const IDS: [u64; 3] = [1, 2, 3];
pub(crate) const ADDRS: [&str; 3] = ["a:1", "b:2", "c:3"];

pub(crate) struct EventualCluster {
    pub(crate) network: MemoryNetwork,
    pub(crate) storage: BTreeMap<u64, NodeStorage>,
    pub(crate) nodes: BTreeMap<u64, EventualNode<Account>>,
    pub(crate) config: Config,
    /// Injects disk faults into the nodes that start after it is set.
    pub(crate) gate: DiskFaults,
    /// The requests that the nodes have sent.
    pub(crate) traffic: Traffic,
}

impl EventualCluster {
    /// Creates a cluster without starting any of its nodes.
    pub(crate) fn new(config: Config) -> Self {
        let (network, nodes) = (MemoryNetwork::default(), BTreeMap::new());
        let storage = IDS.iter().map(|id| (*id, NodeStorage::default())).collect();
        Self {
            network,
            storage,
            nodes,
            config,
            gate: DiskFaults::default(),
            traffic: Traffic::default(),
        }
    }

    pub(crate) async fn start(config: Config) -> Self {
        Self::new(config).start_all().await
    }

    /// Starts three nodes with the default configuration.
    pub(crate) async fn start_paused() -> Self {
        Self::start(Config::default()).await
    }

    async fn start_all(mut self) -> Self {
        for id in IDS {
            self.start_node(id).await;
        }
        self.wait_for_peers().await
    }

    /// Starts three nodes. The clock of node 2 is 5 s behind, which the configuration tolerates.
    pub(crate) async fn start_with_lagging_clock() -> Self {
        let config = Config { clock_ahead_max: Duration::from_secs(30), ..Config::default() };
        let mut cluster = Self::new(config);
        for id in [1, 3] {
            cluster.start_node(id).await;
        }
        cluster.start_node_on::<PausedRuntime<5>>(2).await;
        cluster.wait_for_peers().await
    }

    async fn wait_for_peers(self) -> Self {
        let cluster = self;
        for id in IDS {
            let is_connected = || cluster.nodes[&id].status().waits_for.is_none();
            eventually("each node has contacted its peers", is_connected).await;
        }
        cluster
    }

    pub(crate) async fn start_node(&mut self, id: u64) {
        self.start_node_on::<PausedRuntime>(id).await;
    }

    /// Starts node `id` at `addr` on its current disk.
    pub(crate) async fn start_node_at(&mut self, id: u64, addr: &'static str) {
        let peers = IDS.into_iter().zip(ADDRS).chain([(id, addr)]);
        self.start_with_peers::<PausedRuntime>(id, peers.collect()).await;
    }

    /// Starts node 4 at `d:4` on an empty disk.
    pub(crate) async fn start_fourth_node(&mut self) {
        self.storage.insert(4, NodeStorage::default());
        self.start_node_at(4, "d:4").await;
    }

    async fn start_node_on<R: Runtime>(&mut self, id: u64) {
        self.start_with_peers::<R>(id, IDS.into_iter().zip(ADDRS).collect()).await;
    }

    async fn start_with_peers<R: Runtime>(&mut self, id: u64, peers: BTreeMap<u64, &'static str>) {
        let (network, storage) = (self.network.clone(), self.storage[&id].clone());
        let traffic = self.traffic.clone();
        let addr = peers[&id];
        let environment = Environment {
            disk: Arc::new(FaultyDisk(storage.disk, self.gate.clone())),
            log: Arc::new(storage.log),
            transport: Box::new(move |identity| {
                Arc::new(
                    RecordingTransport::new(network.node::<R>(addr, identity), &traffic, None)
                        .with_caller(id),
                )
            }),
        };
        let builder = Node::builder(id).peers(peers).config(self.config.clone());
        let node = builder.start_eventual_with::<R>(environment).await.unwrap();
        self.nodes.insert(id, node);
    }

    /// Withdraws `amount` through node `id`, retrying until the node accepts writes. It may still
    /// be waiting for its clock at first.
    pub(crate) async fn pay(&self, id: u64, amount: u64) -> Result<u64, String> {
        let handle = self.nodes[&id].handle();
        let mut wait = Wait::new("the node accepts writes");
        loop {
            match handle.write(amount).await {
                Err(Error::Overloaded(_) | Error::Unavailable(_)) => wait.tick().await,
                paid => return paid.unwrap(),
            }
        }
    }

    pub(crate) async fn funds(&self, id: u64) -> u64 {
        self.nodes[&id].handle().read(()).await.unwrap()
    }

    /// Returns the number of operations that are final on node `id`.
    pub(crate) fn final_count(&self, id: u64) -> u64 {
        self.nodes[&id].status().stable
    }

    /// Waits until all nodes have the same operations and all of them are final.
    pub(crate) async fn converge(&self) {
        eventually("all nodes converge", || {
            let statuses: Vec<_> = self.nodes.values().map(EventualNode::status).collect();
            let (have, stable) = (&statuses[0].have, statuses[0].stable);
            let total: u64 = have.values().sum();
            statuses.iter().all(|s| s.have == *have && s.stable == stable && stable == total)
        })
        .await;
    }

    /// Waits for convergence, and asserts that the balance is `funds` on every node.
    pub(crate) async fn assert_converges_to(&self, funds: u64) {
        self.converge().await;
        for id in IDS {
            assert_eq!(self.funds(id).await, funds, "node {id}");
        }
    }

    /// Returns a client with the network address `name`, which tries `addrs` in order.
    pub(crate) fn client(
        &self,
        name: &str,
        config: ClientConfig,
        addrs: &[&str],
    ) -> Client<Account> {
        let transport = self.network.client::<TokioRuntime>(name, "sixbells");
        let addrs = addrs.iter().copied();
        Client::with_transport::<TokioRuntime>(transport, addrs, config).unwrap()
    }
}

thread_local! {
    /// The time that blocking work, such as a background replay, takes on a [`PausedRuntime`].
    pub(crate) static BLOCKING_DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A tokio runtime whose wall clock advances with tokio's paused clock, and is `LAG_SECS` behind.
#[derive(Debug)]
pub(crate) struct PausedRuntime<const LAG_SECS: u64 = 0>;

impl<const LAG_SECS: u64> AsyncRuntime for PausedRuntime<LAG_SECS> {
    delegate_to_tokio!();

    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }
}

impl<const LAG_SECS: u64> Runtime for PausedRuntime<LAG_SECS> {
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let delay = BLOCKING_DELAY.get();
        if !delay.is_zero() {
            TokioRuntime::sleep(delay).await;
        }
        TokioRuntime::blocking(work).await
    }

    fn wall() -> Duration {
        type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;
        thread_local!(static BEGAN: (TokioInstant, Duration) = (TokioInstant::now(), TokioRuntime::wall()));
        let (started, wall_time) = BEGAN.with(|started| *started);
        (wall_time + (TokioInstant::now() - started)).saturating_sub(Duration::from_secs(LAG_SECS))
    }
}
