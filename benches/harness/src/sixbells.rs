//! A sixbells cluster under test, with one process and data directory per node.
//!
//! Nodes and clients use their defaults, except for the settings in [`Setup`] and a longer client
//! deadline, which makes overload show up as latency rather than errors. The leader is elected
//! normally, and every wait for a node has a timeout.

use std::{fmt, marker::PhantomData, path::PathBuf, process::Stdio, sync::Arc, time::Duration};

use anyhow::Context;
use sixbells::{
    Client, ClientConfig, Handle, LogEngine, Mode, Role, Secret, Status,
    runtime::TokioRuntime,
    transport::{Transport, tcp::TcpTransport},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{ChildStdin, ChildStdout, Command},
    time::{Instant, sleep, timeout},
};

use crate::{
    embedded::Embedded,
    limits::ConfigOverrides,
    link::Link,
    node::NodeSpec,
    process::{Processes, free_addrs, temp_data_dir},
    state_machine::{Store, Values},
    system::{Connection, System},
    value::{Blob, Value},
};

/// The timeout for a control command. It exceeds the timeout of a snapshot transfer.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(15);

/// The interval between status requests while waiting for a node.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The lag that still counts as caught up. Under load, even a healthy follower lags slightly.
const LAG_ENTRIES: u64 = 16;

/// The cluster settings that benchmarks vary.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Setup {
    /// The number of nodes.
    pub nodes: usize,
    /// The consistency mode.
    pub mode: Mode,
    /// The log storage engine.
    pub engine: LogEngine,
    /// Overrides of the default configuration.
    pub limits: ConfigOverrides,
    /// Whether connections are encrypted.
    pub tls: bool,
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} x{}", self.mode, self.engine, self.nodes)?;
        if self.tls {
            f.write_str(" over TLS")?;
        }
        if self.limits == ConfigOverrides::default() {
            Ok(())
        } else {
            write!(f, ", {}", self.limits)
        }
    }
}

/// The pipes that carry control commands to a node process, and its responses.
struct ControlChannel {
    commands: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl ControlChannel {
    async fn request(&mut self, command: &str) -> anyhow::Result<String> {
        self.commands.write_all(format!("{command}\n").as_bytes()).await?;
        let response = timeout(COMMAND_TIMEOUT, self.responses.next_line()).await;
        response.with_context(|| format!("{command}: timed out"))??.context("the node exited")
    }

    async fn execute(&mut self, command: &str) -> anyhow::Result<()> {
        let response = self.request(command).await?;
        anyhow::ensure!(response == "done", "{command}: {response}");
        Ok(())
    }
}

/// The recovery times of a lagging node, both measured from the same start.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryTimes {
    /// The time until the node responded to a status request.
    pub responsive: Duration,
    /// The time until the node had caught up with the leader.
    pub caught_up: Duration,
}

/// A handle to a suspended node.
#[must_use = "the node stays paused until this is passed to `resume`"]
pub struct PausedNode {
    node_index: usize,
    control: ControlChannel,
}

impl fmt::Debug for PausedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Paused").field("seat", &self.node_index).finish_non_exhaustive()
    }
}

/// A cluster of node processes, which are killed when it is dropped. Its commands carry values of
/// type `V`.
pub struct Sixbells<V = Blob> {
    setup: Setup,
    value_type: PhantomData<V>,
    secret: Option<Secret>,
    /// The shard index and shard count. A count of 0 means that the cluster is not sharded.
    group: (u32, u32),
    link: Link,
    addrs: Vec<String>,
    processes: Processes,
    controls: Vec<Option<ControlChannel>>,
    /// The last fsync count of the paused node, which cannot be queried.
    paused_syncs: u64,
    spawned: Instant,
    /// Declared last, so that the nodes are killed before their data is deleted.
    dir: TempDir,
}

impl<V> fmt::Debug for Sixbells<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sixbells").field(&self.setup).finish()
    }
}

