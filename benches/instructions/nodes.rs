//! Scenarios that send requests with 128-byte values through complete nodes, using the public API.
//!
//! The nodes share one thread, and use in-memory storage and networking. Heartbeats and election
//! timeouts are set to minutes, so that none fires during a measurement.

use std::{io, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use futures_util::future::{BoxFuture, try_join_all};
use sixbells::{
    Config, Environment, Error, Node, Role, StartError,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
};
use sixbells_gauge::{Blob, Values, ValuesHandle};
use tokio::runtime::{Builder, Runtime};

use crate::measured;

pub(crate) const WRITES: u64 = 3_200;
pub(crate) const CONCURRENCY: u64 = 64;
pub(crate) const SEQUENTIAL_WRITES: u64 = 200;
pub(crate) const KEYS: u64 = 1_000;
pub(crate) const VALUE_BYTES: usize = 128;

/// An in-memory cluster and its runtime. `log` and `disk` belong to node 1.
struct Cluster {
    runtime: Runtime,
    nodes: Vec<Node<Values>>,
    log: MemoryLog,
    disk: MemoryDisk,
}

fn addr(id: u64) -> String {
    format!("n{id}")
}

/// Builds a runtime whose clock advances only when every task is idle.
///
/// Under valgrind, a write outlasts a node's shortest timers, such as the delay before a commit
/// update. On a real clock, a slower or busier machine would therefore count more instructions.
pub(crate) fn paused_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().start_paused(true).build()
}

/// Keeps background work, such as heartbeats and state hashing, out of the measurement.
fn config() -> Config {
    let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
    Config {
        heartbeat: minutes(2),
        election_timeout: minutes(10)..minutes(11),
        request_timeout: minutes(20),
        state_hash_entries: 0,
        ..Config::default()
    }
}

async fn start(
    (id, size): (u64, u64),
    config: Config,
    network: &MemoryNetwork,
    (log, disk): (&MemoryLog, &MemoryDisk),
) -> Result<Node<Values>, StartError> {
    let network = network.clone();
    let environment = Environment {
        disk: Arc::new(disk.clone()),
        log: Arc::new(log.clone()),
        transport: Box::new(move |identity| network.node::<TokioRuntime>(addr(id), identity)),
    };
    let peers = (1..=size).map(|id| (id, addr(id)));
    Node::builder(id).peers(peers).config(config).start_on(environment).await
}

impl Cluster {
    fn start(size: u64) -> anyhow::Result<Self> {
        let runtime = paused_runtime()?;
        let network = MemoryNetwork::default();
        let (log, disk) = (MemoryLog::new(), MemoryDisk::default());
        let nodes = runtime.block_on(async {
            let mut nodes = vec![start((1, size), config(), &network, (&log, &disk)).await?];
            for id in 2..=size {
                let other = (&MemoryLog::new(), &MemoryDisk::default());
                nodes.push(start((id, size), config(), &network, other).await?);
            }
            Ok::<_, StartError>(nodes)
        })?;
        Ok(Self { runtime, nodes, log, disk })
    }

    /// Returns the leader's handle, after a warm-up write has opened its session.
    fn leader_handle(&self) -> anyhow::Result<ValuesHandle> {
        self.runtime.block_on(async {
            write(&self.nodes[0].handle().into(), 0).await?;
            let deadline = <TokioRuntime as AsyncRuntime>::Instant::now() + Duration::from_mins(1);
            loop {
                let is_leader = |node: &&Node<Values>| node.status().role == Role::Leader;
                if let Some(leader) = self.nodes.iter().find(is_leader) {
                    let handle = leader.handle().into();
                    write(&handle, 0).await?;
                    return Ok(handle);
                }
                let now = <TokioRuntime as AsyncRuntime>::Instant::now();
                ensure!(now < deadline, "no leader was elected");
                TokioRuntime::sleep(Duration::from_millis(10)).await;
            }
        })
    }

    fn applied(&self) -> u64 {
        self.nodes[0].status().applied.map_or(0, |last| last.index)
    }
}

