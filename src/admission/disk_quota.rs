//! Rejects commands before they fill the disks of a majority.
//!
//! Each measurement of a voter's [room](crate::storage::space) grants a quota until the next one, so
//! that no write rate can overshoot. A command is admitted while a majority has quota left. One full
//! node thus never stops the others. In eventual mode, each node counts only itself.
//!
//! A node cannot recognize a delete, so beyond the quota it admits small commands at a low rate.
//! A node whose data directory has been deleted admits none.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use crate::{
    error::{Error, overloaded},
    runtime::sync::Mutex,
    types::ids::NodeId,
};

/// The room per byte of quota. A byte takes space in the log and in the reserve, and a measurement
/// misses the commands in flight.
const ROOM_PER_BYTE: u64 = 4;

/// The log's records for a command that is alone in its entry.
const OVERHEAD_BYTES: u64 = 200;

const SMALL_COMMAND_BYTES: usize = 1 << 10;
const SMALL_BYTES_PER_SEC: u64 = 2 << 10;

/// How far small commands may get ahead of their rate. This fits the largest batch of `write_many`.
const SMALL_BURST: Duration = Duration::from_secs(320);

#[derive(Debug, Default)]
pub(crate) struct DiskQuota {
    state: Mutex<State>,
    is_dir_deleted: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    admitted_bytes: u64,
    /// For each node, the value of `admitted_bytes` at which its quota ends.
    limits: BTreeMap<NodeId, u64>,
    majority_limit: Option<u64>,
    /// The uptime by which the low rate will have paid for the small commands so far.
    small_paid_at: Duration,
}

impl DiskQuota {
    /// Renews the quota of `node`. A voter whose room is unknown has no limit.
    pub(crate) fn record(&self, node: NodeId, room: Option<u64>, voter_sets: &[BTreeSet<NodeId>]) {
        let state = &mut *self.state.lock();
        let limit = room.map_or(u64::MAX, |room| state.admitted_bytes + room / ROOM_PER_BYTE);
        state.limits.insert(node, limit);
        state.limits.retain(|node, _| voter_sets.iter().any(|voters| voters.contains(node)));

        let majority_limits = voter_sets.iter().filter_map(|voters| {
            let limits =
                voters.iter().map(|node| state.limits.get(node).copied().unwrap_or(u64::MAX));
            let mut limits = Vec::from_iter(limits);
            limits.sort_unstable();
            limits.into_iter().nth_back(voters.len() / 2)
        });
        state.majority_limit = majority_limits.min();
    }

    pub(crate) fn set_dir_deleted(&self, is_deleted: bool) {
        self.is_dir_deleted.store(is_deleted, Relaxed);
    }

    pub(crate) fn is_dir_deleted(&self) -> bool {
        self.is_dir_deleted.load(Relaxed)
    }

    /// Fails while this node's data directory is deleted. The log's open files would still accept
    /// writes, but a restart would lose them.
    pub(crate) fn check_dir_exists(&self) -> Result<(), Error> {
        if !self.is_dir_deleted() {
            return Ok(());
        }
        Err(Error::unavailable(
            "the node's data directory was deleted or moved, so it cannot store a write; see \
             docs/runbook.md#lost-disk",
        ))
    }

    /// Admits all or none of the commands with these sizes.
    pub(crate) fn admit(
        &self,
        sizes: &[usize],
        uptime: impl FnOnce() -> Duration,
    ) -> Result<(), Error> {
        self.check_dir_exists()?;

        let bytes: u64 = sizes.iter().map(|size| *size as u64 + OVERHEAD_BYTES).sum();
        let mut state = self.state.lock();
        if state.majority_limit.is_none_or(|limit| state.admitted_bytes < limit) {
            state.admitted_bytes += bytes;
            return Ok(());
        }

        let now = uptime();
        let paid_at = state.small_paid_at.max(now)
            + Duration::from_millis(bytes * 1_000 / SMALL_BYTES_PER_SEC);
        if sizes.iter().any(|size| *size > SMALL_COMMAND_BYTES) || paid_at > now + SMALL_BURST {
            return Err(overloaded(
                "disk",
                "disk space is short, so only commands of up to 1 KiB are accepted, at a low rate. \
                 If this lasts, enlarge the volumes; see docs/runbook.md#full-disk",
            ));
        }
        state.small_paid_at = paid_at;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_majority_rejects_large_commands() {
        let quota = DiskQuota::default();
        let admits_after = |node, room| {
            quota.record(node, room, &[[1, 2, 3].into()]);
            quota.admit(&[10_000], Duration::default).is_ok()
        };

        assert!(admits_after(1, Some(0)));
        assert!(admits_after(9, Some(0)), "a learner does not count");
        assert!(admits_after(2, Some(10_000)));
        assert!(!admits_after(3, None), "the quota of node 2 is used up");
        assert!(admits_after(2, Some(10_000)));
    }

    #[test]
    fn small_commands_are_admitted_at_a_low_rate() {
        let quota = DiskQuota::default();
        quota.record(1, Some(0), &[[1].into()]);
        let admitted_at = |seconds| {
            (0..)
                .take_while(|_| quota.admit(&[56], || Duration::from_secs(seconds)).is_ok())
                .count()
        };
        assert_eq!([admitted_at(0), admitted_at(1), admitted_at(100_000)], [2_560, 8, 2_560]);
    }
}
