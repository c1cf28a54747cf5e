//! Lets a follower acknowledge heartbeats without waiting for an fsync.
//!
//! openraft responds to a heartbeat only after all earlier entries are durable. That makes reads
//! and the leader's lease depend on the followers' disk latency.
//!
//! An early acknowledgement only repeats what this process has already acknowledged to the same
//! leader, so both the vote and the entry are durable. The caller must still check that the node
//! follows that leader.

use crate::{
    runtime::sync::{Mutex, MutexGuard},
    storage::Vote,
    types::ids::LogId,
};

/// Tracks what this follower has received from its leader and acknowledged.
#[derive(Debug, Default)]
pub(in crate::strong) struct HeartbeatFastPath(Mutex<Option<FlushProgress>>);

/// This follower's progress under one leader.
#[derive(Debug)]
struct FlushProgress {
    leader_vote: Vote,
    /// The last entry received, which may not be durable yet.
    received: Option<LogId>,
    /// The last entry that was acknowledged as durable.
    acknowledged: Option<LogId>,
}

impl HeartbeatFastPath {
    /// Records a request whose entries follow `prev_log_id` and end at `last_log_id`, which is
    /// `None` for a heartbeat. Returns whether it may be acknowledged ahead of the pending fsync.
    pub(in crate::strong) fn on_append(
        &self,
        leader_vote: Vote,
        prev_log_id: Option<LogId>,
        last_log_id: Option<LogId>,
    ) -> bool {
        let mut progress = self.lock();
        let Some(progress) =
            progress.as_mut().filter(|progress| progress.leader_vote == leader_vote)
        else {
            return false;
        };
        progress.received = progress.received.max(last_log_id);
        // The request has no entries, refers only to durable ones, and a later entry is being
        // flushed.
        last_log_id.is_none()
            && prev_log_id <= progress.acknowledged
            && progress.acknowledged < progress.received
    }

    /// Records that the log was acknowledged to `leader_vote` as durable up to `last_log_id`.
    pub(in crate::strong) fn record_ack(&self, leader_vote: Vote, last_log_id: Option<LogId>) {
        match &mut *self.lock() {
            Some(progress) if progress.leader_vote == leader_vote => {
                progress.acknowledged = progress.acknowledged.max(last_log_id);
            }
            // Ignore a late acknowledgement to an earlier leader.
            Some(progress) if progress.leader_vote > leader_vote => {}
            progress => {
                *progress = Some(FlushProgress {
                    leader_vote,
                    received: last_log_id,
                    acknowledged: last_log_id,
                });
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<FlushProgress>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Vote = Vote { term: 2, voted_for: 1, committed: true };

    fn at(index: u64) -> LogId {
        LogId { term: 2, index }
    }

    /// Returns a follower where entry 5 is durable and entry 6 is being flushed.
    fn flushing_follower() -> HeartbeatFastPath {
        let fast_path = HeartbeatFastPath::default();
        fast_path.record_ack(LEADER, Some(at(5)));
        assert!(!fast_path.on_append(LEADER, Some(at(5)), Some(at(6))), "entries wait");
        fast_path
    }

    #[test]
    fn heartbeat_is_acked_early_only_during_flush() {
        let fast_path = flushing_follower();
        assert!(fast_path.on_append(LEADER, Some(at(5)), None));
        fast_path.record_ack(LEADER, Some(at(6)));
        assert!(!fast_path.on_append(LEADER, Some(at(5)), None));
    }

    /// An early acknowledgement would make the leader count the entry as durable.
    #[test]
    fn heartbeat_after_unflushed_entry_waits() {
        assert!(!flushing_follower().on_append(LEADER, Some(at(6)), None));
    }

    /// The vote for the new leader may not be durable yet.
    #[test]
    fn heartbeat_from_new_leader_waits() {
        assert!(!flushing_follower().on_append(Vote { term: 3, ..LEADER }, Some(at(5)), None));
        assert!(!HeartbeatFastPath::default().on_append(LEADER, None, None));
    }
}
