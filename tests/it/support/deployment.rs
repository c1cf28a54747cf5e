//! A test harness for operator scenarios, in which each node can have any ID, address and peer
//! list.

use std::{collections::BTreeMap, sync::Arc};

use sixbells::{
    Builder, Config, Environment, Node, StartError, runtime::TokioRuntime,
    transport::memory::MemoryNetwork,
};

use crate::support::cluster::{Command, Ledger, NodeStorage};

/// In-memory nodes and their storage, keyed by address. They need not form a single cluster.
#[derive(Default)]
pub(crate) struct Deployment {
    pub(crate) network: MemoryNetwork,
    pub(crate) storage: BTreeMap<String, NodeStorage>,
    pub(crate) nodes: BTreeMap<String, Node<Ledger>>,
}

impl Deployment {
    pub(crate) async fn start(&mut self, id: u64, node_addr: &'static str, peers: &[(u64, &str)]) {
        self.recover(id, node_addr, peers, &[]).await.unwrap();
    }

    /// Starts a node with forced recovery, dropping the `lost` members. If `lost` is empty, this is
    /// a normal start.
    pub(crate) async fn recover(
        &mut self,
        id: u64,
        node_addr: &'static str,
        peers: &[(u64, &str)],
        lost: &[u64],
    ) -> Result<(), StartError> {
        self.start_with(id, node_addr, peers, |builder| builder.recover(lost.iter().copied())).await
    }

    /// Starts a node with the settings that `configure` adds.
    pub(crate) async fn start_with(
        &mut self,
        id: u64,
        node_addr: &'static str,
        peers: &[(u64, &str)],
        configure: impl FnOnce(Builder<Ledger>) -> Builder<Ledger>,
    ) -> Result<(), StartError> {
        let NodeStorage { disk, log } = self.storage.entry(node_addr.into()).or_default().clone();
        let network = self.network.clone();
        let environment = Environment {
            disk: Arc::new(disk),
            log: Arc::new(log),
            transport: Box::new(move |identity| network.node::<TokioRuntime>(node_addr, identity)),
        };
        let peers = peers.iter().map(|(id, addr)| (*id, *addr));
        let builder = Node::<Ledger>::builder(id).peers(peers).config(Config::default());
        self.nodes.insert(node_addr.into(), configure(builder).start_on(environment).await?);
        Ok(())
    }

    /// Shuts down the node at `node_addr` and keeps its storage.
    pub(crate) async fn stop(&mut self, node_addr: &str) {
        self.nodes.remove(node_addr).unwrap().shutdown().await;
        let storage = self.storage[node_addr].crash();
        self.storage.insert(node_addr.into(), storage);
    }

    pub(crate) fn has_warning(&self, node_addr: &str, text: &str) -> bool {
        self.nodes[node_addr].status().warnings.iter().any(|warning| warning.contains(text))
    }

    pub(crate) async fn increment(&self, node_addr: &str, key: u64, n: i64) -> i64 {
        self.nodes[node_addr].handle().write(Command::Add(key, n)).await.unwrap()
    }
}
