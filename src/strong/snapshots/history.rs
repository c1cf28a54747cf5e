//! Takes the snapshots that keep a build from replaying entries that it was not checked against.
//!
//! The [replay check](crate::state_checks::replay_check) covers only a node's own log after its own
//! snapshot. The log retains much older entries, whose rules the application may have deleted
//! since.
//!
//! # Invariants
//!
//! - The leader adds a member only after it has taken a snapshot and purged the start of its log.
//!   openraft then has to send the snapshot, whereas a follower that only lags still gets the log.
//! - Every member with a snapshot purges that far, in case it becomes the leader. A lone node does
//!   not, because only its log can replace a corrupt snapshot.
//! - Every member takes a snapshot after the activation of an application version.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::SnapshotService;
use crate::{
    error::{CodedError, Error},
    runtime::{Instant, Runtime},
    strong::raft::state::StateSummary,
    types::ids::{LogId, LogIndex, NodeId},
};

/// The first leader's blank entry. Only the initial membership precedes it.
const FIRST_INDEX: LogIndex = 1;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The additional pause after a failed snapshot.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// How long after its deadline an attempt to add a member can be resumed.
const RESUME_WITHIN: Duration = Duration::from_mins(1);

/// The snapshot that an attempt to add a member was still waiting for when it ended.
pub(super) struct AwaitedSnapshot<R: Runtime> {
    target: Option<LogId>,
    expires_at: R::Instant,
}

impl<R: Runtime> SnapshotService<R> {
    /// Makes sure that the empty `node` gets a snapshot of the current state once it is added.
    pub(crate) async fn prepare_for_new_member(
        &self,
        node: NodeId,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let target = self.target_for_new_member(deadline)?;
        let Ok(taken) = R::timeout_at(deadline, self.snapshot_through(target)).await else {
            // A joining node retries for as long as the outcome is unknown.
            return Err(Error::unknown(format!(
                "the leader is still taking the snapshot for node {node}. To finish adding the \
                 node, retry the membership change"
            )));
        };
        *self.awaited_snapshot.lock() = None;

        let explain = |reason: CodedError| {
            reason.code.with_message(format!(
                "node {node} was not added, because the leader {reason}. A new member starts from \
                 that snapshot. Fix the cause or transfer leadership, and then retry"
            ))
        };
        match taken {
            Ok(()) => self.purge_start_of_log().await,
            Err(Error::Overloaded(reason)) => Err(Error::Overloaded(explain(reason))),
            Err(Error::Unavailable(reason)) => Err(Error::Unavailable(explain(reason))),
            Err(error) => Err(error),
        }
    }

    /// Returns the entry that the snapshot must cover. A retry keeps the earlier target. Otherwise,
    /// a busy cluster whose snapshots outlast one attempt could never add a member.
    fn target_for_new_member(&self, deadline: R::Instant) -> Result<Option<LogId>, Error> {
        let applied = self.ctx.state.with_cached_summary(StateSummary::applied)?;
        let mut awaited = self.awaited_snapshot.lock();
        let target = match &*awaited {
            Some(earlier) if R::Instant::now() < earlier.expires_at => earlier.target,
            _ => applied,
        };
        *awaited = Some(AwaitedSnapshot { target, expires_at: deadline + RESUME_WITHIN });
        Ok(target)
    }

    /// Takes a snapshot after each activation, and purges the start of the log. Never returns.
    pub(crate) async fn retire_history_loop(&self) {
        let mut has_purged = false;
        loop {
            R::sleep(POLL_INTERVAL).await;

            let is_due = self.ctx.compaction.uncovered_version(self.snapshot_index()).is_some();
            if is_due && self.snapshot().await.is_err() {
                // The failure has raised a warning.
                R::sleep(RETRY_DELAY).await;
            }

            if !has_purged
                && self.snapshot_index() >= Some(FIRST_INDEX)
                && self.ctx.membership().nodes().count() > 1
            {
                has_purged = self.purge_start_of_log().await.is_ok();
            }
        }
    }

    fn snapshot_index(&self) -> Option<LogIndex> {
        self.ctx.raft.metrics().borrow_watched().snapshot.as_ref().map(|last| last.index)
    }

    /// openraft stops sending these entries at once, even if it postpones their removal.
    async fn purge_start_of_log(&self) -> Result<(), Error> {
        self.ctx.raft.trigger().purge_log(FIRST_INDEX).await.map_err(|e| self.ctx.raft_stopped(&e))
    }
}
