//! The in-memory network and disks that nodes run on.
//!
//! [`Hosts`] does not depend on the state machine or the mode, so that it is compiled only once.
//! `Cluster` and `EventualCluster` add the running nodes, and dereference to it. A test whose nodes
//! run different state machines, as during an upgrade, uses it directly and owns its nodes.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    path::Path,
    sync::Arc,
};

use sixbells::{
    Builder, Client, ClientConfig, Config, Environment, EventualNode, Node, StartError,
    StateMachine,
    runtime::{Runtime, TokioRuntime},
    storage::{Disk, MemoryDisk, MemoryLog, OsDisk},
    transport::{Transport, memory::MemoryNetwork},
};

use crate::support::{PausedRuntime, sleep_secs};

/// A node's files and log, which outlive its process. Clones share the same storage.
#[derive(Clone, Default)]
pub(crate) struct NodeStorage {
    pub(crate) disk: MemoryDisk,
    pub(crate) log: MemoryLog,
}

impl NodeStorage {
    /// Returns the environment of a node that runs on this storage, at `addr` in `network`.
    pub(crate) fn environment(&self, network: &MemoryNetwork, addr: &str) -> Environment {
        let network = network.clone();
        let addr = addr.to_owned();
        Environment {
            disk: Arc::new(self.disk.clone()),
            log: Arc::new(self.log.clone()),
            transport: Box::new(move |identity| network.node::<TokioRuntime>(addr, identity)),
        }
    }

    /// Returns what survives a power failure: the fsynced part of the log, and the files. Tasks of
    /// the crashed node that are still running cannot modify the result.
    pub(crate) fn crash(&self) -> NodeStorage {
        // Crash the log first, so that the node builds no further snapshot and purges no entries
        // while the files are being copied.
        self.copy_with_log(self.log.crash())
    }

    /// Returns an independent copy of the data directory. The node may keep running.
    pub(crate) fn copy(&self) -> NodeStorage {
        self.copy_with_log(self.log.copy())
    }

    /// Combines `log` with a consistent copy of the files.
    fn copy_with_log(&self, log: MemoryLog) -> NodeStorage {
        loop {
            let names = self.disk.names().unwrap();
            let copied = names.iter().try_fold(MemoryDisk::default(), |disk, name| {
                let mut bytes = Vec::new();
                self.disk.open(name)?.read_to_end(&mut bytes)?;
                disk.create(name)?.write_all(&bytes)?;
                std::io::Result::Ok(disk)
            });
            match copied {
                Ok(disk) if self.disk.names().unwrap() == names => {
                    return NodeStorage { disk, log };
                }
                // A task of the node renamed or removed a file during the copy, so try again.
                Ok(_) | Err(_) => {}
            }
        }
    }
}

type WrapTransport = Arc<dyn Fn(u64, Arc<dyn Transport>) -> Arc<dyn Transport> + Send + Sync>;
type WrapDisk = Box<dyn Fn(u64, MemoryDisk) -> Arc<dyn Disk> + Send + Sync>;

/// Returns the usual address of node `id`: `n1`, `n2`, `n3`, ...
pub(crate) fn addr(id: u64) -> String {
    format!("n{id}")
}

/// A network, and the storage of each node ID.
pub(crate) struct Hosts {
    pub(crate) network: MemoryNetwork,
    pub(crate) storage: BTreeMap<u64, NodeStorage>,
    pub(crate) config: Config,
    /// If `false`, the nodes that start from now on have `catch_panics(false)`.
    pub(crate) catches_panics: bool,
    /// Wraps the transport of each node that starts from now on, to inject network faults.
    pub(crate) wrap_transport: WrapTransport,
    /// Wraps the disk of each node that starts from now on, to inject disk faults.
    pub(crate) wrap_disk: WrapDisk,
    /// The founders have the IDs from 1 to `size`.
    pub(super) size: u64,
}

impl Hosts {
    pub(crate) fn new(size: u64, config: Config) -> Self {
        Self {
            network: MemoryNetwork::default(),
            storage: (1..=size).map(|id| (id, NodeStorage::default())).collect(),
            config,
            catches_panics: true,
            wrap_transport: Arc::new(|_, transport| transport),
            wrap_disk: Box::new(|_, disk| Arc::new(disk)),
            size,
        }
    }

