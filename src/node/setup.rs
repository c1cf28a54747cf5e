//! Assembles and starts a node.
//!
//! A node that fails to start has served no requests, and releases its port and data directory.
//!
//! Nothing here is generic over the application's types. The node and openraft are therefore
//! compiled once for tokio, in this crate, rather than in every application.

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc};

use futures_util::future::LocalBoxFuture;

use tracing::Instrument;

use super::{
    eventual::RunningEventual,
    strong::{RunningStrong, join_or_shut_down},
};
use crate::{
    config::{
        Config, address,
        mode::Mode,
        replicas::{ReplicaSettings, position_of},
    },
    error::{Corruption, StartError},
    eventual::{self, Eventual},
    machine::erased::MachineVtable,
    node::{
        admin::{self, AdminListener, AllowedHosts},
        executor::NodeRuntime,
    },
    runtime::{BoxFuture, Runtime, TokioRuntime, platform::host_name, shard_span::ShardSpan},
    state_checks::replay_check::{RebuildCheck, ReplayOptions},
    storage::{
        ClusterMeta, Disk, Identity, LogEngine, LogStore, OsDisk, data_dir,
        identity::STAGED_BACKUP, markers, open_log,
    },
    strong::{ForceRecovery, SnapshotFetcher, Startup, repair::Repair, skip},
    telemetry::metric,
    transport::{
        Transport,
        encryption::{Encryption, member_name},
        tcp::{NodeOptions, TcpTransport},
    },
    types::ids::NodeId,
};

/// A factory that creates a node's transport from its identity.
pub type MakeTransport = Box<dyn FnOnce(&Identity) -> Arc<dyn Transport> + Send>;

/// The storage and network that a node runs on.
///
/// [`Builder::start`](crate::Builder::start) uses the real disk and TCP. Tests can pass simulated
/// implementations to [`Builder::start_on`](crate::Builder::start_on) or
/// [`Builder::start_with`](crate::Builder::start_with).
///
/// An environment replaces the builder's `data_dir` and `route`, and the node starts no `admin`
/// server. If you set any of these, the node warns in its log and in
/// [`Status::warnings`](crate::Status::warnings). The transport decides where to listen and whether
/// to use TLS, so `secret` and `tls` are errors. `log` decides the log engine. The node counts as
/// [local](crate::Builder#on-a-network).
pub struct Environment {
    /// Storage for the node's identity and snapshots.
    pub disk: Arc<dyn Disk>,
    /// Storage for the log.
    pub log: Arc<dyn LogStore>,
    /// Creates the transport once the node's identity is known.
    pub transport: MakeTransport,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").field("disk", &self.disk).field("log", &self.log).finish()
    }
}

/// A startup future. It is boxed because an `async fn` is compiled in each crate that awaits it.
pub(super) type StartFuture<T> = BoxFuture<'static, Result<T, StartError>>;

/// Like [`StartFuture`], for futures that the compiler cannot prove to be `Send`.
type LocalStartFuture<T> = LocalBoxFuture<'static, Result<T, StartError>>;

