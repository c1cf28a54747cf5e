//! The harness for eventual mode: replicas on an in-memory network and disks.
//!
//! Its tests pause tokio's clock, and the nodes' wall clocks follow that clock.

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{Client, ClientConfig, Config, Error, EventualNode, Node, StateMachine};

use crate::support::{
    Hosts, NodeStorage, PausedRuntime, Traffic, Wait, addr, eventually, retry_until_accepted,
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

/// The founders of a cluster of three.
pub(crate) const IDS: [u64; 3] = [1, 2, 3];

/// The running nodes of a cluster. Dereferences to their [`Hosts`], for faults.
///
/// [`EventualCluster::start`] creates three replicas of an [`Account`]. For another size or state
/// machine, use [`EventualCluster::on`].
pub(crate) struct EventualCluster<S: StateMachine = Account> {
    pub(crate) nodes: BTreeMap<u64, EventualNode<S>>,
    /// The requests that the nodes have sent.
    pub(crate) traffic: Traffic,
    hosts: Hosts,
}

impl<S: StateMachine> EventualCluster<S> {
    /// Creates a cluster without starting any of its nodes.
    pub(crate) fn on(mut hosts: Hosts) -> Self {
        Self { nodes: BTreeMap::new(), traffic: hosts.record_traffic(), hosts }
    }

    /// Starts the founders that are not running, and waits until all have made contact.
    pub(crate) async fn start_all(&mut self) {
        for id in 1..=self.size {
            if !self.nodes.contains_key(&id) {
                self.start_node(id).await;
            }
        }
        for node in self.nodes.values() {
            eventually("each node has contacted its peers", || node.status().waits_for.is_none())
                .await;
        }
    }

    /// Starts or restarts a node on its existing storage.
    pub(crate) async fn start_node(&mut self, id: u64) {
        self.start_node_at(id, &addr(id)).await;
    }

    /// Starts node `id` at `node_addr`. Its peers are the founders and itself.
    pub(crate) async fn start_node_at(&mut self, id: u64, node_addr: &str) {
        let mut peers: BTreeMap<_, _> = (1..=self.size).map(|id| (id, addr(id))).collect();
        peers.insert(id, node_addr.to_owned());
        let builder = Node::builder(id).peers(peers).config(self.config.clone());
        let node = builder.start_eventual_with::<PausedRuntime>(self.environment_at(id, node_addr));
        self.nodes.insert(id, node.await.unwrap());
    }

    pub(crate) async fn shut_down(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().shutdown().await;
    }

    pub(crate) async fn restart(&mut self, id: u64) {
        self.shut_down(id).await;
        self.start_node(id).await;
    }

    /// Restarts node `id` on `storage`, and returns its previous storage.
    pub(crate) async fn restart_on(&mut self, id: u64, storage: NodeStorage) -> NodeStorage {
        self.shut_down(id).await;
        let previous = self.storage.insert(id, storage).unwrap();
        self.start_node(id).await;
        previous
    }

    /// Shuts `lost` down if it runs, and replaces it with node `id`, without starting that node.
    pub(crate) async fn replace_member(&mut self, lost: u64, id: u64) {
        if self.nodes.contains_key(&lost) {
            self.shut_down(lost).await;
        }
        let via = self.nodes.values().next().unwrap();
        retry_until_accepted(async || via.replace(lost, id, addr(id)).await).await;
    }

    /// Replaces `lost` with node `id`, and waits until that node has joined.
    pub(crate) async fn replace(&mut self, lost: u64, id: u64) {
        self.replace_member(lost, id).await;
        self.start_node(id).await;
        eventually("the new node joins", || self.nodes[&id].status().waits_for.is_none()).await;
    }

    /// Returns a client with the network address `name`, which tries the nodes `ids` in order.
    pub(crate) fn client(&self, name: &str, config: ClientConfig, ids: &[u64]) -> Client<S> {
        self.connect(name, config, ids)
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
}

impl EventualCluster {
    /// Creates a cluster without starting any of its nodes.
    pub(crate) fn new(config: Config) -> Self {
        Self::on(Hosts::new(3, config))
    }

    pub(crate) async fn start(config: Config) -> Self {
        let mut cluster = Self::new(config);
        cluster.start_all().await;
        cluster
    }

    /// Starts three nodes with the default configuration.
    pub(crate) async fn start_paused() -> Self {
        Self::start(Config::default()).await
    }

    /// Starts three nodes. The clock of node 2 is 5 s behind, which the configuration tolerates.
    pub(crate) async fn start_with_lagging_clock() -> Self {
        let config = Config { clock_ahead_max: Duration::from_secs(30), ..Config::default() };
        let mut cluster = Self::new(config);
        let environment = cluster.environment(2);
        let lagging = cluster.builder(2).start_eventual_with::<PausedRuntime<5>>(environment);
        cluster.nodes.insert(2, lagging.await.unwrap());
        cluster.start_all().await;
        cluster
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

    /// Waits for convergence, and asserts that the balance is `funds` on every node.
    pub(crate) async fn assert_converges_to(&self, funds: u64) {
        self.converge().await;
        for &id in self.nodes.keys() {
            assert_eq!(self.funds(id).await, funds, "node {id}");
        }
    }
}

impl<S: StateMachine> Deref for EventualCluster<S> {
    type Target = Hosts;

    fn deref(&self) -> &Hosts {
        &self.hosts
    }
}

impl<S: StateMachine> DerefMut for EventualCluster<S> {
    fn deref_mut(&mut self) -> &mut Hosts {
        &mut self.hosts
    }
}
