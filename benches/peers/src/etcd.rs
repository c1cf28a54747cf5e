//! A three-node etcd cluster under test, and its client. The `etcd` binary must be installed.
//!
//! etcd uses its defaults, except for names, addresses, directories, the log level and, on slow
//! links, its [`timeouts`].

use std::{
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use sixbells_gauge::{Connection, Link, Processes, System, free_addrs, temp_data_dir};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    process::Command,
    time::{Instant, sleep},
};

use crate::{
    grpc::Channel,
    message::{
        PutRequest, PutResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
    },
    placement::NODES,
};

/// The metrics that count etcd's fsyncs: WAL syncs and backend commits.
const SYNC_COUNTERS: [&str; 2] = [
    "etcd_disk_wal_fsync_duration_seconds_count ",
    "etcd_disk_backend_commit_duration_seconds_count ",
];

/// Returns the installed etcd version, or `None` if `etcd` is not on the `PATH`.
pub(crate) async fn version() -> Option<String> {
    let output = Command::new("etcd").arg("--version").output().await.ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.lines().next()?.replace("etcd Version: ", ""))
}

/// Returns the flags for a heartbeat per round trip, as etcd's tuning guide advises, and an
/// election after ten heartbeats. Up to a round-trip time of 100 ms, these are the defaults.
fn timeouts(link: Link) -> [String; 2] {
    let heartbeat_ms = link.rtt.as_millis().max(100);
    [
        format!("--heartbeat-interval={heartbeat_ms}"),
        format!("--election-timeout={}", 10 * heartbeat_ms),
    ]
}

/// A cluster of etcd processes, which are killed when it is dropped.
pub(crate) struct Etcd {
    clients: Vec<String>,
    peers: Vec<String>,
    processes: Processes,
    spawned: Instant,
    link: Link,
    /// Declared last, so that the nodes are killed before their data is deleted.
    dir: TempDir,
}

impl Etcd {
    /// Spawns the nodes with empty data directories, without waiting for them to become ready.
    pub(crate) fn start(link: Link) -> anyhow::Result<Self> {
        let mut addrs = free_addrs(2 * NODES)?;
        let (peers, clients) = (addrs.split_off(NODES), addrs);
        let mut cluster = Self {
            clients,
            peers,
            processes: Processes::default(),
            spawned: Instant::now(),
            link,
            dir: temp_data_dir()?,
        };
        for node_index in 0..NODES {
            cluster.restart(node_index)?;
        }
        Ok(cluster)
    }

    /// Returns a new connection to the node with index `number % NODES`.
    pub(crate) fn channel(&self, number: usize) -> Channel {
        Channel::new(self.clients[number % NODES].clone())
    }

    /// Returns the address at which the node with index `number % NODES` serves gRPC and HTTP.
    pub(crate) fn client_addr(&self, number: usize) -> &str {
        &self.clients[number % NODES]
    }

    pub(crate) async fn status(&self, node_index: usize) -> anyhow::Result<StatusResponse> {
        self.channel(node_index).call("/etcdserverpb.Maintenance/Status", &StatusRequest {}).await
    }

    /// Returns whether all nodes' applied indexes are within a few entries of each other.
    async fn is_caught_up(&self) -> anyhow::Result<bool> {
        let mut applied = Vec::new();
        for node_index in 0..NODES {
            applied.push(self.status(node_index).await?.applied_index);
        }
        let (min, max) = (applied.iter().min(), applied.iter().max());
        Ok(min.zip(max).is_some_and(|(min, max)| max - min <= 2))
    }
}

impl System for Etcd {
    type Connection = Client;

    fn name(&self) -> String {
        "etcd".into()
    }

    fn spawned(&self) -> Instant {
        self.spawned
    }

    async fn connect(&self, number: usize) -> anyhow::Result<Client> {
        Ok(Client::new(vec![self.channel(number)]))
    }

    async fn connect_any(&self) -> anyhow::Result<Client> {
        Ok(Client::new(self.clients.iter().cloned().map(Channel::new).collect()))
    }

    fn processes(&mut self) -> &mut Processes {
        &mut self.processes
    }

    async fn syncs(&mut self) -> anyhow::Result<Option<u64>> {
        let mut total = 0;
        for addr in &self.clients {
            let metrics = fetch(addr, "/metrics").await?;
            for counter in SYNC_COUNTERS {
                let line = metrics.lines().find_map(|line| line.strip_prefix(counter));
                total += line.with_context(|| format!("no {counter}"))?.trim().parse::<u64>()?;
            }
        }
        Ok(Some(total))
    }

    async fn leader(&mut self) -> anyhow::Result<usize> {
        for _ in 0..2_000 {
            for node_index in 0..NODES {
                if let Ok(status) = self.status(node_index).await
                    && status.header.is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(node_index);
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::bail!("no leader was elected")
    }

    fn restart(&mut self, node_index: usize) -> anyhow::Result<()> {
        let listen = &self.peers[node_index];
        self.processes.attach(node_index, self.link, listen)?;

        let client = format!("http://{}", self.clients[node_index]);
        let peer_url = |addr| format!("http://{}", self.link.peer_addr(addr));
        let members: Vec<String> =
            (0..).zip(&self.peers).map(|(n, addr)| format!("n{n}={}", peer_url(addr))).collect();

        let mut command = Command::new("etcd");
        command
            .args(["--name", &format!("n{node_index}"), "--initial-cluster", &members.join(",")])
            .arg("--data-dir")
            .arg(self.dir.path().join(node_index.to_string()))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &format!("http://{listen}")])
            .args(["--initial-advertise-peer-urls", &peer_url(listen)])
            .args(timeouts(self.link))
            .args(["--logger", "zap", "--log-level", "fatal"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.processes.spawn(node_index, &mut command)?;
        Ok(())
    }

    async fn wait_for_replication(&mut self) -> anyhow::Result<()> {
        for _ in 0..3_000 {
            if self.is_caught_up().await.unwrap_or(false) {
                return Ok(());
            }
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::bail!("a node did not catch up")
    }
}

/// Sends a minimal HTTP/1.0 GET request, to scrape metrics.
async fn fetch(addr: &str, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n").as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}

/// An etcd client that distributes calls round-robin across its nodes.
#[derive(Clone)]
pub(crate) struct Client {
    channels: Arc<Vec<Channel>>,
    turn: Arc<AtomicUsize>,
}

impl Client {
    fn new(channels: Vec<Channel>) -> Self {
        Self { channels: Arc::new(channels), turn: Arc::default() }
    }

    fn next(&self) -> &Channel {
        &self.channels[self.turn.fetch_add(1, Ordering::Relaxed) % self.channels.len()]
    }

    async fn range(&self, key: u64, serializable: bool) -> anyhow::Result<()> {
        let request = RangeRequest { key: key.to_be_bytes().into(), serializable };
        let _: RangeResponse = self.next().call("/etcdserverpb.KV/Range", &request).await?;
        Ok(())
    }
}

impl Connection for Client {
    async fn write(&self, key: u64, value: Vec<u8>) -> anyhow::Result<()> {
        let request = PutRequest { key: key.to_be_bytes().into(), value };
        let _: PutResponse = self.next().call("/etcdserverpb.KV/Put", &request).await?;
        Ok(())
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        self.range(key, false).await
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        self.range(key, true).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_only_beyond_100_ms() {
        let flags = |ms| timeouts(Link { rtt: Duration::from_millis(ms) });
        assert_eq!(flags(80), ["--heartbeat-interval=100", "--election-timeout=1000"]);
        assert_eq!(flags(200), ["--heartbeat-interval=200", "--election-timeout=2000"]);
    }
}
