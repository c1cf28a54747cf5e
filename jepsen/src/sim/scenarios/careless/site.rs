//! Three hosts with their volumes, processes and clients.
//!
//! A supervisor restarts a process that has died or was assigned a new ID. After any other
//! exit, the node stays down until the operator starts it.

use std::{
    cell::{Cell, RefCell, RefMut},
    fmt,
    ops::Range,
    path::Path,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use rand::RngExt;
use sixbells::{Builder, Config, ErrorCode, Node, StartError, Why, inspect, runtime::AsyncRuntime};
use tokio::sync::oneshot;

use super::{journal::Journal, ledger::SharedLedger};
use crate::sim::{
    Host, SimNetwork, SimRuntime,
    cluster::{
        CLUSTER, address,
        backups::TempBackupFile,
        process::{NodeExit, environment},
    },
    world::{self, HARNESS, Stream, disk::SimDisk},
};

pub(super) const HOSTS: [Host; 3] = [1, 2, 3];

/// The host that runs `why`, and the earlier clusters from which the backups are taken.
const OPERATOR_HOST: Host = 9;

/// Clients write this value and higher ones. Each backup holds one lower value.
pub(super) const FIRST_CLIENT_VALUE: u64 = 100;

const FSYNC_LATENCY: Range<Duration> = Duration::from_micros(100)..Duration::from_millis(3);
const THINK_TIME: Range<Duration> = Duration::from_millis(50)..Duration::from_millis(400);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const WHY_TIMEOUT: Duration = Duration::from_secs(10);
const SUPERVISOR_DELAY: Duration = Duration::from_millis(50);

/// When TCP keepalive would end a snapshot transfer whose receiver has rebooted while installing it.
/// The simulated network has no keepalive, so the transfer's timeout stands in for it.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(25);

/// The backup of a journal that holds only `value`.
#[derive(Clone)]
pub(super) struct Backup {
    pub(super) value: u64,
    file: Arc<TempBackupFile>,
}

impl Backup {
    pub(super) fn path(&self) -> &Path {
        &self.file.0
    }
}

/// What a node is started with.
#[derive(Clone)]
pub(super) struct NodeSettings {
    /// The hosts in `peers`, or in the list of replicas.
    pub(super) peers: Vec<Host>,
    pub(super) backup: Option<Backup>,
    pub(super) may_bootstrap: bool,
    /// The members to declare lost in a forced recovery.
    pub(super) lost: Vec<u64>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self { peers: HOSTS.into(), backup: None, may_bootstrap: true, lost: Vec::new() }
    }
}

