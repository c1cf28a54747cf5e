//! Tests nodes with real sockets, files, fsyncs and clocks.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use sixbells::{
    Builder, Client, Config, Error, Node, Role, StartError,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogEngine,
};
use tempfile::TempDir;

use crate::support::{Command, Ledger, Wait, eventually, free_ports, real_time, with_retries};

/// A cluster on real ports and directories.
struct RealCluster {
    dir: TempDir,
    addrs: Vec<String>,
    engine: LogEngine,
}

impl RealCluster {
    fn new(size: usize, engine: LogEngine) -> Self {
        Self { dir: TempDir::new().unwrap(), addrs: free_ports(size), engine }
    }

    /// Uses a long election timeout, because an election takes several fsyncs, which may be slow.
    fn config(&self) -> Config {
        match self.addrs.len() {
            1 => real_time::config(),
            _ => real_time::cluster_config(),
        }
    }

    fn builder(&self, id: u64) -> Builder<Ledger> {
        let peers = (1..).zip(self.addrs.iter().cloned());
        let dir = self.dir.path().join(id.to_string());
        Node::builder(id).peers(peers).data_dir(dir).log_engine(self.engine).config(self.config())
    }

    async fn start(&self, id: u64) -> Node<Ledger> {
        // A dropped node releases its directory and port asynchronously.
        let mut wait = Wait::new("the directory and the port are free");
        loop {
            match self.builder(id).start().await {
                Err(StartError::Locked(_) | StartError::Bind { .. }) => wait.tick().await,
                started => return started.unwrap(),
            }
        }
    }

    fn file(&self, path: &str) -> std::path::PathBuf {
        self.dir.path().join(path)
    }
}

/// Adds `n` exactly once, retrying with an idempotency key, and returns the sum.
async fn add(node: &Node<Ledger>, n: i64) -> i64 {
    static KEYS: AtomicU64 = AtomicU64::new(0);
    let key = KEYS.fetch_add(1, Ordering::Relaxed).to_le_bytes();
    let handle = node.handle();
    with_retries(async || handle.write_once(key, Command::Add(7, n)).await).await
}

async fn sum(node: &Node<Ledger>) -> i64 {
    let handle = node.handle();
    with_retries(async || handle.read(7).await).await
}

async fn leader(nodes: &BTreeMap<u64, Node<Ledger>>) -> u64 {
    let mut leading = None;
    eventually("a leader", || {
        let mut leaders = nodes.iter().filter(|(_, node)| node.status().role == Role::Leader);
        leading = leaders.next().map(|(id, _)| *id);
        leading.is_some()
    })
    .await;
    leading.unwrap()
}

/// The future returned by `start` must be spawnable. Cancelling it must not leave a node behind
/// that holds the directory and the port.
#[tokio::test]
async fn start_can_be_cancelled_and_spawned() {
    let cluster = RealCluster::new(1, LogEngine::Wal);
    let cancelled = cluster.builder(1).start().now_or_never();
    assert!(cancelled.is_none(), "startup should outlast its first poll");
    let (node, _cluster) =
        TokioRuntime::spawn(async move { (cluster.start(1).await, cluster) }).await.unwrap();
    assert_eq!(add(&node, 1).await, 1);
}

/// Writes across a leader crash, the leader's return, and a restart of the whole cluster.
async fn check_failover_and_restart(engine: LogEngine) {
    let cluster = RealCluster::new(3, engine);
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, cluster.start(id).await);
    }
    assert_eq!(add(&nodes[&2], 1).await, 1);
    let handle = nodes[&3].handle();
    let other = with_retries(async || handle.write(Command::Add(8, 1)).await).await;
    assert!(other >= 1, "a retry after an unknown outcome may apply the write again");
    let old = leader(&nodes).await;
    drop(nodes.remove(&old));
    let survivor = *nodes.keys().next().unwrap();
    // The first attempt may still go to the old leader and end with an unknown outcome.
    assert_eq!(add(&nodes[&survivor], 1).await, 2, "the write is applied exactly once");
    nodes.insert(old, cluster.start(old).await);
    for node in nodes.values() {
        assert_eq!(sum(node).await, 2);
    }
    for (_, node) in nodes {
        node.shutdown().await;
    }
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, cluster.builder(id).start().await.expect("free after shutdown"));
    }
    assert_eq!(add(&nodes[&1], 1).await, 3, "after all of them restarted");
}

