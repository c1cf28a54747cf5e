//! Loads the data directory and checks that no durable state is missing.
//!
//! `storage` validates individual files. This module cross-checks the identity, log and snapshot,
//! and fails if they have lost data. `strong::repair` may then restore it from peers.
//!
//! A locally built snapshot is never ahead of the log, so a shorter log means that entries were
//! lost. A received snapshot may be ahead. It may also conflict with the log, if the node crashed
//! before truncating. The snapshot wins, because it contains only committed entries.
//!
//! A snapshot that was repaired from a peer can be from a later term than the node's vote, which
//! never happens in Raft. The node then moves to that term; see [`advance_to_snapshot_term`].

use std::{io, sync::Arc};

use super::raft::{
    log::wait_durable,
    state::SharedState,
    types::{FICTITIOUS_LEADER, record_proposals},
};
use crate::{
    admission::schema_registry::StartupSchemaCheck,
    command::{applier::Applier, loss_check::IncompatibleState, proposal::ProposalKind},
    encoding::payload::Encoding,
    error::{Corruption, StartError},
    machine::{
        erased::MachineVtable,
        table::{Checkpointer, StoredCheckpoint, with_normalized_rows},
    },
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    storage::{
        Disk, Identity, LogState, LogStore, SnapshotFile, SnapshotOrigin, SnapshotStore, Vote,
        data_dir,
    },
    types::{ids::LogId, text::format_optional},
};

/// Batch size for scanning the log.
const READ_BATCH_BYTES: u64 = 1 << 20;

/// The state that [`load`] loaded from disk.
pub(crate) struct Loaded<R: Runtime> {
    pub(super) identity: Identity,
    /// Whether the directory belongs to no node yet.
    pub(super) is_new: bool,
    pub(super) snapshots: SnapshotStore,
    pub(super) snapshot: Option<SnapshotFile>,
    pub(super) state: Arc<SharedState<R>>,
    pub(super) schema_check: StartupSchemaCheck,
}

/// Loads the node's identity and state, and fails if any data is missing. A new directory is not
/// initialized until [`data_dir::claim`], and the caller must install the state's tables.
pub(super) fn load<R: Runtime>(
    machine: MachineVtable,
    expected: Identity,
    disk: &Arc<dyn Disk>,
    log: &dyn LogStore,
) -> Result<Loaded<R>, StartError> {
    let (identity, is_new) =
        data_dir::load_identity(expected, (machine.data_name)(), &**disk, log)?;
    let saved = SavedState::open(disk, &identity, log)?;

    let has_data = log.state().last.is_some() || saved.snapshot.is_some();
    let schema_check = StartupSchemaCheck::read(machine, &**disk, has_data)?;
    let initial_state = with_normalized_rows(machine.encoding, machine.create);
    let applier = schema_check.configure_applier(Applier::new(initial_state));
    let state = saved.load(applier)?;
    let SavedState { snapshots, snapshot, .. } = saved;

    schema_check.check_layout(&**disk, state.version())?;
    if schema_check.needs_log_scan() {
        check_log_is_replayable(
            &schema_check,
            &**disk,
            log,
            &state,
            snapshot.as_ref().and_then(|file| file.meta.last),
        )?;
    }

    Ok(Loaded { identity, is_new, snapshots, snapshot, state: Arc::new(state), schema_check })
}

/// A directory's newest snapshot or table checkpoint, which the log is known to continue.
pub(super) struct SavedState {
    snapshots: SnapshotStore,
    snapshot: Option<SnapshotFile>,
    checkpointer: Arc<Checkpointer>,
    checkpoint: Option<StoredCheckpoint>,
}