/// Measures the requests. Each batch runs concurrently, after the previous batch completes.
pub(crate) fn measure_requests(
    runtime: &Runtime,
    mut request_batches: impl Iterator<Item = Range<u64>>,
    request: impl Fn(u64) -> BoxFuture<'static, Result<(), Error>>,
) -> anyhow::Result<()> {
    let mut result = Ok(());
    measured(&mut || {
        result = runtime.block_on(async {
            for batch in request_batches.by_ref() {
                try_join_all(batch.map(&request)).await?;
            }
            Ok::<_, Error>(())
        });
    });
    Ok(result?)
}

/// Splits the request numbers into concurrent batches.
pub(crate) fn batches() -> impl Iterator<Item = Range<u64>> {
    (0..WRITES / CONCURRENCY).map(|batch| batch * CONCURRENCY..(batch + 1) * CONCURRENCY)
}

pub(crate) fn value() -> Blob {
    vec![7; VALUE_BYTES].into()
}

pub(crate) fn write(handle: &ValuesHandle, n: u64) -> BoxFuture<'static, Result<(), Error>> {
    let put = handle.put(n % KEYS, value());
    Box::pin(async move { put.await.map(drop) })
}

/// Measures the full write path: encoding, sessions, proposal, consensus, append and apply. With
/// three nodes, this includes replication and the followers' work.
pub(crate) fn writes(size: u64) -> anyhow::Result<()> {
    let cluster = Cluster::start(size)?;
    let handle = cluster.leader_handle()?;
    measure_requests(&cluster.runtime, batches(), |n| write(&handle, n))
}

/// Measures sequential writes, each of which pays the overhead that a batch would share.
pub(crate) fn sequential_writes() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    let handle = cluster.leader_handle()?;
    measure_requests(&cluster.runtime, (0..SEQUENTIAL_WRITES).map(|n| n..n + 1), |n| {
        write(&handle, n)
    })
}

/// Measures writes with idempotency keys, which use a different table than sessions.
pub(crate) fn idempotent_writes() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let handle = cluster.leader_handle()?;
    measure_requests(&cluster.runtime, batches(), |n| {
        let put = handle.put(n % KEYS, value());
        Box::pin(async move { put.once(n.to_le_bytes()).await.map(drop) })
    })
}

pub(crate) fn read(handle: &ValuesHandle) -> BoxFuture<'static, Result<(), Error>> {
    let get = handle.get(0);
    Box::pin(async move { get.await?.map(drop).ok_or_else(|| Error::Unknown("no value".into())) })
}

/// Measures linearizable reads of an existing key.
pub(crate) fn reads() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let handle = cluster.leader_handle()?;
    measure_requests(&cluster.runtime, batches(), |_| read(&handle))
}

/// Measures linearizable reads at a follower, including the work of the other nodes.
pub(crate) fn follower_reads() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.leader_handle()?;
    let follower = cluster.nodes.iter().find(|node| node.status().role == Role::Follower);
    let handle = follower.context("there is no follower")?.handle().into();
    measure_requests(&cluster.runtime, batches(), |_| read(&handle))
}

/// Measures log replay after a restart without a snapshot: decoding, sessions and apply.
pub(crate) fn replay() -> anyhow::Result<()> {
    let before = Cluster::start(1)?;
    let handle = before.leader_handle()?;
    before.runtime.block_on(async {
        for batch in batches() {
            try_join_all(batch.map(|n| write(&handle, n))).await?;
        }
        Ok::<_, Error>(())
    })?;
    let applied = before.applied();
    ensure!(applied >= WRITES / CONCURRENCY, "only {applied} entries to apply");
    let (log, network) = (before.log.crash(), MemoryNetwork::default());
    let runtime = paused_runtime()?;
    let mut started = None;
    measured(&mut || {
        started = Some(runtime.block_on(async {
            // Use the default timeouts, so that the node is re-elected quickly.
            let config = Config { state_hash_entries: 0, ..Config::default() };
            let node = start((1, 1), config, &network, (&log, &before.disk)).await?;
            while node.status().applied.map_or(0, |last| last.index) < applied {
                TokioRuntime::sleep(Duration::from_millis(100)).await;
            }
            Ok::<_, StartError>(node)
        }));
    });
    drop(started.context("did not run")??);
    Ok(())
}
