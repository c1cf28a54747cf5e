//! Supervises the three node processes and runs the interactive prompt.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::Context;
use sixbells::{Client, ClientConfig, Mode, Status};
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
    time::Instant,
};

use crate::{
    kv::Kv,
    platform::KILL_COMMAND,
    proxy::Links,
    terminal::{outln, stdin_lines},
};

const NODES: u64 = 3;

/// This program numbers the nodes by position. A node's ID grows by 100 with each lost disk.
fn position(node_id: u64) -> u64 {
    node_id % 100
}

/// File name of the cluster secret. TLS is enabled if the cluster directory contains this file.
#[cfg(feature = "tls")]
const SECRET: &str = "secret";

/// Generates a cluster secret if there is none yet.
#[cfg(feature = "tls")]
pub(crate) fn make_secret(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir)?;
    if !dir.join(SECRET).exists() {
        std::fs::write(dir.join(SECRET), sixbells::Secret::generate().to_text())?;
    }
    Ok(())
}

/// A leader is reported only if a majority has responded to it within this time.
const QUORUM_CONTACT_MAX_AGE: Duration = Duration::from_secs(1);

/// How long [`Cluster::wait_until`] waits.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// The cluster's data directory: either `--dir`, or a temporary directory deleted on exit.
pub(crate) enum DataDir {
    Given(PathBuf),
    Temporary(tempfile::TempDir),
}

impl DataDir {
    pub(crate) fn open(given: Option<PathBuf>) -> anyhow::Result<Self> {
        match given {
            Some(dir) => Ok(Self::Given(dir)),
            None => Ok(Self::Temporary(tempfile::tempdir()?)),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Given(dir) => dir,
            Self::Temporary(dir) => dir.path(),
        }
    }
}

pub(crate) struct Cluster {
    /// The cluster name, which keeps nodes of different runs on the same ports from connecting.
    name: String,
    dir: PathBuf,
    keeps_data: bool,
    port: u16,
    mode: Mode,
    pub(crate) links: Links,
    children: Vec<Option<Child>>,
    /// The IDs that `report_healing` last saw.
    voters: Option<Vec<u64>>,
}

impl Cluster {
    /// Starts the nodes. With `--dir`, the cluster name is fixed so that the data can be reused.
    pub(crate) async fn start(dir: &DataDir, port: u16, mode: Mode) -> anyhow::Result<Self> {
        anyhow::ensure!((1..u16::MAX - 9).contains(&port), "--port must be between 1 and 65525");
        let keeps_data = matches!(dir, DataDir::Given(_));
        let name =
            if keeps_data { "example".into() } else { format!("example-{}", std::process::id()) };
        let mut cluster = Self {
            name,
            dir: dir.path().to_owned(),
            keeps_data,
            port,
            mode,
            links: Links::default(),
            children: Vec::new(),
            voters: None,
        };

        if mode == Mode::Eventual {
            cluster.links = Links::open(cluster.ids(), |id| cluster.addr(id)).await?;
        }
        for id in 1..=NODES {
            let child = cluster.spawn(id)?;
            cluster.children.push(Some(child));
        }
        Ok(cluster)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> + Clone + use<> {
        1..=NODES
    }

    pub(crate) fn addr(&self, id: u64) -> String {
        format!("127.0.0.1:{}", u64::from(self.port) + id - 1)
    }

    pub(crate) fn addrs(&self) -> Vec<String> {
        self.ids().map(|id| self.addr(id)).collect()
    }

    pub(crate) fn http_addr(&self, id: u64) -> String {
        format!("127.0.0.1:{}", u64::from(self.port) + NODES + id - 1)
    }

    /// Returns the address of a node's admin page.
    pub(crate) fn admin_addr(&self, id: u64) -> String {
        format!("127.0.0.1:{}", u64::from(self.port) + 2 * NODES + id - 1)
    }

    fn spawn(&self, id: u64) -> anyhow::Result<Child> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("node").args(["--id", &id.to_string(), "--cluster", &self.name]);
        command.arg("--dir").arg(self.dir.join(id.to_string()));
        command.args(["--http", &self.http_addr(id), "--mode", &self.mode.to_string()]);
        command.args(["--admin", &self.admin_addr(id)]);
        #[cfg(feature = "tls")]
        if self.dir.join(SECRET).exists() {
            command.arg("--secret").arg(self.dir.join(SECRET));
        }
        for peer in self.ids() {
            command.args(["--peer", &format!("{peer}={}", self.addr(peer))]);
            if let Some(link) = self.links.proxy_addr(id, peer) {
                command.args(["--route", &format!("{peer}={link}")]);
            }
        }

        // The node exits when this pipe closes, so it cannot outlive the parent process.
        command.stdin(Stdio::piped()).kill_on_drop(true);
        command.stdout(Stdio::piped());
        command.spawn().with_context(|| format!("start node {id}"))
    }