impl fmt::Display for NodeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "peers {:?}", self.peers)?;
        if let Some(backup) = &self.backup {
            write!(f, ", backup {}", backup.value)?;
        }
        if !self.may_bootstrap {
            write!(f, ", bootstrap(false)")?;
        }
        if !self.lost.is_empty() {
            write!(f, ", recover({:?})", self.lost)?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct Machine {
    /// Every volume that the host has had.
    volumes: Vec<SimDisk>,
    mounted: usize,
    pub(super) settings: NodeSettings,
    node: Option<Arc<Node<Journal>>>,
    /// Whether the latest process has refused to start, or has stopped itself.
    pub(super) has_exited: bool,
    /// Incremented on every stop, so that a pending start or an earlier process can be ignored.
    incarnation: u64,
}

impl Machine {
    pub(super) fn disk(&self) -> &SimDisk {
        &self.volumes[self.mounted]
    }

    /// Returns the numbers of the volumes that are not mounted.
    pub(super) fn detached_volumes(&self) -> Vec<usize> {
        (0..self.volumes.len()).filter(|volume| *volume != self.mounted).collect()
    }
}

pub(super) struct Site {
    pub(super) network: SimNetwork,
    pub(super) ledger: SharedLedger,
    uses_replicas: bool,
    machines: [RefCell<Machine>; 3],
    next_value: Cell<u64>,
}

impl Site {
    pub(super) fn new(network: SimNetwork, ledger: SharedLedger, uses_replicas: bool) -> Rc<Self> {
        let next_value = Cell::new(FIRST_CLIENT_VALUE);
        let site =
            Self { network, ledger, uses_replicas, machines: Default::default(), next_value };
        for host in HOSTS {
            site.mount_empty(host);
            // Without this, the network would not know the host of a node that has never run.
            drop(site.network.client(host, address(host), CLUSTER));
        }
        site.note(if uses_replicas { "the nodes are replicas" } else { "the nodes have `peers`" });
        Rc::new(site)
    }

    pub(super) fn machine(&self, host: Host) -> RefMut<'_, Machine> {
        let [one, two, three] = &self.machines;
        match host {
            1 => one.borrow_mut(),
            2 => two.borrow_mut(),
            _ => three.borrow_mut(),
        }
    }

    pub(super) fn note(&self, step: &str) {
        self.ledger.lock().note(step);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.ledger.lock().violation.is_some()
    }

    pub(super) fn has_swapped_volumes(&self) -> bool {
        HOSTS.into_iter().any(|host| self.machine(host).volumes.len() > 1)
    }

    /// Gives a host that is down a new volume.
    pub(super) fn mount_empty(&self, host: Host) {
        let mut machine = self.machine(host);
        machine.mounted = machine.volumes.len();

        let disk = SimDisk::new(host, FSYNC_LATENCY);
        let ledger = self.ledger.clone();
        let volume = (host, machine.mounted);
        disk.on_rename(move |disk| {
            if let Some(id) = inspect::cluster_id(disk) {
                ledger.lock().on_cluster_id(volume, id);
            }
        });
        machine.volumes.push(disk);
    }

    /// Gives a host that is down one of its earlier volumes.
    pub(super) fn mount(&self, host: Host, volume: usize) {
        self.machine(host).mounted = volume;
    }

    /// Kills the process of `host`, and cancels any pending start.
    pub(super) fn kill(&self, host: Host) {
        let node = {
            let mut machine = self.machine(host);
            machine.incarnation += 1;
            machine.node.take()
        };
        world::kill(host);
        self.network.unplug(host);
        world::on(host, || drop(node));
        self.machine(host).disk().exit();
    }

    /// Starts a host that is down after `delay`, with its current settings and volume.
    pub(super) fn start_after(self: &Rc<Self>, host: Host, delay: Duration) {
        let site = self.clone();
        let incarnation = self.machine(host).incarnation;
        let is_current = move |site: &Self| site.machine(host).incarnation == incarnation;
        self.machine(host).has_exited = false;

        world::spawn_on(HARNESS, async move {
            SimRuntime::sleep(delay).await;
            if !is_current(&site) {
                return;
            }
            let exit = site.spawn_process(host).await;
            if is_current(&site) {
                site.on_exit(host, exit.ok().filter(|_| world::is_alive(host)));
            }
        });
    }

    /// Starts the process of `host`. The result is an error if the host dies.
    fn spawn_process(self: &Rc<Self>, host: Host) -> oneshot::Receiver<NodeExit> {
        let (disk, volume, settings) = {
            let machine = self.machine(host);
            (machine.disk().clone(), machine.mounted, machine.settings.clone())
        };
        self.note(&format!("node {host} starts on volume {volume} with {settings}"));
        world::boot(host);
        disk.boot();
        let cluster = inspect::cluster_id(&disk).unwrap_or(0);
        self.ledger.lock().on_start((host, volume), cluster, settings.backup.clone());

        let site = self.clone();
        let (sender, receiver) = oneshot::channel();
        world::spawn_on(host, async move {
            let exit = match site.start_node(host, site.builder(host, settings), disk).await {
                Ok(node) => {
                    let node = Arc::new(node);
                    site.machine(host).node = Some(node.clone());
                    let reason = node.stopped().await;
                    NodeExit::Stopped { code: node.fault_code(), reason }
                }
                Err(error) => NodeExit::StartFailed(error),
            };
            drop(sender.send(exit));
        });
        receiver
    }

    fn builder(&self, host: Host, settings: NodeSettings) -> Builder<Journal> {
        let NodeSettings { peers, backup, may_bootstrap, lost } = settings;
        let builder = if self.uses_replicas {
            Node::replica(peers.into_iter().map(address)).heal_interval(Duration::from_secs(1))
        } else {
            Node::builder(host).peers(peers.into_iter().map(|peer| (peer, address(peer))))
        };
        let config = Config { snapshot_timeout: KEEPALIVE_IDLE, ..Config::default() };
        let builder = builder.config(config).bootstrap(may_bootstrap).recover(lost);
        match backup {
            Some(backup) => builder.restore(backup.path()),
            None => builder,
        }
    }

    async fn start_node(
        &self,
        host: Host,
        builder: Builder<Journal>,
        disk: SimDisk,
    ) -> Result<Node<Journal>, StartError> {
        let environment = environment(host, address(host), disk, self.network.clone(), None)?;
        let builder = builder.cluster(CLUSTER).listen(address(host)).simulate_executable(0);
        builder.start_with::<SimRuntime>(environment).await
    }

    /// Handles the end of a process. `exit` is `None` if it died during a disk operation.
    fn on_exit(self: &Rc<Self>, host: Host, exit: Option<NodeExit>) {
        self.kill(host);
        let Some(exit) = exit else {
            self.note(&format!("node {host} dies during a disk operation"));
            return self.start_after(host, SUPERVISOR_DELAY);
        };
        self.note(&format!("node {host} exits: {exit}"));

        match exit {
            NodeExit::StartFailed(StartError::Reassigned(_)) => {
                self.start_after(host, SUPERVISOR_DELAY);
            }
            // The node refuses the operator's settings, or has no place in a cluster.
            NodeExit::StartFailed(
                StartError::Config(_) | StartError::WrongIdentity { .. } | StartError::Join(_),
            )
            | NodeExit::Stopped {
                code: Some(ErrorCode::Removed | ErrorCode::OtherCluster), ..
            } => {
                self.machine(host).has_exited = true;
            }
            exit => self.ledger.lock().fail(format!("node {host} has failed: {exit}")),
        }
    }

    /// Starts a client on each host, which writes and reads through the local node.
    pub(super) fn spawn_clients(self: &Rc<Self>) {
        for host in HOSTS {
            let site = self.clone();
            world::spawn_on(HARNESS, async move {
                loop {
                    SimRuntime::sleep(world::draw_duration(Stream::Load, THINK_TIME)).await;
                    let Some(node) = site.machine(host).node.clone() else { continue };
                    world::spawn_on(host, site.clone().send_request(host, node));
                }
            });
        }
    }

    async fn send_request(self: Rc<Self>, host: Host, node: Arc<Node<Journal>>) {
        let handle = node.handle();
        let invoked_at = world::now();
        if world::draw(Stream::Load, |rng| rng.random_bool(0.3)) {
            if let Ok(Ok(history)) = SimRuntime::timeout(REQUEST_TIMEOUT, handle.read(())).await {
                self.ledger.lock().check_result(host, invoked_at, &history);
            }
            return;
        }

        let value = self.next_value.replace(self.next_value.get() + 1);
        if let Ok(Ok(history)) = SimRuntime::timeout(REQUEST_TIMEOUT, handle.write(value)).await {
            let mut ledger = self.ledger.lock();
            ledger.check_result(host, invoked_at, &history);
            ledger.on_write(host, value);
        }
    }

    /// Runs `why` against `host`.
    pub(super) async fn why(&self, host: Host) -> Option<Why> {
        let transport = self.network.client(HARNESS, address(OPERATOR_HOST), CLUSTER);
        inspect::why(&*transport, address(host), WHY_TIMEOUT).await
    }

    /// Takes a backup of each of two earlier clusters.
    pub(super) async fn take_backups(self: &Rc<Self>) -> Result<Vec<Backup>, String> {
        let mut backups = Vec::new();
        for value in [1, 2] {
            let site = self.clone();
            let (sender, receiver) = oneshot::channel();
            world::boot(OPERATOR_HOST);
            world::spawn_on(OPERATOR_HOST, async move {
                drop(sender.send(site.take_backup(value).await));
            });
            let backup = receiver.await.map_err(anyhow::Error::from).flatten();
            world::kill(OPERATOR_HOST);
            self.network.unplug(OPERATOR_HOST);
            backups.push(backup.map_err(|error| format!("cannot take a backup: {error}"))?);
        }
        Ok(backups)
    }

    async fn take_backup(&self, value: u64) -> anyhow::Result<Backup> {
        let builder = Node::builder(1).peers([(1, address(OPERATOR_HOST))]);
        let disk = SimDisk::new(OPERATOR_HOST, FSYNC_LATENCY);
        let node = self.start_node(OPERATOR_HOST, builder, disk).await?;
        node.handle().write(value).await?;

        let backup = Backup { value, file: Arc::new(TempBackupFile::new()) };
        node.backup(backup.path()).await?;
        Ok(backup)
    }

    /// Kills all nodes, which breaks the reference cycles between them and the network.
    pub(super) fn tear_down(&self) {
        HOSTS.into_iter().for_each(|host| self.kill(host));
    }
}
