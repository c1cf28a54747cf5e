//! The harness for strong mode: a single-threaded Raft cluster on an in-memory network and disks.

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
};

use sixbells::{Builder, Config, Error, Node, StartError, StateMachine, Status};

use crate::support::{Command, Hosts, Ledger, NodeStorage, addr, eventually, wait_for_leader};

/// The running nodes of a cluster. Dereferences to their [`Hosts`], for faults and clients.
///
/// [`Cluster::new`] and [`Cluster::start`] create a cluster of [`Ledger`]s. For another state
/// machine, use [`Cluster::on`].
pub(crate) struct Cluster<S: StateMachine = Ledger> {
    pub(crate) nodes: BTreeMap<u64, Node<S>>,
    hosts: Hosts,
}

impl<S: StateMachine> Cluster<S> {
    /// Creates a cluster without starting any of its nodes.
    pub(crate) fn on(hosts: Hosts) -> Self {
        Self { nodes: BTreeMap::new(), hosts }
    }

    pub(crate) async fn start_all(&mut self) {
        for id in 1..=self.size {
            self.start_node(id).await;
        }
    }

    /// Starts or restarts a node on its existing storage.
    pub(crate) async fn start_node(&mut self, id: u64) {
        self.try_start_node(id).await.unwrap();
    }

    pub(crate) async fn try_start_node(&mut self, id: u64) -> Result<(), StartError> {
        self.start_with(id, self.builder(id)).await
    }

    /// Starts a node with an empty disk and no peers, ready to be added to the cluster.
    pub(crate) async fn start_empty_node(&mut self, id: u64) {
        self.storage.insert(id, NodeStorage::default());
        self.start_with(id, Node::builder(id).config(self.config.clone())).await.unwrap();
    }

    /// Starts a node that bootstraps a separate single-node cluster.
    pub(crate) async fn start_standalone(&mut self, id: u64) {
        self.storage.insert(id, NodeStorage::default());
        let builder = Node::builder(id).peers([(id, addr(id))]).config(self.config.clone());
        self.start_with(id, builder).await.unwrap();
    }

    /// Starts node `id` on its existing storage, with the settings of `builder`.
    pub(crate) async fn start_with(
        &mut self,
        id: u64,
        builder: Builder<S>,
    ) -> Result<(), StartError> {
        let node = builder.start_on(self.environment(id)).await?;
        self.nodes.insert(id, node);
        Ok(())
    }

    pub(crate) fn node(&self, id: u64) -> &Node<S> {
        &self.nodes[&id]
    }

    pub(crate) fn status(&self, id: u64) -> Status {
        self.nodes[&id].status()
    }

    /// Returns the IDs of all running nodes except `id`.
    pub(crate) fn others(&self, id: u64) -> Vec<u64> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    pub(crate) async fn leader(&self) -> u64 {
        wait_for_leader(&self.nodes).await
    }

    pub(crate) async fn shut_down(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().shutdown().await;
    }

    /// Crashes a node, discarding the log writes that were not fsynced.
    pub(crate) async fn crash(&mut self, id: u64) {
        self.crash_storage(id);
        drop(self.nodes.remove(&id));
    }

    /// Crashes all nodes at the same instant.
    pub(crate) fn power_cut(&mut self) {
        for storage in self.storage.values_mut() {
            *storage = storage.crash();
        }
        self.nodes.clear();
    }
}

impl Cluster {
    /// Creates a cluster without starting any of its nodes.
    pub(crate) fn new(size: u64, config: Config) -> Self {
        Self::on(Hosts::new(size, config))
    }

    pub(crate) async fn start(size: u64, config: Config) -> Self {
        let mut cluster = Self::new(size, config);
        cluster.start_all().await;
        cluster
    }

    /// Like [`Self::start`], with `catch_panics(false)`, so that a command that panics or hangs
    /// enters the log.
    pub(crate) async fn start_without_trials(size: u64, config: Config) -> Self {
        let mut cluster = Self::new(size, config);
        cluster.catches_panics = false;
        cluster.start_all().await;
        cluster
    }

    /// Adds `n` to the counter `key` through `node`, and returns the new value.
    pub(crate) async fn increment(&self, node: u64, key: u64, n: i64) -> Result<i64, Error> {
        self.nodes[&node].handle().write(Command::Add(key, n)).await
    }

    /// Waits until all nodes have applied the same entries, asserts that they agree on the value of
    /// `key`, and returns that value.
    pub(crate) async fn converged_value(&self, key: u64) -> i64 {
        let applied = |node: &Node<Ledger>| node.status().applied;
        eventually("all nodes have the same applied index", || {
            let mut all = self.nodes.values().map(applied);
            let first = all.next();
            all.all(|other| Some(other) == first)
        })
        .await;

        let mut values = Vec::new();
        for node in self.nodes.values() {
            values.push(node.handle().read_local(key).await.unwrap());
        }
        assert!(values.iter().all(|value| *value == values[0]), "diverged: {values:?}");
        values[0]
    }
}

impl<S: StateMachine> Deref for Cluster<S> {
    type Target = Hosts;

    fn deref(&self) -> &Hosts {
        &self.hosts
    }
}

impl<S: StateMachine> DerefMut for Cluster<S> {
    fn deref_mut(&mut self) -> &mut Hosts {
        &mut self.hosts
    }
}