    /// Waits until every node has started, or one has failed to.
    pub(crate) async fn wait_until_started(&mut self) -> anyhow::Result<()> {
        let starts = (1..).zip(self.children.iter_mut().flatten()).map(async |(id, child)| {
            let stdout = child.stdout.as_mut().context("the node has no stdout")?;
            if stdout.read(&mut [0; 16]).await? == 0 {
                anyhow::bail!(
                    "node {id} did not start ({}); see its error above",
                    child.wait().await?
                );
            }
            Ok(())
        });
        futures_util::future::try_join_all(starts).await.map(drop)
    }

    /// Simulates the loss of a disk: kills a node, deletes its data directory and restarts it.
    pub(crate) async fn wipe(&mut self, id: u64) -> anyhow::Result<()> {
        if let Some(mut child) = self.children[usize::try_from(id - 1)?].take() {
            child.kill().await?;
        }
        let dir = self.dir.join(id.to_string());
        if dir.exists() {
            std::fs::remove_dir_all(dir)?;
        }
        outln!("deleted the data directory of node {id}, and restarted the node");
        self.restart(id)
    }

    /// Reports each node that has become a voter under a new ID, and returns whether one has.
    pub(crate) async fn report_healing(&mut self, client: &Client<Kv>) -> bool {
        let Some(leader) = self.leader_status(client).await else { return false };
        if leader.voters.len() as u64 != NODES {
            return false;
        }

        let previous = self.voters.replace(leader.voters.keys().copied().collect());
        let mut has_healed = false;
        for id in leader.voters.keys() {
            if previous.as_ref().is_some_and(|previous| !previous.contains(id)) {
                outln!("node {} has healed itself, and votes with the new ID {id}", position(*id));
                has_healed = true;
            }
        }
        has_healed
    }