impl SavedState {
    /// Opens the files, and fails if any data is missing. This does not depend on the application.
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        identity: &Identity,
        log: &dyn LogStore,
    ) -> Result<Self, StartError> {
        let log_state = log.state();
        let (snapshots, snapshot) = SnapshotStore::open(disk.clone())
            .map_err(|e| StartError::io("open the snapshots", e))?;
        let (checkpointer, checkpoint) =
            Checkpointer::from_disk(disk).map_err(|e| StartError::io("open the tables", e))?;

        // Ignore a table checkpoint that is older than the snapshot. That happens if the snapshot came
        // from a peer, or if the state no longer has tables.
        let snapshot_last = snapshot.as_ref().and_then(|file| file.meta.last);
        let checkpoint = checkpoint.filter(|checkpoint| {
            // Injected bug: loads a checkpoint that is older than the snapshot.
            checkpoint.header.meta.last >= snapshot_last || bug_injected(Bug::TablesTooOld)
        });

        // A checkpoint without a matching snapshot file serves as the snapshot.
        let snapshot = match &checkpoint {
            Some(checkpoint)
                if checkpoint.header.meta.last != snapshot_last || snapshot.is_none() =>
            {
                let header = &checkpoint.header;
                Some(snapshots.checkpoint_handle(header.meta.clone(), header.is_received))
            }
            _ => snapshot,
        };
        check_log(&**disk, identity, &log_state, snapshot.as_ref())?;

        Ok(Self { snapshots, snapshot, checkpointer: Arc::new(checkpointer), checkpoint })
    }

    /// Returns the last entry that the state includes.
    pub(super) fn last(&self) -> Option<LogId> {
        self.snapshot.as_ref()?.meta.last
    }

    /// Decodes the state into `applier`.
    pub(super) fn load<R: Runtime>(&self, applier: Applier) -> Result<SharedState<R>, StartError> {
        let checkpointer = self.checkpointer.clone();
        match &self.checkpoint {
            Some(checkpoint) => {
                SharedState::from_checkpoint(checkpointer, applier, checkpoint).map_err(|e| {
                    let context = "load the state with its tables. If a field is no longer a \
                     `Table`, take a backup with the last application version that used the \
                     table, and restore the backup with this version. Cause";
                    // An `IncompatibleState` error names its own remedy, so omit the hint.
                    StartError::io(
                        if IncompatibleState::is_cause_of(&e) {
                            "load the state with its tables"
                        } else {
                            context
                        },
                        e,
                    )
                })
            }
            None => {
                SharedState::from_snapshot_staged(checkpointer, applier, self.snapshot.as_ref())
                    .map_err(|e| StartError::io("load the snapshot", e))
            }
        }
    }
}

/// Scans the log after the snapshot. Rejects an application version that would decode those
/// commands differently from the previous version, or that is older than a version that the members
/// agreed on in those entries.
fn check_log_is_replayable<R: Runtime>(
    schema_check: &StartupSchemaCheck,
    disk: &dyn Disk,
    log: &dyn LogStore,
    state: &SharedState<R>,
    snapshot_last: Option<LogId>,
) -> Result<(), StartError> {
    if state.version().is_some_and(|version| version.encoding == Encoding::MessagePack) {
        // The snapshot shows that the cluster uses MessagePack, so compare the command schemas even
        // if no command follows it. Passing `None` checks only the schemas.
        schema_check.check(disk, None)?;
    }

    let read_error = |error| StartError::io("read the log", error);
    let index_after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    let mut next_index = index_after(snapshot_last);
    let end_index = index_after(log.state().last);
    while next_index < end_index {
        let records = log.read(next_index..end_index, READ_BATCH_BYTES).map_err(read_error)?;
        next_index = records.last().map_or(end_index, |record| record.id.index + 1);
        for record in records {
            for proposal in record_proposals::<R>(record).map_err(read_error)? {
                if let ProposalKind::SetVersion(version) = proposal.kind() {
                    schema_check.check_app_version(disk, version.app_version)?;
                }
                schema_check.check(disk, Some(proposal.command()))?;
            }
        }
    }
    Ok(())
}

/// Checks that the log and snapshot have lost no entries. There must be no gap between them, the
/// log must reach a locally built snapshot, and together they must reach the commit index.
fn check_log(
    disk: &dyn Disk,
    identity: &Identity,
    log: &LogState,
    snapshot: Option<&SnapshotFile>,
) -> Result<(), StartError> {
    let corrupt = |reason: String| {
        let file = disk.path(&identity.engine);
        StartError::Damaged(Corruption { file, offset: 0, reason })
    };
    let format_log_id = |id: &Option<LogId>| id.map_or("nothing".into(), |id| id.to_string());
    let snapshot_last = snapshot.and_then(|file| file.meta.last);

    if log.purged > snapshot_last {
        return Err(corrupt(format!(
            "the log begins after entry {}, but the latest snapshot covers {}, so the entries in \
             between are missing. A snapshot or the `tables` file is missing or out of date",
            format_log_id(&log.purged),
            format_log_id(&snapshot_last)
        )));
    }

    let is_locally_built = snapshot.is_some_and(|file| file.origin == SnapshotOrigin::Built);
    if is_locally_built && log.last < snapshot_last {
        return Err(corrupt(format!(
            "the log ends at {}, but this node's own snapshot ends at {}. The node built that \
             snapshot from its log, so log entries are missing",
            format_log_id(&log.last),
            format_log_id(&snapshot_last)
        )));
    }

    if log.committed > log.last.max(snapshot_last) {
        return Err(corrupt(format!(
            "the log ends at {}, but entry {} was committed, so committed entries are missing",
            format_log_id(&log.last),
            format_log_id(&log.committed)
        )));
    }
    Ok(())
}

