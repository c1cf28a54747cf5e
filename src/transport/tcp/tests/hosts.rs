//! A name server for tests, and nodes that find each other through it.
//!
//! A loopback port stands for a machine's IP address. Names end in `.test:1`. All tests share the
//! name server, so each uses names of its own.

use tokio::net::TcpSocket;

use super::*;
use crate::{
    Builder, Client, ClientConfig, Config, Environment, Node,
    command::test_machine::Sum,
    storage::{MemoryDisk, MemoryLog},
};

static RECORDS: std::sync::Mutex<BTreeMap<String, Vec<SocketAddr>>> =
    std::sync::Mutex::new(BTreeMap::new());

/// Resolves a test name. Returns `None` for any other name.
pub(in crate::transport::tcp) fn look_up(name: &str) -> Option<Result<Vec<SocketAddr>, String>> {
    if !name.ends_with(".test:1") {
        return None;
    }
    Some(RECORDS.lock().unwrap().get(name).cloned().ok_or_else(|| "no such name".into()))
}

pub(super) fn publish(name: &str, addrs: &[SocketAddr]) {
    RECORDS.lock().unwrap().insert(name.into(), addrs.into());
}

pub(super) fn unpublish(name: &str) {
    RECORDS.lock().unwrap().remove(name);
}

/// Returns an address that a node can listen on, and that the kernel gives to no other test.
pub(super) fn new_ip() -> SocketAddr {
    let reservation = TcpSocket::new_v4().unwrap();
    reservation.set_reuseaddr(true).unwrap();
    reservation.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = reservation.local_addr().unwrap();
    // Only Linux lets a listener share its address with a socket that is merely bound.
    if cfg!(target_os = "linux") {
        std::mem::forget(reservation);
    }
    addr
}

/// A node whose name and storage outlive its process.
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) ip: SocketAddr,
    pub(super) builder: Builder<Sum>,
    disk: MemoryDisk,
    log: Arc<MemoryLog>,
    node: Option<Node<Sum>>,
}

impl Pod {
    pub(super) fn new(namespace: &str, id: u64) -> Self {
        let config = Config {
            heartbeat: SECOND / 4,
            election_timeout: SECOND..SECOND * 3 / 2,
            request_timeout: LONG_TIMEOUT,
            ..Config::default()
        };
        Self {
            name: format!("n{id}.{namespace}.test:1"),
            ip: new_ip(),
            builder: Node::builder(id).config(config),
            disk: MemoryDisk::default(),
            log: Arc::default(),
            node: None,
        }
    }

    pub(super) fn node(&self) -> &Node<Sum> {
        self.node.as_ref().unwrap()
    }

    /// Publishes the pod's name at `ip`, and starts its node there.
    pub(super) async fn start_at(&mut self, ip: SocketAddr) {
        self.ip = ip;
        publish(&self.name, &[ip]);
        self.start().await.unwrap();
    }

    /// Starts the node without changing any name.
    pub(super) async fn start(&mut self) -> Result<(), StartError> {
        let listen = self.ip.to_string();
        let environment = Environment {
            disk: Arc::new(self.disk.clone()),
            log: self.log.clone(),
            transport: Box::new(move |identity| {
                Arc::new(TcpTransport::node(NodeOptions {
                    cluster: identity.cluster.clone(),
                    disk: identity.disk,
                    listen,
                    ..options(identity.node)
                }))
            }),
        };
        self.node = Some(self.builder.clone().start_on(environment).await?);
        Ok(())
    }

    pub(super) async fn stop(&mut self) {
        self.node.take().unwrap().shutdown().await;
    }

    /// Stops the node, and removes its name, as Kubernetes does for a pod that is pending.
    pub(super) async fn delete(&mut self) {
        unpublish(&self.name);
        self.stop().await;
    }

    pub(super) async fn add(&self, n: u64) -> u64 {
        self.node().handle().write(n).await.unwrap()
    }
}

/// Starts a cluster whose members know each other by name, and adds `sum` to its state.
pub(super) async fn start_cluster(namespace: &str, size: u64, sum: u64) -> Vec<Pod> {
    start_cluster_with(namespace, size, sum, |pod| pod.name.clone()).await
}

pub(super) async fn start_cluster_with(
    namespace: &str,
    size: u64,
    sum: u64,
    advertised: fn(&Pod) -> String,
) -> Vec<Pod> {
    let mut pods: Vec<Pod> = (1..=size).map(|id| Pod::new(namespace, id)).collect();
    let peers: Vec<(u64, String)> = (1..).zip(pods.iter().map(advertised)).collect();
    for pod in &mut pods {
        pod.builder = pod.builder.clone().peers(peers.clone());
        pod.start_at(pod.ip).await;
    }
    pods[0].add(sum).await;
    for pod in &pods {
        assert_eq!(pod.node().handle().read(()).await, Ok(sum));
    }
    pods
}

pub(super) async fn client_of(pods: &[Pod]) -> Client<Sum> {
    Client::connect(pods.iter().map(|pod| &pod.name), ClientConfig::default()).await.unwrap()
}

/// Reads until the client reaches a cluster whose state is `sum`.
pub(super) async fn wait_for_sum(client: &Client<Sum>, sum: u64) {
    let reads = async {
        while client.read(()).await != Ok(sum) {
            TokioRuntime::sleep(SECOND / 10).await;
        }
    };
    let reached = TokioRuntime::timeout(2 * LONG_TIMEOUT, reads).await;
    assert!(reached.is_ok(), "expected {sum}, read {:?}", client.read(()).await);
}
