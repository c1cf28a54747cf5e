//! A cluster of real processes on this machine, with a proxy on every link between two nodes.
//!
//! A [`Cluster`] starts the nodes, creates clients for them, and is the [`Target`] of the nemesis.
//! Each node runs the current executable with the hidden `node` subcommand.
//!
//! ```text
//!   client ----------------------------> node 2
//!   node 1 ---> proxy of link 1->2 ----> node 2      (node 1 runs with --route 2=<that proxy>)
//! ```
//!
//! # Invariants
//!
//! - Clients connect to nodes directly. A partitioned node is therefore still reachable by its
//!   clients, which exposes stale reads.
//! - A node's number identifies its machine, even after a member with a new ID has replaced it. The
//!   machine keeps its address across restarts, and no outgoing connection can take its port in the
//!   meantime.
//! - An unexpected exit is recorded in [`Cluster::deaths`] rather than returned as an error,
//!   because it is a test finding and not a harness failure.
//! - Dropping the cluster kills every process.

pub(crate) mod clock_skew;
pub(crate) mod membership;
mod ports;
mod process;
pub(crate) mod slow_disk;
pub(crate) mod status_poller;
mod timeouts;
pub(crate) mod tls;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs,
    fs::OpenOptions,
    io::ErrorKind,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex as Lock, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use sixbells::{
    AdminClient, Client, ClientConfig, EventualStatus, LogEngine, Mode, Role, Status, Why,
    trace::Trace,
};
use sixbells_jepsen::internal::machine::instrumented::{Numbered, Subject};
use sixbells_test::store::RunFolder;
use tokio::{
    process::Command as Spawn,
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep},
};

use self::process::NodeProcess;
pub(crate) use self::{
    process::{Death, Deaths},
    timeouts::Timeouts,
};
use crate::{
    machine::{Command, Workbench},
    processes::{
        client::journal::PROBES,
        nemesis::{Change, Link, Target, proxy, proxy::Proxy},
    },
};

/// The timeout for a status request, which a paused node never responds to.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The deadline for a client request. It is longer than a failover, so most requests survive one,
/// and shorter than most partitions, so partitions are visible in the history.
pub(crate) const DEADLINE: Duration = Duration::from_secs(3);

/// The state machine that every node runs: a [`Workbench`] that also records its command order.
pub(crate) type Tested = Subject<Workbench>;

/// The settings of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The number of nodes. Node IDs start at 1.
    pub nodes: u64,
    /// The consistency mode.
    pub mode: Mode,
    /// The log storage engine.
    pub engine: LogEngine,
}

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    name: String,
    mode: Mode,
    members: BTreeMap<u64, NodeSlot>,
    links: BTreeMap<Link, Proxy>,
    /// The links that are currently cut or delayed, each with its proxy's count of affected traffic
    /// when the fault started.
    faulty_links: Lock<BTreeMap<Link, u64>>,
    /// The path of the cluster secret, if TLS is enabled.
    secret: Option<PathBuf>,
    /// The client for status requests.
    status_client: Client<Tested>,
    /// The operation number of the next availability probe.
    next_probe: AtomicU64,
    deaths: Arc<Deaths>,
}

/// The status that a node reports.
#[derive(Clone, Debug)]
pub(crate) enum State {
    /// In strong mode.
    Strong(Box<Status>),
    /// In eventual mode.
    Eventual(Box<EventualStatus>),
}

impl State {
    async fn fetch(client: Client<Tested>, mode: Mode, address: String) -> Option<Self> {
        match mode {
            Mode::Strong => client.status_of(address).await.ok().map(Box::new).map(Self::Strong),
            Mode::Eventual => {
                client.eventual_status_of(address).await.ok().map(Box::new).map(Self::Eventual)
            }
        }
    }
}