#[tokio::test]
async fn failover_and_restart_with_wal() {
    check_failover_and_restart(LogEngine::Wal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_and_restart_with_sled() {
    check_failover_and_restart(LogEngine::Sled).await;
}

/// An application that blocks its own runtime, for example with a long computation, must not block
/// its node. A leader that sends no heartbeats would be deposed.
#[tokio::test]
async fn blocked_application_runtime_does_not_block_nodes() {
    let cluster = RealCluster::new(3, LogEngine::Wal);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.start(id).await);
    }
    let (addrs, (sender, receiver)) = (cluster.addrs.clone(), mpsc::channel());
    let client_thread = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client =
                Client::<Ledger>::connect(addrs, real_time::client_config()).await.unwrap();
            sender
                .send(with_retries(async || client.write_once("k", Command::Add(7, 1)).await).await)
        })
    });
    // Block the only thread of the test's runtime until the client has been served.
    let sum = receiver.recv_timeout(Duration::from_secs(120)).expect("the nodes were blocked, too");
    assert_eq!(sum, 1);
    client_thread.join().unwrap().unwrap();
    for node in nodes {
        node.shutdown().await;
    }
}

/// The handshake rejects both a wiped node with its old ID and a node of another cluster.
#[tokio::test]
async fn handshake_rejects_wiped_or_foreign_node() {
    let cluster = RealCluster::new(3, LogEngine::Wal);
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, cluster.start(id).await);
    }
    add(&nodes[&1], 1).await;
    let wiped = (1..=3).find(|id| nodes[id].status().role != Role::Leader).unwrap();
    nodes.remove(&wiped).unwrap().shutdown().await;
    std::fs::remove_dir_all(cluster.file(&wiped.to_string())).unwrap();
    let restarted = cluster.start(wiped).await;
    let via = *nodes.keys().next().unwrap();
    for _ in 0..20 {
        add(&nodes[&via], 1).await;
    }
    assert_eq!(restarted.status().last_log_index, None, "{}", restarted.status());
    restarted.shutdown().await;

    std::fs::remove_dir_all(cluster.file(&wiped.to_string())).unwrap();
    let foreign = cluster.builder(wiped).cluster("another").start().await.unwrap();
    let error =
        nodes[&via].add(9, cluster.addrs[usize::try_from(wiped).unwrap() - 1].clone()).await;
    assert!(error.unwrap_err().is_definite());
    assert_eq!(foreign.status().last_log_index, None);
}

/// A directory that is locked, or belongs to another node, cluster or log engine, is left
/// unchanged.
#[tokio::test]
async fn locked_or_mismatched_data_dir_is_rejected() {
    let cluster = RealCluster::new(1, LogEngine::Wal);
    let node = cluster.start(1).await;
    add(&node, 5).await;
    let locked = cluster.builder(1).listen("127.0.0.1:0").start().await.unwrap_err();
    assert!(matches!(locked, StartError::Locked(_)), "{locked}");
    assert!(locked.to_string().contains("drop its `Handle`s"), "{locked}");
    node.shutdown().await;

    let dir = cluster.file("1");
    let other_node = Node::<Ledger>::builder(2).data_dir(&dir).listen("127.0.0.1:0");
    let other_cluster = cluster.builder(1).cluster("another");
    let other_engine = cluster.builder(1).log_engine(LogEngine::Sled);
    for wrong in [other_node, other_cluster, other_engine] {
        let error = wrong.start().await.unwrap_err();
        assert!(matches!(error, StartError::WrongIdentity { .. }), "{error}");
    }
    assert!(!cluster.file("1/sled").exists(), "the wrong engine left something behind");
    let node = cluster.start(1).await;
    assert_eq!(add(&node, 1).await, 6);
}

/// A mistyped path must not leave `lock` and `wal/` in an unrelated directory.
#[tokio::test]
async fn failed_start_leaves_unrelated_directory_unchanged() {
    let cluster = RealCluster::new(1, LogEngine::Wal);
    let photos = cluster.file("photos");
    std::fs::create_dir(&photos).unwrap();
    std::fs::write(photos.join("2019.jpg"), "a photo").unwrap();
    let error = cluster.builder(1).data_dir(&photos).start().await.unwrap_err();
    assert!(error.to_string().contains("2019.jpg"), "{error}");
    assert_eq!(photos.read_dir().unwrap().count(), 1);
}

