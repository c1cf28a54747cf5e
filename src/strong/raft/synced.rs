//! What a follower has synced for its leader, so that a heartbeat need not wait for the disk.
//!
//! Owns [`Synced`]. openraft answers a heartbeat only once all entries are synced that came before it. Then reads and the leader's
//! lease wait for the disks of the followers.
//!
//! In: each request of a leader, and each success. Out: whether a request may be answered before the disk has.
//!
//! Invariant: an early answer says only what this process has told the same leader before. So the vote and the entry are durable.
//!
//! Does not: check that the node still follows that leader; `requests::protocol` does.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::{base::ids::LogId, storage::Vote};

/// See the module.
#[derive(Debug, Default)]
pub(in crate::strong) struct Synced(Mutex<Option<Known>>);

#[derive(Debug)]
struct Known {
    leader: Vote,
    /// The last entries that have arrived, and that were acknowledged.
    arrived: Option<LogId>,
    acknowledged: Option<LogId>,
}

impl Synced {
    /// A request arrives with entries after `prev` up to `last`, or with none. Says whether it would wait for the disk without need.
    pub(in crate::strong) fn arrives(
        &self,
        leader: Vote,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> bool {
        let mut known = self.known();
        let Some(known) = known.as_mut().filter(|known| known.leader == leader) else {
            return false;
        };
        known.arrived = known.arrived.max(last);
        last.is_none() && prev <= known.acknowledged && known.acknowledged < known.arrived
    }

    /// The leader is told that the log is durable up to this entry.
    pub(in crate::strong) fn acknowledges(&self, leader: Vote, last: Option<LogId>) {
        match &mut *self.known() {
            Some(known) if known.leader == leader => {
                known.acknowledged = known.acknowledged.max(last);
            }
            Some(known) if known.leader > leader => {}
            known => *known = Some(Known { leader, arrived: last, acknowledged: last }),
        }
    }

    fn known(&self) -> MutexGuard<'_, Option<Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Vote = Vote { term: 2, voted_for: 1, committed: true };

    fn at(index: u64) -> LogId {
        LogId { term: 2, index }
    }

    /// Entry 5 is durable, and entry 6 is on its way to the disk.
    fn busy() -> Synced {
        let synced = Synced::default();
        synced.acknowledges(LEADER, Some(at(5)));
        assert!(!synced.arrives(LEADER, Some(at(5)), Some(at(6))), "entries wait");
        synced
    }

    #[test]
    fn a_heartbeat_is_early_only_while_the_disk_is_busy() {
        let synced = busy();
        assert!(synced.arrives(LEADER, Some(at(5)), None));
        synced.acknowledges(LEADER, Some(at(6)));
        assert!(!synced.arrives(LEADER, Some(at(5)), None));
    }

    /// The leader would count the entry as durable here.
    #[test]
    fn a_request_behind_an_entry_that_is_not_synced_waits() {
        assert!(!busy().arrives(LEADER, Some(at(6)), None));
    }

    /// The vote for it may not be durable.
    #[test]
    fn another_leader_waits() {
        assert!(!busy().arrives(Vote { term: 3, ..LEADER }, Some(at(5)), None));
        assert!(!Synced::default().arrives(LEADER, None, None));
    }
}