/// The settings collected by the builder.
#[derive(Clone, Debug)]
pub(crate) struct NodeSetup {
    pub(crate) id: u64,
    pub(crate) cluster: String,
    /// Whether the application has set `cluster`, even if to the default.
    pub(crate) has_cluster_name: bool,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) peers: BTreeMap<NodeId, String>,
    pub(crate) listen: Option<String>,
    /// This node's address for the other members, if it has no `peers`.
    pub(crate) advertise: Option<String>,
    /// The members through which this node joins a cluster, if it should.
    pub(crate) seeds: Option<Vec<String>>,
    /// Set for a replica, whose `peers`, `routes` and `preferred_leader` refer to positions.
    pub(crate) replica: Option<ReplicaSettings>,
    /// `None` if the application has not chosen.
    pub(crate) may_bootstrap: Option<bool>,
    /// `None` if the application has not chosen.
    pub(crate) catches_panics: Option<bool>,
    /// Addresses to connect to instead of the peers' advertised ones.
    pub(crate) routes: BTreeMap<NodeId, String>,
    pub(crate) config: Config,
    pub(crate) log_engine: Option<LogEngine>,
    /// The backup to bootstrap a new cluster from.
    pub(crate) restore_from: Option<PathBuf>,
    /// The requested forced recovery, if its `lost_node_ids` is not empty.
    pub(crate) force_recovery: ForceRecovery,
    /// The ID of a panicking command to skip, as the operator wrote it.
    pub(crate) skip_command: Option<String>,
    pub(crate) replay: ReplayOptions,
    pub(crate) encryption: Option<Arc<dyn Encryption>>,
    pub(crate) allows_plaintext: bool,
    /// The listen address of the admin HTTP server.
    pub(crate) admin_addr: Option<String>,
    /// Host names that the admin server allows in addition to those of the peers.
    pub(crate) admin_host_names: Vec<String>,
    pub(crate) preferred_leader: Option<NodeId>,
    /// Corruption that was found and repaired earlier in this startup.
    pub(crate) repaired_corruption: Option<Corruption>,
    /// Whether the application provides the storage and the transport.
    pub(crate) has_custom_environment: bool,
    /// Whether the node is [local](super::locality). Only opening the real network clears this.
    pub(crate) is_local: bool,
}

impl NodeSetup {
    /// Starts a strong-mode node on its own threads, with the real disk and TCP.
    pub(crate) fn spawn_strong(self, machine: MachineVtable) -> StartFuture<RunningStrong> {
        metric::on_node_start();
        let span = self.shard_span(&machine).within_current();
        let start = if self.replica.is_some() {
            self.spawn_replica(machine)
        } else {
            self.spawn_strong_once(machine)
        };
        if machine.shard.is_some() { Box::pin(start.instrument(span)) } else { start }
    }

    fn shard_span(&self, machine: &MachineVtable) -> ShardSpan {
        machine.shard.map(|_| ShardSpan::new(&self.cluster)).unwrap_or_default()
    }

    /// Starts the node under its current ID. If the data is corrupt, repairs it and retries once.
    /// A new node that joins or is a replica also waits until it is a member.
    pub(super) fn spawn_strong_once(
        mut self,
        machine: MachineVtable,
    ) -> StartFuture<RunningStrong> {
        Box::pin(async move {
            if let Some(request) = ForceRecovery::from_env()? {
                self.force_recovery = request;
            }
            self.config.check()?;
            let must_join = !self.seed_peers()?.is_empty() || self.replica.is_some();
            let join_client = must_join.then(|| self.join_client());
            let admin = self.bind_admin()?;
            self.use_staged_backup();

            let shard = self.shard_span(&machine);
            let started = NodeRuntime::launch(self.config.threads, shard, async move || {
                let start = async |mut setup: Self| {
                    let engine = setup.strong_engine();
                    let environment = setup.open_environment(engine, engine.to_string()).await?;
                    let has_log = environment.log.state().last.is_some();
                    Ok((setup.start_strong::<TokioRuntime>(machine, environment).await?, has_log))
                };
                match start(self.clone()).await {
                    Err(StartError::Damaged(corruption)) => {
                        self.repair(machine, corruption.clone()).await?;
                        self.repaired_corruption = Some(corruption);
                    }
                    started => return started,
                }
                start(self).await
            });
            let ((running, has_log), threads) = started.await?;

            let node = Arc::downgrade(&running.control);
            let running = running
                .with_threads_and_admin_server(threads, admin.map(|listener| (listener, node as _)))
                .await?;

            // A node with a log finishes joining in the background.
            if let Some(client) = join_client
                && !has_log
            {
                join_or_shut_down(&running, Some(&client)).await?;
            }
            Ok(running)
        })
    }

    /// Returns a transport with a client's rights, for a node that no leader has approved yet.
    pub(super) fn join_client(&self) -> TcpTransport {
        TcpTransport::client(self.cluster.clone())
            .with_encryption(self.encryption.clone())
            .with_address_routes(self.address_routes())
    }