    /// Simulates a crash with SIGKILL, and waits for the process to exit.
    pub(crate) async fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        self.check_running()?;
        let child = self.children[usize::try_from(id - 1)?].take();
        let mut child = child.with_context(|| format!("node {id} is not running"))?;
        Ok(child.kill().await?)
    }

    /// Fails if a node has exited unexpectedly. The node prints the reason itself.
    pub(crate) fn check_running(&mut self) -> anyhow::Result<()> {
        for (id, child) in (1..).zip(&mut self.children) {
            if let Some(exit) = child.as_mut().and_then(|child| child.try_wait().transpose()) {
                anyhow::bail!("node {id} exited ({}); see any error above", exit?);
            }
        }
        Ok(())
    }

    pub(crate) fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        let child = self.spawn(id)?;
        self.children[usize::try_from(id - 1)?] = Some(child);
        Ok(())
    }

    pub(crate) async fn kill_all(&mut self) {
        for child in self.children.iter_mut().flatten() {
            if let Err(error) = child.kill().await {
                crate::terminal::print_error(&format!("cannot stop a node: {error}"));
            }
        }
    }

    pub(crate) async fn client(&self) -> anyhow::Result<Client<Kv>> {
        self.connect(self.addrs(), self.client_config()).await
    }

    /// Deletes the keys that an earlier demo may have left in `--dir`.
    pub(crate) async fn delete_keys(
        &self,
        keys: impl Iterator<Item = String>,
    ) -> anyhow::Result<()> {
        // Allow as long as for an election, because these are the cluster's first writes.
        let config = ClientConfig { deadline: Duration::from_secs(30), ..self.client_config() };
        let client = self.connect(self.addrs(), config).await?;
        for result in client.write_many(keys.map(crate::kv::Command::Delete)).await {
            result?;
        }
        Ok(())
    }

    async fn connect(
        &self,
        addrs: Vec<String>,
        config: ClientConfig,
    ) -> anyhow::Result<Client<Kv>> {
        #[cfg(feature = "tls")]
        if self.dir.join(SECRET).exists() {
            // Give the client a credential instead of the secret, so it cannot impersonate a node.
            let secret = sixbells::Secret::from_file(self.dir.join(SECRET))?;
            let credential = secret.credential(sixbells::Rights::Write)?;
            let credential: sixbells::Secret = credential.parse()?;
            return Ok(Client::connect_tls(addrs, config, credential).await?);
        }
        Ok(Client::connect(addrs, config).await?)
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        let (cluster, mode) = (self.name.clone(), self.mode);
        ClientConfig { cluster, mode, ..ClientConfig::default() }
    }

    /// Waits for a leader.
    pub(crate) async fn wait_for_leader(&mut self, client: &Client<Kv>) -> anyhow::Result<u64> {
        for _ in 0..600 {
            self.check_running()?;
            if let Some(leader) = self.leader_status(client).await {
                self.voters.get_or_insert_with(|| leader.voters.into_keys().collect());
                return Ok(position(leader.id));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::bail!("no leader was elected within 30 s")
    }

    /// Polls `condition` until it holds. Fails after [`WAIT_MAX`], or if a node exits.
    pub(crate) async fn wait_until(
        &mut self,
        description: &str,
        mut condition: impl AsyncFnMut(&mut Self) -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + WAIT_MAX;
        while !condition(self).await {
            self.check_running()?;
            anyhow::ensure!(Instant::now() < deadline, "timed out waiting until {description}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Waits until node `id` has applied everything that the leader has committed so far.
    pub(crate) async fn wait_for_catch_up(
        &mut self,
        client: &Client<Kv>,
        id: u64,
    ) -> anyhow::Result<()> {
        let mut target = None;
        self.wait_until(&format!("node {id} has caught up"), async |cluster| {
            // The target stays fixed, because a follower under load always lags a little.
            if target.is_none() {
                target = cluster.leader_status(client).await.and_then(|leader| leader.committed);
            }
            let status = client.status_of(cluster.addr(id)).await;
            target.is_some() && status.is_ok_and(|status| status.applied >= target)
        })
        .await
    }

    async fn leader_status(&self, client: &Client<Kv>) -> Option<Status> {
        let mut statuses = Vec::new();
        for addr in self.addrs() {
            statuses.extend(client.status_of(addr).await);
        }
        statuses.retain(|status| status.leads_a_quorum(QUORUM_CONTACT_MAX_AGE));
        statuses.into_iter().max_by_key(|status| status.term)
    }

    /// Connects a client to node `id`.
    pub(crate) async fn client_for(&self, id: u64) -> anyhow::Result<Client<Kv>> {
        self.connect(vec![self.addr(id)], self.client_config()).await
    }

    pub(crate) fn data_dir(&self) -> std::path::Display<'_> {
        self.dir.display()
    }

    pub(crate) fn print_how_to_stop(&self) {
        if self.keeps_data {
            outln!("Ctrl-C stops all nodes and keeps their data.");
        } else {
            outln!("Ctrl-C stops all nodes and deletes their data. To keep it, start with --dir.");
        }
    }

    fn print_instructions(&self, leader: u64) {
        // The commands use the followers, so that they still work once the leader is killed.
        // They have no single quotes or comments, which cmd.exe would pass on.
        let first = leader % NODES + 1;
        let second = first % NODES + 1;

        outln!("\nThree nodes are running. Node {leader} is the leader.");
        outln!("Their data is in {}.\n", self.data_dir());

        outln!("Send requests to any of them. The path / lists all routes.");
        outln!("  curl -X PUT -d hello {}/kv/greeting", self.http_addr(first));
        outln!("  curl {}/kv/greeting\n", self.http_addr(second));

        outln!("Check the cluster's health in a browser, or build and run the CLI:");
        outln!("  http://{}/ or http://{}/", self.admin_addr(first), self.admin_addr(second));
        outln!("  cargo run --manifest-path cli/Cargo.toml -- why --at {}\n", self.addr(second));

        outln!("Kill any one node, and the cluster stays available:");
        for (id, child) in self.ids().zip(&self.children) {
            let pid = child.as_ref().and_then(Child::id);
            outln!(
                "  node {id}:  {KILL_COMMAND} {}",
                pid.map_or("?".into(), |pid| pid.to_string())
            );
        }
        outln!("\nType `start 2` here to restart node 2 from its data directory.");
        outln!("Type `wipe 2` to delete that directory, and watch the node rejoin under a new ID.");
        self.print_how_to_stop();
    }

    /// Executes one command from the interactive prompt.
    async fn handle_command(&mut self, line: &str) -> anyhow::Result<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        if let Some(id) = self.ids().find(|id| words == ["wipe", &id.to_string()]) {
            return self.wipe(id).await;
        }
        let target = self.ids().find(|id| words == ["start", &id.to_string()]);
        let Some(id) = target else {
            if !words.is_empty() {
                outln!("unknown command: type start or wipe, followed by 1, 2 or 3");
            }
            return Ok(());
        };

        let child = &mut self.children[usize::try_from(id - 1)?];
        if child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None))) {
            outln!("node {id} is already running");
            return Ok(());
        }

        self.restart(id)?;
        let child = self.children[usize::try_from(id - 1)?].as_ref();
        let pid = child.and_then(Child::id).unwrap_or_default();
        outln!("restarting node {id} (pid {pid})");
        Ok(())
    }
}

/// Runs the interactive mode: reports leader changes and restarts nodes on request.
pub(crate) async fn run_interactive(cluster: &mut Cluster) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    let mut previous = Some(cluster.wait_for_leader(&client).await?);
    cluster.print_instructions(previous.unwrap_or_default());

    let mut lines = stdin_lines();
    loop {
        tokio::select! {
            biased;
            Some(line) = lines.recv() => cluster.handle_command(&line).await?,
            () = tokio::time::sleep(Duration::from_millis(500)) => {}
        }

        cluster.report_healing(&client).await;
        let current = cluster.leader_status(&client).await.map(|leader| position(leader.id));
        match current {
            Some(leader) if previous != current => outln!("node {leader} is now the leader"),
            None if previous.is_some() => {
                outln!("no leader: writes are blocked until a majority elects one");
            }
            Some(_) | None => {}
        }
        previous = current;
    }
}
