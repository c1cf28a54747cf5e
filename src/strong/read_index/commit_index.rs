//! Lets a follower take the commit index from a read index.
//!
//! The leader defers a commit index update, in case it has entries to send with it; see
//! [`pipeline`](crate::strong::raft::pipeline). A read that follows a write would wait out that
//! delay, although the read index has already told the follower what is committed.
//!
//! # Invariants
//!
//! - Only a read index that is known to be committed is used; see [`advances`].
//! - The follower may hold an older leader's entries at or below the read index. They are not
//!   committed, because openraft commits no further than the entries that it has accepted from the
//!   current leader.

use openraft::{async_runtime::watch::WatchReceiver, raft::AppendEntriesRequest};

use super::rules::advances;
use crate::{
    runtime::Runtime,
    strong::{
        context::NodeContext,
        raft::types::{TypeConfig, log_id_from_raft, log_id_to_raft},
    },
    types::ids::LogId,
};

/// Passes `read_index` to the Raft core as a heartbeat from the leader, if that advances the commit
/// index.
///
/// It first waits for the entry to arrive. A heartbeat resets the election timer, so a follower
/// that the leader cannot call would otherwise consider that leader healthy.
pub(super) async fn advance_to<R: Runtime>(ctx: &NodeContext<R>, read_index: LogId) {
    let mut watch = ctx.raft.metrics();
    let vote = loop {
        {
            let metrics = watch.borrow_watched();
            let Some(committed) = &metrics.local_committed else { return };
            let follows_its_leader =
                metrics.vote.committed && metrics.vote.leader_id.term == read_index.term;
            if !follows_its_leader || !advances(read_index, log_id_from_raft::<R>(committed)) {
                return;
            }
            if metrics.last_log_index >= Some(read_index.index) {
                break metrics.vote;
            }
        }
        if watch.changed().await.is_err() {
            return;
        }
    };

    let heartbeat = AppendEntriesRequest::<TypeConfig<R>> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(log_id_to_raft::<R>(read_index)),
    };
    // If this fails, the read waits for the leader's own update.
    drop(ctx.raft.append_entries(heartbeat).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_entry_of_a_term_is_not_taken_as_committed() {
        let committed = LogId { term: 2, index: 10 };
        assert!(advances(LogId { term: 2, index: 11 }, committed));
        assert!(!advances(LogId { term: 2, index: 10 }, committed));
        assert!(!advances(LogId { term: 3, index: 11 }, committed));
    }
}
