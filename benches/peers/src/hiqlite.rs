//! A three-node hiqlite cluster under test, accessed through its remote or its embedded client.
//!
//! A write upserts one row, and a read is a consistent query. A local read is an ordinary query,
//! which the leader serves from its database. hiqlite uses its defaults, except for the settings in
//! [`node`], and is built without its cache, backups and dashboard. It does not report fsyncs.
//!
//! `hiqlite::Client::remote` connects to the leader over a WebSocket. Two of its behaviours affect
//! the benchmark:
//!
//! - It sleeps for 1 s before each reconnection attempt, and for 5 s after the fifth failure. A
//!   failover took 15 s with this client, although a leader was elected within 6 s. Startup and
//!   failover are therefore probed with fresh clients (see [`prober`]). An application that uses
//!   hiqlite's client waits longer than the table shows.
//! - It cannot be shut down. A dropped client leaves a task that holds its connection, or spins
//!   while there is no leader. Clients are therefore reused, and [`in_own_runtime`] runs each round
//!   in its own runtime, so that leftover tasks stop before the next system is measured.
//!
//! The embedded client is the one that `hiqlite::start_node` returns. On the leader, it passes a
//! write directly to Raft. Followers' writes, and consistent queries on any node, go to the leader
//! over one WebSocket per node. That connection uses the same address as remote clients, and so
//! bypasses the link's delay. With `--rtt-ms`, hiqlite is therefore not measured embedded.
//!
//! hiqlite bootstraps as a single node, which then admits the others. Its first write may thus be
//! stored on only one node. All later measurements wait for three voters.

mod node;
mod prober;

use std::{collections::BTreeMap, process::Stdio, sync::Arc, time::Duration};

use ::hiqlite::{Client, Param, Params};
use anyhow::Context;
use sixbells_gauge::{
    Connection, Embedded, Link, Processes, System, free_addrs, temp_data_dir, until_signal,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{ChildStdin, ChildStdout, Command},
    runtime::Runtime,
    sync::Mutex,
    task::block_in_place,
    time::{Instant, sleep, timeout},
};

pub(crate) use self::node::serve;
use self::{
    node::{SECRET, Spec, Status},
    prober::Prober,
};

const NODES: usize = 3;

/// The call timeout, which matches the other systems' clients.
const CALL_MAX: Duration = Duration::from_secs(20);

/// The timeout for electing a leader or catching up. A successful recovery takes only seconds.
const WAIT_MAX: Duration = Duration::from_mins(1);

const ASK_EVERY: Duration = Duration::from_millis(20);

/// The timeout for shutting down a round's runtime.
const END_MAX: Duration = Duration::from_secs(1);

const TABLE: &str = "CREATE TABLE IF NOT EXISTS kv (k INTEGER PRIMARY KEY, v BLOB)";
const WRITE: &str =
    "INSERT INTO kv (k, v) VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v";
const READ: &str = "SELECT v FROM kv WHERE k = $1";

/// Returns hiqlite's version from the lock file.
pub(crate) fn version() -> &'static str {
    let lock = include_str!("../Cargo.lock");
    let after = lock.split_once("name = \"hiqlite\"\nversion = \"").map(|(_, after)| after);
    after.and_then(|after| after.split('"').next()).unwrap_or("of an unknown version")
}

/// Blocks on `work` in a separate runtime, then shuts that runtime down to stop leftover tasks.
///
/// # Errors
/// Fails if `work` fails or a termination signal arrives.
pub(crate) fn in_own_runtime(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    block_in_place(|| {
        let runtime = Runtime::new()?;
        let done = runtime.block_on(until_signal(work));
        runtime.shutdown_timeout(END_MAX);
        done
    })
}

/// The pipes that carry commands to a node process, and its responses.
struct ControlPipe {
    questions: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl ControlPipe {
    async fn ask(&mut self) -> anyhow::Result<Status> {
        self.questions.write_all(b"status\n").await?;
        loop {
            let line = self.answers.next_line().await?.context("the node exited")?;
            if let Some(status) = Status::parse(&line) {
                return Ok(status);
            }
        }
    }
}

/// A cluster of hiqlite processes, which are killed when it is dropped.
pub(crate) struct Hiqlite {
    rafts: Vec<String>,
    apis: Vec<String>,
    link: Link,
    processes: Processes,
    control_pipes: Vec<Option<ControlPipe>>,
    spawned: Instant,
    clients: Mutex<BTreeMap<usize, Client>>,
    /// Declared last, so that the nodes are killed before their data is deleted.
    dir: TempDir,
}

impl Hiqlite {
    /// Spawns the nodes with empty data directories, without waiting for them to become ready.
    pub(crate) fn start(link: Link) -> anyhow::Result<Self> {
        let mut addrs = free_addrs(2 * NODES)?;
        let (rafts, apis) = (addrs.split_off(NODES), addrs);
        let mut cluster = Self {
            rafts,
            apis,
            link,
            processes: Processes::default(),
            control_pipes: Vec::new(),
            spawned: Instant::now(),
            clients: Mutex::default(),
            dir: temp_data_dir()?,
        };
        cluster.control_pipes.resize_with(NODES, || None);
        for node_index in 0..NODES {
            cluster.restart(node_index)?;
        }
        Ok(cluster)
    }

    /// Returns client `number`, connecting on first use. The first client creates the table.
    async fn client(&self, number: usize) -> anyhow::Result<Client> {
        let mut clients = self.clients.lock().await;
        if let Some(client) = clients.get(&number) {
            return Ok(client.clone());
        }
        let (tls, unverified, proxy) = (false, false, false);
        let connecting =
            Client::remote(self.apis.clone(), tls, unverified, SECRET.into(), proxy, None);
        let client = timeout(WAIT_MAX, connecting).await.context("a client found no leader")??;
        if clients.is_empty() {
            make_table(&client).await?;
        }
        clients.insert(number, client.clone());
        Ok(client)
    }

