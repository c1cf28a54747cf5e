//! Assembles and starts a node.
//!
//! [`NodeSetup::start_strong`] connects storage, transport, Raft and the state machine as follows:
//!
//! ```text
//!   Handle ---> Strong ---> openraft ---> RaftLog -----------> LogStore (wal, sled, memory)
//!   clients -->   |            |  \-----> RaftClientFactory -> Transport (tcp, simulated)
//!                 \-- reads    \--------> StateMachineStore -> Applier (state and sessions)
//!                       \-> SharedState <--------/    \-> SnapshotStore -> Disk
//! ```
//!
//! A node that fails to start has served no requests, and releases its port and data directory.
//!
//! Nothing here is generic over the application's types. The node and openraft are therefore
//! compiled once for tokio, in this crate, rather than in every application.
//!
//! *Strong mode* is Raft. *Eventual mode* has no leader: it applies writes first and agrees on
//! their order later. A *forced recovery* turns one survivor of quorum loss into a new cluster. A
//! *staged backup* is one that `sixbells restore` has placed in the data directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::future::LocalBoxFuture;

use super::{
    eventual::RunningEventual,
    join::join_or_shut_down,
    recovery::{self, Recovered},
    running::StorageHandles,
    settings_warning::warn_if_panics_abort,
    strong::RunningStrong,
};
use crate::{
    admin::{self, AdminListener, AllowedHosts},
    command::applier::Applier,
    config::{Config, address},
    error::{Corruption, StartError},
    error_code::ErrorCode,
    eventual::{self, Eventual},
    executor::NodeRuntime,
    machine::erased::MachineVtable,
    runtime::{BoxFuture, Runtime, TokioRuntime, low_priority},
    storage::{
        ClusterMeta, Disk, Identity, LogEngine, LogStore, OsDisk, backup::STAGED_BACKUP,
        divergence_marker::DivergenceMarker, markers, open_log,
    },
    strong::{
        PendingRestore, Raft, RaftClientFactory, RaftLog, RedirectingTransport, SharedState,
        SnapshotFetcher, StateMachineStore, Strong, StrongService, announce_replay, describe_fatal,
        forced_recovery::{
            Survivor, finish_forced_recovery, force_new_cluster, is_already_recovered,
            replay_state_hash, stored_voters,
        },
        raft_config,
        repair::Repair,
        skip::{self, SkipStartup},
    },
    telemetry::{metric, process},
    transfer::divergence,
    transport::{
        Transport,
        encryption::{Encryption, member_name},
        tcp::{NodeOptions, TcpTransport},
    },
    types::{ids::LogId, text::format_optional},
    why::warnings::WarningKind,
};

/// A factory that creates a node's transport from its identity.
pub type MakeTransport = Box<dyn FnOnce(&Identity) -> Arc<dyn Transport> + Send>;

/// The storage and network that a node runs on.
///
/// [`Builder::start`](crate::Builder::start) uses the real disk and TCP. Tests can pass simulated
/// implementations to [`Builder::start_on`](crate::Builder::start_on) or
/// [`Builder::start_with`](crate::Builder::start_with).
///
/// An environment replaces the builder's `data_dir`, `route`, `secret` and `tls`, and the node
/// starts no `admin` server. If you set any of these, the node warns in its log and in
/// [`Status::warnings`](crate::Status::warnings). The transport also decides where to listen, and
/// `log` decides the log engine.
pub struct Environment {
    /// Storage for the node's identity and snapshots.
    pub disk: Arc<dyn Disk>,
    /// Storage for the log.
    pub log: Arc<dyn LogStore>,
    /// Creates the transport once the node's identity is known.
    pub transport: MakeTransport,
}

/// Deprecated alias of [`Environment`].
#[deprecated(note = "renamed to `Environment`")]
pub type Doors = Environment;

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").field("disk", &self.disk).field("log", &self.log).finish()
    }
}

/// A startup future. It is boxed because an `async fn` is compiled in each crate that awaits it.
type StartFuture<T> = BoxFuture<'static, Result<T, StartError>>;

/// Like [`StartFuture`], for futures that the compiler cannot prove to be `Send`.
type LocalStartFuture<T> = LocalBoxFuture<'static, Result<T, StartError>>;

