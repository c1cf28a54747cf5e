//! Snapshots and what builds on them: log compaction, backups and forced recovery.

pub(crate) mod backup;
pub(crate) mod forced_recovery;
mod history;
pub(super) mod index_bump;
pub(super) mod install;
mod reclaim;
pub(super) mod recovery_request;
mod scrub;
mod trigger;

use std::{sync::Arc, time::Duration};

use self::{history::AwaitedSnapshot, install::LastInstall};
use super::{context::NodeContext, read_index::barrier::ReadBarrier};
use crate::{
    runtime::{Runtime, sync::Mutex},
    storage::SnapshotStore,
    transport::transfer::{backup::BackupStreams, snapshot_receiver::SnapshotReceiver},
};

/// The minimum time to keep a partly received snapshot, so that its sender can resume.
const PARTIAL_SNAPSHOT_TTL: Duration = Duration::from_mins(10);

/// Triggers snapshots and log compaction, installs snapshots from the leader and serves backups.
pub(crate) struct SnapshotService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    snapshot_receiver: SnapshotReceiver,
    last_install: LastInstall<R>,
    backup_streams: BackupStreams<R>,
    awaited_snapshot: Mutex<Option<AwaitedSnapshot<R>>>,
}

impl<R: Runtime> SnapshotService<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        snapshots: SnapshotStore,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            snapshot_receiver: SnapshotReceiver::new(snapshots),
            last_install: tokio::sync::Mutex::default(),
            backup_streams: BackupStreams::default(),
            awaited_snapshot: Mutex::default(),
        })
    }

    /// The snapshot files on disk, or `None` after shutdown.
    pub(super) async fn storage(&self) -> Option<SnapshotStore> {
        self.snapshot_receiver.snapshots().await
    }

    /// Discards abandoned backup streams and partially received snapshots.
    pub(super) async fn expire_transfers(&self) {
        self.backup_streams.expire_idle();
        self.snapshot_receiver
            .clean_up::<R>(self.ctx.config.snapshot_timeout.max(PARTIAL_SNAPSHOT_TTL))
            .await;
    }

    /// Ends all snapshot and backup transfers, which releases their hold on the data directory.
    pub(super) async fn close_transfers(&self) {
        self.snapshot_receiver.close().await;
        self.backup_streams.close().await;
    }
}
