//! A simulated cluster: real nodes on simulated hosts.
//!
//! [`Cluster`] tracks each host's disk and process, and acts as the process supervisor. It provides
//! the means to start and crash nodes, and the [`nemesis`](super::nemesis) decides when to use
//! them.
//!
//! # Invariants
//!
//! - A call into a node runs on that node's host, so it uses the host's clock and dies with it.
//! - A stopped node is restarted, unless it has been retired.
//! - A node may stop itself only if the simulation gave it a reason, such as a failing disk. Any
//!   other exit is reported to the oracles as unexpected.

pub mod admin;
pub mod backups;
pub mod calls;
pub mod observer;
pub mod process;
pub mod replicas;
pub mod upgrade;

use std::{
    collections::BTreeMap,
    fmt,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use sixbells::{Config, ErrorCode, Mode, Refusal, StartError, StateMachine, runtime::AsyncRuntime};
use tokio::sync::oneshot;

pub use self::process::CLUSTER;
use self::{
    backups::BackupFile,
    process::{NodeExit, RunningNode, StartFn, StartOptions, environment, start_strong, starter},
    replicas::ReplicaSettings,
    upgrade::{AppVersion, OldVersion},
};
use super::{
    Host, Observation, SimRuntime,
    plan::{Kind, Plan},
    world::{
        self,
        bug_kind::Bug,
        disk::SimDisk,
        network::{Links, SimNetwork},
    },
};
use crate::{machine::digest::digest, sim::exemptions::Exemption};

/// How a host became part of the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostKind {
    InitialMember,
    Added,
}

/// A host with its disk and its node process.
struct HostState<S: StateMachine> {
    disk: SimDisk,
    running: Option<RunningNode<S>>,
    /// Incremented on every start and stop, so that events from an earlier process can be ignored.
    incarnation: u64,
    starting: bool,
    /// The earliest time at which the supervisor may restart the node.
    down_until: Duration,
    /// Whether the node stays down permanently, because it left the cluster or lost its disk.
    retired: bool,
    /// Whether this replica's volume was ever detached, so that it may have been replaced.
    was_detached: bool,
    /// The process incarnation that may stop itself, for example because of an injected disk fault.
    expected_exit: Option<u64>,
    /// The incarnation that may stop itself with a disk error.
    expected_disk_error: Option<u64>,
    /// The disk's count of failed reads when the current process started.
    earlier_failed_reads: u64,
    /// A file that was corrupted on purpose. The node must refuse to start.
    corrupt_file: Option<String>,
    kind: HostKind,
    /// Whether the node runs the old application version.
    outdated: bool,
    /// The number of final operations last reported with this disk. Eventual mode only.
    final_count: u64,
    /// Whether this disk has ever had all of the other nodes' operations. Eventual mode only.
    has_caught_up: bool,
}

impl<S: StateMachine> HostState<S> {
    /// Returns why the current process may stop itself in this way, if it may.
    fn exemption_for(&self, exit: &NodeExit) -> Option<Exemption> {
        // A node cannot tell a failed read from a bad sector, so it may report either as corruption.
        let has_failed_read = self.disk.failed_reads() > self.earlier_failed_reads;
        let is_disk_error = exit.is_disk_error() || (has_failed_read && exit.is_corruption());
        if self.expected_disk_error == Some(self.incarnation) && is_disk_error {
            return Some(Exemption::DiskError);
        }
        (self.expected_exit == Some(self.incarnation)).then_some(Exemption::LostNode)
    }
}

/// How a cluster is bootstrapped.
#[derive(Debug)]
pub struct BootstrapOptions<S: StateMachine> {
    /// Starts a node on the new application version, in the plan's mode.
    pub start: StartFn<S>,
    /// The old application version that the founders run.
    pub old_version: Option<OldVersion<S>>,
    /// The backup that node 1 restores.
    pub backup: Option<PathBuf>,
}

