//! The hosts, with their volumes, processes and clients.
//!
//! A supervisor restarts a process that has died or was assigned a new ID. After any other
//! exit, the node stays down until the operator starts it.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::BTreeMap,
    fs,
    ops::Range,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use rand::RngExt;
use sixbells::{
    Builder, Config, Error, ErrorCode, Node, StartError, Why, inspect, runtime::AsyncRuntime,
};
use sixbells_jepsen::internal::{
    Host, SimNetwork, SimRuntime,
    cluster::{
        CLUSTER, address,
        backups::TempBackupFile,
        process::{NodeExit, environment},
    },
    world,
    world::{HARNESS, Stream, disk::SimDisk},
};
use tokio::sync::oneshot;

use super::{
    backups, backups::Backup, journal::Journal, ledger::SharedLedger, settings::NodeSettings,
};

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

pub(super) struct Machine {
    /// Every volume that the host has had.
    volumes: Vec<SimDisk>,
    mounted: usize,
    /// The settings of the next start.
    pub(super) settings: NodeSettings,
    /// The settings of the latest start.
    pub(super) started_with: NodeSettings,
    node: Option<Arc<Node<Journal>>>,
    /// Whether the latest process has refused to start, or has stopped itself.
    pub(super) has_exited: bool,
    /// Incremented on every stop, so that a pending start or an earlier process can be ignored.
    incarnation: u64,
}

impl Machine {
    fn new(hosts: &[Host]) -> Self {
        Self {
            volumes: Vec::new(),
            mounted: 0,
            settings: NodeSettings::new(hosts),
            started_with: NodeSettings::new(hosts),
            node: None,
            has_exited: false,
            incarnation: 0,
        }
    }

    pub(super) fn disk(&self) -> &SimDisk {
        &self.volumes[self.mounted]
    }

    /// Returns the numbers of the volumes that are not mounted.
    pub(super) fn detached_volumes(&self) -> Vec<usize> {
        (0..self.volumes.len()).filter(|volume| *volume != self.mounted).collect()
    }
}

/// How the cluster is deployed.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) host_count: Host,
    pub(super) uses_replicas: bool,
    /// Whether all hosts read one set of settings when they start, as the pods of a StatefulSet do.
    pub(super) shares_settings: bool,
}

pub(super) struct Site {
    pub(super) network: SimNetwork,
    pub(super) ledger: SharedLedger,
    pub(super) hosts: Vec<Host>,
    pub(super) backups: RefCell<Vec<Backup>>,
    layout: Layout,
    machines: BTreeMap<Host, RefCell<Machine>>,
    next_value: Cell<u64>,
}

impl Site {
    pub(super) fn new(network: SimNetwork, ledger: SharedLedger, layout: Layout) -> Rc<Self> {
        let hosts = Vec::from_iter(1..=layout.host_count);
        let machines = hosts.iter().map(|host| (*host, Machine::new(&hosts).into())).collect();
        let next_value = Cell::new(FIRST_CLIENT_VALUE);
        let backups = RefCell::default();
        let site = Self { network, ledger, hosts, backups, layout, machines, next_value };
        for &host in &site.hosts {
            site.mount_empty(host);
            // Without this, the network would not know the host of a node that has never run.
            drop(site.network.client(host, address(host), CLUSTER));
        }

        let kind = if layout.uses_replicas { "are replicas" } else { "have `peers`" };
        let sharing = if layout.shares_settings { ", and share their settings" } else { "" };
        site.note(&format!("the {} nodes {kind}{sharing}", layout.host_count));
        Rc::new(site)
    }

