//! The harness for tests that need real sockets and files. `tests/tls` uses it too.

use std::{collections::BTreeMap, path::PathBuf};

use sixbells::{Builder, Client, Config, LogEngine, Node, StateMachine};
use tempfile::TempDir;

use crate::support::{free_ports, real_time, wait_for_leader};

/// Loopback addresses and data directories for nodes 1, 2, 3, ..., and the nodes that it started.
///
/// For a node in eventual mode, or one that the test owns, call [`TcpCluster::builder`].
pub(crate) struct TcpCluster<S: StateMachine> {
    pub(crate) nodes: BTreeMap<u64, Node<S>>,
    /// The addresses of the founders, in the order of their IDs.
    pub(crate) addrs: Vec<String>,
    pub(crate) config: Config,
    pub(crate) log_engine: LogEngine,
    dir: TempDir,
}

impl<S: StateMachine> TcpCluster<S> {
    /// Creates a cluster without starting any of its nodes. Its timeouts tolerate a busy machine.
    pub(crate) fn new(size: usize) -> Self {
        let config = if size == 1 { real_time::config() } else { real_time::cluster_config() };
        Self::with_config(size, config)
    }

    pub(crate) fn with_config(size: usize, config: Config) -> Self {
        Self {
            nodes: BTreeMap::new(),
            addrs: free_ports(size),
            config,
            log_engine: LogEngine::Wal,
            dir: TempDir::new().unwrap(),
        }
    }

    pub(crate) async fn start(size: usize, config: Config) -> Self {
        let mut cluster = Self::with_config(size, config);
        cluster.start_all(&|builder| builder).await;
        cluster
    }

    /// Starts the founders, with the settings that `configure` adds.
    pub(crate) async fn start_all(&mut self, configure: &dyn Fn(Builder<S>) -> Builder<S>) {
        for id in 1..=self.addrs.len() as u64 {
            self.start_with(id, configure(self.builder(id))).await;
        }
    }

    /// Starts node `id` with the settings of `builder`, after shutting it down if it runs.
    pub(crate) async fn start_with(&mut self, id: u64, builder: Builder<S>) {
        if self.nodes.contains_key(&id) {
            self.shut_down(id).await;
        }
        self.nodes.insert(id, builder.start().await.unwrap());
    }

    /// Returns a builder, which lists the peers only if `id` is a founder.
    pub(crate) fn builder(&self, id: u64) -> Builder<S> {
        let builder = Node::builder(id)
            .data_dir(self.path(&id.to_string()))
            .log_engine(self.log_engine)
            .config(self.config.clone());
        if id > self.addrs.len() as u64 {
            return builder;
        }
        builder.peers((1..).zip(&self.addrs))
    }

    /// Returns a path in the cluster's temporary directory. Each node's data is under its ID.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn node(&self, id: u64) -> &Node<S> {
        &self.nodes[&id]
    }

    pub(crate) async fn leader(&self) -> u64 {
        wait_for_leader(&self.nodes).await
    }

    /// Connects a client of the founders, whose deadline outlasts an election.
    pub(crate) async fn client(&self) -> Client<S> {
        Client::connect(&self.addrs, real_time::client_config()).await.unwrap()
    }

    pub(crate) async fn shut_down(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().shutdown().await;
    }
}
