//! A test harness for operator scenarios, in which each node can have any ID, address and peer
//! list. Unlike in `Hosts`, storage belongs to an address, and several nodes can have the same ID.

use std::collections::BTreeMap;

use sixbells::{Builder, Node, StartError, transport::memory::MemoryNetwork};

use crate::support::{Command, Ledger, NodeStorage, eventually};

/// The members of [`Deployment::start_cluster`].
pub(crate) const PEERS: [(u64, &str); 3] = [(1, "n1"), (2, "n2"), (3, "n3")];

/// The members of [`Deployment::start_five`].
pub(crate) const FIVE_PEERS: [(u64, &str); 5] =
    [(1, "n1"), (2, "n2"), (3, "n3"), (4, "n4"), (5, "n5")];

/// In-memory nodes and their storage, keyed by address. They need not form a single cluster.
#[derive(Default)]
pub(crate) struct Deployment {
    pub(crate) network: MemoryNetwork,
    pub(crate) storage: BTreeMap<String, NodeStorage>,
    pub(crate) nodes: BTreeMap<String, Node<Ledger>>,
}

impl Deployment {
    /// Starts a cluster of [`PEERS`], in which counter 1 has the value 1.
    pub(crate) async fn start_cluster() -> Self {
        let mut deployment = Self::default();
        deployment.start_all(&PEERS).await;
        assert_eq!(deployment.increment("n2", 1, 1).await, 1);
        deployment
    }

    /// Starts a cluster of [`FIVE_PEERS`], in which counter 1 has the value 1 on every node.
    pub(crate) async fn start_five() -> Self {
        let mut deployment = Self::default();
        deployment.start_all(&FIVE_PEERS).await;
        deployment.increment("n2", 1, 1).await;
        for node in deployment.nodes.values() {
            assert_eq!(node.handle().read(1).await, Ok(1));
        }
        deployment
    }

    /// Starts each of `peers`, with that peer list.
    pub(crate) async fn start_all(&mut self, peers: &[(u64, &str)]) {
        for (id, node_addr) in peers {
            self.start(*id, node_addr, peers).await;
        }
    }

    pub(crate) async fn start(&mut self, id: u64, node_addr: &str, peers: &[(u64, &str)]) {
        self.recover(id, node_addr, peers, &[]).await.unwrap();
    }

    /// Starts a node with forced recovery, dropping the `lost` members. If `lost` is empty, this is
    /// a normal start.
    pub(crate) async fn recover(
        &mut self,
        id: u64,
        node_addr: &str,
        peers: &[(u64, &str)],
        lost: &[u64],
    ) -> Result<(), StartError> {
        self.start_with(id, node_addr, peers, |builder| builder.recover(lost.iter().copied())).await
    }

    /// Starts a node with the settings that `configure` adds.
    pub(crate) async fn start_with(
        &mut self,
        id: u64,
        node_addr: &str,
        peers: &[(u64, &str)],
        configure: impl FnOnce(Builder<Ledger>) -> Builder<Ledger>,
    ) -> Result<(), StartError> {
        let storage = self.storage.entry(node_addr.into()).or_default();
        let environment = storage.environment(&self.network, node_addr);
        let builder = Node::<Ledger>::builder(id).peers(peers.iter().copied());
        self.nodes.insert(node_addr.into(), configure(builder).start_on(environment).await?);
        Ok(())
    }

    /// Shuts down the node at `node_addr` and keeps its storage.
    pub(crate) async fn stop(&mut self, node_addr: &str) {
        self.nodes.remove(node_addr).unwrap().shutdown().await;
        let storage = self.storage[node_addr].crash();
        self.storage.insert(node_addr.into(), storage);
    }

    /// Shuts down the node at `node_addr` and deletes its storage.
    pub(crate) async fn wipe(&mut self, node_addr: &str) {
        self.stop(node_addr).await;
        self.storage.remove(node_addr);
    }

    /// Moves the storage at `from` to the address `to`, after shutting down the node if it runs.
    pub(crate) async fn move_storage(&mut self, from: &str, to: &str) {
        if self.nodes.contains_key(from) {
            self.stop(from).await;
        }
        let storage = self.storage.remove(from).unwrap();
        self.storage.insert(to.into(), storage);
    }

    /// Waits until the node at `node_addr` lists the voters at `addrs`, in the order of their IDs.
    pub(crate) async fn wait_for_voters(&self, node_addr: &str, addrs: [&str; 3]) {
        let description = format!("{node_addr} knows the voters at {addrs:?}");
        eventually(&description, || self.has_voters(node_addr, addrs)).await;
    }

    pub(crate) fn has_voters(&self, node_addr: &str, addrs: [&str; 3]) -> bool {
        let voters = self.nodes[node_addr].status().voters;
        voters.values().map(|member| member.addr.as_str()).eq(addrs)
    }

    pub(crate) async fn wait_for_warning(&self, node_addr: &str, text: &str) {
        let description = format!("{node_addr} warns: {text}");
        eventually(&description, || self.has_warning(node_addr, text)).await;
    }

    pub(crate) fn has_warning(&self, node_addr: &str, text: &str) -> bool {
        self.nodes[node_addr].status().warnings.iter().any(|warning| warning.contains(text))
    }

    pub(crate) async fn increment(&self, node_addr: &str, key: u64, n: i64) -> i64 {
        self.nodes[node_addr].handle().write(Command::Add(key, n)).await.unwrap()
    }
}
