//! Eventual mode: apply first, agree on the order later.
//!
//! Eventual mode shares the state machine, sessions, transport and client API with strong mode, but
//! has no leader. A write waits only for the local disk, so it succeeds even during a partition.
//! [`Eventual`] is the node: it wraps the protocol logic in [`Replica`](replica::Replica) with a
//! disk, a network and background tasks.
//!
//! # The life of a write
//!
//! 1. A node turns the command into an *operation* by assigning it a timestamp from its hybrid
//!    logical clock (HLC). The node's current run, or *incarnation*, is the operation's *author*.
//! 2. The node applies the operation, fsyncs it, and returns a *tentative* response.
//! 3. The node sends the operation to each peer. Other members pass it on if a peer does not get it
//!    in time. Each node applies operations in timestamp order, rolling back and replaying when one
//!    arrives late.
//! 4. Each node regularly announces a *closed timestamp*, at or below which it will create no more
//!    operations. An operation is *final* once every member has stored it, and every member's
//!    closed timestamp has reached the operation's timestamp.
//! 5. If the final response differs from the tentative one, the response is *revoked* and the
//!    application receives a revocation *notice*.
//!
//! A *receipt* identifies a write, so that its caller can wait for the final outcome ([`Settled`]).
//! A causal [`Token`] records which operations a client has observed. A node must have them before
//! it serves that client.
//!
//! Reads see tentative operations, except for [`ReadService::read_stable`]. It queries the *final
//! state*, which includes only final operations.
//!
//! [`replica`], [`log`] and [`membership`] define the terms of their own areas.
//!
//! # Components
//!
//! Each component owns its state and receives its dependencies in its constructor. None refers to
//! [`Eventual`], which only connects the components, dispatches requests and shuts down.
//!
//! | Module | Contents | Main components |
//! |---|---|---|
//! | `replica` | Acceptance, ordering and finality rules, without I/O | |
//! | `log/` | Operations, responses and revocation notices on disk | |
//! | `context` | Configuration, network, signals and stop state | |
//! | `startup` | The phases of [`Eventual::open`] | |
//! | `store` | The replica lock and the storage handles | [`ReplicaStore`] |
//! | `requests/` | Writes, reads and receipts | [`WriteService`], [`Proposer`], [`ReadService`] |
//! | `sync/` | Replication and finality | [`SyncSender`], [`SyncReceiver`], [`Finalizer`] |
//! | `relay/` | Routes around broken links | [`RelayService`] |
//! | `membership/` | Membership and peer handshakes | [`MembershipService`], [`HandshakeService`] |
//! | `snapshots/` | Snapshots and backups | [`SnapshotService`], [`BackupService`] |
//! | `health/` | Status, health checks and the wall clock | [`HealthReporter`] |
//!
//! # Invariants
//!
//! - A response is returned only after its operation is durable on this node.
//! - A command whose session is unknown here is rejected, because its response cannot be computed.
//! - Operations are logged in the order in which the replica received them.
//! - After a fatal error (a disk failure, a state machine panic or state divergence), the node
//!   accepts, sends and serves nothing.

mod context;
// The `plant` feature enables the test hooks.
#[cfg(any(test, feature = "plant"))]
pub(crate) mod fuzz;
mod health;
pub(crate) mod log;
pub(crate) mod membership;
mod relay;
pub(crate) mod replica;
pub(crate) mod requests;
mod snapshots;
mod startup;
mod store;
mod sync;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use self::{
    context::EventualContext,
    health::{HealthReporter, monitor::EventualHealth, wall_clock::SmoothedClock},
    log::OperationLog,
    membership::{
        change::MembershipService, drain::Drainer, handshake::HandshakeService,
        paxos_rpc::PaxosService, probe::PeerProber, split_brain::SplitBrainResolver,
        version::VersionNegotiator,
    },
    relay::{RelayService, RelayTransport},
    requests::{
        outcomes::ReceiptService, propose::Proposer, read::ReadService, write::WriteService,
    },
    snapshots::{backup::BackupService, compaction::SnapshotService},
    store::ReplicaStore,
    sync::{
        clock::ClockDriver, divergence::DivergenceDetector, finality::Finalizer,
        receiver::SyncReceiver, sender::SyncSender, state_hash::StateHashLogger,
    },
};
use crate::{
    admission::{Admission, schema_registry::StartupSchemaCheck},
    command::{applier::Applier, state_monitor::StateMonitor},
    config::Config,
    error::StartError,
    error_code::ErrorCode,
    machine::erased::MachineVtable,
    runtime::{self, Runtime},
    storage::{
        Disk, Identity, LogStore, SnapshotStore, divergence_marker::DivergenceMarker,
        ignore_flush_result,
    },
    transfer::snapshot_receiver::SnapshotReceiver,
    transport::Transport,
};