    /// Returns a replica's routes by the address that they override, because the IDs there change.
    fn address_routes(&self) -> BTreeMap<String, String> {
        let entries = self.replica.iter().flat_map(ReplicaSettings::peers);
        entries
            .filter_map(|(position, addr)| Some((addr, self.routes.get(&position)?.clone())))
            .collect()
    }

    /// Tries to repair corrupt data from the other members.
    async fn repair(
        &self,
        machine: MachineVtable,
        corruption: Corruption,
    ) -> Result<(), StartError> {
        let engine = self.strong_engine();
        let Some(dir) = self.data_dir.clone() else {
            return Err(corruption.into());
        };

        let expected = self.new_identity::<TokioRuntime>(engine.to_string());
        let path = dir.clone();
        let opened = TokioRuntime::blocking(move || {
            let disk: Arc<dyn Disk> = Arc::new(OsDisk::open(&path).ok()?);
            data_dir::require_log(&path.join(engine.to_string())).ok()?;
            Some((Identity::read_checked(&*disk, &expected).ok()??, disk))
        });
        let Ok(Some((identity, disk))) = opened.await else { return Err(corruption.into()) };

        let peers = self.peers.clone();
        let local_addr = self.advertised_addr();
        let cluster_meta =
            ClusterMeta::open::<TokioRuntime>(disk.clone(), peers, local_addr).await?;

        let transport = self.tcp_factory()?(&identity);
        let config = Arc::new(self.config.clone());
        let fetcher = SnapshotFetcher {
            node_id: self.id,
            app_version: machine.app_version,
            transport,
            config,
        };
        let wal_dir = (engine == LogEngine::Wal).then_some(dir);
        let rebuild_check = RebuildCheck { machine, options: self.replay.clone() };
        let is_replica = self.replica.is_some();
        Repair { corruption, cluster_meta, fetcher, disk, wal_dir, rebuild_check, is_replica }
            .run::<TokioRuntime>()
            .await
    }

    /// Starts a strong-mode node in `environment`, on the caller's tokio runtime.
    pub(crate) fn start_strong_on_tokio(
        self,
        machine: MachineVtable,
        environment: Environment,
    ) -> LocalStartFuture<RunningStrong> {
        Box::pin(self.start_and_join::<TokioRuntime>(machine, environment))
    }

    /// Starts a strong-mode node in `environment`, and waits for it to join if it is new.
    pub(crate) async fn start_and_join<R: Runtime>(
        mut self,
        machine: MachineVtable,
        environment: Environment,
    ) -> Result<RunningStrong, StartError> {
        self.adopt_stored_id::<R>(environment.disk.clone()).await;
        let must_join = (self.seeds.is_some() || self.replica.is_some())
            && environment.log.state().last.is_none();
        let running = self.start_strong::<R>(machine, environment).await?;
        if must_join {
            join_or_shut_down(&running, None).await?;
        }
        Ok(running)
    }

    /// Starts a strong-mode node in `environment`.
    async fn start_strong<R: Runtime>(
        mut self,
        machine: MachineVtable,
        environment: Environment,
    ) -> Result<RunningStrong, StartError> {
        self.config.check()?;
        let seeds = self.seed_peers()?;
        if environment.log.state().last.is_none() {
            self.check_seeds_of_new_node()?;
        }
        warn_if_panics_abort();
        let settings_warning = self.settings_warning(Mode::Strong, &machine);
        let Environment { disk, log, transport } = environment;

        let startup = Startup {
            skip_command: skip::requested_command(self.skip_command.take())?,
            new_identity: self.new_identity::<R>(self.strong_engine().to_string()),
            addr: self.advertised_addr(),
            machine,
            config: Arc::new(self.config),
            peers: self.peers,
            seeds,
            replica: self.replica,
            may_bootstrap: self.may_bootstrap.unwrap_or(self.is_local),
            catches_panics: self.catches_panics.unwrap_or(true),
            restore_from: self.restore_from,
            force_recovery: self.force_recovery,
            replay: self.replay,
            preferred_leader: self.preferred_leader,
            settings_warning,
            repaired_corruption: self.repaired_corruption,
            log,
            disk,
        };
        let (strong, storage) = startup.run::<R>(transport).await?;
        Ok(RunningStrong::new(strong, Arc::new(storage)))
    }