    fn control(&mut self, node_index: usize) -> anyhow::Result<&mut ControlPipe> {
        self.control_pipes[node_index].as_mut().context("a node is not running")
    }

    async fn statuses(&mut self) -> anyhow::Result<Vec<Status>> {
        let mut all = Vec::new();
        for control in &mut self.control_pipes {
            all.push(control.as_mut().context("a node is not running")?.ask().await?);
        }
        Ok(all)
    }

    /// Polls all nodes until their statuses satisfy `condition`.
    async fn wait(&mut self, condition: fn(&[Status]) -> bool) -> anyhow::Result<Vec<Status>> {
        loop {
            let statuses = self.statuses().await?;
            if condition(&statuses) {
                return Ok(statuses);
            }
            sleep(ASK_EVERY).await;
        }
    }
}

/// Returns whether all nodes agree on the leader, are voters, and have caught up.
fn is_caught_up(statuses: &[Status]) -> bool {
    let leader_agreed =
        statuses.iter().all(|status| status.leader != 0 && status.leader == statuses[0].leader);
    let applied = || statuses.iter().map(|status| status.applied);
    let spread = applied().max().zip(applied().min()).map(|(max, min)| max - min);
    leader_agreed
        && statuses.iter().all(|status| status.voters == NODES)
        && spread.is_some_and(|lag| lag <= 2)
}

/// Returns the index of the node that reports itself as the leader.
fn leading(all: &[Status]) -> Option<usize> {
    (1..).zip(all).position(|(id, status)| status.leader == id)
}

async fn make_table(client: &Client) -> anyhow::Result<()> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        // The cluster may reject writes during a membership change.
        match timeout(CALL_MAX, client.execute(TABLE, Params::new())).await? {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error.into()),
            Err(_) => sleep(ASK_EVERY).await,
        }
    }
}

impl System for Hiqlite {
    type Connection = HiqliteClient;

    fn name(&self) -> String {
        "hiqlite".into()
    }

    fn spawned(&self) -> Instant {
        self.spawned
    }

    async fn connect(&self, number: usize) -> anyhow::Result<HiqliteClient> {
        Ok(HiqliteClient::Steady(self.client(number).await?))
    }

    async fn connect_any(&self) -> anyhow::Result<HiqliteClient> {
        // Ensure that the table exists.
        self.client(0).await?;
        Ok(HiqliteClient::Probing(Arc::new(Prober::new(&self.apis))))
    }

    fn processes(&mut self) -> &mut Processes {
        &mut self.processes
    }

    async fn syncs(&mut self) -> anyhow::Result<Option<u64>> {
        Ok(None)
    }

    async fn leader(&mut self) -> anyhow::Result<usize> {
        let all = timeout(WAIT_MAX, self.wait(|all| leading(all).is_some())).await;
        leading(&all.context("no leader was elected")??).context("no leader was elected")
    }

    fn restart(&mut self, node_index: usize) -> anyhow::Result<()> {
        self.processes.attach(node_index, self.link, &self.rafts[node_index])?;
        let spec = Spec {
            id: node_index as u64 + 1,
            // A node listens on 127.0.0.1, and takes only the port from its own entry.
            rafts: self.rafts.iter().map(|addr| self.link.peer_addr(addr)).collect(),
            apis: self.apis.clone(),
            dir: self.dir.path().join((node_index + 1).to_string()),
        };
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--hiqlite-node", &spec.line()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let child = self.processes.spawn(node_index, &mut command)?;
        let questions = child.stdin.take().context("no stdin")?;
        let answers = BufReader::new(child.stdout.take().context("no stdout")?).lines();
        self.control_pipes[node_index] = Some(ControlPipe { questions, answers });
        Ok(())
    }

    async fn wait_for_replication(&mut self) -> anyhow::Result<()> {
        timeout(WAIT_MAX, self.wait(is_caught_up)).await.context("a node did not catch up")??;
        Ok(())
    }
}

impl Embedded for Hiqlite {
    async fn send_line(&mut self, node_index: usize, line: &str) -> anyhow::Result<()> {
        Ok(self.control(node_index)?.questions.write_all(format!("{line}\n").as_bytes()).await?)
    }

    async fn receive_line(&mut self, node_index: usize) -> anyhow::Result<String> {
        self.control(node_index)?.answers.next_line().await?.context("the node exited")
    }
}

/// A hiqlite client. Clones share its WebSocket.
#[derive(Clone)]
pub(crate) enum HiqliteClient {
    Steady(Client),
    Probing(Arc<Prober>),
}

impl HiqliteClient {
    async fn client(&self) -> anyhow::Result<Client> {
        match self {
            Self::Steady(client) => Ok(client.clone()),
            Self::Probing(prober) => prober.client().await,
        }
    }
}

impl Connection for HiqliteClient {
    async fn write(&self, key: u64, value: Vec<u8>) -> anyhow::Result<()> {
        let row = vec![Param::from(i64::try_from(key)?), Param::from(value)];
        timeout(CALL_MAX, self.client().await?.execute(WRITE, row)).await??;
        Ok(())
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        let key = vec![Param::from(i64::try_from(key)?)];
        timeout(CALL_MAX, self.client().await?.query_consistent(READ, key)).await??;
        Ok(())
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        let key = vec![Param::from(i64::try_from(key)?)];
        timeout(CALL_MAX, self.client().await?.query_raw(READ, key)).await??;
        Ok(())
    }
}