impl Sixbells {
    /// Spawns the nodes with empty data directories, without waiting for them to become ready.
    ///
    /// # Errors
    /// Fails if a process cannot be spawned.
    pub fn start(setup: Setup) -> anyhow::Result<Self> {
        Self::start_group(setup, (0, 0))
    }

    /// Like [`start`](Self::start), but for one shard. `group` is the shard index and shard count.
    ///
    /// # Errors
    /// Fails if a process cannot be spawned.
    pub fn start_group(setup: Setup, group: (u32, u32)) -> anyhow::Result<Self> {
        Self::spawn(setup, group, Link::default())
    }

    /// Like [`start`](Self::start), but with `link` between the founders, and the timeouts
    /// that the manual advises for it.
    ///
    /// # Errors
    /// Fails if a process cannot be spawned.
    pub fn start_with_link(setup: Setup, link: Link) -> anyhow::Result<Self> {
        Self::spawn(setup, (0, 0), link)
    }

    /// Returns a factory for clients that share connections, and initially contact node `first`.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured with the cluster secret.
    pub fn client_factory(&self, first: usize) -> anyhow::Result<ClientFactory> {
        let (addrs, config) = self.client_settings(first);
        let mut network = TcpTransport::client(config.cluster.clone());
        if let Some(secret) = &self.secret {
            network = network.tls(secret.clone())?;
        }
        Ok(ClientFactory { network: Arc::new(network), addrs, config })
    }
}

impl<V: Value> Sixbells<V> {
    /// Like [`Sixbells::start`], but for any value type.
    ///
    /// # Errors
    /// Fails if a process cannot be spawned.
    pub fn start_typed(setup: Setup) -> anyhow::Result<Self> {
        Self::spawn(setup, (0, 0), Link::default())
    }

    fn spawn(setup: Setup, group: (u32, u32), link: Link) -> anyhow::Result<Self> {
        let (addrs, dir) = (free_addrs(setup.nodes)?, temp_data_dir()?);
        let (processes, controls) = (Processes::default(), Vec::new());
        let (paused_syncs, spawned) = (0, Instant::now());
        let secret = setup.tls.then(Secret::generate);
        let mut cluster = Self {
            setup,
            value_type: PhantomData,
            secret,
            group,
            link,
            addrs,
            processes,
            controls,
            paused_syncs,
            spawned,
            dir,
        };
        cluster.controls.resize_with(setup.nodes, || None);
        for node_index in 0..setup.nodes {
            cluster.restart(node_index)?;
        }
        Ok(cluster)
    }

    /// Transfers leadership from node `from` to node `to`, and waits for the transfer to complete.
    ///
    /// # Errors
    /// Fails if the leader rejects the transfer or has exited.
    pub async fn transfer(&mut self, from: usize, to: usize) -> anyhow::Result<()> {
        self.control(from)?.execute(&format!("transfer {}", to + 1)).await
    }

    /// Takes a snapshot on a node, and waits until it is durable.
    ///
    /// # Errors
    /// Fails if the snapshot fails or times out.
    pub async fn snapshot(&mut self, node_index: usize) -> anyhow::Result<()> {
        self.control(node_index)?.execute("snapshot").await
    }

    /// Returns a node's [`allocation_count`](crate::allocation_count).
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub async fn allocation_count(&mut self, node_index: usize) -> anyhow::Result<usize> {
        Ok(self.control(node_index)?.request("allocations").await?.parse()?)
    }