    /// Starts an eventual-mode node on its own threads, with the real disk and TCP.
    pub(crate) fn spawn_eventual(mut self, machine: MachineVtable) -> StartFuture<RunningEventual> {
        Box::pin(async move {
            metric::on_node_start();
            self.check_self_in_peers()?;
            let admin = self.bind_admin()?;
            self.use_staged_backup();
            let started =
                NodeRuntime::launch(self.config.threads, ShardSpan::default(), async move || {
                    let engine = self.eventual_engine();
                    self.log_engine = Some(engine);
                    let environment =
                        self.open_environment(engine, eventual_engine_name(engine)).await?;
                    self.start_eventual::<TokioRuntime>(machine, environment).await
                });
            let (running, threads) = started.await?;
            let node = Arc::downgrade(&running.control);
            running
                .with_threads_and_admin_server(threads, admin.map(|listener| (listener, node as _)))
                .await
        })
    }

    /// Binds the admin server's address, if one is configured.
    fn bind_admin(&mut self) -> Result<Option<AdminListener>, StartError> {
        let Some(addr) = self.admin_addr.take() else { return Ok(None) };
        let local_host = host_name();
        let names = self.peers.values().chain(&self.listen).chain(&self.admin_host_names);
        let names = AllowedHosts::new(names.chain([&addr]).chain(&local_host));
        admin::bind(addr, names).map(Some)
    }

    /// Selects the backup staged in the data directory, unless another backup is configured.
    fn use_staged_backup(&mut self) {
        let staged = self.data_dir.as_ref().map(|dir| dir.join(STAGED_BACKUP));
        self.restore_from = self.restore_from.take().or(staged.filter(|staged| staged.exists()));
    }

    /// Starts an eventual-mode node in `environment`, on the caller's tokio runtime.
    pub(crate) fn start_eventual_on_tokio(
        self,
        machine: MachineVtable,
        environment: Environment,
    ) -> LocalStartFuture<RunningEventual> {
        Box::pin(self.start_eventual::<TokioRuntime>(machine, environment))
    }

