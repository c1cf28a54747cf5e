//! The objects that the openraft adapters and the services share.

use std::{sync::Arc, time::Duration};

use super::{
    backpressure::compaction::Compaction,
    clock::{ClusterClock, stale_entries::StaleEntries},
    leader_silence::LeaderSilence,
    stats::{NodeStats, uptime::Uptime},
    waiting::change_buffer::ChangeBuffer,
};
use crate::{
    config::Config, runtime::Runtime, state_checks::state_hash::StateHashes, storage::SnapshotFile,
    why::warnings::Warnings,
};

/// The polling interval while waiting for another node.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The objects that both the apply loop and the services use. They are created before Raft starts,
/// because starting it replays the log.
pub(crate) struct SharedHandles<R: Runtime> {
    /// Recent hashes of the state, which members compare to detect divergence.
    pub(super) state_hashes: Arc<StateHashes>,
    pub(super) compaction: Arc<Compaction>,
    pub(super) warnings: Arc<Warnings<R>>,
    pub(super) uptime: Uptime<R::Instant>,
    pub(super) stats: Arc<NodeStats<R>>,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) leader_silence: Arc<LeaderSilence>,
    pub(super) stale_entries: Arc<StaleEntries>,
    /// Recently applied commands, for the change feed.
    pub(super) change_buffer: Arc<ChangeBuffer>,
}

impl<R: Runtime> SharedHandles<R> {
    /// Creates the objects for a node that starts from `snapshot`.
    pub(super) fn new(config: &Config, snapshot: Option<&SnapshotFile>) -> Arc<Self> {
        let snapshot_index = snapshot.and_then(|file| file.meta.last).map(|last| last.index);
        let uptime = Uptime::start();
        let shared = Self {
            uptime,
            compaction: Compaction::new(config, snapshot_index.unwrap_or(0)),
            warnings: Arc::default(),
            state_hashes: StateHashes::new(config.state_hash_entries),
            stats: Arc::new(NodeStats::new(uptime)),
            clock: Arc::default(),
            leader_silence: Arc::new(LeaderSilence::new()),
            stale_entries: Arc::new(StaleEntries::new(config.keys_time)),
            change_buffer: Arc::new(ChangeBuffer::new(config.feed_keep_bytes)),
        };

        shared.compaction.on_snapshot(snapshot.map_or(0, |file| file.bytes));
        Arc::new(shared)
    }
}