impl<S: StateMachine> BootstrapOptions<S> {
    /// Returns the options for an empty strong-mode cluster on the new application version.
    pub fn strong() -> Self {
        Self { start: start_strong::<S, S>, old_version: None, backup: None }
    }

    /// Like [`strong`](Self::strong), but for either mode.
    pub fn in_mode(mode: Mode) -> Self {
        Self { start: starter::<S, S>(mode), ..Self::strong() }
    }
}

/// A write with an idempotency key that is retried later.
#[derive(Clone, Copy, Debug)]
pub struct AcknowledgedKey {
    /// The operation number, which determines the key.
    pub number: u64,
    /// When the write was acknowledged.
    pub at: Duration,
}

/// The hosts and node processes of a simulation.
pub struct Cluster<S: StateMachine> {
    /// The network that connects nodes and clients.
    pub network: SimNetwork,
    plan: Plan,
    /// The configuration that nodes start with.
    config: Mutex<Config>,
    bug: Option<Bug>,
    hosts: Mutex<BTreeMap<Host, HostState<S>>>,
    /// The node that lost its disk and has not been replaced yet.
    lost_node: Mutex<Option<Host>>,
    /// The node that starts with `Builder::join`.
    joiner: Mutex<Option<Host>>,
    /// Set if the nodes are replicas.
    replicas: Mutex<Option<ReplicaSettings>>,
    bootstrap: BootstrapOptions<S>,
    backups: Mutex<Vec<BackupFile>>,
    acknowledged_keys: Mutex<Vec<AcknowledgedKey>>,
    /// The backup that node 1 restores when it starts.
    restore_from: Mutex<Option<PathBuf>>,
    /// The node that starts with forced recovery, and the members that it declares lost.
    forced_recovery: Mutex<Option<(Host, Vec<Host>)>>,
    /// The number of address changes per host.
    address_changes: Mutex<BTreeMap<Host, u32>>,
    /// Per-node overrides of the `peers` setting.
    peer_overrides: Mutex<BTreeMap<Host, Vec<Host>>>,
    /// Whether any node has started while its wall clock was wrong.
    started_with_skew: AtomicBool,
    /// Whether a step of the plan, or a scenario, sets a wall clock wrong.
    has_wrong_wall_clocks: AtomicBool,
}

impl<S: StateMachine> fmt::Debug for Cluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("nodes", &self.lock().len()).finish_non_exhaustive()
    }
}

/// Returns a node's original listen address.
pub fn address(node: Host) -> String {
    format!("node-{node}:1")
}

impl<S: StateMachine> Cluster<S> {
    /// Creates the plan's hosts without starting any node.
    pub fn new(plan: &Plan, bug: Option<Bug>) -> Arc<Self> {
        Self::with_bootstrap(plan, bug, BootstrapOptions::in_mode(plan.mode))
    }

    /// Like [`new`](Self::new), but can bootstrap from an old application version or a backup.
    pub fn with_bootstrap(
        plan: &Plan,
        bug: Option<Bug>,
        bootstrap: BootstrapOptions<S>,
    ) -> Arc<Self> {
        let network = SimNetwork::new(plan.links.clone());
        let cluster = Self {
            network,
            plan: plan.clone(),
            config: Mutex::new(plan.config()),
            bug,
            restore_from: Mutex::new(bootstrap.backup.clone()),
            bootstrap,
            backups: Mutex::default(),
            acknowledged_keys: Mutex::default(),
            forced_recovery: Mutex::default(),
            hosts: Mutex::default(),
            lost_node: Mutex::default(),
            joiner: Mutex::default(),
            replicas: Mutex::default(),
            started_with_skew: AtomicBool::new(false),
            has_wrong_wall_clocks: plan.kinds().any(|kind| kind == Kind::WrongDate).into(),
            address_changes: Mutex::default(),
            peer_overrides: Mutex::default(),
        };

        for node in 1..=plan.nodes {
            cluster.provision(node, HostKind::InitialMember);
        }
        Arc::new(cluster)
    }

