//! Taking backups.
//!
//! A backup is a snapshot taken after a read barrier, so it includes every write that was
//! acknowledged before it was requested.

use std::{io, path::PathBuf, sync::Arc};

use openraft::async_runtime::watch::WatchReceiver;

use super::SnapshotService;
use crate::{
    command::version::ClusterVersion,
    error::{Error, ErrorCode},
    machine::table::WithTableRows,
    runtime::{
        BoxFuture, Instant, Runtime, low_priority,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::health::DISK_STALL_TIMEOUT,
    storage::{Backup, Identity, SnapshotFile, SnapshotReader},
    strong::raft::{
        errors, state::StateSummary, state_machine::StateMachineStore, types::log_id_from_raft,
    },
    transport::{
        rpc::BackupChunk,
        transfer::backup::{Progress, save, snapshot_read_error},
    },
    types::ids::{LogId, random_request_id},
};

impl<R: Runtime> SnapshotService<R> {
    /// Writes a backup of the current state to `path`.
    pub(crate) async fn backup(
        self: &Arc<Self>,
        path: PathBuf,
        progress: Progress<'_>,
    ) -> Result<Backup, Error> {
        let download_id = random_request_id::<R>();
        let read_chunk = |offset| -> BoxFuture<'_, _> {
            // Reading a chunk takes locks that the caller's future must not hold.
            let service = self.clone();
            let chunk = async move { service.backup_chunk(download_id, offset, None).await };
            let chunk = self.ctx.spawner.run(chunk);
            Box::pin(async { chunk.await.unwrap_or_else(|_closed| Err(Error::shut_down())) })
        };
        let info = save::<R>(&path, progress, &read_chunk).await?;
        tracing::info!(path = %path.display(), backup = %info, "backup written");
        Ok(info)
    }

    /// Returns the chunk at byte `offset` of the download that the caller identifies by
    /// `download_id`.
    ///
    /// A peer that only needs a snapshot passes the entry that it must cover. That skips the read
    /// barrier, so it works without a leader.
    pub(crate) async fn backup_chunk(
        &self,
        download_id: u128,
        offset: u64,
        must_cover: Option<LogId>,
    ) -> Result<BackupChunk, Error> {
        // Fail fast on a stalled disk. The first chunk has a long timeout, and the caller could use
        // another member instead.
        let stalled =
            || Error::Unavailable(ErrorCode::DiskHangs.with_message("the node's disk is stalled"));
        let open = async {
            if self.ctx.log_stall_time() < DISK_STALL_TIMEOUT {
                self.ctx
                    .unless_disk_stalls(self.open_backup(must_cover))
                    .await
                    .ok_or_else(stalled)?
            } else {
                Err(stalled())
            }
        };
        let chunk = self.backup_streams.read_chunk(download_id, offset, open).await;

        // If the snapshot file is corrupt, rebuild it so that a later attempt can succeed.
        if let Err(error) = &chunk
            && error.code() == ErrorCode::Damaged
        {
            self.state_machine_store().await?.spawn_snapshot_rebuild(&error.to_coded());
        }
        chunk
    }

    /// Returns a handle to the state machine store, which openraft owns.
    pub(super) async fn state_machine_store(&self) -> Result<StateMachineStore<R>, Error> {
        let store = self.ctx.raft.with_state_machine(|store: &mut StateMachineStore<R>| {
            let store = store.clone();
            Box::pin(async { store })
        });
        store.await.map_err(|e| self.ctx.raft_stopped(&e))
    }

    /// Opens a snapshot that covers `must_cover` or, if that is `None`, every acknowledged write.
    /// Takes a new snapshot if necessary.
    async fn open_backup(
        &self,
        must_cover: Option<LogId>,
    ) -> Result<(Backup, SnapshotReader), Error> {
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        if must_cover.is_some()
            && self.ctx.state.with_cached_summary(StateSummary::applied)? < must_cover
        {
            return Err(Error::Unavailable(
                "the node has not yet applied the log entry that the backup must include".into(),
            ));
        }

        loop {
            // Injected bug `BackupAtOnce`: take a backup without the read barrier.
            if must_cover.is_some() || bug_injected(Bug::BackupAtOnce) {
                break;
            }
            match self.barrier.read_barrier(random_request_id::<R>(), deadline).await {
                Err(Error::NotLeader { .. } | Error::Unknown(_))
                    if self.ctx.back_off(deadline).await => {}
                Err(Error::NotLeader { .. } | Error::Unknown(_)) => {
                    return Err(self.ctx.no_leader_error());
                }
                ready => break ready?,
            }
        }

        loop {
            // An existing snapshot is enough if it covers the requested entry.
            let needs_snapshot = must_cover.is_none()
                || self
                    .ctx
                    .raft
                    .metrics()
                    .borrow_watched()
                    .snapshot
                    .as_ref()
                    .map(log_id_from_raft::<R>)
                    < must_cover;
            let snapshot = if needs_snapshot { self.snapshot().await } else { Ok(()) };
            let file = match snapshot {
                Ok(()) => self.current_snapshot_file().await?,
                // Tables cannot be checkpointed once their file is deleted, but can still be read.
                Err(_) if self.is_data_dir_deleted().await => Some(self.export_state().await?),
                Err(error) => return Err(error),
            };

            let Some(file) = file else { continue };
            let SnapshotFile { meta, bytes, .. } = &file;
            let info = Backup {
                cluster: self.ctx.identity.cluster.clone(),
                last: meta.last.unwrap_or_default(),
                encoding: self.ctx.state.version().unwrap_or(ClusterVersion::LEGACY).encoding,
                bytes: *bytes,
                unverified: None,
            };
            match R::blocking(move || file.reader()).await.and_then(|opened| opened) {
                Ok(reader) => return Ok((info, reader)),
                // A newer snapshot has just replaced it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(snapshot_read_error(&error)),
            }
        }
    }

    async fn is_data_dir_deleted(&self) -> bool {
        let Some(disk) = self.ctx.disk.upgrade() else { return false };
        R::blocking(move || Identity::is_missing(&*disk)).await.unwrap_or(false)
    }

    /// Writes the applied state to a temporary file, without taking a snapshot.
    async fn export_state(&self) -> Result<SnapshotFile, Error> {
        let snapshots = self.state_machine_store().await?.snapshots;
        let export = async {
            let captured = self.ctx.state.capture_for_snapshot()?;
            let captured =
                captured.ok_or_else(|| io::Error::other("the state is being replaced"))?;
            low_priority::<R, _>(move || snapshots.export(captured.meta(), WithTableRows(captured)))
                .await?
        };
        export.await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::unavailable(format!(
                "node {} cannot write a snapshot, because its data directory was deleted. Create the \
                 directory again, without restarting the node",
                self.ctx.identity.node
            )),
            _ => self.export_error(&error),
        })
    }

    /// Names this node, because the caller would otherwise suspect its own disk.
    fn export_error(&self, cause: &io::Error) -> Error {
        Error::unavailable(format!(
            "node {} cannot write a snapshot: {cause}",
            self.ctx.identity.node
        ))
    }

    /// Returns the current snapshot as a file. A snapshot that exists only as a checkpoint of the
    /// on-disk tables is first written out to one.
    async fn current_snapshot_file(&self) -> Result<Option<SnapshotFile>, Error> {
        let current = self.ctx.raft.get_snapshot().await;
        let current = current.map_err(|e| self.ctx.raft_stopped(&errors::into_fatal(e)))?;
        let Some(file) = current.map(|current| current.snapshot) else { return Ok(None) };
        if file.has_file() {
            return Ok(Some(file));
        }
        let written = self.state_machine_store().await?.materialize_snapshot(file).await;
        written.map(Some).map_err(|error| self.export_error(&error))
    }
}
