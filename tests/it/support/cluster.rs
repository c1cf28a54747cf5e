//! The main test harness: a single-threaded Raft cluster on an in-memory network and disks, and
//! helpers for waiting and retrying.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    iter, mem,
    net::TcpListener,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{
    Builder, Config, Environment, Error, Node, Role, StartError, StateMachine, Status, Why,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    storage::{Disk, MemoryDisk, MemoryLog},
    transport::{Transport, memory::MemoryNetwork},
};

/// A map of counters. `Add` is not idempotent, so a command that is applied twice is visible.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ledger(BTreeMap<u64, i64>);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Add(u64, i64),
    Panic,
    /// Takes up space in the log, and has no effect.
    Padding(String),
}

impl StateMachine for Ledger {
    type Command = Command;
    type Response = i64;
    type Query = u64;
    type Answer = i64;

    fn apply(&mut self, command: Command) -> i64 {
        match command {
            Command::Add(key, n) => {
                let value = self.0.entry(key).or_default();
                *value += n;
                *value
            }
            Command::Panic => panic!("the state machine panics as the test requested"),
            Command::Padding(_) => 0,
        }
    }

    fn query(&self, key: u64) -> i64 {
        self.0.get(&key).copied().unwrap_or(0)
    }
}

/// A node's files and log, which outlive its process. Clones share the same storage.
#[derive(Clone, Default)]
pub(crate) struct NodeStorage {
    pub(crate) disk: MemoryDisk,
    pub(crate) log: MemoryLog,
}

impl NodeStorage {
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

type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;
type WrapTransport = Arc<dyn Fn(u64, Arc<dyn Transport>) -> Arc<dyn Transport> + Send + Sync>;
type WrapDisk = Box<dyn Fn(u64, MemoryDisk) -> Arc<dyn Disk> + Send + Sync>;

/// Nodes 1, 2, 3, ... at addresses `n1`, `n2`, `n3`, ...
pub(crate) struct Cluster {
    pub(crate) network: MemoryNetwork,
    pub(crate) nodes: BTreeMap<u64, Node<Ledger>>,
    pub(crate) storage: BTreeMap<u64, NodeStorage>,
    pub(crate) config: Config,
    /// Wraps each node's transport, to inject network faults.
    pub(crate) wrap_transport: WrapTransport,
    /// Wraps each node's disk, to inject disk faults.
    pub(crate) wrap_disk: WrapDisk,
    /// The preferred leader that each node is configured with.
    pub(crate) preferred_leaders: BTreeMap<u64, u64>,
    size: u64,
}

pub(crate) fn addr(id: u64) -> String {
    format!("n{id}")
}

impl Cluster {
    /// Creates a cluster without starting any of its nodes.
    pub(crate) fn new(size: u64, config: Config) -> Self {
        Self {
            network: MemoryNetwork::default(),
            nodes: BTreeMap::new(),
            storage: (1..=size).map(|id| (id, NodeStorage::default())).collect(),
            config,
            wrap_transport: Arc::new(|_, transport| transport),
            wrap_disk: Box::new(|_, disk| Arc::new(disk)),
            preferred_leaders: BTreeMap::new(),
            size,
        }
    }

    pub(crate) async fn start(size: u64, config: Config) -> Self {
        let mut cluster = Self::new(size, config);
        cluster.start_all().await;
        cluster
    }

    pub(crate) async fn start_all(&mut self) {
        for id in 1..=self.size {
            self.start_node(id).await;
        }
    }

    /// Starts or restarts one of the initial members on its existing storage.
    pub(crate) async fn start_node(&mut self, id: u64) {
        self.try_start_node(id).await.unwrap();
    }