    pub(super) fn machine(&self, host: Host) -> RefMut<'_, Machine> {
        self.machines[&host].borrow_mut()
    }

    pub(super) fn others(&self, host: Host) -> Vec<Host> {
        self.hosts.iter().copied().filter(|other| *other != host).collect()
    }

    /// Sets what `host` next starts with, and every host that shares its settings.
    pub(super) fn configure(&self, host: Host, settings: &NodeSettings) {
        for &other in &self.hosts {
            if other == host || self.layout.shares_settings {
                self.machine(other).settings = settings.clone();
            }
        }
    }

    pub(super) fn note(&self, step: &str) {
        self.ledger.lock().note(step);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.ledger.lock().violation.is_some()
    }

    pub(super) fn has_swapped_volumes(&self) -> bool {
        self.hosts.iter().any(|host| self.machine(*host).volumes.len() > 1)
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
        self.ledger.lock().on_stop(host);
        world::kill(host);
        self.network.unplug(host);
        world::on(host, || drop(node));
        self.machine(host).disk().exit();
    }

    /// Kills the process of `host`, if any, and starts another after `delay`.
    pub(super) fn restart_after(self: &Rc<Self>, host: Host, delay: Duration) {
        self.kill(host);
        self.start_after(host, delay);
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
            let mut machine = self.machine(host);
            machine.started_with = machine.settings.clone();
            (machine.disk().clone(), machine.mounted, machine.settings.clone())
        };
        self.note(&format!("node {host} starts on volume {volume} with {settings}"));
        world::boot(host);
        disk.boot();
        let cluster = inspect::cluster_id(&disk).unwrap_or(0);
        let has_snapshot = disk.snapshot_bytes() > 0;
        self.ledger.lock().on_start((host, volume), cluster, has_snapshot, &settings);

        let site = self.clone();
        let (sender, receiver) = oneshot::channel();
        world::spawn_on(host, async move {
            let start = async { site.start_node(host, site.builder(host, settings)?, disk).await };
            let exit = match start.await {
                Ok(node) => {
                    let node = Arc::new(node);
                    site.machine(host).node = Some(node.clone());
                    site.ledger.lock().on_listening(host);
                    let reason = node.stopped().await;
                    NodeExit::Stopped { code: node.fault_code(), reason }
                }
                Err(error) => NodeExit::StartFailed(error),
            };
            drop(sender.send(exit));
        });
        receiver
    }

    fn builder(&self, host: Host, settings: NodeSettings) -> Result<Builder<Journal>, StartError> {
        let NodeSettings { peers, backup, may_bootstrap, lost, recovery } = settings;
        let builder = if self.layout.uses_replicas {
            Node::replica(peers.into_iter().map(address)).heal_interval(Duration::from_secs(1))
        } else {
            Node::builder(host).peers(peers.into_iter().map(|peer| (peer, address(peer))))
        };
        let config = Config { snapshot_timeout: KEEPALIVE_IDLE, ..Config::default() };
        let mut builder = builder.config(config).bootstrap(may_bootstrap).recover(lost);
        if let Some(backup) = backup {
            builder = builder.restore(backup.path());
        }
        match recovery {
            Some(value) => builder.simulate_recovery_setting(&value),
            None => Ok(builder),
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
        builder.catch_panics(false).start_with::<SimRuntime>(environment).await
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
        for &host in &self.hosts {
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
            let read = SimRuntime::timeout(REQUEST_TIMEOUT, handle.read(())).await;
            let Ok(Ok(history)) = read else { return };
            self.ledger.lock().check_result(host, invoked_at, &history);
            if let Some(value) = history.first().filter(|value| **value < FIRST_CLIENT_VALUE) {
                self.retry_restored_write(host, &node, *value).await;
            }
            return;
        }

        let value = self.next_value.replace(self.next_value.get() + 1);
        match SimRuntime::timeout(REQUEST_TIMEOUT, handle.write(value)).await {
            Ok(Ok(history)) => {
                let mut ledger = self.ledger.lock();
                ledger.check_result(host, invoked_at, &history);
                ledger.on_write(host, value);
            }
            Ok(Err(Error::Unavailable(reason))) => {
                self.ledger.lock().check_rejection(host, &reason);
            }
            _ => {}
        }
    }

    /// Repeats the write of `value`, which `node` has from a backup, under its idempotency key.
    async fn retry_restored_write(&self, host: Host, node: &Node<Journal>, value: u64) {
        let handle = node.handle();
        let retry = handle.write_once_checked(backups::key_of(value), value);
        if let Ok(Ok(history)) = SimRuntime::timeout(REQUEST_TIMEOUT, retry).await
            && history != [value]
        {
            self.ledger.lock().fail(format!(
                "a retry was applied twice: the backup holds {value}, but node {host} returned \
                 {history:?} for its key"
            ));
        }
    }

    /// Runs `why` against `host`.
    pub(super) async fn why(&self, host: Host) -> Option<Why> {
        let transport = self.network.client(HARNESS, address(OPERATOR_HOST), CLUSTER);
        inspect::why(&*transport, address(host), WHY_TIMEOUT).await
    }

    /// Fills the backup files from earlier clusters. Only if `with_replacements` can a file's
    /// contents change later.
    pub(super) async fn take_backups(
        self: &Rc<Self>,
        with_replacements: bool,
    ) -> anyhow::Result<()> {
        for number in backups::FILES {
            let mut contents = vec![self.take_backup(number).await?];
            if with_replacements {
                contents.push(self.take_backup(number + backups::SECOND_CONTENTS_OFFSET).await?);
            }
            self.backups.borrow_mut().push(Backup::new(number, contents)?);
        }
        Ok(())
    }

    /// Returns the backup of a new cluster whose journal holds only `value`.
    async fn take_backup(self: &Rc<Self>, value: u64) -> anyhow::Result<Vec<u8>> {
        let site = self.clone();
        let take = async move {
            let builder = Node::builder(1).peers([(1, address(OPERATOR_HOST))]);
            let disk = SimDisk::new(OPERATOR_HOST, FSYNC_LATENCY);
            let node = site.start_node(OPERATOR_HOST, builder, disk).await?;
            node.handle().write_once_checked(backups::key_of(value), value).await?;

            let file = TempBackupFile::unique();
            node.backup(&file.0).await?;
            Ok(fs::read(&file.0)?)
        };

        let (sender, receiver) = oneshot::channel();
        world::boot(OPERATOR_HOST);
        world::spawn_on(OPERATOR_HOST, async move { drop(sender.send(take.await)) });
        let contents = receiver.await;
        world::kill(OPERATOR_HOST);
        self.network.unplug(OPERATOR_HOST);
        contents?
    }

    /// Kills all nodes, which breaks the reference cycles between them and the network.
    pub(super) fn tear_down(&self) {
        self.hosts.iter().for_each(|host| self.kill(*host));
    }
}