pub(crate) use self::{
    log::revocation_feed::RevocationNotice,
    requests::{
        dispatch::EventualService,
        receipt::{ReceiptBackend, ReceiptOutcome, ReceiptRequest},
        session::CausalSessionBackend,
    },
    snapshots::backup::restore,
};

pub use self::{
    log::unreplicated::{UnreplicatedWrite, unreplicated_writes},
    requests::{
        receipt::{Receipt, ReceiptId, RevokedAnswer, RevokedAnswers, Settled},
        session::EventualSession,
        token::Token,
    },
};

/// The interval of the maintenance loop.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A running node in eventual mode. It connects the components, dispatches requests to them and
/// shuts them down.
pub(crate) struct Eventual<R: Runtime> {
    versions: Arc<VersionNegotiator<R>>,
    reads: Arc<ReadService<R>>,
    writes: Arc<WriteService<R>>,
    receipts: ReceiptService<R>,
    prober: Arc<PeerProber<R>>,
    drainer: Arc<Drainer<R>>,
    membership: Arc<MembershipService<R>>,
    handshakes: Arc<HandshakeService<R>>,
    state_hashes: Arc<StateHashLogger<R>>,
    snapshots: Arc<SnapshotService<R>>,
    backups: BackupService<R>,
    sender: Arc<SyncSender<R>>,
    receiver: Arc<SyncReceiver<R>>,
    relay: Arc<RelayService<R>>,
    clock: Arc<ClockDriver<R>>,
    divergence: Arc<DivergenceDetector<R>>,
    finalizer: Arc<Finalizer<R>>,
    reporter: Arc<HealthReporter<R>>,
    store: Arc<ReplicaStore<R>>,
    ctx: Arc<EventualContext<R>>,
}