/// A start that fails to bind its port must not tie the directory to a possibly mistyped node ID.
#[tokio::test]
async fn failed_start_does_not_persist_node_id() {
    let cluster = RealCluster::new(1, LogEngine::Wal);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let dir = cluster.file("new");
    let start =
        |id, addr: &str| Node::<Ledger>::builder(id).peers([(id, addr)]).data_dir(&dir).start();
    let error = start(7, &addr).await.unwrap_err();
    assert!(matches!(error, StartError::Bind { .. }), "{error}");
    assert_eq!(add(&start(1, "127.0.0.1:0").await.unwrap(), 1).await, 1);
}

/// A directory with an identity but no log has lost its votes and acknowledged entries.
#[tokio::test]
async fn deleted_log_is_corruption() {
    for (engine, emptied) in [
        (LogEngine::Wal, false),
        (LogEngine::Wal, true),
        (LogEngine::Sled, false),
        (LogEngine::Sled, true),
    ] {
        let cluster = RealCluster::new(1, engine);
        let node = cluster.start(1).await;
        add(&node, 5).await;
        node.shutdown().await;
        let log = cluster.file(&format!("1/{engine}"));
        std::fs::remove_dir_all(&log).unwrap();
        if emptied {
            std::fs::create_dir(&log).unwrap();
        }
        let error = cluster.builder(1).start().await.unwrap_err();
        assert!(matches!(error, StartError::Damaged(_)), "{error}");
    }
}

/// Once `shutdown` returns, the directory and port can be reused without waiting or retrying.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_releases_directory_and_port() {
    for engine in [LogEngine::Wal, LogEngine::Sled] {
        let cluster = RealCluster::new(1, engine);
        for n in 1..=5 {
            let node = cluster.builder(1).start().await.expect("free at once");
            let handle = node.handle();
            assert_eq!(add(&node, 1).await, n);
            if n % 2 == 0 {
                node.snapshot().await.unwrap();
            }
            node.shutdown().await;
            assert!(matches!(handle.write(Command::Add(7, 1)).await, Err(Error::Stopped(_))));
        }
    }
}

/// The error names the address, and the next attempt can lock the directory.
#[tokio::test]
async fn bind_failure_releases_directory() {
    let cluster = RealCluster::new(1, LogEngine::Wal);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    let error = cluster.builder(1).listen(taken.clone()).start().await.unwrap_err();
    assert!(matches!(&error, StartError::Bind { addr, .. } if *addr == taken), "{error}");
    let node = cluster.builder(1).start().await.expect("the directory is free");
    assert_eq!(add(&node, 1).await, 1);
}

/// Missing or contradictory settings are reported before anything is created on disk.
#[tokio::test]
async fn invalid_configuration_is_rejected() {
    let dir = TempDir::new().unwrap();
    let data: &Path = &dir.path().join("data");
    let slow = Config { heartbeat: Duration::from_secs(9), ..Config::default() };
    for incomplete in [
        Node::<Ledger>::builder(1).peers([(1, "127.0.0.1:0")]),
        Node::<Ledger>::builder(1).data_dir(data),
        Node::<Ledger>::builder(1).data_dir(data).peers([(2, "127.0.0.1:0")]),
        Node::<Ledger>::builder(1).data_dir(data).peers([(1, "127.0.0.1:0")]).config(slow),
    ] {
        let error = incomplete.start().await.unwrap_err();
        assert!(matches!(error, StartError::Config(_)), "{error}");
    }
    assert!(!data.exists());
}

/// An existing directory keeps its permissions, because other users may have files in it. The
/// node's own files must still be private.
#[tokio::test]
async fn data_files_are_readable_only_by_owner() {
    use std::{fs, os::unix::fs::PermissionsExt};

    let cluster = RealCluster::new(1, LogEngine::Wal);
    let (data, backup) = (cluster.file("1"), cluster.file("backup"));
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
    let node = cluster.start(1).await;
    assert_eq!(add(&node, 1).await, 1);
    node.snapshot().await.unwrap();
    node.backup(&backup).await.unwrap();
    // A running node could delete a file between the listing and the check.
    node.shutdown().await;
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&data), mode(&backup)), (0o755, 0o600));
    let paths: Vec<_> = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(paths.len() >= 3, "{paths:?}");
    for path in paths.iter().filter(|path| !path.ends_with("lock")) {
        let expected = if path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode(path), expected, "{}", path.display());
    }
}