    /// Returns the fault kinds in this run's plan.
    pub(crate) fn fault_kinds(&self) -> impl Iterator<Item = Kind> {
        self.plan.kinds()
    }

    /// Returns whether the plan leaves all monotonic clocks alone. Wall clocks may still be wrong.
    pub fn has_steady_clocks(&self) -> bool {
        self.plan.has_steady_clocks()
    }

    /// Returns whether the run leaves both monotonic clocks and wall clocks alone.
    pub fn has_accurate_clocks(&self) -> bool {
        self.has_steady_clocks() && !self.has_wrong_wall_clocks.load(Ordering::Relaxed)
    }

    /// Announces that a scenario will set a wall clock wrong.
    pub fn expect_wrong_wall_clocks(&self) {
        self.has_wrong_wall_clocks.store(true, Ordering::Relaxed);
    }

    /// Returns whether any node has started with a wrong wall clock. Such a node cannot detect the
    /// error unless a peer responds.
    pub(crate) fn has_started_with_skew(&self) -> bool {
        self.started_with_skew.load(Ordering::Relaxed)
    }

    /// Returns the consistency mode.
    pub fn mode(&self) -> Mode {
        self.plan.mode
    }

    /// Returns the network conditions that apply when no fault is active.
    pub fn baseline_links(&self) -> Links {
        self.plan.links.clone()
    }

