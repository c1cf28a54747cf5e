//! sixbells' side of the comparison: a cluster of [`node`](super::node) processes, and its client.

use std::{process::Stdio, time::Duration};

use anyhow::Context;
use http::Request;
use sixbells::{ClientConfig, Role, Status};
use sixbells_gauge::{Processes, free_addrs, temp_data_dir};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{ChildStdin, ChildStdout, Command},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    node::{Store, StoreHandle},
    system::{Client, Cluster, Event, Events, RETRY_PAUSE},
};
use crate::placement::NODES;

const STARTUP_TIME_MAX: Duration = Duration::from_secs(30);

pub(super) struct Sixbells {
    addrs: Vec<String>,
    http_addrs: Vec<String>,
    stdins: Vec<ChildStdin>,
    stdouts: Vec<ChildStdout>,
    relays: JoinSet<()>,
    processes: Processes,
    /// Declared last, so that the nodes are killed before their data is deleted.
    dir: TempDir,
}

impl Sixbells {
    /// Spawns the nodes with empty data directories, without waiting for them to become ready.
    pub(super) fn start() -> anyhow::Result<Self> {
        let mut addrs = free_addrs(2 * NODES)?;
        let mut cluster = Self {
            http_addrs: addrs.split_off(NODES),
            addrs,
            stdins: Vec::new(),
            stdouts: Vec::new(),
            relays: JoinSet::new(),
            processes: Processes::default(),
            dir: temp_data_dir()?,
        };
        for node_index in 0..NODES {
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args(["case-node", &node_index.to_string(), &cluster.http_addrs[node_index]])
                .arg(cluster.dir.path().join(node_index.to_string()))
                .args(&cluster.addrs)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let child = cluster.processes.spawn(node_index, &mut command)?;
            cluster.stdins.push(child.stdin.take().context("no stdin")?);
            cluster.stdouts.push(child.stdout.take().context("no stdout")?);
        }
        Ok(cluster)
    }

    /// Divides `count` watches among the nodes' handles.
    pub(super) async fn open_watches(
        &mut self,
        count: usize,
        events: &Events,
    ) -> anyhow::Result<()> {
        for stdout in self.stdouts.drain(..) {
            self.relays.spawn(relay_loop(stdout, events.clone()));
        }
        self.set_watch_count(count).await
    }

    pub(super) async fn drop_watches(&mut self) -> anyhow::Result<()> {
        self.set_watch_count(0).await
    }

    async fn set_watch_count(&mut self, count: usize) -> anyhow::Result<()> {
        for stdin in &mut self.stdins {
            stdin.write_all(format!("{count}\n").as_bytes()).await?;
        }
        Ok(())
    }

    async fn connect(&self, number: usize) -> anyhow::Result<sixbells::Client<Store>> {
        let mut addrs = self.addrs.clone();
        addrs.rotate_left(number % NODES);
        Ok(sixbells::Client::connect(addrs, ClientConfig::default()).await?)
    }

    async fn status(&self, node_index: usize) -> anyhow::Result<Status> {
        // Use a new client, because an existing one backs off after a refused connection.
        Ok(self.connect(node_index).await?.status_of(&self.addrs[node_index]).await?)
    }
}

impl Cluster for Sixbells {
    type Client = StoreHandle;

    async fn wait_for_leader(&mut self) -> anyhow::Result<usize> {
        let deadline = Instant::now() + STARTUP_TIME_MAX;
        while Instant::now() < deadline {
            for node_index in 0..NODES {
                if let Ok(status) = self.status(node_index).await
                    && status.role == Role::Leader
                    && status.lag.len() == NODES - 1
                {
                    return Ok(node_index);
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        anyhow::bail!("no leader was elected")
    }

    async fn client(&self, number: usize) -> anyhow::Result<StoreHandle> {
        Ok(self.connect(number).await?.into())
    }

    async fn term(&self, node_index: usize) -> anyhow::Result<u64> {
        Ok(self.status(node_index).await?.term)
    }

    fn cpu_seconds(&mut self) -> f64 {
        self.processes.resource_usage().cpu_seconds
    }

    fn http_addr(&self, number: usize) -> &str {
        &self.http_addrs[number % NODES]
    }

    fn http_write(key: &str, value: &str) -> http::Result<Request<String>> {
        Request::post("/set_text").body(format!(r#"{{"key":"{key}","text":"{value}"}}"#))
    }

    fn http_read(key: &str) -> http::Result<Request<String>> {
        Request::get(format!("/text?key={key}")).body(String::new())
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.processes.kill_all().await
    }
}

impl Client for StoreHandle {
    /// The holder's ID.
    type Grant = u64;

    async fn put(&self, key: String, value: u64) -> anyhow::Result<()> {
        Ok(self.set(key, value).await?)
    }

    fn watch(&self, keys: Vec<String>, events: &Events, tasks: &mut JoinSet<()>) {
        for key in keys {
            tasks.spawn(watch_loop(self.clone(), key, events.clone()));
        }
    }

    async fn follow(
        self,
        seen: watch::Sender<u64>,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<!>> + Send + 'static> {
        let mut state = self.is_free().watch();
        state.next().await?;
        let mut changes = self.as_ref().changes(state.position());

        Ok(async move {
            loop {
                changes.next().await?;
                seen.send_modify(|seen| *seen += 1);
            }
        })
    }

    async fn register(&self, _id: u64) -> anyhow::Result<()> {
        Ok(())
    }

    async fn acquire(&self, id: u64) -> anyhow::Result<Option<u64>> {
        Ok(self.lock(id).turn().await?.send().await?.then_some(id))
    }

    async fn release(&self, id: u64) -> anyhow::Result<()> {
        Ok(self.unlock(id).await?)
    }
}

async fn watch_loop(store: StoreHandle, key: String, events: Events) {
    let mut watch = store.get(&key).watch();
    loop {
        match watch.next().await {
            // Keys are never deleted, so only the first result is `None`.
            Ok(None) => events.send(Event::Opened),
            Ok(Some(value)) => events.changed(value),
            Err(error) => {
                events.failed(error);
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Turns the lines that a node prints back into events.
async fn relay_loop(stdout: ChildStdout, events: Events) {
    let mut lines = BufReader::new(stdout).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match line.parse() {
            Ok(value) => events.changed(value),
            Err(_) if line == "opened" => events.send(Event::Opened),
            Err(_) => events.send(Event::Failed(line)),
        }
    }
    events.send(Event::Failed("a node exited".into()));
}