/// The settings collected by the builder.
#[derive(Clone, Debug)]
pub(crate) struct NodeSetup {
    pub(crate) id: u64,
    pub(crate) cluster: String,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) peers: BTreeMap<u64, String>,
    pub(crate) listen: Option<String>,
    /// This node's address for the other members, if it has no `peers`.
    pub(crate) advertise: Option<String>,
    /// The members through which this node joins a cluster, if it should.
    pub(crate) seeds: Option<Vec<String>>,
    /// Addresses to connect to instead of the peers' advertised ones, by node ID.
    pub(crate) routes: BTreeMap<u64, String>,
    pub(crate) config: Config,
    pub(crate) log_engine: Option<LogEngine>,
    /// The backup to bootstrap a new cluster from.
    pub(crate) restore_from: Option<PathBuf>,
    /// The requested forced recovery, if its `lost_node_ids` is not empty.
    pub(crate) force_recovery: ForceRecovery,
    /// The ID of a panicking command to skip, as the operator wrote it.
    pub(crate) skip_command: Option<String>,
    pub(crate) encryption: Option<Arc<dyn Encryption>>,
    /// The listen address of the admin HTTP server.
    pub(crate) admin_addr: Option<String>,
    /// Host names that the admin server allows in addition to those of the peers.
    pub(crate) admin_host_names: Vec<String>,
    pub(crate) preferred_leader: Option<u64>,
    /// Corruption that was found and repaired earlier in this startup.
    pub(crate) repaired_corruption: Option<Corruption>,
    /// Whether the application provides the storage and the transport.
    pub(crate) has_custom_environment: bool,
}

/// A request for forced recovery after the permanent loss of `lost_node_ids`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ForceRecovery {
    pub(crate) lost_node_ids: BTreeSet<u64>,
    /// Lost members whose address now belongs to an unrelated process. The operator confirms this
    /// by appending `!` to the ID.
    address_reused: BTreeSet<u64>,
    /// The entry at which the survivor's log must end for the request to apply.
    last_log_id: Option<LogId>,
}

impl ForceRecovery {
    /// Parses a value of [`RECOVER_ENV`] such as `2,3@5.160`: the lost node IDs, then the term and
    /// index of this node's last log entry. The request applies only while the log ends at that
    /// entry, so it is harmless to leave the variable set after the recovery.
    fn parse(text: &str) -> Result<Self, StartError> {
        let parsed = || {
            let (nodes, last_log_id) = text.trim().split_once('@')?;
            let (term, index) = last_log_id.split_once('.')?;
            let address_reused = nodes.split(',').filter_map(|node| node.trim().strip_suffix('!'));
            let address_reused =
                address_reused.map(|node| node.trim().parse().ok()).collect::<Option<_>>()?;
            let nodes =
                nodes.split(',').map(|node| node.trim().trim_end_matches('!').trim().parse().ok());
            let last_log_id =
                LogId { term: term.trim().parse().ok()?, index: index.trim().parse().ok()? };
            Some(Self {
                lost_node_ids: nodes.collect::<Option<_>>()?,
                address_reused,
                last_log_id: Some(last_log_id),
            })
        };
        parsed().ok_or_else(|| {
            StartError::Config(format!(
                "invalid {RECOVER_ENV}={text}: expected the IDs of the lost nodes and this node's \
                 last log entry, as in 2,3@5.160 (nodes 2 and 3 are lost, and the last entry has \
                 term 5 and index 160)"
            ))
        })
    }
}

/// The environment variable that forces recovery without rebuilding the application.
const RECOVER_ENV: &str = "SIXBELLS_RECOVER";