    /// Returns the configuration that nodes start with.
    pub fn config(&self) -> Config {
        self.config.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes the configuration of all nodes. It takes effect when a node next starts.
    pub fn configure(&self, change: impl FnOnce(&mut Config)) {
        change(&mut self.config.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Overrides a node's `peers` setting, or restores the original if `None`. It takes effect at
    /// the node's next start, with the addresses that the peers have at that time.
    pub fn set_peers(&self, node: Host, peers: Option<Vec<Host>>) {
        let mut overrides = self.peer_overrides.lock().unwrap_or_else(PoisonError::into_inner);
        match peers {
            Some(peers) => overrides.insert(node, peers),
            None => overrides.remove(&node),
        };
    }

    /// Returns whether a client watches the cluster throughout the run.
    pub fn is_watched(&self) -> bool {
        self.plan.watched
    }

    /// Returns the number of founders.
    pub fn initial_size(&self) -> u64 {
        self.plan.nodes
    }

    /// Returns whether `node` was a founder.
    pub fn is_initial(&self, node: Host) -> bool {
        self.lock().get(&node).is_some_and(|server| server.kind == HostKind::InitialMember)
    }

    /// Locks the slot for the node that lost its disk and has not been replaced yet.
    pub fn lost_node(&self) -> MutexGuard<'_, Option<Host>> {
        self.lost_node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the slot for the node that joins through seeds.
    pub fn joiner(&self) -> MutexGuard<'_, Option<Host>> {
        self.joiner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the list of backups taken so far.
    pub fn backups(&self) -> MutexGuard<'_, Vec<BackupFile>> {
        self.backups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the list of keys that a later backup must contain.
    pub fn acknowledged_keys(&self) -> MutexGuard<'_, Vec<AcknowledgedKey>> {
        self.acknowledged_keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the backup that node 1 restores when it next starts.
    pub fn set_restore_backup(&self, backup: Option<PathBuf>) {
        *self.restore_from.lock().unwrap_or_else(PoisonError::into_inner) = backup;
    }

    /// Returns the old application version, if the cluster started on one.
    pub fn old_version(&self) -> Option<OldVersion<S>> {
        self.bootstrap.old_version
    }

    /// Returns the nodes that still run the old application version.
    pub fn outdated_nodes(&self) -> Vec<Host> {
        let servers = self.lock();
        let outdated = servers.iter().filter(|(_, s)| s.outdated && !s.retired);
        outdated.map(|(node, _)| *node).collect()
    }

    /// Makes `node` run the new application version from its next start.
    pub fn use_new_version(&self, node: Host) {
        self.set_version(node, AppVersion::New);
    }

    /// Selects the application version for the node's next start. If the run has no old version,
    /// the node always runs the new one.
    pub fn set_version(&self, node: Host, version: AppVersion) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.outdated = version == AppVersion::Old && self.bootstrap.old_version.is_some();
        }
    }

    /// Makes `node` start with forced recovery, declaring the members in `lost` permanently lost.
    pub fn set_forced_recovery(&self, node: Host, lost: &[Host]) {
        *self.forced_recovery.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((node, lost.to_vec()));
        self.reinstate(node);
    }

    /// Lets the supervisor start a retired node again, with its existing disk.
    pub fn reinstate(&self, node: Host) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.retired = false;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Host, HostState<S>>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Provisions a new host with an empty disk.
    fn provision(&self, node: Host, kind: HostKind) {
        let server = HostState {
            disk: self.new_disk(node),
            running: None,
            incarnation: 0,
            starting: false,
            down_until: Duration::ZERO,
            retired: false,
            was_detached: false,
            expected_exit: None,
            expected_disk_error: None,
            earlier_failed_reads: 0,
            corrupt_file: None,
            kind,
            // Nodes that join later run the new version.
            outdated: kind == HostKind::InitialMember && self.bootstrap.old_version.is_some(),
            final_count: 0,
            has_caught_up: false,
        };
        self.lock().insert(node, server);
    }

    /// Returns all nodes, including retired ones.
    pub fn all(&self) -> Vec<Host> {
        self.lock().keys().copied().collect()
    }

    /// Returns the nodes that have not been retired, whether or not they are currently up.
    pub fn active_nodes(&self) -> Vec<Host> {
        self.lock().iter().filter(|(_, s)| !s.retired).map(|(node, _)| *node).collect()
    }

    /// Returns whether `node` is running.
    pub fn is_up(&self, node: Host) -> bool {
        self.lock().get(&node).is_some_and(|server| server.running.is_some())
    }

    /// Returns a node's disk.
    pub fn disk(&self, node: Host) -> Option<SimDisk> {
        self.lock().get(&node).map(|server| server.disk.clone())
    }

    /// Creates an empty disk for `node` without attaching it.
    pub fn new_disk(&self, node: Host) -> SimDisk {
        SimDisk::new(node, self.plan.sync.clone())
    }

    /// Attaches `disk` to `node` for its next start.
    pub fn swap_disk(&self, node: Host, disk: SimDisk) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.disk = disk;
            server.final_count = 0;
            server.has_caught_up = false;
        }
    }

    pub fn running(&self, node: Host) -> Option<RunningNode<S>> {
        self.lock().get(&node).and_then(|server| server.running.clone())
    }

    /// Allows the node's current process to stop itself without failing the run. A later process
    /// may do so only if the disk is still failing when it starts.
    pub fn expect_exit(&self, node: Host) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.expected_exit = Some(server.incarnation);
        }
    }

    /// Like [`expect_exit`](Self::expect_exit), but allows only an exit that reports a disk error.
    pub fn expect_disk_error(&self, node: Host) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.expected_disk_error = Some(server.incarnation);
        }
    }

    /// Records that `file` on the node's disk is corrupt. The run fails if the node starts anyway,
    /// unless the file is a marker that a node can do without.
    pub(crate) fn mark_corrupt(&self, node: Host, file: String) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.corrupt_file = (!SimDisk::is_optional(&file)).then_some(file);
        }
    }

    /// Returns the options for the node's next start.
    pub fn start_options(&self, node: Host) -> StartOptions {
        let listen_addr = self.address_of(node);
        // If the only founder loses its disk, none of its configured peers can tell it that
        // the cluster already exists. Give it no `peers`, or it would bootstrap a second cluster.
        let must_not_bootstrap = self.plan.nodes == 1 && *self.lost_node() == Some(node);
        let mut peers = Vec::new();
        if self.is_initial(node) && !must_not_bootstrap {
            // A node's configuration has its own current address, but the original ones of its
            // peers.
            let configured_addr =
                |peer| if peer == node { listen_addr.clone() } else { address(peer) };
            peers.extend((1..=self.plan.nodes).map(|peer| (peer, configured_addr(peer))));
        }
        if let Some(overrides) =
            self.peer_overrides.lock().unwrap_or_else(PoisonError::into_inner).get(&node)
        {
            peers = overrides.iter().map(|peer| (*peer, self.address_of(*peer))).collect();
        }

        let joins = *self.joiner() == Some(node) && self.missing() != Some(node);
        let seeds = joins
            .then(|| self.active_nodes().into_iter().map(|seed| self.address_of(seed)).collect());

        // Two restarts in three deploy another build with the same behaviour, or roll one back.
        let incarnation = self.lock().get(&node).map_or(0, |server| server.incarnation);
        let executable = digest((node, incarnation)) % 3;

        let survivor = self.forced_recovery.lock().unwrap_or_else(PoisonError::into_inner);
        let recovery = survivor.as_ref().filter(|(survivor, _)| *survivor == node);
        StartOptions {
            node,
            listen: listen_addr,
            executable,
            replica: self.replica_settings().clone(),
            preferred_leader: self.plan.prefers.get(&node).copied(),
            config: self.config(),
            peers,
            seeds,
            backup: self
                .restore_from
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone()
                .filter(|_| node == 1),
            lost: recovery.map(|(_, lost)| lost.clone()).unwrap_or_default(),
        }
    }

    /// Locks the number of address changes per host.
    pub(crate) fn address_changes(&self) -> MutexGuard<'_, BTreeMap<Host, u32>> {
        self.address_changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a node's process, and waits until it is running or has exited.
    ///
    /// A replica starts in the background, because an empty one waits for a majority.
    pub async fn start(self: &Arc<Self>, node: Host) {
        if !self.has_replicas() {
            return self.start_process(node).await;
        }
        let cluster = self.clone();
        world::spawn_on(world::HARNESS, async move {
            if let Some(host) = cluster.move_volume_to_its_host(node) {
                cluster.start_process(host).await;
            }
        });
    }

    async fn start_process(self: &Arc<Self>, node: Host) {
        let lost = *self.lost_node();
        let (disk, incarnation, outdated) = {
            let mut servers = self.lock();
            let Some(server) = servers.get_mut(&node) else { return };
            if server.running.is_some() || server.starting {
                return;
            }
            server.starting = true;
            server.incarnation += 1;
            server.earlier_failed_reads = server.disk.failed_reads();
            if lost == Some(node) || (server.expected_exit.is_some() && server.disk.is_failing()) {
                server.expected_exit = Some(server.incarnation);
            }
            if server.expected_disk_error.is_some() && server.disk.is_failing() {
                server.expected_disk_error = Some(server.incarnation);
            }
            (server.disk.clone(), server.incarnation, server.outdated)
        };

        world::reach("a node started");
        if world::wall_clock_skew(node) != Duration::ZERO {
            self.started_with_skew.store(true, Ordering::Relaxed);
        }
        world::boot(node);
        disk.boot();

        let cluster = self.clone();
        let network = self.network.clone();
        let bug = self.bug;
        let listen_addr = self.address_of(node);
        let old_version = self.bootstrap.old_version.filter(|_| outdated);
        let start = old_version.map_or(self.bootstrap.start, |old_version| old_version.start);
        let (sender, receiver) = oneshot::channel();
        world::spawn_on(node, async move {
            let started = match environment(node, listen_addr, disk, network, bug) {
                Ok(environment) => start(cluster.start_options(node), environment).await,
                Err(error) => Err(error),
            };
            drop(sender.send(started));
        });

        let started = receiver.await;
        self.on_start_result(node, incarnation, started.ok());
    }

    /// Handles the result of a start. The result is `None` if the host died during the start.
    fn on_start_result(
        self: &Arc<Self>,
        node: Host,
        incarnation: u64,
        result: Option<Result<RunningNode<S>, StartError>>,
    ) {
        let mut died = false;
        let running = {
            let mut servers = self.lock();
            let Some(server) = servers.get_mut(&node) else { return };
            if server.incarnation != incarnation {
                // The process was killed during its start, and a newer one may be running.
                None
            } else {
                server.starting = false;
                match result {
                    Some(Ok(running)) => {
                        server.running = Some(running.clone());
                        Some(Ok(running))
                    }
                    Some(Err(error)) => {
                        // A first join rightly fails at once if the leader rejects the handshake.
                        if let StartError::Join(cause) = &error
                            && cause.refusal() == Some(Refusal::Misconfigured)
                            && self.fault_kinds().any(|kind| kind == Kind::Refusal)
                        {
                            server.expected_exit = Some(incarnation);
                        }
                        Some(Err(error))
                    }
                    None => {
                        died = true;
                        None
                    }
                }
            }
        };
        if died {
            // The process may already have been listening.
            self.network.unplug(node);
        }

        let corrupt_file = self.lock().get(&node).and_then(|server| server.corrupt_file.clone());
        if let (Some(Ok(_)), Some(file)) = (&running, corrupt_file) {
            let reason = format!("started without detecting the corruption in {file}");
            world::observe(&Observation::Failed { node, reason, expected: false });
        }

        match running {
            Some(Ok(running)) => self.monitor_exit(node, incarnation, running),
            Some(Err(error)) => self.on_node_exit(node, &NodeExit::StartFailed(error)),
            None => {}
        }
    }

    /// Spawns tasks that detect when the node stops itself.
    fn monitor_exit(self: &Arc<Self>, node: Host, incarnation: u64, running: RunningNode<S>) {
        let (sender, receiver) = oneshot::channel();
        world::spawn_on(node, async move {
            let exit = running.wait_for_exit().await;
            drop(running);
            drop(sender.send(exit));
        });
        let cluster = Arc::clone(self);
        world::spawn_on(world::HARNESS, async move {
            if let Ok(exit) = receiver.await
                && cluster
                    .lock()
                    .get(&node)
                    .is_some_and(|s| s.incarnation == incarnation && s.running.is_some())
            {
                cluster.on_node_exit(node, &exit);
            }
        });
    }

    /// Handles a node that stopped itself or refused to start.
    fn on_node_exit(&self, node: Host, exit: &NodeExit) {
        if !world::is_alive(node) {
            // The host died during a disk operation, so the error is not the node's fault.
            return self.on_power_failure(node);
        }

        if self.has_replicas() && self.on_replica_exit(node, exit) {
            return;
        }

        // In eventual mode, the scenario that removes a node also excuses its exit.
        let removed = self.plan.mode == Mode::Strong
            && exit.fault_code() == Some(ErrorCode::Removed)
            && !self.voters().contains(&node);
        let exemption = if world::panics::explain_exit(node) {
            Some(Exemption::InjectedPanic)
        } else if removed {
            Some(Exemption::RemovedNode)
        } else {
            self.lock().get(&node).and_then(|server| server.exemption_for(exit))
        };
        let expected = exemption.inspect(|exemption| exemption.record()).is_some();

        let reason = exit.to_string();
        world::trace("failed", digest(reason.as_str()), || format!("node {node}: {reason}"));
        world::reach("a node stopped itself");
        let reason = format!("stopped itself: {reason}");
        world::observe(&Observation::Failed { node, reason, expected });

        self.terminate(node, world::now() + Duration::from_millis(300));
        if let Some(disk) = self.disk(node) {
            disk.exit();
        }
        if removed {
            self.retire(node);
        }
    }

    /// Terminates a node's process immediately. The supervisor restarts it after `restart_at`.
    fn terminate(&self, node: Host, restart_at: Duration) {
        let running = {
            let mut servers = self.lock();
            let Some(server) = servers.get_mut(&node) else { return };
            server.starting = false;
            // Discard the result of any start that is in progress.
            server.incarnation += 1;
            server.down_until = server.down_until.max(restart_at);
            server.running.take()
        };
        world::kill(node);
        self.network.unplug(node);
        world::on(node, || drop(running));
        world::trace("ended", node, || format!("node {node}"));
        world::observe(&Observation::Ended { node });
    }

    /// Kills a node as `kill -9` would, and keeps it down until the given time. Unsynced writes
    /// survive in the page cache.
    pub fn kill(&self, node: Host, restart_at: Duration) {
        self.terminate(node, restart_at);
        if let Some(disk) = self.disk(node) {
            disk.exit();
        }
    }

    /// Cuts a host's power, and keeps it down until the given time. Unsynced writes may be lost.
    pub fn power_off(&self, node: Host, restart_at: Duration) {
        self.terminate(node, restart_at);
        if let Some(disk) = self.disk(node) {
            disk.crash();
        }
    }

    /// Cleans up after a host that lost power during a disk operation.
    fn on_power_failure(&self, node: Host) {
        self.terminate(node, world::now() + Duration::from_millis(200));
    }

    /// Shuts a node down gracefully, and keeps it down until the given time. Returns `false` if the
    /// shutdown did not complete in time.
    pub async fn shut_down(self: &Arc<Self>, node: Host, restart_at: Duration) -> bool {
        let was_running = self.running(node).is_some();
        if let Some(server) = self.lock().get_mut(&node) {
            server.down_until = server.down_until.max(restart_at);
            // Keep this requested exit from being reported as a failure.
            server.incarnation += 1;
        }
        let completed = self.ask_any(node, |running| async move { running.shutdown().await }).await;
        self.kill(node, restart_at);
        completed.is_some() || !was_running
    }

    /// Kills a node and stops the supervisor from restarting it.
    pub fn retire(&self, node: Host) {
        self.kill(node, Duration::ZERO);
        if let Some(server) = self.lock().get_mut(&node) {
            server.retired = true;
        }
    }

    /// Heals all disks and allows all nodes to restart immediately.
    pub fn heal(&self) {
        for server in self.lock().values_mut() {
            server.down_until = Duration::ZERO;
            server.disk.heal();
        }
    }

    /// Records a node's count of final operations. Returns the previous count if it was higher.
    pub(crate) fn update_final_count(&self, node: Host, count: u64) -> Option<u64> {
        let mut servers = self.lock();
        let server = servers.get_mut(&node)?;
        let previous = std::mem::replace(&mut server.final_count, count);
        (previous > count).then_some(previous)
    }

    /// Records that a node has all of the other nodes' operations.
    pub(crate) fn mark_caught_up(&self, node: Host) {
        if let Some(server) = self.lock().get_mut(&node) {
            server.has_caught_up = true;
        }
    }

    /// Returns whether a node has caught up since its disk was attached.
    pub(crate) fn has_caught_up(&self, node: Host) -> bool {
        self.lock().get(&node).is_some_and(|server| server.has_caught_up)
    }

    /// Restarts nodes whose downtime has elapsed, until the run ends. In eventual mode, it also
    /// checks each node's status.
    pub async fn supervise(self: Arc<Self>) {
        loop {
            if self.plan.mode == Mode::Eventual {
                self.check_statuses();
            }
            SimRuntime::sleep(Duration::from_millis(100)).await;
            for node in self.active_nodes() {
                let (up, due) = {
                    let servers = self.lock();
                    let Some(server) = servers.get(&node) else { continue };
                    let up = server.running.is_some() || server.starting;
                    (up, server.down_until <= world::now())
                };
                if up && !world::is_alive(node) {
                    self.on_power_failure(node);
                } else if !up && due {
                    let cluster = Arc::clone(&self);
                    world::spawn_on(world::HARNESS, async move { cluster.start(node).await });
                }
            }
        }
    }
}