    /// Like [`Self::new`], for a test whose members diverge. Needs tokio's clock paused.
    ///
    /// Members compare their states after the first entry of each minute, so a minute that began
    /// during the test would stop a diverged member earlier than the test expects.
    pub(crate) async fn at_start_of_minute(size: u64, config: Config) -> Self {
        sleep_secs(60 - TokioRuntime::wall().as_secs() % 60).await;
        Self::new(size, config)
    }

    /// Returns a builder, which lists the peers only if `id` is a founder.
    pub(crate) fn builder<S: StateMachine>(&self, id: u64) -> Builder<S> {
        let mut builder = Node::builder(id).config(self.config.clone());
        if !self.catches_panics {
            builder = builder.catch_panics(false);
        }
        if id > self.size {
            return builder;
        }
        builder.peers((1..=self.size).map(|id| (id, addr(id))))
    }

    /// Returns the environment for the next run of node `id`, with the data of its previous runs.
    pub(crate) fn environment(&mut self, id: u64) -> Environment {
        self.environment_at(id, &addr(id))
    }

    /// Like [`Self::environment`], but with the node at `addr`.
    pub(crate) fn environment_at(&mut self, id: u64, addr: &str) -> Environment {
        let storage = self.storage.entry(id).or_default();
        let mut environment = storage.environment(&self.network, addr);

        let wrap_transport = self.wrap_transport.clone();
        let connect = environment.transport;
        environment.transport = Box::new(move |identity| wrap_transport(id, connect(identity)));
        environment.disk = (self.wrap_disk)(id, storage.disk.clone());
        environment
    }

    /// Like [`Self::environment`], but on a copy of the storage, which a previous run that is still
    /// alive cannot modify.
    fn detached_environment(&mut self, id: u64) -> Environment {
        self.storage.entry(id).and_modify(|storage| *storage = storage.copy());
        self.environment(id)
    }

    pub(crate) async fn try_start<S: StateMachine>(
        &mut self,
        id: u64,
    ) -> Result<Node<S>, StartError> {
        self.builder(id).start_on(self.detached_environment(id)).await
    }

    pub(crate) async fn start<S: StateMachine>(&mut self, id: u64) -> Node<S> {
        self.try_start(id).await.unwrap()
    }

    pub(crate) async fn try_start_eventual<S: StateMachine>(
        &mut self,
        id: u64,
    ) -> Result<EventualNode<S>, StartError> {
        self.builder(id).start_eventual_with::<PausedRuntime>(self.detached_environment(id)).await
    }

    pub(crate) async fn start_eventual<S: StateMachine>(&mut self, id: u64) -> EventualNode<S> {
        self.try_start_eventual(id).await.unwrap()
    }

    /// Returns a client of the founders, with the network address `client`.
    pub(crate) fn client<S: StateMachine>(&self) -> Client<S> {
        self.connect("client", ClientConfig::default(), &Vec::from_iter(1..=self.size))
    }

    /// Returns a client with the network address `name`, which tries the nodes `ids` in order.
    pub(crate) fn connect<S: StateMachine>(
        &self,
        name: &str,
        config: ClientConfig,
        ids: &[u64],
    ) -> Client<S> {
        let transport = self.network.client::<TokioRuntime>(name, &config.cluster);
        let addrs = ids.iter().copied().map(addr);
        Client::with_transport::<TokioRuntime>(transport, addrs, config).unwrap()
    }

    /// Puts each node's files in a directory under `dir` that is named after its ID. The logs stay
    /// in memory.
    pub(crate) fn use_real_disks(&mut self, dir: &Path) {
        let dir = dir.to_owned();
        self.wrap_disk =
            Box::new(move |id, _| Arc::new(OsDisk::open(&dir.join(id.to_string())).unwrap()));
    }

    /// Partitions a node from all other nodes.
    pub(crate) fn isolate(&self, id: u64) {
        for other in self.storage.keys().filter(|other| **other != id) {
            self.network.isolate(&addr(id), &[&addr(*other)]);
        }
    }

    /// Discards the log writes of node `id` that were not fsynced, as a power failure does.
    pub(crate) fn crash_storage(&mut self, id: u64) {
        self.storage.insert(id, self.storage[&id].crash());
    }
}
