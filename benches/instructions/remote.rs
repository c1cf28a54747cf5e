//! Scenarios that measure the whole path of a remote request: a `Client`, TCP, and three nodes.
//!
//! Everything shares one thread, and the nodes use in-memory storage.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Context;
use futures_util::future::try_join_all;
use sixbells::{
    Client, ClientConfig, Config, Environment, Node, Role, StartError,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Identity, MemoryDisk, MemoryLog},
    transport::tcp::{NodeOptions, TcpTransport},
};
use sixbells_gauge::{Values, ValuesHandle, free_addrs};
use tokio::runtime::Runtime;

use crate::nodes::{batches, measure_requests, paused_runtime, read, write};

/// How far the clock advances in each pass of the scheduler.
const TICK: Duration = Duration::from_micros(20);

/// A cluster, and a client that has found its leader.
struct RemoteCluster {
    client: ValuesHandle,
    nodes: Vec<Node<Values>>,
    addrs: Vec<String>,
    runtime: Runtime,
}

impl RemoteCluster {
    fn start() -> anyhow::Result<Self> {
        let runtime = paused_runtime()?;
        let addrs = free_addrs(3)?;
        let (nodes, client) = runtime.block_on(async {
            drop(TokioRuntime::spawn(clock_loop()));
            let nodes = try_join_all((1..).zip(&addrs).map(|(id, addr)| start(id, addr, &addrs)));
            let nodes = nodes.await?;
            let client = connect(addrs.clone()).await?;
            write(&client, 0).await?;
            anyhow::Ok((nodes, client))
        })?;
        Ok(Self { client, nodes, addrs, runtime })
    }
}

/// Advances the paused clock. An idle runtime would instead jump to its next timer, so every
/// request would time out while it is on a socket.
async fn clock_loop() {
    loop {
        tokio::time::advance(TICK).await;
    }
}

async fn start(id: u64, listen: &str, addrs: &[String]) -> Result<Node<Values>, StartError> {
    let listen = listen.to_owned();
    let environment = Environment {
        disk: Arc::new(MemoryDisk::default()),
        log: Arc::new(MemoryLog::new()),
        transport: Box::new(move |identity: &Identity| {
            Arc::new(TcpTransport::node(NodeOptions {
                cluster: identity.cluster.clone(),
                node: identity.node,
                disk: identity.disk,
                listen,
                connections_max: 100,
                client_frame_bytes_max: 1 << 20,
                routes: BTreeMap::new(),
            }))
        }),
    };
    let config = Config { state_hash_entries: 0, ..Config::default() };
    let peers = (1..).zip(addrs.iter().cloned());
    Node::builder(id).peers(peers).config(config).start_on(environment).await
}

async fn connect(addrs: Vec<String>) -> anyhow::Result<ValuesHandle> {
    Ok(Client::<Values>::connect(addrs, ClientConfig::default()).await?.into())
}

/// Measures writes, which the client sends to the leader.
pub(crate) fn writes() -> anyhow::Result<()> {
    let cluster = RemoteCluster::start()?;
    measure_requests(&cluster.runtime, batches(), |n| write(&cluster.client, n))
}

/// Measures linearizable reads from a client that stays with a follower.
pub(crate) fn reads() -> anyhow::Result<()> {
    let cluster = RemoteCluster::start()?;
    let follower = cluster.nodes.iter().position(|node| node.status().role == Role::Follower);
    let addr = &cluster.addrs[follower.context("there is no follower")?];
    let reader = cluster.runtime.block_on(async {
        let reader = connect(vec![addr.clone()]).await?;
        read(&reader).await?;
        anyhow::Ok(reader)
    })?;
    measure_requests(&cluster.runtime, batches(), |_| read(&reader))
}