#[derive(Debug)]
struct NodeSlot {
    /// The ID of the node that currently runs on this machine.
    id: AtomicU64,
    dir: PathBuf,
    /// The file through which the harness sets the node's wall clock offset.
    clock_offset_file: PathBuf,
    address: SocketAddr,
    program: Lock<PathBuf>,
    arguments: Lock<Vec<OsString>>,
    log: PathBuf,
    /// The node's disk is slow or hung while this file exists.
    slow_disk_file: PathBuf,
    process: Mutex<Option<NodeProcess>>,
}

impl Cluster {
    /// Starts all nodes with empty data directories, without waiting for a leader.
    ///
    /// # Errors
    /// Fails if there are not enough free ports or a process cannot be started.
    pub(crate) async fn start(plan: Plan, folder: &RunFolder) -> anyhow::Result<Self> {
        Self::start_with(plan, Timeouts::default(), folder).await
    }

    /// Like [`start`](Self::start), but with custom timeouts.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub(crate) async fn start_with(
        plan: Plan,
        timeouts: Timeouts,
        folder: &RunFolder,
    ) -> anyhow::Result<Self> {
        Self::start_from(current_executable()?, plan, timeouts, folder).await
    }

    /// Like [`start_with`](Self::start_with), but runs `program`, another build of the lab.
    /// Use [`upgrade`](Self::upgrade) to move a node to the current build.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub(crate) async fn start_from(
        program: PathBuf,
        plan: Plan,
        timeouts: Timeouts,
        folder: &RunFolder,
    ) -> anyhow::Result<Self> {
        Self::launch(program, plan, &timeouts.options(), folder).await
    }

    /// Like [`start`](Self::start), but without the frequent snapshots that test nodes normally
    /// take, so that the nodes run with the library's default `Config`.
    pub(crate) async fn start_with_default_config(
        plan: Plan,
        folder: &RunFolder,
    ) -> anyhow::Result<Self> {
        let config = sixbells::Config::default();
        let options = [
            format!("--snapshot-entries={}", config.snapshot_entries),
            format!("--log-keep-entries={}", config.log_keep_entries),
        ];
        Self::launch(current_executable()?, plan, &options, folder).await
    }

    /// Starts every node with these additional command-line options.
    async fn launch(
        program: PathBuf,
        plan: Plan,
        options: &[String],
        folder: &RunFolder,
    ) -> anyhow::Result<Self> {
        let name = format!("jepsen-{}", std::process::id());
        let ids: Vec<u64> = (1..=plan.nodes).collect();
        let addresses: BTreeMap<u64, SocketAddr> =
            ids.iter().copied().zip(ports::free_addresses(ids.len())?).collect();
        let mut links = BTreeMap::new();
        for (from, to) in ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to))) {
            if from != to {
                links.insert(Link { from, to }, Proxy::listen(addresses[&to]).await?);
            }
        }

        let mut members = BTreeMap::new();
        for id in &ids {
            let member = NodeSlot {
                id: AtomicU64::new(*id),
                dir: folder.node_data(*id),
                clock_offset_file: folder.clock_offset(*id),
                address: addresses[id],
                program: Lock::new(program.clone()),
                arguments: Lock::new(node_arguments(
                    *id, plan, options, &name, folder, &addresses, &links,
                )),
                log: folder.node_log(*id),
                slow_disk_file: folder.slow_disk(*id),
                process: Mutex::new(None),
            };
            members.insert(*id, member);
        }

        let config = ClientConfig {
            cluster: name.clone(),
            mode: plan.mode,
            attempt_timeout: STATUS_TIMEOUT,
            ..ClientConfig::default()
        };
        let all = addresses.values().map(SocketAddr::to_string);
        let secret = Some(folder.secret()).filter(|file| file.exists());
        let status_client = tls::connect(secret.as_deref(), all, config).await?;

        let cluster = Self {
            name,
            mode: plan.mode,
            members,
            links,
            faulty_links: Lock::default(),
            secret,
            status_client,
            next_probe: AtomicU64::new(PROBES),
            deaths: Arc::new(Deaths::default()),
        };

        for id in ids {
            cluster.start(id).await?;
        }
        Ok(cluster)
    }

    /// Restarts `node` with the current executable.
    ///
    /// # Errors
    /// Fails if the node cannot be started.
    pub(crate) async fn upgrade(&self, node: u64) -> anyhow::Result<()> {
        let member = self.member(node)?;
        *member.program.lock().unwrap_or_else(PoisonError::into_inner) = current_executable()?;
        self.kill(node).await?;
        Target::start(self, node).await
    }

    /// Restarts `node` with an additional command-line option, which later restarts keep.
    pub(crate) async fn restart_with(&self, node: u64, option: String) -> anyhow::Result<()> {
        let member = self.member(node)?;
        member.arguments.lock().unwrap_or_else(PoisonError::into_inner).push(option.into());
        self.kill(node).await?;
        Target::start(self, node).await
    }

    /// Returns the cluster name.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the listen address of `node`.
    pub(crate) fn address(&self, node: u64) -> anyhow::Result<SocketAddr> {
        Ok(self.member(node)?.address)
    }

    /// Returns the record of unexpected process exits.
    pub(crate) fn deaths(&self) -> &Deaths {
        &self.deaths
    }

    /// Creates a client that tries node `first`, then the following nodes in ID order.
    ///
    /// # Errors
    /// Fails if the cluster has no nodes.
    pub(crate) async fn client(&self, first: u64) -> anyhow::Result<Client<Tested>> {
        let mut ids: Vec<u64> = self.members.keys().copied().collect();
        ids.sort_by_key(|id| (*id < first, *id));
        self.connect(&ids).await
    }

    /// Creates a client with `node` as its only seed. It discovers the other members from that
    /// node.
    ///
    /// # Errors
    /// Fails if the node does not exist.
    pub(crate) async fn client_of(&self, node: u64) -> anyhow::Result<Client<Tested>> {
        self.connect(&[node]).await
    }

    async fn connect(&self, ids: &[u64]) -> anyhow::Result<Client<Tested>> {
        let config = ClientConfig {
            cluster: self.name.clone(),
            mode: self.mode,
            deadline: DEADLINE,
            ..ClientConfig::default()
        };
        let addresses = ids.iter().filter_map(|id| self.members.get(id));
        let addresses = addresses.map(|member| member.address.to_string());
        tls::connect(self.secret.as_deref(), addresses, config).await
    }

    /// Returns the status of `node`, or `None` if it does not respond.
    pub(crate) async fn state(&self, node: u64) -> Option<State> {
        let address = self.members.get(&node)?.address.to_string();
        State::fetch(self.status_client.clone(), self.mode, address).await
    }

    /// Returns the status of every node that responds.
    pub(crate) async fn states(&self) -> BTreeMap<u64, State> {
        let mut requests = JoinSet::new();
        for (id, member) in &self.members {
            let id = *id;
            let mode = self.mode;
            let client = self.status_client.clone();
            let address = member.address.to_string();
            requests.spawn(async move { Some((id, State::fetch(client, mode, address).await?)) });
        }
        requests.join_all().await.into_iter().flatten().collect()
    }

    /// Returns the diagnosis that `sixbells why` would print.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub(crate) async fn why(&self) -> anyhow::Result<Why> {
        Ok(self.admin_client()?.why().await?)
    }

    /// Returns the trace of a request.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub(crate) async fn trace(&self, request: &str) -> anyhow::Result<Trace> {
        Ok(self.admin_client()?.trace(request).await?)
    }

    pub(crate) fn admin_client(&self) -> anyhow::Result<AdminClient> {
        let addresses = self.members.values().map(|member| member.address.to_string());
        tls::connect_admin(self.secret.as_deref(), addresses, &self.name)
    }

    /// Waits until a new write succeeds through every node. Returns how long that took.
    ///
    /// # Errors
    /// Fails after `within`, with the node and the last write error.
    pub(crate) async fn serves(&self, within: Duration) -> anyhow::Result<Duration> {
        let started = Instant::now();
        for id in self.members.keys() {
            let client = self.client_of(*id).await?;
            while let Err(error) = client.write(self.probe()).await {
                anyhow::ensure!(
                    started.elapsed() < within,
                    "writes through node {id} still fail after {} s: {error}",
                    within.as_secs()
                );
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(started.elapsed())
    }

    fn probe(&self) -> Numbered<Workbench> {
        let number = self.next_probe.fetch_add(1, Ordering::Relaxed);
        Numbered { number, command: Command::Nothing }
    }

    /// Shuts all nodes down concurrently, and kills those that do not exit in time.
    pub(crate) async fn close(&self) {
        let mut closing = JoinSet::new();
        for member in self.members.values() {
            if let Some(process) = member.process.lock().await.take() {
                closing.spawn(process.shutdown());
            }
        }
        closing.join_all().await;
    }

    /// Kills all nodes.
    pub(crate) async fn kill_all(&self) {
        for member in self.members.values() {
            if let Some(process) = member.process.lock().await.take() {
                process.kill().await;
            }
        }
    }

    fn member(&self, node: u64) -> anyhow::Result<&NodeSlot> {
        self.members.get(&node).with_context(|| format!("there is no node {node}"))
    }

    /// Sets `links` to `mode` and heals all other links.
    fn set_link_mode(&self, links: &BTreeSet<Link>, mode: proxy::Mode) -> anyhow::Result<()> {
        let mut faulty_links = self.faulty_links();
        faulty_links.clear();
        for (link, proxy) in &self.links {
            if links.contains(link) {
                faulty_links.insert(*link, proxy.counts().affected());
                proxy.set_mode(mode);
            } else {
                proxy.set_mode(proxy::Mode::Pass);
            }
        }
        anyhow::ensure!(
            faulty_links.len() == links.len(),
            "some of the links {links:?} do not exist in this cluster"
        );
        Ok(())
    }

    /// Ignores poisoning, because a panic cannot leave the map inconsistent.
    fn faulty_links(&self) -> MutexGuard<'_, BTreeMap<Link, u64>> {
        self.faulty_links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn node_arguments(
    id: u64,
    plan: Plan,
    options: &[String],
    cluster: &str,
    folder: &RunFolder,
    addresses: &BTreeMap<u64, SocketAddr>,
    links: &BTreeMap<Link, Proxy>,
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = Vec::new();
    let mut add = |argument: String| arguments.push(argument.into());
    add(format!("--cluster={cluster}"));
    add(format!("--mode={}", plan.mode));
    add(format!("--log={}", plan.engine));
    options.iter().cloned().for_each(&mut add);
    for (peer, address) in addresses {
        add(format!("--peer={peer}={address}"));
    }
    for (link, proxy) in links.iter().filter(|(link, _)| link.from == id) {
        add(format!("--route={}={}", link.to, proxy.address()));
    }

    if folder.secret().exists() {
        arguments.push("--secret".into());
        arguments.push(folder.secret().into());
    }
    if folder.slow_disks().exists() {
        arguments.push("--slow-while".into());
        arguments.push(folder.slow_disk(id).into());
    }
    arguments.push("--dir".into());
    arguments.push(folder.node_data(id).into());
    arguments
}

fn current_executable() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("cannot determine the path of the current executable")
}

impl Target for Cluster {
    fn nodes(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    /// Returns the leader with the highest term, because a partitioned leader may not know that it
    /// was deposed. Eventual mode has no leader, so the responding node with the lowest ID is used.
    async fn leader(&self) -> Option<u64> {
        let states = self.states().await;
        let leader = states.iter().filter_map(|(node, state)| match state {
            State::Strong(status) => (status.role == Role::Leader).then_some((status.term, *node)),
            State::Eventual(_) => Some((0, *node)),
        });
        leader.min_by_key(|(term, node)| (Reverse(*term), *node)).map(|(_, node)| node)
    }

    async fn kill(&self, node: u64) -> anyhow::Result<()> {
        if let Some(process) = self.member(node)?.process.lock().await.take() {
            process.kill().await;
        }
        Ok(())
    }

    async fn start(&self, node: u64) -> anyhow::Result<()> {
        let member = self.member(node)?;
        let mut process = member.process.lock().await;
        if process.as_ref().is_some_and(NodeProcess::is_running) {
            return Ok(());
        }
        let log = OpenOptions::new().create(true).append(true).open(&member.log);
        let log = log.with_context(|| format!("cannot open {}", member.log.display()))?;
        let program = member.program.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut command = Spawn::new(program);
        command.arg("node").arg(format!("--id={}", member.id.load(Ordering::Relaxed)));
        command.env(clock_skew::OFFSET_FILE_ENV, &member.clock_offset_file);
        command.args(&*member.arguments.lock().unwrap_or_else(PoisonError::into_inner));
        command.stdout(log.try_clone()?).stderr(log);
        *process = Some(NodeProcess::spawn(node, &mut command, &self.deaths)?);
        Ok(())
    }

    async fn pause(&self, node: u64) -> anyhow::Result<()> {
        match &*self.member(node)?.process.lock().await {
            Some(process) if process.is_running() => process.pause().await,
            _ => Ok(()),
        }
    }

    async fn resume(&self, node: u64) -> anyhow::Result<()> {
        match &*self.member(node)?.process.lock().await {
            Some(process) if process.is_running() => process.resume(),
            _ => Ok(()),
        }
    }

    async fn slow_disk(&self, node: u64, slow: bool) -> anyhow::Result<()> {
        let file = &self.member(node)?.slow_disk_file;
        let changed = if slow { fs::write(file, "") } else { fs::remove_file(file) };
        match changed {
            Err(error) if slow || error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot change {}", file.display()))
            }
            _ => Ok(()),
        }
    }

    async fn hang_disk(&self, node: u64) -> anyhow::Result<()> {
        let file = &self.member(node)?.slow_disk_file;
        fs::write(file, slow_disk::HANG_MARKER)
            .with_context(|| format!("cannot write {}", file.display()))
    }

    async fn shut_down(&self, node: u64) -> anyhow::Result<()> {
        if let Some(process) = self.member(node)?.process.lock().await.take() {
            process.shutdown().await;
        }
        Ok(())
    }

    async fn set_date(&self, node: u64, ahead_ms: i64) -> anyhow::Result<()> {
        clock_skew::set_offset(&self.member(node)?.clock_offset_file, ahead_ms, &self.deaths).await
    }

    async fn begin_change(&self, node: u64, change: Change) -> anyhow::Result<()> {
        self.start_membership_change(node, change).await
    }

    async fn end_change(&self, node: u64, change: Change) -> anyhow::Result<()> {
        self.finish_membership_change(node, change).await
    }

    async fn block(&self, links: &BTreeSet<Link>) -> anyhow::Result<()> {
        self.set_link_mode(links, proxy::Mode::Blackhole)
    }

    async fn delay(&self, links: &BTreeSet<Link>, by: Duration) -> anyhow::Result<()> {
        self.set_link_mode(links, proxy::Mode::Delay(by))
    }

    async fn heal(&self) -> anyhow::Result<u64> {
        let mut faulty_links = self.faulty_links();
        let mut held_back = 0;
        for (link, before) in std::mem::take(&mut *faulty_links) {
            let proxy = &self.links[&link];
            held_back += proxy.counts().affected() - before;
            proxy.set_mode(proxy::Mode::Pass);
        }
        Ok(held_back)
    }
}