impl<R: Runtime> Eventual<R> {
    /// Recovers the node from its snapshot and log. Does not start the background tasks.
    pub(crate) fn open(
        machine: MachineVtable,
        identity: Identity,
        config: Arc<Config>,
        peers: BTreeMap<u64, String>,
        log: Arc<dyn LogStore>,
        disk: Arc<dyn Disk>,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Self>, StartError> {
        // A new log uses this as its first incarnation. Every restart increases the incarnation, so
        // staying below 2^63 prevents an overflow.
        let incarnation_seed = R::random_below(u64::MAX >> 1);
        let (log, mut recovered) =
            OperationLog::open(log, identity.node, incarnation_seed, machine.app_version)
                .map_err(|e| StartError::io("read the operation log", e))?;
        let members = startup::recover_membership(&recovered, peers);
        let logged_app_version = recovered.metadata.initial_app_version;

        let schema_check = StartupSchemaCheck::read(machine, &*disk)?;
        startup::check_logged_commands(&schema_check, &*disk, &recovered)?;

        let (snapshots, snapshot) = SnapshotStore::open(disk.clone())
            .map_err(|e| StartError::io("open the snapshots", e))?;
        // The 0 is a placeholder for the initial application version, which the replay sets.
        let mut empty_applier =
            schema_check.configure_applier(Applier::new_eventual((machine.create)(), 0));

        // A logged state hash is comparable only if the state's schema is unchanged, and the hash
        // is not that of a diverged state. The fingerprint is inverted if the state has sets.
        let diverged = DivergenceMarker::read(&*disk)?;
        let schema_fingerprint = (machine.app_schema)().state_fingerprint();
        let logged_hash = recovered.metadata.state_hash;
        recovered.metadata.state_hash = logged_hash.filter(|state_hash| {
            [schema_fingerprint, !schema_fingerprint].contains(&state_hash.schema_fingerprint)
                && diverged.is_none()
                && config.state_hash_entries > 0
        });

        let replay = startup::LogReplay {
            identity: &identity,
            config: &config,
            members: &members,
            snapshot: snapshot.as_ref(),
            empty_applier: &mut empty_applier,
            app_version: machine.app_version,
        };
        let (mut replica, initial_app_version) = replay.run(&mut recovered)?;
        if logged_hash != recovered.metadata.state_hash {
            startup::clear_state_hash(&log, schema_fingerprint);
        }
        drop(recovered);
        log.migrate_legacy_log(replica.version_vector());

        let wall_clock = SmoothedClock::new();
        startup::check_wall_clock(&mut replica, wall_clock.now_ms());

        startup::check_compacted_commands(&schema_check, &*disk, &replica)?;
        let weak_disk = Arc::downgrade(&disk);
        let schemas = schema_check.into_registry(disk)?;
        if logged_app_version.is_none() {
            log.save_metadata(
                log::OperationLogEntry::InitialAppVersion(initial_app_version),
                ignore_flush_result(),
            );
        }

        let transport = RelayTransport::new(replica.author(), transport);
        let ctx = Arc::new(EventualContext::new(
            identity, config, machine, transport, schemas, wall_clock, members,
        ));
        let snapshot_receiver = SnapshotReceiver::new(snapshots.clone());
        let store = Arc::new(ReplicaStore::new(ctx.clone(), replica, log, snapshots, snapshot));
        let divergence = DivergenceDetector::new(ctx.clone(), store.clone(), weak_disk, diverged);
        Ok(Arc::new(Self::assemble(ctx, store, snapshot_receiver, Arc::new(divergence))))
    }

    /// Creates the components in dependency order.
    fn assemble(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ReplicaStore<R>>,
        snapshot_receiver: SnapshotReceiver,
        divergence: Arc<DivergenceDetector<R>>,
    ) -> Self {
        let admission = Arc::new(Admission::new(&ctx.config).with_schemas(ctx.schemas.clone()));
        let proposer = Arc::new(Proposer::new(ctx.clone(), store.clone()));
        let versions =
            Arc::new(VersionNegotiator::new(ctx.clone(), store.clone(), proposer.clone()));
        let reads = Arc::new(ReadService::new(ctx.clone(), store.clone(), admission.clone()));
        let writes = Arc::new(WriteService::new(
            ctx.clone(),
            store.clone(),
            admission.clone(),
            proposer.clone(),
            versions.clone(),
            reads.clone(),
        ));
        let receipts = ReceiptService::new(ctx.clone(), store.clone());

        let health = Arc::new(EventualHealth::new());
        let reporter = Arc::new(HealthReporter::new(ctx.clone(), store.clone(), health.clone()));
        let state_hashes = Arc::new(StateHashLogger::new(ctx.clone(), store.clone()));
        let snapshots = Arc::new(SnapshotService::new(
            ctx.clone(),
            store.clone(),
            health.clone(),
            state_hashes.clone(),
            snapshot_receiver,
        ));
        let backups = BackupService::new(ctx.clone(), store.clone());

        let receiver = Arc::new(SyncReceiver::new(ctx.clone(), store.clone()));
        let relay = Arc::new(RelayService::new(ctx.clone(), store.clone()));
        let clock = Arc::new(ClockDriver::new(
            ctx.clone(),
            store.clone(),
            health.clone(),
            proposer.clone(),
        ));
        let finalizer = Arc::new(Finalizer::new(ctx.clone(), store.clone(), divergence.clone()));

        let prober = Arc::new(PeerProber::new(ctx.clone(), store.clone()));
        let paxos = Arc::new(PaxosService::new(ctx.clone(), store.clone()));
        let drainer = Arc::new(Drainer::new(ctx.clone(), store.clone()));
        let split_brain = Arc::new(SplitBrainResolver::new(
            ctx.clone(),
            store.clone(),
            prober.clone(),
            paxos.clone(),
            drainer.clone(),
        ));

        // The only circular dependency: replication spreads the membership, and a new membership
        // starts replication tasks.
        let mut services = None;
        let sender = Arc::new_cyclic(|sender| {
            let membership = Arc::new(MembershipService::new(
                ctx.clone(),
                store.clone(),
                prober.clone(),
                paxos.clone(),
                split_brain.clone(),
                sender.clone(),
            ));
            let handshakes = Arc::new(HandshakeService::new(
                ctx.clone(),
                store.clone(),
                prober.clone(),
                membership.clone(),
            ));
            services = Some((membership, handshakes.clone()));
            SyncSender::new(
                ctx.clone(),
                store.clone(),
                prober.clone(),
                handshakes,
                snapshots.clone(),
                relay.clone(),
            )
        });
        let (membership, handshakes) = services.expect("invariant: the closure has run");

        Self {
            versions,
            reads,
            writes,
            receipts,
            prober,
            drainer,
            membership,
            handshakes,
            state_hashes,
            snapshots,
            backups,
            sender,
            receiver,
            relay,
            clock,
            divergence,
            finalizer,
            reporter,
            store,
            ctx,
        }
    }

    /// Fails if this node had diverged before its restart, and its state still differs.
    pub(crate) async fn ensure_not_diverged(&self) -> Result<(), StartError> {
        self.divergence.check_marker().await
    }

    /// Starts replication and the other background tasks. `local_addr` is this node's address.
    pub(crate) fn start_tasks(self: &Arc<Self>, local_addr: String) {
        runtime::spawn::<R>(self.clone().maintenance_loop(local_addr));
        self.sender.reconcile_replicators();
        let schemas = self.ctx.schemas.clone();
        runtime::spawn::<R>(async move { schemas.persist_loop::<R>().await });
        runtime::spawn::<R>(self.clock.clone().clock_loop());
        runtime::spawn::<R>(self.finalizer.clone().finality_loop());
        runtime::spawn::<R>(self.snapshots.clone().compaction_loop());
        runtime::spawn::<R>(self.reporter.clone().disk_space_loop());
    }

    /// Runs periodic maintenance until the node stops: checks for a duplicate of this node,
    /// contacts a removed member, settles the cluster ID and application version, expires
    /// abandoned backups, and updates the gauges.
    async fn maintenance_loop(self: Arc<Self>, local_addr: String) {
        let mut state_monitor = StateMonitor::new();
        let mut pass = 0;
        while self.ctx.ensure_running().is_ok() {
            R::sleep(MAINTENANCE_INTERVAL).await;
            self.reporter.check_state(&mut state_monitor);
            if let Err(error) = self.prober.check_duplicate_node(&local_addr).await {
                self.ctx.halt(ErrorCode::Replaced.with_message(error.to_string()));
            }
            self.handshakes.contact_removed_member(pass).await;
            pass = pass.wrapping_add(1);
            self.handshakes.ensure_cluster_id().await;
            self.versions.propose_app_version_upgrade().await;
            self.backups.expire_idle();
            self.reporter.update_loopback_warning(self.versions.callers()).await;
            self.reporter.update_gauges();
        }
    }

    /// Shuts down gracefully: drains, stops all tasks and releases the data directory.
    pub(crate) async fn stop(&self) {
        self.drainer.drain_for_shutdown().await;
        self.state_hashes.hash_on_shutdown().await;
        self.close();
        self.backups.close().await;
        self.snapshots.close().await;
        self.ctx.schemas.close().await;
        self.ctx.transport.closed().await;
        self.store.close().await;
    }

    /// Stops serving immediately, without draining.
    pub(crate) fn close(&self) {
        self.ctx.close();
    }

    pub(crate) fn context(&self) -> &EventualContext<R> {
        &self.ctx
    }

    pub(crate) fn reads(&self) -> &ReadService<R> {
        &self.reads
    }

    pub(crate) fn prober(&self) -> &PeerProber<R> {
        &self.prober
    }

    pub(crate) fn drainer(&self) -> &Drainer<R> {
        &self.drainer
    }

    pub(crate) fn membership(&self) -> &MembershipService<R> {
        &self.membership
    }

    pub(crate) fn backups(&self) -> &BackupService<R> {
        &self.backups
    }

    pub(crate) fn reporter(&self) -> &HealthReporter<R> {
        &self.reporter
    }
}

impl<R: Runtime> fmt::Debug for Eventual<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ctx.identity)
    }
}
