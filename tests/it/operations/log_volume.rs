//! Tests how much nodes and clients log while a fault lasts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use sixbells::{
    Client, ClientConfig, Config, Node, StartError,
    transport::{
        memory::MemoryNetwork,
        tcp::{NodeOptions, TcpTransport},
    },
};
use tempfile::NamedTempFile;
use tokio::{io::AsyncReadExt, net::TcpListener};
use tracing::{
    Level,
    dispatcher::{self, DefaultGuard},
};

use crate::support::{
    Cluster, Command, Deployment, Ledger, NodeStorage, PEERS, Wait, eventually, free_ports,
    logging, real_time, sleep_secs,
};

/// Captures this thread's log until it is dropped.
struct CapturedLog {
    file: NamedTempFile,
    _guard: DefaultGuard,
}

impl CapturedLog {
    fn new(level: Level) -> Self {
        let file = NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_max_level(level).with_ansi(false);
        let log = logging::isolated(log.with_writer(file.reopen().unwrap()));
        Self { file, _guard: dispatcher::set_default(&log) }
    }

    fn count_lines(&self, pattern: &str) -> usize {
        let log = std::fs::read_to_string(self.file.path()).unwrap();
        let lines = log.lines().filter(|line| line.contains(pattern));
        lines.inspect(|line| println!("{line}")).count()
    }
}

#[tokio::test(start_paused = true)]
async fn stopped_follower_causes_few_warnings_even_under_reads() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.crash(cluster.others(leader)[0]).await;
    cluster.increment(leader, 1, 1).await.unwrap();

    let log = CapturedLog::new(Level::WARN);

    // Each linearizable read triggers a heartbeat.
    for _ in 0..10 {
        for _ in 0..20 {
            cluster.node(leader).handle().read(1).await.unwrap();
        }
        sleep_secs(1).await;
    }

    let warnings = log.count_lines("openraft");
    println!("{warnings} warnings in 10 s");
    assert!((1..100).contains(&warnings), "{warnings} warnings");
}

#[tokio::test(start_paused = true)]
async fn client_logs_one_slow_write_of_a_burst() {
    let cluster = Cluster::start(1, Config::default()).await;
    let client = cluster.connect::<Ledger>("client", real_time::client_config(), &[1]);
    cluster.network.delay(Duration::from_millis(600));
    let log = CapturedLog::new(Level::INFO);

    for burst in 1..=2 {
        join_all((0..50).map(|_| client.write(Command::Add(1, 1)))).await;
        assert_eq!(log.count_lines("sixbells::client"), burst);
        sleep_secs(10).await;
    }
}

/// A proxy without a backend closes some connections and resets others, so the error text varies.
#[tokio::test]
async fn proxy_without_backend_causes_few_connection_warnings() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let client = Client::<Ledger>::connect([&at], ClientConfig::default()).await.unwrap();
    let log = CapturedLog::new(Level::WARN);

    let proxy = async {
        // Closing a socket with unread data resets the connection.
        for read_bytes in [1, 4_096].repeat(3) {
            let (mut stream, _) = listener.accept().await.unwrap();
            drop(stream.read(&mut vec![0; read_bytes]).await);
        }
    };
    let requests = async {
        let mut wait = Wait::new("the client reconnects");
        while client.status_of(&at).await.is_err() {
            wait.tick().await;
        }
    };
    tokio::select! {
        () = proxy => {}
        () = requests => panic!("the proxy served a request"),
    }

    let warnings = log.count_lines("failed to connect");
    assert!((1..=2).contains(&warnings), "{warnings} warnings");
}

#[tokio::test(start_paused = true)]
async fn member_whose_backup_is_not_restored_warns_once() {
    let dir = tempfile::tempdir().unwrap();
    let old = Cluster::start(1, Config::default()).await;
    for name in ["older.backup", "newer.backup"] {
        old.increment(1, 1, 1).await.unwrap();
        old.node(1).backup(dir.path().join(name)).await.unwrap();
    }

    let log = CapturedLog::new(Level::WARN);
    let mut new = Deployment::default();
    let peers = [(1, "n1"), (2, "n2"), (3, "n3")];
    for (id, node_addr, name) in [(1, "n1", "older.backup"), (2, "n2", "newer.backup")] {
        let backup = dir.path().join(name);
        new.start_with(id, node_addr, &peers, |builder| builder.restore(backup)).await.unwrap();
    }
    new.start(3, "n3", &peers).await;

    let mut wait = Wait::new("the restore has finished");
    while new.nodes.values().any(|node| node.status().restoring.is_some()) {
        wait.tick().await;
    }
    assert_eq!((log.count_lines("older.backup"), log.count_lines("newer.backup")), (0, 1));
}

/// Starts an empty replica with real sockets on this thread, whose log is captured.
async fn start_replica(addrs: &[String], index: usize) -> Node<Ledger> {
    let storage = NodeStorage::default();
    loop {
        let listen = addrs[index].clone();
        eventually("the port is free", || std::net::TcpListener::bind(&listen).is_ok()).await;
        let builder = Node::replica(addrs).advertise(&listen);

        let mut environment = storage.environment(&MemoryNetwork::default(), &listen);
        environment.transport = Box::new(|identity| {
            Arc::new(TcpTransport::node(NodeOptions {
                cluster: identity.cluster.clone(),
                node: identity.node,
                disk: identity.disk,
                listen,
                connections_max: 16,
                client_frame_bytes_max: 1 << 20,
                routes: BTreeMap::new(),
            }))
        });
        match builder.config(real_time::stable_leader_config()).start_on(environment).await {
            Err(StartError::Reassigned(_)) => {}
            started => return started.unwrap(),
        }
    }
}

#[tokio::test]
async fn first_start_and_healing_warn_only_of_the_replaced_disk() {
    let log = CapturedLog::new(Level::WARN);
    let addrs = free_ports(3);
    let mut nodes = join_all([0, 1, 2].map(|index| start_replica(&addrs, index))).await;

    nodes.pop().unwrap().shutdown().await;
    let _healed = start_replica(&addrs, 2).await;

    assert_eq!((log.count_lines("WARN sixbells::"), log.count_lines("has healed")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn staggered_first_start_logs_no_warning() {
    let log = CapturedLog::new(Level::WARN);
    let mut deployment = Deployment::default();

    for (id, addr) in PEERS {
        deployment.start(id, addr, &PEERS).await;
        sleep_secs(5).await;
    }

    assert_eq!(log.count_lines("WARN sixbells::"), 0);
}
