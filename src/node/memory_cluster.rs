//! A three-node cluster without ports or data directories, for an application's failover tests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{Node, builder::Builder, setup::Environment};
use crate::{
    client::{Client, ClientConfig},
    error::{Error, StartError},
    machine::StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    status::strong::Role,
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
    types::ids::NodeId,
};

const IDS: [u64; 3] = [1, 2, 3];
const CLIENT_ADDR: &str = "client";

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a leader. An election takes about a second if there is a majority.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Three strong-mode nodes in memory, with the IDs 1, 2 and 3, for tests of a failover.
///
/// The nodes run on the current tokio runtime. Pause its clock with `start_paused = true` to skip
/// the wait for each election.
///
/// ```
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # #[sixbells::state_machine]
/// # impl Counter {
/// #     pub fn add(&mut self, n: u64) -> u64 { self.0 += n; self.0 }
/// # }
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> anyhow::Result<()> {
/// let mut cluster = sixbells::MemoryCluster::<Counter>::start().await?;
/// let counter = CounterHandle::from(cluster.client());
/// counter.add(1).await?;
///
/// let leader = cluster.leader().await?;
/// cluster.stop(leader);
/// assert_eq!(counter.add(1).await?, 2);
///
/// cluster.restart(leader).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Panics
/// A method that takes a node ID panics unless the ID is 1, 2 or 3.
#[doc(alias = "test cluster")]
#[derive(Debug)]
pub struct MemoryCluster<S> {
    network: MemoryNetwork,
    storage: BTreeMap<NodeId, (MemoryLog, MemoryDisk)>,
    running: BTreeMap<NodeId, Node<S>>,
    client: Client<S>,
    configure: fn(Builder<S>) -> Builder<S>,
}

impl<S: StateMachine> MemoryCluster<S> {
    /// Starts an independent cluster, and waits until all three nodes are ready.
    ///
    /// The future is not `Send`, so await it in the test's own task.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] if the initial state cannot be serialized and read back.
    pub async fn start() -> Result<Self, StartError> {
        Self::start_with(|node| node).await
    }

    /// Like [`start`](Self::start), with your service's settings, such as
    /// `|node| node.catch_panics(true)`.
    ///
    /// # Errors
    /// Fails like [`Builder::start_on`].
    pub async fn start_with(configure: fn(Builder<S>) -> Builder<S>) -> Result<Self, StartError> {
        let network = MemoryNetwork::default();
        let config = ClientConfig::default();
        let transport = network.client::<TokioRuntime>(CLIENT_ADDR, &config.cluster);
        let client = Client::with_transport::<TokioRuntime>(transport, IDS.map(addr), config)?;
        let storage = IDS.map(|id| (id, Default::default())).into();

        let mut cluster = Self { network, storage, running: BTreeMap::new(), client, configure };
        for id in IDS {
            cluster.restart(id).await?;
        }

        // Bootstrapping needs all members, so a test must not stop one before it has finished.
        let ready = async {
            while !cluster.running.values().all(|node| node.ready().is_ok()) {
                TokioRuntime::sleep(POLL_INTERVAL).await;
            }
        };
        if TokioRuntime::timeout(ELECTION_TIMEOUT, ready).await.is_err() {
            let diagnosis = cluster.node(1).why().await;
            return Err(StartError::Config(format!("the cluster did not form: {diagnosis}")));
        }
        Ok(cluster)
    }

    /// Returns a client, which fails over between the nodes. Convert it to a
    /// [`Handle`](crate::Handle) or a typed handle to test your request handlers.
    pub fn client(&self) -> Client<S> {
        self.client.clone()
    }

    /// Returns a running node. Its handles stop with it, so get new ones after a restart.
    ///
    /// # Panics
    /// Panics if the node has been stopped.
    #[track_caller]
    pub fn node(&self, id: u64) -> &Node<S> {
        let Some(node) = self.running.get(&id) else { panic!("node {id} is not running") };
        node
    }

    /// Waits for a leader that a majority confirms, and returns its ID. An isolated node is not
    /// returned, even if it still considers itself the leader.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if there is no such leader for 30 seconds.
    pub async fn leader(&self) -> Result<u64, Error> {
        let elected = async {
            loop {
                for (id, node) in &self.running {
                    let is_leader = || node.status().role == Role::Leader;
                    // The read may also succeed through a new leader, so check the role again.
                    if is_leader() && node.read_with(|_| ()).await.is_ok() && is_leader() {
                        return *id;
                    }
                }
                TokioRuntime::sleep(POLL_INTERVAL).await;
            }
        };
        TokioRuntime::timeout(ELECTION_TIMEOUT, elected).await.map_err(|_elapsed| {
            Error::Unavailable("no leader was elected; restart a node or heal the network".into())
        })
    }

    /// Crashes a node, which keeps its data. Does nothing if the node is already stopped.
    ///
    /// A [leader task](Node::while_leading) borrows its node, so this cannot be called while one is
    /// running. To test such a task's failover, [`isolate`](Self::isolate) the leader instead.
    #[doc(alias = "kill", alias = "crash")]
    #[track_caller]
    pub fn stop(&mut self, id: u64) {
        assert_member(id);
        // The node's tasks outlive it briefly, so give its next run a copy that they cannot modify.
        // The log goes first, or it could be purged up to a snapshot that the copy lacks.
        self.storage.entry(id).and_modify(|(log, disk)| (*log, *disk) = (log.crash(), disk.copy()));
        self.running.remove(&id);
    }

    /// Starts a node from its data, and first crashes it if it is running. Returns before the node
    /// has caught up.
    ///
    /// # Errors
    /// Fails like [`Builder::start`].
    pub async fn restart(&mut self, id: u64) -> Result<(), StartError> {
        self.stop(id);
        let (log, disk) = self.storage[&id].clone();
        let network = self.network.clone();
        let environment = Environment {
            disk: Arc::new(disk),
            log: Arc::new(log),
            transport: Box::new(move |identity| network.node::<TokioRuntime>(addr(id), identity)),
        };
        let builder = Node::builder(id).peers(IDS.map(|id| (id, addr(id))));
        self.running.insert(id, (self.configure)(builder).start_on(environment).await?);
        Ok(())
    }

    /// Cuts the link between two nodes, in both directions.
    #[track_caller]
    pub fn cut(&self, one: u64, other: u64) {
        self.network.isolate(&addr(one), &[&addr(other)]);
    }

    /// Cuts a node off from the other nodes and from the [`client`](Self::client).
    #[doc(alias = "partition")]
    #[track_caller]
    pub fn isolate(&self, id: u64) {
        self.network.isolate(&addr(id), &[CLIENT_ADDR]);
        for other in IDS.into_iter().filter(|other| *other != id) {
            self.cut(id, other);
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.network.heal();
    }
}

#[track_caller]
fn addr(id: u64) -> String {
    assert_member(id);
    format!("memory:{id}")
}

#[track_caller]
fn assert_member(id: u64) {
    assert!((1..=3).contains(&id), "there is no node {id}; the IDs are 1, 2 and 3");
}