/// Moves the node into the term of a snapshot from a later term than its vote, such as a repaired one.
///
/// The node would otherwise still follow a deposed leader, whose entries contradict the snapshot. It
/// has cast no vote in the later term, which already has a leader, so no election is affected.
pub(super) async fn advance_to_snapshot_term(
    log: &dyn LogStore,
    snapshot_last: LogId,
) -> io::Result<()> {
    if log.state().vote.unwrap_or_default().term >= snapshot_last.term {
        return Ok(());
    }
    let vote = Vote { term: snapshot_last.term, voted_for: FICTITIOUS_LEADER, committed: false };
    wait_durable(|done| log.save_vote(vote, done)).await
}

/// Truncates the log if it conflicts with a snapshot that ends at `snapshot_last`. The conflicting
/// entries were never committed.
pub(super) async fn truncate_conflicting_entries<R: Runtime>(
    log: &Arc<dyn LogStore>,
    snapshot_last: LogId,
) -> io::Result<()> {
    let log_id_at = async |index: u64| {
        let log = log.clone();
        let mut records = R::blocking(move || log.read(index..index + 1, u64::MAX)).await??;
        io::Result::Ok(records.pop().map(|record| record.id))
    };
    if log_id_at(snapshot_last.index).await?.is_none_or(|local| local == snapshot_last) {
        return Ok(());
    }
    let before = match snapshot_last.index.checked_sub(1) {
        Some(index) => log_id_at(index).await?.or(log.state().purged),
        None => None,
    };
    tracing::warn!(kept = %snapshot_last, before = %format_optional(before), "truncating the log, because it conflicts with a received snapshot");
    // Do not block the thread: in simulation, the log runs on it too.
    wait_durable(|done| log.truncate_after(before, done)).await
}

/// Purges a log whose last entry has a lower index than the snapshot's, but a later term.
///
/// At startup, openraft purges a log that is behind the snapshot. It compares terms first, so it
/// would consider this log to be ahead and keep it. The next append would then leave a gap.
pub(super) async fn purge_superseded_log(
    log: &dyn LogStore,
    snapshot_last: LogId,
) -> io::Result<()> {
    if log.state().last.is_some_and(|last: LogId| {
        last.index < snapshot_last.index && last.term > snapshot_last.term
    }) {
        wait_durable(|done| log.purge(snapshot_last, done)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        runtime::{TokioRuntime, yield_now},
        storage::{MemoryLog, Record},
    };

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    /// A node received a snapshot up to 3.2, and crashed before truncating entries 2.2 and 2.3.
    #[tokio::test]
    async fn log_conflicting_with_snapshot_is_truncated() {
        let memory = MemoryLog::default();
        let log: Arc<dyn LogStore> = Arc::new(memory.clone());
        let ids = [id(1, 0), id(1, 1), id(2, 2), id(2, 3)];
        let records = ids.map(|id| Record { id, payload: Bytes::new() });
        log.append(records.to_vec(), Box::new(|_| {}));

        truncate_conflicting_entries::<TokioRuntime>(&log, id(2, 3)).await.unwrap();
        truncate_conflicting_entries::<TokioRuntime>(&log, id(3, 9)).await.unwrap();
        assert_eq!(log.state().last, Some(id(2, 3)), "both agree with the log");

        // Truncation must not deadlock when another task on this thread syncs the log.
        memory.pause();
        let syncs = async {
            while memory.waiting() == 0 {
                yield_now().await;
            }
            memory.resume();
        };
        tokio::join!(truncate_conflicting_entries::<TokioRuntime>(&log, id(3, 2)), syncs)
            .0
            .unwrap();
        assert_eq!(log.state().last, Some(id(1, 1)));
    }
}
