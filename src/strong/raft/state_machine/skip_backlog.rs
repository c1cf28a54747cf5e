//! Lets a received snapshot replace a long apply backlog.
//!
//! openraft installs a snapshot only after all queued entries have been applied, and responds to no
//! RPC in the meantime. If the quorum needs this node, that would stall writes for minutes. So the
//! snapshot is first offered to the apply loop, which loads it between two entries and skips the
//! rest, as it does for a [`PendingPeerSnapshot`]. This is safe even if openraft then rejects the
//! sender, because a snapshot contains only committed entries.

use std::io;

use super::{PendingPeerSnapshot, StateMachineStore};
use crate::{runtime::Runtime, storage::SnapshotFile, types::ids::LogId};

impl<R: Runtime> StateMachineStore<R> {
    /// Loads the offered snapshot, if there is one and it is ahead of the entry just `applied`.
    pub(super) async fn load_offered_snapshot(&self, applied: LogId) -> io::Result<()> {
        let Some((file, sender)) = self.shared.compaction.snapshot_offer.take() else {
            return Ok(());
        };
        let last_index = file.meta.last.map_or(0, |last| last.index);
        // A closed channel means that the transfer was abandoned, so a later one may have replaced
        // its file.
        if last_index <= applied.index || sender.is_closed() {
            return Ok(());
        }
        let staged =
            self.state.lock_staged_state().take_if(|state| state.applied() == file.meta.last);
        let Some(mut new_state) = staged else { return Ok(()) };

        let state = self.state.clone();
        let snapshots = self.snapshots.clone();
        let published = R::blocking(move || {
            let file = snapshots.publish(file)?;
            new_state.install_tables(&state.checkpointer)?;
            io::Result::Ok((file, new_state))
        });
        let (file, new_state) =
            published.await?.map_err(|error| self.shared.stats.record_disk_error(error))?;

        let membership = self.state.with_state(|state| state.stored_membership().clone());
        let membership = membership.map_err(io::Error::other)?;
        self.replace_state(&file, new_state, Some(last_index))?;
        *self.pending_peer_snapshot() =
            Some(PendingPeerSnapshot { file: file.clone(), last_delivered: applied, membership });

        tracing::info!(last_index, "skipped the apply backlog by loading the leader's snapshot");
        drop(sender.send(file));
        Ok(())
    }

    /// Stops skipping entries if openraft has installed a snapshot that covers them all.
    pub(super) fn finish_skipping(&self, installed: &SnapshotFile) {
        let Some(last) = installed.meta.last else { return };
        self.pending_peer_snapshot().take_if(|pending| pending.file.meta.last <= Some(last));
        // Called only for its side effect: it stops skipping if `last` is the last covered entry or
        // later.
        self.state.skip_if_covered(last);
    }
}
