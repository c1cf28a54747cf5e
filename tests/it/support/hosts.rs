//! A test harness for clusters whose nodes run different state machines, as during an upgrade.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use sixbells::{
    Builder, Client, ClientConfig, Config, Environment, Node, StartError, StateMachine,
    runtime::TokioRuntime, transport::memory::MemoryNetwork,
};

use crate::support::cluster::{NodeStorage, addr};

/// An in-memory network, and a disk for each node ID. The test owns the nodes.
pub(crate) struct Hosts {
    pub(crate) network: MemoryNetwork,
    storage: RefCell<BTreeMap<u64, NodeStorage>>,
    initial_members: u64,
    config: Config,
}

impl Hosts {
    pub(crate) fn new(initial_members: u64, config: Config) -> Self {
        let network = MemoryNetwork::default();
        Self { network, storage: RefCell::default(), initial_members, config }
    }

    /// Returns a builder, which lists the peers only if `id` is an initial member.
    pub(crate) fn builder<S: StateMachine>(&self, id: u64) -> Builder<S> {
        let builder = Node::builder(id).config(self.config.clone());
        if id > self.initial_members {
            return builder;
        }
        builder.peers((1..=self.initial_members).map(|id| (id, addr(id))))
    }

    /// Returns the environment for the next run of node `id`, with the data of its previous runs.
    pub(crate) fn environment(&self, id: u64) -> Environment {
        let mut storage = self.storage.borrow_mut();
        let storage = storage.entry(id).and_modify(|old| *old = old.copy()).or_default();
        let network = self.network.clone();
        Environment {
            disk: Arc::new(storage.disk.clone()),
            log: Arc::new(storage.log.clone()),
            transport: Box::new(move |identity| network.node::<TokioRuntime>(addr(id), identity)),
        }
    }

    pub(crate) async fn try_start<S: StateMachine>(&self, id: u64) -> Result<Node<S>, StartError> {
        self.builder(id).start_on(self.environment(id)).await
    }

    pub(crate) async fn start<S: StateMachine>(&self, id: u64) -> Node<S> {
        self.try_start(id).await.unwrap()
    }

    pub(crate) fn client<S: StateMachine>(&self) -> Client<S> {
        let transport = self.network.client::<TokioRuntime>("client", "sixbells");
        let addrs = (1..=self.initial_members).map(addr);
        Client::with_transport::<TokioRuntime>(transport, addrs, ClientConfig::default()).unwrap()
    }
}
