//! Tests how much nodes and clients log while a fault lasts.

use std::time::Duration;

use futures_util::future::join_all;
use sixbells::{Client, ClientConfig, Config};
use tempfile::NamedTempFile;
use tokio::{io::AsyncReadExt, net::TcpListener};
use tracing::{
    Level,
    dispatcher::{self, DefaultGuard},
};

use crate::support::{Cluster, Command, Deployment, Ledger, Wait, logging, real_time, sleep_secs};

/// Captures this thread's log until it is dropped.
struct CapturedLog {
    file: NamedTempFile,
    _guard: DefaultGuard,
}

impl CapturedLog {
    fn new(level: Level) -> Self {
        let file = NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_max_level(level);
        let log = logging::isolated(log.with_writer(file.reopen().unwrap()));
        Self { file, _guard: dispatcher::set_default(&log) }
    }

    fn count_lines(&self, pattern: &str) -> usize {
        let log = std::fs::read_to_string(self.file.path()).unwrap();
        log.lines().filter(|line| line.contains(pattern)).count()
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
