//! Bootstraps a new cluster from a backup.
//!
//! A restored cluster keeps the backup's sessions and idempotency keys, so retries of earlier
//! requests are still deduplicated. It gets a new cluster ID, so it rejects members of the old
//! cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use openraft::{
    Membership,
    alias::{StoredMembershipOf, VoteOf},
};

use super::{
    Bootstrap,
    restore::{LoadedBackup, PendingRestore, ProgressCounting, RestoredState},
};
use crate::{
    error::Error,
    runtime::{Runtime, sync::MutexGuard},
    status::strong::Member,
    storage::{data_dir, markers},
    strong::{
        clock::wall_clock_ms,
        raft::{
            state::ReplicatedState,
            state_machine::to_snapshot,
            types::{FICTITIOUS_LEADER, TypeConfig, log_id_to_raft},
        },
        snapshots::index_bump::first_log_id_after_restore,
    },
    types::ids::{NodeId, Term},
};

impl<R: Runtime> Bootstrap<R> {
    /// Locks the backup that the cluster will be bootstrapped from, if a restore is pending.
    fn pending_restore(&self) -> MutexGuard<'_, Option<PendingRestore>> {
        self.pending_restore.lock()
    }

    /// Bootstraps the cluster with these members and the state from the backup.
    pub(super) async fn bootstrap_from_backup(
        &self,
        members: BTreeMap<NodeId, Member>,
    ) -> Result<(), Error> {
        // Move the decoded backup out, to avoid holding two copies of the state. If this attempt
        // fails, the next one reads the file again.
        let (path, loaded, progress) = {
            let mut restore = self.pending_restore();
            let restore = restore.as_mut().ok_or_else(Error::shut_down)?;
            (restore.path.clone(), restore.loaded.take(), restore.progress.clone())
        };

        let machine = self.ctx.machine;
        let file = path.clone();
        // Decode the backup on a background thread.
        let loaded = R::blocking(move || match loaded {
            Some(loaded) => Ok(loaded),
            None => LoadedBackup::load(machine, &file),
        });
        let loaded = loaded.await.and_then(|loaded| loaded.map_err(io::Error::other));
        let loaded = loaded.map_err(|e| Error::unavailable(e.to_string()))?;
        let LoadedBackup {
            mut applier, last_log_id: backup_last, copy_verbatim, fingerprint, ..
        } = loaded;

        applier.enable_time();

        // Place the snapshot far beyond the backup's last entry, so that no index of the old
        // cluster is reused.
        let last = first_log_id_after_restore(backup_last, applier.time(), wall_clock_ms::<R>());
        // Fencing tokens continue from there, above any that the old cluster issued.
        applier.raise_fencing_token(last.index);

        let io_error = |e: io::Error| Error::unavailable(e.to_string());
        let voters = vec![members.keys().copied().collect::<BTreeSet<NodeId>>()];
        let membership = Membership::new(voters, members).map_err(Error::invalid)?;
        let membership =
            StoredMembershipOf::<TypeConfig<R>>::new(Some(log_id_to_raft::<R>(last)), membership);
        let state = ReplicatedState::<R>::from_backup(applier, last, membership);

        let snapshots = self.snapshots.storage().await.ok_or_else(Error::shut_down)?;
        let copy_from = copy_verbatim.then(|| (path.clone(), fingerprint));
        progress.reset();
        let built = R::blocking(move || {
            snapshots.build_unpublished(
                state.meta(),
                ProgressCounting { inner: RestoredState { state, copy_from }, progress },
            )
        });
        let file = built.await.and_then(|built| built).map_err(io_error)?;

        // Install the snapshot as if a leader had sent it and then died. The members then elect a
        // real leader.
        let term = (last.term + 1).max(self.term_of_interrupted_restore().unwrap_or(0));
        let vote = VoteOf::<TypeConfig<R>>::new_committed(term, FICTITIOUS_LEADER);
        let snapshot = to_snapshot::<R>(file).map_err(io_error)?;
        let installed = self.ctx.raft.install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(|e| self.ctx.raft_stopped(&e))?;
        if installed.vote != vote {
            return Err(Error::Unavailable(
                "another member became leader during the restore".into(),
            ));
        }

        tracing::info!(%last, "bootstrapped a new cluster from a backup");

        // The snapshot is durable, so a restart no longer needs the backup.
        if let Some(disk) = self.ctx.disk.upgrade() {
            data_dir::remove_staged_backup::<R>(Some(&path), &disk).await;
        }
        Ok(())
    }

    /// Returns the term of the vote that an earlier attempt has stored, perhaps for another backup.
    /// Raft would reject a snapshot from an earlier term.
    fn term_of_interrupted_restore(&self) -> Option<Term> {
        let vote = self.ctx.log.upgrade()?.state().vote?;
        (vote.voted_for == FICTITIOUS_LEADER).then_some(vote.term)
    }

    /// Warns if this node has a backup, although the cluster has formed without it. A probe does not
    /// identify a backup, so it is unknown whether the restored one was the same.
    pub(super) fn warn_if_backup_unused(&self) {
        let Some(path) = self.pending_restore().as_ref().map(|restore| restore.path.clone()) else {
            return;
        };
        tracing::warn!(
            backup = %path.display(),
            "this node's backup was not restored. If several members have a backup, only that of \
             the lowest node ID is used. If the backups differ, check that it was the right one"
        );
    }

    /// Drops the pending restore and its marker file, now that the cluster exists.
    pub(super) async fn finish_restore(&self) {
        let restore = self.pending_restore().take();
        let disk = self.ctx.disk.upgrade();
        if let (Some(_), Some(disk)) = (restore, disk) {
            let result = R::blocking(move || markers::end_restore(&*disk)).await;
            if let Err(error) = result.and_then(|result| result) {
                tracing::warn!(%error, "restore finished, but the `restoring` file could not be \
                                        removed; will retry at next startup");
            }
        }
    }

    /// Sets the backup that the cluster will be bootstrapped from.
    pub(crate) fn set_pending_restore(&self, restore: Option<PendingRestore>) {
        *self.pending_restore() = restore;
    }

    /// Whether this node has a backup that it has not finished restoring.
    pub(crate) fn is_restoring(&self) -> bool {
        self.pending_restore().is_some()
    }

    /// The progress of the pending restore, if there is one.
    pub(crate) fn restore_percent(&self) -> Option<u8> {
        self.pending_restore().as_ref().map(PendingRestore::percent)
    }
}