    /// Starts an eventual-mode node in `environment`.
    pub(crate) async fn start_eventual<R: Runtime>(
        self,
        machine: MachineVtable,
        environment: Environment,
    ) -> Result<RunningEventual, StartError> {
        self.config.check()?;
        self.check_self_in_peers()?;
        if !self.force_recovery.lost_node_ids.is_empty() {
            let reason = "recover: not a startup option in eventual mode; call `EventualNode::recover` on \
                 a running node";
            return Err(StartError::Config(reason.into()));
        }

        warn_if_panics_abort();
        self.warn_that_eventual_mode_catches_no_panics();
        let settings_warning = self.settings_warning(Mode::Eventual, &machine);
        let Environment { disk, log, transport } = environment;

        // With a custom log store, the engine is only a label in the identity file. Keep sled as
        // the default, because existing directories have that label.
        let engine = self.log_engine.unwrap_or(LogEngine::Sled);
        let expected = self.new_identity::<R>(eventual_engine_name(engine));
        let found = {
            let disk = disk.clone();
            let log = log.clone();
            R::blocking(move || {
                let found =
                    data_dir::load_identity(expected, (machine.data_name)(), &*disk, &*log)?;
                Ok::<_, StartError>((found, markers::pending_restore(&*disk)?))
            })
        };
        let found = found.await.map_err(|e| StartError::io("load the data directory", e))??;
        let ((identity, is_new), interrupted_restore) = found;

        if !is_new && interrupted_restore.is_none() {
            data_dir::remove_staged_backup::<R>(self.restore_from.as_deref(), &disk).await;
        }
        // Restore a backup only into a new directory, or to repeat an interrupted restore.
        let restore_from = self.restore_from.filter(|_| is_new || interrupted_restore.is_some());
        if let (Some(backup), None) = (interrupted_restore, &restore_from) {
            return Err(data_dir::unfinished_restore_error(&backup));
        }
        // Existing data must still open, and so must its backups.
        if is_new && restore_from.is_none() && (machine.has_timers)() {
            return Err(StartError::Config(
                "this state machine has timers (`due` and `tick`), which only strong mode \
                 supports. Use strong mode, or remove the timers"
                    .into(),
            ));
        }
        if is_new && !self.peers.is_empty() {
            (machine.check_initial_state)()
                .map_err(|e| StartError::Config(format!("invalid `Default` state: {e}")))?;
        }

        let transport = transport(&identity);
        let name = (machine.data_name)();
        transport.bind().await?;
        data_dir::claim::<R>(&identity, is_new, name, restore_from.as_deref(), &disk).await?;

        if let Some(path) = restore_from.clone() {
            let disk = disk.clone();
            let restored = R::blocking(move || {
                eventual::restore(machine, &path, disk.clone())?;
                markers::end_restore(&*disk).map_err(|e| StartError::io("finish the restore", e))
            });
            restored.await.map_err(|e| StartError::io("read the backup", e))??;
        }
        data_dir::remove_staged_backup::<R>(restore_from.as_deref(), &disk).await;

        let local_addr = self.peers.get(&self.id).cloned().unwrap_or_default();
        let config = Arc::new(self.config);
        let peers = self.peers;
        let network = transport.clone();
        let may_bootstrap = self.may_bootstrap.unwrap_or(self.is_local);
        let startup =
            eventual::Startup { machine, identity, config, peers, may_bootstrap, log, disk };
        let eventual = Eventual::<R>::open(startup, self.replay, network).await?;

        let listening = async {
            eventual.ensure_not_diverged().await?;
            let handler = Arc::new(eventual::EventualService(eventual.clone()));
            transport.listen(handler).await?;
            eventual.prober().check_duplicate_node(&local_addr).await
        };
        if let Err(error) = listening.await {
            eventual.close();
            eventual.stop().await;
            return Err(error);
        }

        tracing::info!(eventual.identity = %eventual.context().identity, "starting in eventual mode");
        eventual.reporter().set_settings_warning(settings_warning);
        eventual.reporter().warn_of_undeclared_removals();
        eventual.start_tasks(local_addr);
        Ok(RunningEventual::new(eventual, ()))
    }

    fn strong_engine(&self) -> LogEngine {
        self.log_engine.unwrap_or_default()
    }

    /// Returns the log engine for eventual mode. Unless one is configured, that is sled if the
    /// directory already has a sled log, and the WAL otherwise.
    fn eventual_engine(&self) -> LogEngine {
        let log = self.data_dir.as_ref().map(|dir| dir.join(LogEngine::Sled.to_string()));
        let has_sled_log = log.is_some_and(|log| log.exists());
        self.log_engine.unwrap_or(if has_sled_log { LogEngine::Sled } else { LogEngine::Wal })
    }

    /// Returns the address at which peers can reach this node, if known.
    pub(super) fn advertised_addr(&self) -> Option<String> {
        if let Some(replica) = &self.replica {
            return Some(replica.addr.clone());
        }
        let listen = self.listen.as_ref().filter(|addr| !address::is_wildcard(addr));
        self.peers.get(&self.id).or(self.advertise.as_ref()).or(listen).cloned()
    }

    /// Returns the identity for a new data directory. Its random disk ID is never 0, which means
    /// unknown.
    fn new_identity<R: Runtime>(&self, engine: String) -> Identity {
        let disk = 1 + R::random_below(u64::MAX - 1);
        Identity { cluster: self.cluster.clone(), node: self.id, disk, engine }
    }

    /// Opens the real disk, log and transport, unless that is unsafe. `name` is the log engine's
    /// name in the identity file.
    async fn open_environment(
        &mut self,
        engine: LogEngine,
        name: String,
    ) -> Result<Environment, StartError> {
        let dir = self.data_dir.clone().ok_or_else(|| config_error("no data_dir is set"))?;
        self.is_local = self.resolve_locality(&self.listen_addr()?).await?;
        if !self.is_local {
            self.check_network_requirements(&dir)?;
        }

        let transport = self.tcp_factory()?;
        let expected = self.new_identity::<TokioRuntime>(name);
        let (disk, log) = open_disk(engine, dir, expected).await?;
        Ok(Environment { disk, log, transport })
    }

