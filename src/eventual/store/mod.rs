//! Guards the [`ProtocolState`], with the log and snapshots
//! that make it durable.
//!
//! Log writes are issued under the protocol lock, so the log lists operations in the order in which
//! they reached the protocol state.

pub(super) mod snapshot_file;

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tokio::sync::oneshot;

use super::{
    context::EventualContext,
    log::{OperationLog, OperationLogEntry},
    protocol::{
        ProtocolError, ProtocolState,
        tentative_log::{AppliedState, FinalPrefix},
    },
};
use crate::{
    error::{
        CodedError, Error, ErrorCode,
        panic::{PANICKED, payload_command},
    },
    runtime::{
        Runtime,
        panics::catch_unwind,
        sync::{Mutex, MutexGuard},
    },
    storage::{FlushCallback, SnapshotFile, SnapshotStore},
};

/// Receives the result of a log fsync.
pub(super) type FsyncReceiver = oneshot::Receiver<std::io::Result<()>>;

/// Builds the stop reason for a failed log write.
pub(super) fn log_write_error(error: &std::io::Error) -> CodedError {
    CodedError::from_io(error).with_prefix("the operation log failed: ")
}

/// The storage handles, which must be dropped to release the data directory.
struct EventualStorage {
    log: Arc<OperationLog>,
    snapshots: SnapshotStore,
    /// The latest snapshot.
    snapshot: Option<SnapshotFile>,
    /// The agreed application version in that snapshot, or 0 if there is none.
    snapshot_version: u32,
}

/// Owns the protocol state and its storage, and keeps the two in step.
pub(crate) struct ProtocolStore<R: Runtime> {
    protocol: Mutex<ProtocolState>,
    /// `None` after shutdown.
    storage: Mutex<Option<EventualStorage>>,
    /// How many operations, in arrival order, are durable. Updated from the log's thread.
    durable_count: Arc<AtomicU64>,
    /// Set by `rebuild` and cleared by `allow_rebuild`, so that a failing rebuild is not retried on
    /// every access to the protocol state.
    is_rebuild_paused: AtomicBool,
    ctx: Arc<EventualContext<R>>,
}

impl<R: Runtime> ProtocolStore<R> {
    pub(super) fn new(
        ctx: Arc<EventualContext<R>>,
        protocol: ProtocolState,
        log: OperationLog,
        snapshots: SnapshotStore,
        snapshot: Option<SnapshotFile>,
        snapshot_version: u32,
    ) -> Self {
        Self {
            ctx,
            durable_count: Arc::new(AtomicU64::new(protocol.arrivals().count())),
            protocol: Mutex::new(protocol),
            is_rebuild_paused: AtomicBool::new(false),
            storage: Mutex::new(Some(EventualStorage {
                log: Arc::new(log),
                snapshots,
                snapshot,
                snapshot_version,
            })),
        }
    }

    /// Runs `change` under the protocol lock. A state machine panic or a protocol violation stops
    /// the node permanently, because its state can no longer be trusted.
    pub(super) fn with_protocol<T>(
        &self,
        change: impl FnOnce(&mut ProtocolState) -> Result<T, ProtocolError>,
    ) -> Result<T, Error> {
        // Every application compiles this function once per closure, so keep it short.
        let mut protocol = self.lock_if_running()?;
        let result = catch_unwind(|| {
            let value = change(&mut protocol)?;
            self.rebuild_if_needed(&mut protocol).map(|()| value)
        });

        match result {
            Ok(Ok(value)) => {
                Self::hash_captured_states(&mut protocol);
                Ok(value)
            }
            Ok(Err(violation)) => Err(self.halt_on_violation(&violation, protocol)),
            Err(payload) => Err(self.halt_on_panic(&*payload, protocol)),
        }
    }