    pub(crate) async fn try_start_node(&mut self, id: u64) -> Result<(), StartError> {
        let peers = (1..=self.size).map(|id| (id, addr(id)));
        let node = self.start_on(id, |builder| builder.peers(peers)).await?;
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Starts a node with an empty disk and no peers, ready to be added to the cluster.
    pub(crate) async fn start_empty_node(&mut self, id: u64) {
        self.storage.insert(id, NodeStorage::default());
        self.start_added(id).await;
    }

    /// Starts a node that is not an initial member on its existing storage.
    pub(crate) async fn start_added(&mut self, id: u64) {
        let node = self.start_on(id, |builder| builder).await.unwrap();
        self.nodes.insert(id, node);
    }

    /// Starts a node that bootstraps a separate single-node cluster.
    pub(crate) async fn start_standalone(&mut self, id: u64) {
        self.storage.insert(id, NodeStorage::default());
        let node = self.start_on(id, |builder| builder.peers([(id, addr(id))])).await.unwrap();
        self.nodes.insert(id, node);
    }

    async fn start_on(
        &self,
        id: u64,
        configure: impl FnOnce(Builder<Ledger>) -> Builder<Ledger>,
    ) -> Result<Node<Ledger>, StartError> {
        let NodeStorage { disk, log } = self.storage[&id].clone();
        let (network, wrap) = (self.network.clone(), self.wrap_transport.clone());
        let environment = Environment {
            disk: (self.wrap_disk)(id, disk),
            log: Arc::new(log),
            transport: Box::new(move |identity| {
                wrap(id, network.node::<TokioRuntime>(addr(id), identity))
            }),
        };
        let builder = configure(Node::<Ledger>::builder(id)).config(self.config.clone());
        let builder = self
            .preferred_leaders
            .get(&id)
            .copied()
            .into_iter()
            .fold(builder, Builder::prefer_leader);
        builder.start_on(environment).await
    }

    pub(crate) fn node(&self, id: u64) -> &Node<Ledger> {
        &self.nodes[&id]
    }

    pub(crate) fn status(&self, id: u64) -> Status {
        self.nodes[&id].status()
    }

    /// Returns the IDs of all running nodes except `id`.
    pub(crate) fn others(&self, id: u64) -> Vec<u64> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    /// Partitions a node from all other nodes.
    pub(crate) fn isolate(&self, id: u64) {
        let others: Vec<String> = self.storage.keys().map(|id| addr(*id)).collect();
        let others: Vec<&str> =
            others.iter().map(String::as_str).filter(|o| *o != addr(id)).collect();
        self.network.isolate(&addr(id), &others);
    }

    /// Waits until a node reports itself as leader. If several do, returns the one with the highest
    /// term.
    pub(crate) async fn leader(&self) -> u64 {
        let mut found = 0;
        eventually("a leader", || {
            let is_leader = |node: &&Node<Ledger>| node.status().role == Role::Leader;
            let leader =
                self.nodes.values().filter(is_leader).max_by_key(|node| node.status().term);
            found = leader.map_or(0, |node| node.status().id);
            found != 0
        })
        .await;
        found
    }

    /// Adds `n` to the counter `key` through `node`, and returns the new value.
    pub(crate) async fn increment(&self, node: u64, key: u64, n: i64) -> Result<i64, Error> {
        self.nodes[&node].handle().write(Command::Add(key, n)).await
    }

    /// Crashes a node, discarding the log writes that were not fsynced.
    pub(crate) async fn crash(&mut self, id: u64) {
        let storage = self.storage[&id].crash();
        self.storage.insert(id, storage);
        drop(self.nodes.remove(&id));
    }

    /// Crashes all nodes at the same instant.
    pub(crate) fn power_cut(&mut self) {
        for storage in self.storage.values_mut() {
            *storage = storage.crash();
        }
        self.nodes.clear();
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

/// Paces a polling loop, and panics after a minute of sleep. With tokio's clock paused, the wait
/// takes no real time.
pub(crate) struct Wait<'a> {
    description: &'a str,
    ticks_left: u32,
}

impl<'a> Wait<'a> {
    pub(crate) fn new(description: &'a str) -> Self {
        Self { description, ticks_left: 6_000 }
    }

    pub(crate) async fn tick(&mut self) {
        assert!(self.ticks_left > 0, "timed out after a minute waiting for: {}", self.description);
        self.ticks_left -= 1;
        TokioRuntime::sleep(Duration::from_millis(10)).await;
    }
}

/// Polls until `condition` returns true, within the limit of a [`Wait`].
pub(crate) async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let mut wait = Wait::new(description);
    while !condition() {
        wait.tick().await;
    }
}

/// Retries a request after transient errors, for up to two minutes.
///
/// A single call may give up after `Config::request_timeout`, and when an fsync takes as long as
/// the election timeout, several elections may fail before one succeeds. Use this in tests that run
/// on the real clock, for requests that are safe to repeat: queries, and commands with an
/// idempotency key.
pub(crate) async fn with_retries<T>(mut request: impl AsyncFnMut() -> Result<T, Error>) -> T {
    let deadline = TokioInstant::now() + Duration::from_secs(120);
    loop {
        match request().await {
            Ok(response) => return response,
            Err(
                Error::NotLeader { .. }
                | Error::Overloaded(_)
                | Error::Unavailable(_)
                | Error::Unknown(_),
            ) if TokioInstant::now() < deadline => {}
            Err(error) => panic!("the request failed permanently, or for two minutes: {error}"),
        }
        TokioRuntime::sleep(Duration::from_millis(10)).await;
    }
}

/// Sleeps for `seconds`. With tokio's clock paused, this takes no real time.
pub(crate) async fn sleep_secs(seconds: u64) {
    TokioRuntime::sleep(Duration::from_secs(seconds)).await;
}

/// Returns `count` free loopback addresses that no other test will use.
pub(crate) fn free_ports(count: usize) -> Vec<String> {
    static PORTS: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut ports = PORTS.lock().unwrap();
    let candidates = iter::from_fn(|| {
        if ports.start == ports.end {
            *ports = reserve_port_block();
        }
        ports.next().map(|port| format!("127.0.0.1:{port}"))
    });
    candidates.filter(|addr| TcpListener::bind(addr).is_ok()).take(count).collect()
}

/// Reserves ports below the ranges that the kernel and the test kit assign from. The first port of
/// the block stays bound until this process exits, which keeps other test runs out.
fn reserve_port_block() -> Range<u16> {
    const BLOCK_SIZE: u16 = 25;
    for first in (4_000..7_000).step_by(BLOCK_SIZE.into()) {
        if let Ok(reservation) = TcpListener::bind(("127.0.0.1", first)) {
            mem::forget(reservation);
            return first + 1..first + BLOCK_SIZE;
        }
    }
    panic!("all blocks of test ports are in use");
}

/// Polls `diagnose` until it reports exactly one finding, whose remedy contains `advice`.
pub(crate) async fn wait_for_finding(diagnose: impl AsyncFn() -> Why, advice: &str) -> Why {
    wait_for_why(
        diagnose,
        |why| matches!(&why.findings[..], [finding] if finding.next.contains(advice)),
    )
    .await
}

/// Polls `diagnose` until its result is as expected.
pub(crate) async fn wait_for_why(
    diagnose: impl AsyncFn() -> Why,
    is_expected: impl Fn(&Why) -> bool,
) -> Why {
    for _ in 0..300 {
        let why = diagnose().await;
        if is_expected(&why) {
            return why;
        }
        TokioRuntime::sleep(Duration::from_millis(200)).await;
    }
    panic!("the diagnosis is still unexpected after a minute: {}", diagnose().await);
}