    /// Kills a node with SIGKILL, and closes its control channel.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub async fn kill(&mut self, node_index: usize) -> anyhow::Result<()> {
        self.processes.kill(node_index).await?;
        self.controls[node_index] = None;
        Ok(())
    }

    /// Suspends a node, to simulate a hung disk or hypervisor.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub async fn pause(&mut self, node_index: usize) -> anyhow::Result<PausedNode> {
        self.paused_syncs = self.control(node_index)?.request("syncs").await?.parse()?;
        self.processes.pause(node_index)?;
        let control = self.controls[node_index].take().context("the control channel is closed")?;
        Ok(PausedNode { node_index, control })
    }

    /// Resumes a suspended node.
    ///
    /// # Errors
    /// Fails if the node was killed while it was suspended.
    pub fn resume(&mut self, PausedNode { node_index, control }: PausedNode) -> anyhow::Result<()> {
        self.processes.resume(node_index)?;
        self.paused_syncs = 0;
        self.controls[node_index] = Some(control);
        Ok(())
    }

    /// Spawns an empty node that is not yet a member, and returns its index.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn start_joining_node(&mut self) -> anyhow::Result<usize> {
        let node_index = self.addrs.len();
        self.addrs.extend(free_addrs(1)?);
        self.controls.push(None);
        self.restart(node_index)?;
        Ok(node_index)
    }

    /// Adds a node to the cluster, and waits until it has caught up and become a voter.
    ///
    /// # Errors
    /// Fails if the membership change is rejected or times out.
    pub async fn add(&mut self, leader: usize, node_index: usize) -> anyhow::Result<()> {
        let command = format!("add {} {}", node_index + 1, self.addrs[node_index]);
        self.control(leader)?.execute(&command).await
    }

    /// Fetches a node's status.
    ///
    /// # Errors
    /// Fails if the node does not respond within a second.
    pub async fn status(&self, node_index: usize) -> anyhow::Result<Status> {
        // Use a new client, because an existing one backs off after a refused connection.
        Ok(self.client(node_index).await?.status_of(self.addrs[node_index].clone()).await?)
    }

    /// Waits until a node responds to a status request, and returns the time elapsed from `since`.
    ///
    /// # Errors
    /// Fails once that time exceeds `time_limit`.
    pub async fn wait_until_responsive(
        &self,
        node_index: usize,
        since: Instant,
        time_limit: Duration,
    ) -> anyhow::Result<Duration> {
        while since.elapsed() < time_limit {
            if self.status(node_index).await.is_ok() {
                return Ok(since.elapsed());
            }
            sleep(POLL_INTERVAL).await;
        }
        anyhow::bail!("the node did not respond within {time_limit:?}")
    }

    /// Waits until a node's applied index is within a few entries of the leader's commit index.
    ///
    /// # Errors
    /// Fails once the time elapsed from `since` exceeds `time_limit`.
    pub async fn wait_until_caught_up(
        &self,
        (node_index, leader): (usize, usize),
        since: Instant,
        time_limit: Duration,
    ) -> anyhow::Result<RecoveryTimes> {
        let responsive = self.wait_until_responsive(node_index, since, time_limit).await?;
        let client = self.client(leader).await?;
        let status = |node_index: usize| client.status_of(self.addrs[node_index].clone());
        while since.elapsed() < time_limit {
            // Query the leader first, so that a slow status response does not look like follower
            // lag.
            if let (Ok(leader_status), Ok(follower_status)) =
                (status(leader).await, status(node_index).await)
                && let (Some(committed), Some(applied)) =
                    (leader_status.committed, follower_status.applied)
                && applied.index + LAG_ENTRIES >= committed.index
            {
                return Ok(RecoveryTimes { responsive, caught_up: since.elapsed() });
            }
            sleep(POLL_INTERVAL).await;
        }
        anyhow::bail!(
            "node responded after {responsive:?}, but did not catch up within {time_limit:?}"
        )
    }

    /// Waits until a node has purged its log up to and including index `entry`.
    ///
    /// # Errors
    /// Fails if that takes longer than `time_limit`.
    pub async fn wait_until_purged(
        &self,
        node_index: usize,
        entry: u64,
        time_limit: Duration,
    ) -> anyhow::Result<()> {
        let (started, mut last) = (Instant::now(), None);
        while started.elapsed() < time_limit {
            if let Ok(status) = self.status(node_index).await {
                last = status.purged.map(|id| id.index);
                if last >= Some(entry) {
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        anyhow::bail!("the log was not purged to {entry} within {time_limit:?} (reached {last:?})")
    }

    /// Returns the total size of a node's files whose names start with `prefix`.
    ///
    /// # Errors
    /// Fails if the node's data directory cannot be read.
    pub fn disk_bytes(&self, node_index: usize, prefix: &str) -> anyhow::Result<u64> {
        let (mut pending, mut bytes) = (vec![self.data_dir(node_index)], 0);
        while let Some(dir) = pending.pop() {
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                // Ignore errors, because a file may be purged after it is listed.
                match entry.metadata() {
                    Ok(meta) if meta.is_dir() => pending.push(entry.path()),
                    Ok(meta) if entry.file_name().to_string_lossy().starts_with(prefix) => {
                        bytes += meta.len();
                    }
                    Ok(_) | Err(_) => {}
                }
            }
        }
        Ok(bytes)
    }

    /// Connects a client whose `write_many` puts at most `bytes` of commands into one request.
    ///
    /// # Errors
    /// Fails if no node can be reached.
    pub async fn connect_with_batch_limit(&self, bytes: usize) -> anyhow::Result<Client<V::Store>> {
        let (addrs, mut config) = self.client_settings(0);
        config.command_bytes_max = config.command_bytes_max.min(bytes);
        self.client_with(addrs, config).await
    }

    async fn client(&self, first: usize) -> anyhow::Result<Client<V::Store>> {
        let (addrs, config) = self.client_settings(first);
        self.client_with(addrs, config).await
    }

    async fn client_with(
        &self,
        addrs: Vec<String>,
        config: ClientConfig,
    ) -> anyhow::Result<Client<V::Store>> {
        Ok(match &self.secret {
            Some(secret) => Client::connect_tls(addrs, config, secret.clone()).await?,
            None => Client::connect(addrs, config).await?,
        })
    }

    fn client_settings(&self, first: usize) -> (Vec<String>, ClientConfig) {
        let (mode, deadline) = (self.setup.mode, Duration::from_secs(20));
        let mut addrs = self.addrs.clone();
        addrs.rotate_left(first % self.addrs.len());
        let config = ClientConfig { mode, deadline, ..ClientConfig::default() };
        match self.group {
            (index, count @ 1..) => (addrs, config.group(index, count)),
            _ => (addrs, config),
        }
    }

    fn control(&mut self, node_index: usize) -> anyhow::Result<&mut ControlChannel> {
        let control = self.controls.get_mut(node_index).and_then(Option::as_mut);
        control.with_context(|| format!("the node at index {node_index} is not running"))
    }

    fn data_dir(&self, node_index: usize) -> PathBuf {
        self.dir.path().join((node_index + 1).to_string())
    }

    /// Performs a write, then returns whether the leader reports all followers as caught up.
    async fn probe_caught_up(&self, client: &Client<V::Store>) -> anyhow::Result<bool> {
        client.write(V::Store::put_command(0, V::from_bytes(Vec::new())?)).await?;
        let status = client.status().await?;
        let has_all_followers = status.lag.len() + 1 == self.addrs.len();
        Ok(status.role == Role::Leader
            && has_all_followers
            && status.lag.values().all(|lag| *lag <= 2))
    }
}

/// Creates clients that have their own sessions, but share one connection to each node.
#[derive(Debug)]
pub struct ClientFactory {
    network: Arc<dyn Transport>,
    addrs: Vec<String>,
    config: ClientConfig,
}

impl ClientFactory {
    /// Creates a client.
    ///
    /// # Errors
    /// Fails if the client configuration is invalid.
    pub fn client(&self) -> anyhow::Result<Client<Values>> {
        let (network, config) = (self.network.clone(), self.config.clone());
        Ok(Client::with_transport::<TokioRuntime>(network, self.addrs.clone(), config)?)
    }
}

impl<V: Value> System for Sixbells<V> {
    type Connection = Client<V::Store>;

    fn name(&self) -> String {
        format!("sixbells {}", self.setup)
    }

    fn spawned(&self) -> Instant {
        self.spawned
    }

    /// `number` selects the client's first node. It stays there, except that a write in strong mode
    /// takes it to the leader.
    async fn connect(&self, number: usize) -> anyhow::Result<Client<V::Store>> {
        self.client(number).await
    }

    async fn connect_any(&self) -> anyhow::Result<Client<V::Store>> {
        self.client(0).await
    }

    fn processes(&mut self) -> &mut Processes {
        &mut self.processes
    }

    async fn syncs(&mut self) -> anyhow::Result<Option<u64>> {
        let mut total = self.paused_syncs;
        for control in self.controls.iter_mut().flatten() {
            total += control.request("syncs").await?.parse::<u64>()?;
        }
        Ok(Some(total))
    }

    async fn leader(&mut self) -> anyhow::Result<usize> {
        let client = self.client(0).await?;
        for _ in 0..2_000 {
            for (node_index, addr) in self.addrs.iter().enumerate() {
                if let Ok(status) = client.status_of(addr.clone()).await
                    && status.role == Role::Leader
                {
                    return Ok(node_index);
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::bail!("no leader was elected")
    }

    fn restart(&mut self, node_index: usize) -> anyhow::Result<()> {
        let is_founder = node_index < self.setup.nodes;
        let spec = NodeSpec {
            id: node_index as u64 + 1,
            mode: self.setup.mode,
            engine: self.setup.engine,
            limits: self.setup.limits,
            value_type: V::TYPE,
            secret: self.secret.as_ref().map(|secret| secret.to_text().to_owned()),
            group: self.group,
            link: self.link,
            dir: self.data_dir(node_index),
            listen: self.addrs[node_index].clone(),
            peers: if is_founder { self.addrs[..self.setup.nodes].to_vec() } else { Vec::new() },
        };
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--node", &spec.to_argument()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        self.processes.attach(node_index, self.link, &spec.listen)?;
        let child = self.processes.spawn(node_index, &mut command)?;
        let commands = child.stdin.take().context("no stdin")?;
        let responses = BufReader::new(child.stdout.take().context("no stdout")?).lines();
        self.controls[node_index] = Some(ControlChannel { commands, responses });
        Ok(())
    }

    async fn wait_for_replication(&mut self) -> anyhow::Result<()> {
        let client = self.client(0).await?;
        for _ in 0..3_000 {
            if self.probe_caught_up(&client).await.unwrap_or(false) {
                return Ok(());
            }
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::bail!("a node did not catch up")
    }
}

impl<V: Value> Embedded for Sixbells<V> {
    async fn send_line(&mut self, node_index: usize, line: &str) -> anyhow::Result<()> {
        Ok(self.control(node_index)?.commands.write_all(format!("{line}\n").as_bytes()).await?)
    }

    async fn receive_line(&mut self, node_index: usize) -> anyhow::Result<String> {
        self.control(node_index)?.responses.next_line().await?.context("the node exited")
    }
}

impl<S: Store> Connection for Handle<S> {
    async fn write(&self, key: u64, value: Vec<u8>) -> anyhow::Result<()> {
        Handle::write(self, S::put_command(key, S::Value::from_bytes(value)?)).await?;
        Ok(())
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        Handle::read(self, S::get_query(key)).await?;
        Ok(())
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        Handle::read_local(self, S::get_query(key)).await?;
        Ok(())
    }
}

impl<S: Store> Connection for Client<S> {
    async fn write(&self, key: u64, value: Vec<u8>) -> anyhow::Result<()> {
        Client::write(self, S::put_command(key, S::Value::from_bytes(value)?)).await?;
        Ok(())
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        Client::read(self, S::get_query(key)).await?;
        Ok(())
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        Client::read_local(self, S::get_query(key)).await?;
        Ok(())
    }
}

impl Connection for sixbells::Groups<Values> {
    async fn write(&self, key: u64, value: Vec<u8>) -> anyhow::Result<()> {
        Ok(Self::write(self, Values::put_command(key, value.into())).await.map(drop)?)
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        Ok(Self::read(self, Values::get_query(key)).await.map(drop)?)
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        Ok(Self::read_local(self, Values::get_query(key)).await.map(drop)?)
    }
}