    /// Locks the protocol state, and tells it which operations have become durable.
    fn lock_if_running(&self) -> Result<MutexGuard<'_, ProtocolState>, Error> {
        self.ctx.ensure_running()?;
        let mut protocol = self.protocol();
        // The previous holder of the lock may have stopped the node.
        self.ctx.ensure_running()?;
        protocol.arrivals_mut().mark_durable(self.durable_count.load(Ordering::Acquire));
        Ok(protocol)
    }

    /// Starts hashing the states that a change has captured for the periodic divergence check.
    fn hash_captured_states(protocol: &mut ProtocolState) {
        if let Some(state) = protocol.take_state_to_hash() {
            protocol.tentative().hashes().spawn_hash::<R>(state.count, || state.replay());
        }
        if let Some(state) = protocol.take_minute_state() {
            let timed = &protocol.tentative().hashes().timed;
            timed.spawn_hash::<R>(state.count, || state.replay());
        }
    }

    #[cold]
    fn halt_on_violation(
        &self,
        violation: &ProtocolError,
        protocol: MutexGuard<'_, ProtocolState>,
    ) -> Error {
        self.halt(ErrorCode::Unknown.with_message(violation.to_string()), protocol)
    }

    #[cold]
    fn halt_on_panic(
        &self,
        payload: &(dyn Any + Send),
        protocol: MutexGuard<'_, ProtocolState>,
    ) -> Error {
        self.ctx.record_panic(payload);
        let command = payload_command(payload).map(|command| format!(" on {command}"));
        let reason = ErrorCode::Panicked.with_message(format!(
            "{PANICKED}{}. See docs/runbook.md#apply-panicked",
            command.unwrap_or_default()
        ));
        self.halt(reason, protocol)
    }

    /// Stops the node before it releases the lock, so that no other task sees the untrusted state.
    fn halt(&self, reason: CodedError, protocol: MutexGuard<'_, ProtocolState>) -> Error {
        self.ctx.halt_and_unlock(reason.clone(), protocol);
        Error::stopped(reason)
    }

    /// Like [`with_protocol`](Self::with_protocol), for a closure that only reads and cannot fail.
    pub(super) fn inspect<T>(&self, read: impl FnOnce(&ProtocolState) -> T) -> Result<T, Error> {
        self.with_protocol(|protocol| Ok(read(protocol)))
    }

    /// Recomputes the node's in-memory states from the snapshot if clones of the application's
    /// state turned out to share mutable data.
    #[inline]
    pub(super) fn rebuild_if_needed(
        &self,
        protocol: &mut ProtocolState,
    ) -> Result<(), ProtocolError> {
        if protocol.needs_rebuild() { self.rebuild(protocol) } else { Ok(()) }
    }

    #[cold]
    fn rebuild(&self, protocol: &mut ProtocolState) -> Result<(), ProtocolError> {
        if self.is_rebuild_paused.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        match self.load_snapshot(protocol) {
            Ok(snapshot) => protocol.rebuild(snapshot),
            Err(error) => {
                tracing::warn!(%error, "failed to rebuild the state from the snapshot; retrying");
                Ok(())
            }
        }
    }

    /// Permits another attempt to rebuild the node's states.
    pub(super) fn allow_rebuild(&self) {
        self.is_rebuild_paused.store(false, Ordering::Relaxed);
    }

    /// Loads the latest snapshot, or returns the initial state if there is none. This blocks.
    pub(super) fn load_snapshot(
        &self,
        protocol: &ProtocolState,
    ) -> std::io::Result<(AppliedState, FinalPrefix)> {
        snapshot_file::load_or_empty(self.snapshot().as_ref(), protocol.empty_applier())
    }

    /// Locks the protocol state, even if the node has stopped. Use
    /// [`with_protocol`](Self::with_protocol) for anything that runs the state machine.
    pub(super) fn protocol(&self) -> MutexGuard<'_, ProtocolState> {
        self.protocol.lock()
    }

    fn storage(&self) -> MutexGuard<'_, Option<EventualStorage>> {
        self.storage.lock()
    }

    /// Returns the log, or `None` after shutdown.
    pub(super) fn log(&self) -> Option<Arc<OperationLog>> {
        self.storage().as_ref().map(|storage| storage.log.clone())
    }

    pub(super) fn snapshots(&self) -> Option<SnapshotStore> {
        self.storage().as_ref().map(|storage| storage.snapshots.clone())
    }

    /// Returns the latest snapshot, if any.
    pub(super) fn snapshot(&self) -> Option<SnapshotFile> {
        self.storage().as_ref().and_then(|storage| storage.snapshot.clone())
    }

    /// Returns the application version at which a replay would begin, or `None` after shutdown.
    pub(super) fn snapshot_version(&self) -> Option<u32> {
        self.storage().as_ref().map(|storage| storage.snapshot_version)
    }

    /// Makes `file` the latest snapshot, unless a newer one exists.
    pub(super) fn set_latest_snapshot(&self, file: SnapshotFile, app_version: u32) {
        if let Some(storage) = &mut *self.storage() {
            let last_id = |file: &SnapshotFile| file.meta.last;
            if storage.snapshot.as_ref().map(last_id) <= Some(last_id(&file)) {
                storage.snapshot = Some(file);
                storage.snapshot_version = app_version;
            }
        }
    }

    /// Returns the cluster ID, or 0 if none is known yet.
    pub(super) fn cluster_id(&self) -> u64 {
        self.log().map_or(0, |log| log.cluster_id())
    }

    /// Runs a log write under the protocol lock, and waits until it is durable.
    pub(super) async fn persist(
        &self,
        write: impl FnOnce(&OperationLog, FlushCallback),
    ) -> std::io::Result<()> {
        let (fsync_tx, fsync_rx) = oneshot::channel();
        let on_durable = Box::new(move |result| {
            // The caller may have stopped waiting.
            let _ = fsync_tx.send(result);
        });
        self.with_protocol(|_protocol| {
            // The protocol lock serializes log writes.
            if let Some(log) = self.log() {
                write(&log, on_durable);
            }
            Ok(())
        })
        .map_err(std::io::Error::other)?;
        fsync_rx.await.map_err(|_dropped| std::io::Error::other("the log is closed"))?
    }

    /// Logs a metadata entry, and waits until it is durable.
    pub(super) async fn persist_metadata(&self, entry: OperationLogEntry) -> Result<(), Error> {
        let saved = self.persist(|log, on_durable| log.save_metadata(entry, on_durable)).await;
        saved.map_err(|error| {
            Error::unavailable(format!("failed to write the operation log: {error}"))
        })
    }

    /// Returns a log callback that marks all of the node's current operations as durable. This
    /// is valid because operations are appended under the protocol lock, in arrival order.
    pub(super) fn flush_callback(
        &self,
        protocol: &ProtocolState,
        fsync_tx: oneshot::Sender<std::io::Result<()>>,
    ) -> FlushCallback {
        let arrival_count = protocol.arrivals().count();
        let durable_count = self.durable_count.clone();
        Box::new(move |result| {
            if result.is_ok() {
                durable_count.fetch_max(arrival_count, Ordering::Release);
            }
            // The caller may have stopped waiting.
            let _ = fsync_tx.send(result);
        })
    }

    /// Waits for an fsync, and stops the node if it fails.
    pub(super) async fn wait_for_fsync(&self, fsync_rx: FsyncReceiver) -> Result<(), Error> {
        match fsync_rx.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                let reason = log_write_error(&error);
                self.ctx.halt(reason.clone());
                Err(Error::stopped(reason))
            }
            Err(_dropped) => {
                self.ctx.ensure_running()?;
                Err(Error::stopped(ErrorCode::ShutDown.with_message("the log is closed")))
            }
        }
    }

    /// Closes the log and the snapshots, which releases the data directory.
    pub(super) async fn close(&self) {
        if let Some(log) = self.log() {
            // The protocol lock serializes log writes.
            let _protocol = self.protocol();
            log.flush_acks();
        }
        let storage = self.storage().take();
        if R::blocking(move || drop(storage)).await.is_err() {
            tracing::warn!("failed to close the operation log cleanly");
        }
    }
}
