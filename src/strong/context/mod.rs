//! The identity, configuration and handles that the components of a node share.
//!
//! [`NodeContext`] holds no component, so every component can depend on it without creating a
//! cycle.

mod applied;
pub(super) mod cluster_view;
pub(super) mod leader_changes;
pub(super) mod liveness;
mod peer_calls;
pub(super) mod redirect;
pub(super) mod replica;

use std::{
    pin::pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::{Either, select};
use openraft::{async_runtime::watch::WatchReceiver, errors::Fatal};
use tokio::sync::oneshot;

use self::{
    leader_changes::LeaderChanges, liveness::LeaderLiveness, redirect::RedirectingTransport,
    replica::ReplicaState,
};
use super::{
    Raft,
    backpressure::{compaction::Compaction, proposal_queue::WriteResult},
    clock::{ClusterClock, stale_entries::StaleEntries},
    leader_silence::LeaderSilence,
    raft::{errors, state::SharedState, types::TypeConfig},
    stats::{
        NodeStats,
        apply_progress::{ApplyLag, LogIndexes},
        uptime::Uptime,
    },
};
use crate::{
    admission::schema_registry::SchemaRegistry,
    config::Config,
    encoding::payload::Encoding,
    error::{Error, ErrorCode},
    machine::erased::MachineVtable,
    runtime::{Runtime, spawner::NodeSpawner},
    status::health::DISK_STALL_TIMEOUT,
    storage::{ClusterMeta, Disk, Identity, LogStore},
    telemetry::metric::NodeMetrics,
    transport::{Peer, peer_versions::PeerVersions},
    why::warnings::Warnings,
};

/// The state and handles that all components share.
pub(crate) struct NodeContext<R: Runtime> {
    /// The cluster name, the node ID, and the disk ID that identifies this data directory.
    pub(super) identity: Identity,
    /// The persistent cluster ID, and the configured `peers` and address.
    pub(super) cluster_meta: Arc<ClusterMeta>,
    /// The other replicas, or the addresses from `Builder::join`. Set before the tasks start.
    pub(crate) seeds: OnceLock<Vec<Peer>>,
    pub(super) replica: Option<ReplicaState>,
    /// Whether this node may help to form an empty cluster without `sixbells init`.
    pub(super) may_bootstrap: bool,
    /// Whether this node, as the leader, tries each entry on a copy of the state.
    pub(super) catches_panics: bool,
    pub(crate) config: Arc<Config>,
    pub(crate) raft: Raft<R>,
    pub(crate) state: Arc<SharedState<R>>,
    pub(super) transport: Arc<RedirectingTransport>,
    /// The functions and constants of the application's state machine, with its type erased.
    pub(super) machine: MachineVtable,
    pub(super) compaction: Arc<Compaction>,
    /// The failure detector for the leader.
    pub(super) liveness: Arc<LeaderLiveness<R>>,
    pub(super) leader_changes: LeaderChanges<R>,
    pub(super) leader_silence: Arc<LeaderSilence>,
    pub(super) stale_entries: Arc<StaleEntries>,
    pub(super) warnings: Arc<Warnings<R>>,
    pub(super) uptime: Uptime<R::Instant>,
    pub(super) stats: Arc<NodeStats<R>>,
    pub(super) gauges: Arc<NodeMetrics>,
    /// The source of the timestamps that the leader assigns to log entries.
    pub(super) clock: Arc<ClusterClock>,
    /// The protocol version of each peer.
    pub(super) peer_versions: PeerVersions,
    /// The known schemas of the application's types, for checks during a rolling upgrade.
    pub(super) schemas: Arc<SchemaRegistry>,
    /// Serializes membership changes, and keeps the membership stable for code that checks it
    /// before proposing.
    pub(super) membership_change_lock: tokio::sync::Mutex<()>,
    /// The data directory. Weak, so that handles do not keep it open after shutdown.
    pub(super) disk: Weak<dyn Disk>,
    /// Weak, because the log closes when its last owner drops it, and handles can keep this struct
    /// alive after shutdown.
    pub(super) log: Weak<dyn LogStore>,
    /// Runs the work that several callers wait for.
    pub(crate) spawner: NodeSpawner,
    /// Set once the node has stopped serving.
    pub(super) closing: AtomicBool,
}

impl<R: Runtime> NodeContext<R> {
    pub(super) fn seeds(&self) -> &[Peer] {
        self.seeds.get().map_or(&[], Vec::as_slice)
    }

    /// Whether this node has stopped serving.
    pub(crate) fn is_closed(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Returns `Stopped` if the node was closed or has hit a fatal error.
    pub(super) fn ensure_running(&self) -> Result<(), Error> {
        self.state.ensure_usable()?;
        if self.closing.load(Ordering::Relaxed) {
            return Err(Error::Stopped("it was shut down or dropped".into()));
        }
        match &self.raft.metrics().borrow_watched().running_state {
            Ok(()) => Ok(()),
            Err(fatal) => Err(self.raft_stopped(fatal)),
        }
    }

    /// The code of the error that stopped this node. It is tracked separately because openraft
    /// keeps only the message.
    pub(crate) fn fault_code(&self) -> ErrorCode {
        let table_fault = self.state.checkpointer.fatal_error().map(|reason| reason.code);
        // Return the first specific code from the state machine, the tables or the log.
        let mut codes =
            [self.state.fault_code(), table_fault, self.stats.disk_fault()].into_iter().flatten();
        codes.find(|code| *code != ErrorCode::Unknown).unwrap_or(ErrorCode::Unknown)
    }

    /// Builds a `Stopped` error with the code of this node's fault.
    pub(super) fn stopped_error(&self, reason: String) -> Error {
        Error::stopped(self.fault_code().with_message(reason))
    }

    /// Returns the error for a request that failed because Raft has stopped.
    pub(super) fn raft_stopped(&self, fatal: &Fatal<TypeConfig<R>>) -> Error {
        self.stopped_error(errors::describe_fatal(fatal))
    }

    /// Unwraps a result from the proposal queue, mapping a closed channel to `Stopped`.
    pub(super) fn result_or_stopped(
        &self,
        received: Result<WriteResult, oneshot::error::RecvError>,
    ) -> WriteResult {
        received.unwrap_or_else(|_closed| {
            // The entry may have been appended before Raft stopped, so the error must not claim
            // that the write had no effect.
            self.ensure_running()?;
            Err(Error::Stopped(errors::SHUT_DOWN.into()))
        })
    }

    /// The encoding for queries from this process: the one that the cluster has agreed on or, if it
    /// has not agreed on one yet, the application's own.
    pub(super) fn encoding(&self) -> Encoding {
        self.state.version().map_or(self.machine.encoding, |version| version.encoding)
    }

    /// How long the log has been waiting for the disk without progress.
    pub(crate) fn log_stall_time(&self) -> Duration {
        Duration::from_micros(self.stats.log_stall_us())
    }

    /// This node's log indexes, or zeros if its state has failed. Never waits for user code.
    pub(super) fn log_indexes(&self) -> LogIndexes {
        let Ok(applied) = self.state.with_cached_summary(|summary| summary.applied()) else {
            return LogIndexes::default();
        };
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        LogIndexes {
            proposed: metrics.last_log_index.filter(|_| metrics.state.is_leader()),
            committed: metrics.local_committed.as_ref().map_or(0, |id| id.index),
            applied: applied.map_or(0, |id| id.index),
            running_position: self.state.running_call.position(),
        }
    }

    /// Samples the apply lag of this node and its peers. A stopped node has none.
    pub(super) fn apply_lag(&self) -> ApplyLag {
        if self.ensure_running().is_err() {
            return ApplyLag::default();
        }
        self.stats.apply_progress.sample(self.log_indexes(), self.uptime.now_us())
    }

    /// Rechecks whether this node has so many unapplied entries that the leader should pause
    /// replication to it.
    pub(super) fn update_unapplied_log(&self) {
        let LogIndexes { applied, committed, .. } = self.log_indexes();
        self.compaction.unapplied.update(applied, committed, self.uptime.now_us());
    }

    /// Awaits disk-bound work, or returns `None` once the disk has stalled.
    pub(crate) async fn unless_disk_stalls<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let stalled = async {
            while self.log_stall_time() < DISK_STALL_TIMEOUT {
                R::sleep(self.config.heartbeat).await;
            }
        };
        match select(pin!(work), pin!(stalled)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