    fn listen_addr(&self) -> Result<String, StartError> {
        let id = self.id;
        self.listen.as_ref().or(self.peers.get(&id)).cloned().ok_or_else(|| {
            config_error(&format!(
                "node {id} is not among the peers, and listen is not set. Add the node to \
                 `peers`, or set `listen`"
            ))
        })
    }

    /// Returns a factory for the TCP transport.
    fn tcp_factory(&self) -> Result<MakeTransport, StartError> {
        let listen = self.listen_addr()?;
        let encryption = self.open_encryption()?;
        let config = self.config.clone();
        let routes = if self.replica.is_some() { BTreeMap::new() } else { self.routes.clone() };
        let address_routes = self.address_routes();
        Ok(Box::new(move |identity: &Identity| {
            let options = NodeOptions {
                cluster: identity.cluster.clone(),
                node: identity.node,
                disk: identity.disk,
                listen,
                connections_max: config.connections_max,
                client_frame_bytes_max: config.command_bytes_max + FRAME_SLACK_BYTES,
                routes,
            };
            let transport = TcpTransport::node(options).with_address_routes(address_routes);
            Arc::new(transport.with_encryption(encryption)) as Arc<dyn Transport>
        }))
    }

    /// Loads this node's keys and certificates, if it uses TLS.
    fn open_encryption(&self) -> Result<Option<Arc<dyn Encryption>>, StartError> {
        let Some(settings) = &self.encryption else { return Ok(None) };
        let certified_id = match &self.replica {
            Some(replica) if position_of(self.id) == replica.position => replica.position,
            _ => self.id,
        };

        let endpoint = settings.open_endpoint(Some(member_name(&self.cluster, certified_id)))?;
        if self.replica.is_some() {
            endpoint.mark_as_replica();
        }
        if let Some(addr) = self.advertised_addr() {
            endpoint.set_advertised_addr(&addr);
        }
        Ok(Some(endpoint))
    }
}

/// Returns the engine name for an eventual-mode identity file. The prefix keeps one mode from
/// opening the other's log.
fn eventual_engine_name(engine: LogEngine) -> String {
    format!("eventual-{engine}")
}

/// Opens the real disk and log of a node.
async fn open_disk(
    engine: LogEngine,
    dir: PathBuf,
    expected: Identity,
) -> Result<(Arc<dyn Disk>, Arc<dyn LogStore>), StartError> {
    let path = dir.clone();
    let opened = TokioRuntime::blocking(move || {
        // Check the identity first, to avoid creating files in another node's directory.
        if let Some(unused) = OsDisk::inspect_if_unused(&path) {
            Identity::load_or_new(&unused, expected.clone())?;
        }
        let disk = Arc::new(OsDisk::open(&path)?);
        let (_, is_new) = Identity::load_or_new(&*disk, expected)?;
        if !is_new {
            // The identity is written only after the log has been created, so a log must exist.
            data_dir::require_log(&path.join(engine.to_string()))?;
        }
        let log = open_log(engine, &path)?;
        Ok::<_, StartError>((disk as Arc<dyn Disk>, log))
    });
    opened.await.map_err(|e| StartError::io(format!("open {}", dir.display()), e))?
}

fn config_error(message: &str) -> StartError {
    StartError::Config(message.to_owned())
}

/// How far a frame may exceed the command size limit. This covers the envelope, and lets a slightly
/// oversized command fail with `TooLarge` instead of a closed connection.
const FRAME_SLACK_BYTES: usize = 64 << 10;

/// Logs a warning if panics cannot be caught. The warning is left out of `Status::warnings`,
/// because some applications abort by policy, and their alerts would fire forever.
fn warn_if_panics_abort() {
    if cfg!(panic = "abort") {
        tracing::warn!(
            "this program was built with `panic = \"abort\"`, so a panic in `query` ends the \
             process. A client that retries the query can crash every node in turn. Remove `panic \
             = \"abort\"` from your Cargo profile"
        );
    }
}