impl NodeSetup {
    /// Starts a strong-mode node on its own threads, with the real disk and TCP. If the data is
    /// corrupt, repairs it and retries once. If the node has seeds, also joins their cluster.
    pub(crate) fn spawn_strong(mut self, machine: MachineVtable) -> StartFuture<RunningStrong> {
        Box::pin(async move {
            metric::on_node_start();
            if let Some(value) =
                std::env::var(RECOVER_ENV).ok().filter(|value| !value.trim().is_empty())
            {
                self.force_recovery = ForceRecovery::parse(&value)?;
            }
            self.config.check()?;
            let join_client = (!self.seed_peers()?.is_empty()).then(|| {
                TcpTransport::client(self.cluster.clone()).with_encryption(self.encryption.clone())
            });
            let admin = self.bind_admin()?;
            self.use_staged_backup();
            let started = NodeRuntime::launch(self.config.threads, async move || {
                let start = async |setup: Self| {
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

    /// Tries to repair corrupt data from the other members.
    async fn repair(
        &self,
        machine: MachineVtable,
        corruption: Corruption,
    ) -> Result<(), StartError> {
        let (engine, Some(dir)) = (self.strong_engine(), self.data_dir.clone()) else {
            return Err(corruption.into());
        };
        let (expected, path) = (self.new_identity::<TokioRuntime>(engine.to_string()), dir.clone());
        let opened = TokioRuntime::blocking(move || {
            let disk: Arc<dyn Disk> = Arc::new(OsDisk::open(&path).ok()?);
            recovery::require_log(&path.join(engine.to_string())).ok()?;
            Some((Identity::read_checked(&*disk, &expected).ok()??, disk))
        });
        let Ok(Some((identity, disk))) = opened.await else { return Err(corruption.into()) };
        let (peers, local_addr) = (self.peers.clone(), self.advertised_addr());
        let cluster_meta =
            ClusterMeta::open::<TokioRuntime>(disk.clone(), peers, local_addr).await?;
        let (transport, config) = (self.tcp_factory()?(&identity), Arc::new(self.config.clone()));
        let fetcher = SnapshotFetcher {
            node_id: self.id,
            app_version: machine.app_version,
            transport,
            config,
        };
        let wal_dir = (engine == LogEngine::Wal).then_some(dir);
        Repair { corruption, cluster_meta, fetcher, disk, wal_dir }.run::<TokioRuntime>().await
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
        self,
        machine: MachineVtable,
        environment: Environment,
    ) -> Result<RunningStrong, StartError> {
        let must_join = self.seeds.is_some() && environment.log.state().last.is_none();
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
        warn_if_panics_abort();
        let settings_warning = self.settings_warning();
        let Environment { disk, log, transport } = environment;
        // Load the data directory, and check that it fits the requested restore or recovery.
        let (recovered, mut skip) = {
            let requested = skip::requested_command(self.skip_command.take())?;
            let expected = self.new_identity::<R>(self.strong_engine().to_string());
            let (disk, log) = (disk.clone(), log.clone());
            let recovered = R::blocking(move || {
                let recover = || recovery::recover::<R>(machine, expected.clone(), &disk, &*log);
                let mut recovered = recover()?;
                // Check whether a command that panics has to be skipped; see `strong::skip`. This
                // may replay commands, in which case the state is loaded again.
                let skip = SkipStartup::inspect(
                    requested,
                    (machine.data_name)(),
                    &recovered.state,
                    &disk,
                    &*log,
                )?;
                if skip.may_have_changed_state() {
                    drop(recovered);
                    recovered = recover()?;
                }
                Ok::<_, StartError>((recovered, skip))
            });
            recovered.await.map_err(|e| StartError::io("recover", e))??
        };
        let Recovered { identity, is_new, snapshots, mut snapshot, mut state, schema_check } =
            recovered;
        let is_empty = log.state().last.is_none() && snapshot.is_none();
        if is_empty && self.restore_from.is_some() && !self.peers.contains_key(&self.id) {
            let reason = "restore: `peers` must list the new members, including this node";
            return Err(StartError::Config(reason.into()));
        }
        // `Builder::recover` on an empty directory is an error. A request from `RECOVER_ENV` has a
        // `last_log_id`, and is ignored with a warning below.
        if is_empty
            && self.force_recovery.last_log_id.is_none()
            && !self.force_recovery.lost_node_ids.is_empty()
        {
            return Err(StartError::Config(
                "recover: there is no data in `data_dir`. A forced recovery needs the \
                 data directory of a surviving member"
                    .into(),
            ));
        }
        if self.restore_from.is_some() && !is_empty {
            tracing::info!(
                "skipping the restore, because the data directory already has data; starting \
                 from the existing data"
            );
            remove_staged_backup::<R>(self.restore_from.as_deref(), &disk).await;
        }
        // Read the markers left by an interrupted restore, or by a stop due to a diverged state.
        let (interrupted_restore, diverged) = {
            let disk = disk.clone();
            let pending_restore = move |disk: &dyn Disk| match markers::pending_restore(disk)? {
                // The restore finished, but its marker was not removed.
                Some(_) if !is_empty => {
                    let removed = markers::end_restore(disk);
                    removed.map(|()| None).map_err(|e| StartError::io("finish the restore", e))
                }
                found => Ok(found),
            };
            let found = R::blocking(move || {
                Ok::<_, StartError>((pending_restore(&*disk)?, DivergenceMarker::read(&*disk)?))
            });
            found.await.map_err(|e| StartError::io("check for a pending restore", e))??
        };
        if let (Some(backup), None) = (interrupted_restore, &self.restore_from) {
            return Err(unfinished_restore_error(&backup));
        }
        // Restore a backup only into an empty directory.
        let restore_from = self.restore_from.take().filter(|_| is_empty);
        let pending_restore = match restore_from.clone() {
            Some(path) => {
                let read = low_priority::<R, _>(move || PendingRestore::open(machine, path));
                Some(read.await.map_err(|e| StartError::io("read the backup", e))??)
            }
            None => None,
        };
        let last_included = snapshot.as_ref().and_then(|file| file.meta.last);
        tracing::info!(
            %identity,
            last_entry = %format_optional(log.state().last),
            snapshot = %format_optional(last_included),
            "starting in strong mode"
        );
        self.check_initial_state(machine, is_new)?;
        let transport = RedirectingTransport::new(transport(&identity));
        // A node that stopped because its state diverged may restart only if the hashes now agree.
        if let Some(marker) = diverged {
            let stored = R::blocking({
                let state = state.clone();
                let log = log.clone();
                move || stored_voters(&state, &*log)
            });
            let sets = stored.await.flatten().map_err(|e| StartError::io("read the log", e))?;
            let voters = divergence::Voters { local_id: self.id, sets };

            let (state, log) = (state.clone(), log.clone());
            let replay = move |index| replay_state_hash(&state, &*log, index);
            divergence::ensure_resolved::<R>(marker, voters, replay, &*transport, disk.clone())
                .await?;
        }
        // Claim the listen address and the data directory.
        let backup_name = restore_from.map(|path| path.display().to_string());
        let name = (machine.data_name)();
        recovery::bind_and_init_dir::<R>(&identity, is_new, name, backup_name, &disk, &*transport)
            .await?;
        let (empty_applier, schema_disk) =
            (schema_check.configure_applier(Applier::new((machine.create)())), disk.clone());
        let schemas = R::blocking(move || schema_check.into_registry(schema_disk)).await;
        let schemas = schemas.map_err(|e| StartError::io("save the schema", e))??;
        if let Some(snapshot_last) = last_included {
            let truncated = recovery::truncate_conflicting_entries::<R>(&log, snapshot_last).await;
            truncated.map_err(|e| StartError::io("truncate the log", e))?;
            let purged = recovery::purge_superseded_log(&*log, snapshot_last).await;
            purged.map_err(|e| StartError::io("purge the log", e))?;
        }
        let (addr, config) = (self.advertised_addr(), Arc::new(self.config));
        let cluster_meta = Arc::new(ClusterMeta::open::<R>(disk.clone(), self.peers, addr).await?);
        // If a command has to be skipped, agree on that with the other members. Doing so starts
        // listening early, and `listener` hands over to the regular service at the end.
        let listener =
            skip.agree(&identity, &cluster_meta, &state, &disk, transport.clone()).await?;
        // Perform the forced recovery, if one is requested and still applies.
        let lost = self.force_recovery.lost_node_ids;
        let address_reused = self.force_recovery.address_reused;
        let last = log.state().last;
        if is_already_recovered(self.force_recovery.last_log_id, last) {
            tracing::info!(
                "the forced recovery has already been performed; {RECOVER_ENV} can be unset"
            );
        } else if self
            .force_recovery
            .last_log_id
            .is_some_and(|expected_last| Some(expected_last) != last)
        {
            let format_log_id =
                |id: Option<LogId>| id.map_or("nowhere".into(), |id| id.to_string());
            tracing::warn!(
                "{RECOVER_ENV} is ignored, because it specifies {} as the last log entry, but \
                 the log ends at {}. If you still want to force a recovery, specify the actual \
                 last entry",
                format_log_id(self.force_recovery.last_log_id),
                format_log_id(last)
            );
        } else if !lost.is_empty() {
            let survivor = Survivor {
                identity: &identity,
                cluster_meta: &cluster_meta,
                state: &state,
                snapshots: &snapshots,
                log: &log,
                transport: &*transport,
            };
            if let Some(recovery_snapshot) =
                force_new_cluster::<R>(survivor, &lost, &address_reused).await?
            {
                let checkpointer = state.checkpointer.clone();
                let opened = SharedState::from_snapshot(
                    checkpointer,
                    empty_applier,
                    Some(&recovery_snapshot),
                );
                state = Arc::new(opened.map_err(|e| StartError::io("load the snapshot", e))?);
                snapshot = Some(recovery_snapshot);
            }
        }
        // Complete or abort a pending forced recovery, including one that a crash interrupted.
        finish_forced_recovery::<R>(&identity, &cluster_meta, &state).await?;
        // Start Raft on the recovered state.
        let store = StateMachineStore::new(state, snapshots, snapshot, log.clone(), &config);
        let (node, fetch_transport) = (identity.node, transport.clone());
        // Before the restart, this node may have promised its leader not to vote for another node
        // for a while (the leader lease). openraft forgets that promise, so restore it.
        store.pre_vote_guard.on_startup(node, log.state().vote, config.election_timeout.end);
        let store = store.with_peer_fetcher(SnapshotFetcher {
            node_id: node,
            app_version: machine.app_version,
            transport: fetch_transport,
            config: config.clone(),
        });
        store.warnings.set(WarningKind::Settings, settings_warning);
        let store = store.with_panic_journal(skip.journal.clone());
        // Replace any entry with a skipped command by a snapshot, before Raft can replicate it.
        skip.finish(&store, &disk).await.map_err(|error| {
            let error = match ErrorCode::from_io(&error) {
                ErrorCode::Panicked => {
                    std::io::Error::other(store.state.panic.append_to(error.to_string()))
                }
                _ => error,
            };
            StartError::io("replay the log", error)
        })?;
        if let Some(corruption) = &self.repaired_corruption {
            let text =
                format!("corrupt data was repaired at startup. The node had found {corruption}");
            store.warnings.raise(WarningKind::Corruption, text);
        }
        let client_factory = RaftClientFactory::new(
            node,
            transport.clone(),
            config.clone(),
            cluster_meta.clone(),
            &store,
        );
        let raft_log = RaftLog::new(log.clone(), config.append_bytes_max, store.stats.clone());
        let (raft_log, slow_disk_election) = raft_log.with_network(&client_factory);
        let raft = Raft::<R>::new(
            node,
            Arc::new(raft_config(&identity, &config)?),
            client_factory,
            raft_log,
            store.clone(),
        );
        let storage = StorageHandles::new(log, disk);
        // Starting Raft replays the log. Report the progress to the other members meanwhile.
        let replay_notices = announce_replay(node, &store, transport.clone());
        let raft = match raft.await {
            Ok(raft) => raft,
            Err(fatal) => {
                let error =
                    std::io::Error::other(store.state.panic.append_to(describe_fatal(&fatal)));
                schemas.close().await;
                storage.release::<R>().await;
                return Err(StartError::io("start Raft", error));
            }
        };
        drop(replay_notices);
        // The slow-disk election handler needs Raft's metrics, which did not exist until now.
        slow_disk_election.upgrade().inspect(|election| election.set_metrics(raft.metrics()));
        // Assemble the node, and start serving.
        let strong = Strong::new(
            identity,
            cluster_meta,
            config,
            raft,
            store,
            transport.clone(),
            (machine, schemas),
        );
        strong.ctx.seeds.get_or_init(|| seeds);
        strong.bootstrap.set_pending_restore(pending_restore);
        if let Some(node) = self.preferred_leader {
            strong.leadership.set_preferred_leader(node);
        }
        let service = Arc::new(StrongService(strong.clone()));
        if let Some(listener) = listener {
            listener.switch_to(service);
        } else if let Err(error) = transport.listen(service).await {
            strong.stop().await;
            storage.release::<R>().await;
            return Err(error);
        }
        strong.start_tasks();
        Ok(RunningStrong::new(strong, Arc::new(storage)))
    }

    /// Starts an eventual-mode node on its own threads, with the real disk and TCP.
    pub(crate) fn spawn_eventual(mut self, machine: MachineVtable) -> StartFuture<RunningEventual> {
        Box::pin(async move {
            metric::on_node_start();
            self.check_self_in_peers()?;
            let admin = self.bind_admin()?;
            self.use_staged_backup();
            let started = NodeRuntime::launch(self.config.threads, async move || {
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
        let local_host = process::hostname();
        let names = self.peers.values().chain(&self.listen).chain(&self.admin_host_names);
        let names = AllowedHosts::new(names.chain([&addr]).chain(&local_host));
        admin::bind(addr, names).map(Some)
    }

    /// Selects the backup staged in the data directory, unless another backup is configured.
    fn use_staged_backup(&mut self) {
        let staged = self.data_dir.as_ref().map(|dir| dir.join(STAGED_BACKUP));
        self.restore_from = self.restore_from.take().or(staged.filter(|staged| staged.exists()));
    }

    /// Checks that a snapshot of the initial state could be read back. Does nothing unless the node
    /// may bootstrap a cluster, that is, it is new and has `peers`.
    fn check_initial_state(&self, machine: MachineVtable, is_new: bool) -> Result<(), StartError> {
        if !is_new || self.peers.is_empty() {
            return Ok(());
        }
        (machine.check_initial_state)()
            .map_err(|e| StartError::Config(format!("invalid `Default` state: {e}")))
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
        let settings_warning = self.settings_warning();
        let Environment { disk, log, transport } = environment;
        // With a custom log store, the engine is only a label in the identity file. Keep sled as
        // the default, because existing directories have that label.
        let engine = self.log_engine.unwrap_or(LogEngine::Sled);
        let expected = self.new_identity::<R>(eventual_engine_name(engine));
        let found = {
            let (disk, log) = (disk.clone(), log.clone());
            R::blocking(move || {
                let found =
                    recovery::load_identity(expected, (machine.data_name)(), &*disk, &*log)?;
                Ok::<_, StartError>((found, markers::pending_restore(&*disk)?))
            })
        };
        let found = found.await.map_err(|e| StartError::io("recover", e))??;
        let ((identity, is_new), interrupted_restore) = found;
        if !is_new && interrupted_restore.is_none() {
            remove_staged_backup::<R>(self.restore_from.as_deref(), &disk).await;
        }
        // Restore a backup only into a new directory, or to repeat an interrupted restore.
        let restore_from = self.restore_from.filter(|_| is_new || interrupted_restore.is_some());
        if let (Some(backup), None) = (interrupted_restore, &restore_from) {
            return Err(unfinished_restore_error(&backup));
        }
        if is_new && !self.peers.is_empty() {
            (machine.check_initial_state)()
                .map_err(|e| StartError::Config(format!("invalid `Default` state: {e}")))?;
        }
        let transport = transport(&identity);
        let name = (machine.data_name)();
        let backup_name = restore_from.as_ref().map(|path| path.display().to_string());
        recovery::bind_and_init_dir::<R>(&identity, is_new, name, backup_name, &disk, &*transport)
            .await?;
        if let Some(path) = restore_from {
            let disk = disk.clone();
            let restored = low_priority::<R, _>(move || {
                eventual::restore(machine, &path, disk.clone())?;
                markers::end_restore(&*disk).map_err(|e| StartError::io("finish the restore", e))
            });
            restored.await.map_err(|e| StartError::io("read the backup", e))??;
        }
        let local_addr = self.peers.get(&self.id).cloned().unwrap_or_default();
        let (config, peers, network) = (Arc::new(self.config), self.peers, transport.clone());
        let opened = R::blocking(move || {
            Eventual::<R>::open(machine, identity, config, peers, (log, disk), network)
        });
        let eventual = opened.await.map_err(|e| StartError::io("recover", e))??;
        if let Err(error) = eventual.ensure_not_diverged().await {
            eventual.close();
            eventual.stop().await;
            return Err(error);
        }
        if let Err(error) =
            transport.listen(Arc::new(eventual::EventualService(eventual.clone()))).await
        {
            eventual.close();
            eventual.stop().await;
            return Err(error);
        }
        if let Err(duplicate_error) = eventual.prober().check_duplicate_node(&local_addr).await {
            eventual.close();
            eventual.stop().await;
            return Err(duplicate_error);
        }
        tracing::info!(eventual.identity = %eventual.context().identity, "starting in eventual mode");
        eventual.reporter().set_settings_warning(settings_warning);
        eventual.start_background_tasks(local_addr);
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
        let listen = self.listen.as_ref().filter(|addr| !address::is_wildcard(addr));
        self.peers.get(&self.id).or(self.advertise.as_ref()).or(listen).cloned()
    }

    /// Returns the identity for a new data directory. Its random disk ID is never 0, which means
    /// unknown.
    fn new_identity<R: Runtime>(&self, engine: String) -> Identity {
        let disk = 1 + R::random_below(u64::MAX - 1);
        Identity { cluster: self.cluster.clone(), node: self.id, disk, engine }
    }

    /// Opens the real disk, log and transport. `name` is the log engine's name in the identity
    /// file.
    async fn open_environment(
        &self,
        engine: LogEngine,
        name: String,
    ) -> Result<Environment, StartError> {
        let dir = self.data_dir.clone().ok_or_else(|| config_error("no data_dir is set"))?;
        let transport = self.tcp_factory()?;
        let expected = self.new_identity::<TokioRuntime>(name);
        let (disk, log) = open_disk(engine, dir, expected).await?;
        Ok(Environment { disk, log, transport })
    }

    /// Returns a factory for the TCP transport.
    fn tcp_factory(&self) -> Result<MakeTransport, StartError> {
        let listen = self.listen.clone().or_else(|| self.peers.get(&self.id).cloned());
        let listen = listen.ok_or_else(|| {
            let id = self.id;
            config_error(&format!(
                "node {id} is not among the peers, and listen is not set. Add the node to \
                 `peers`, or set `listen`"
            ))
        })?;
        match &self.encryption {
            Some(encryption) => {
                encryption.load_credentials(Some(member_name(&self.cluster, self.id)))?;
                if let Some(addr) = self.advertised_addr() {
                    encryption.set_advertised_addr(&addr);
                }
            }
            None if !address::is_loopback(&listen) => tracing::warn!(
                "node {} is listening on {listen} without TLS: anyone who can connect can read \
                 and modify all data. Configure a secret (see docs/security.md)",
                self.id
            ),
            None => {}
        }
        let (config, routes) = (self.config.clone(), self.routes.clone());
        let encryption = self.encryption.clone();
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
            Arc::new(TcpTransport::node(options).with_encryption(encryption)) as Arc<dyn Transport>
        }))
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
            recovery::require_log(&path.join(engine.to_string()))?;
        }
        let log = open_log(engine, &path)?;
        Ok::<_, StartError>((disk as Arc<dyn Disk>, log))
    });
    opened.await.map_err(|e| StartError::io(format!("open {}", dir.display()), e))?
}

/// Removes a backup staged by `sixbells restore` once it is no longer needed. Failure is harmless.
async fn remove_staged_backup<R: Runtime>(backup: Option<&Path>, disk: &Arc<dyn Disk>) {
    if backup.is_some_and(|backup| backup.ends_with(STAGED_BACKUP)) {
        let disk = disk.clone();
        let _ = R::blocking(move || disk.remove(STAGED_BACKUP)).await;
    }
}

/// Builds the error for a directory whose restore was interrupted and is no longer configured.
fn unfinished_restore_error(backup: &str) -> StartError {
    StartError::Config(format!(
        "the restore of {backup} did not finish, so the data directory has no usable data. Start \
         the node with `restore` again, or start it on an empty directory"
    ))
}

fn config_error(message: &str) -> StartError {
    StartError::Config(message.to_owned())
}

/// How far a frame may exceed the command size limit. This covers the envelope, and lets a slightly
/// oversized command fail with `TooLarge` instead of a closed connection.
const FRAME_SLACK_BYTES: usize = 64 << 10;
