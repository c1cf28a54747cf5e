//! Chooses the first log index of a cluster that is restored from a backup or force-recovered.
//!
//! Session IDs, change-feed positions and fencing tokens derive from log indexes, so an index must
//! never be reused. Continuing from the state's last index is unsafe: the old cluster may have
//! written past it, and so may an earlier restore of the same backup.
//!
//! The index is therefore derived from the wall clock, at [`INDEXES_PER_MS`] indexes per
//! millisecond, which is faster than any log grows. With correct clocks, a later restore starts
//! beyond everything that an earlier one has logged. With a wrong clock, the index still jumps by
//! at least [`INDEX_BUMP`].

use crate::{
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    types::{
        ids::{INDEX_BUMP, LogId},
        time::Time,
    },
};

/// The number of indexes per millisecond since the Unix epoch.
const INDEXES_PER_MS: u64 = 500;

/// Wall clocks are clamped to the year 2100.
const WALL_MAX_MS: u64 = 4_102_444_800_000;

/// The highest index that a wrong clock can cause. It leaves room for 200,000 more jumps below
/// 2^51, the limit for a log index.
const INDEX_MAX: u64 = WALL_MAX_MS * INDEXES_PER_MS + 1_000 * INDEX_BUMP;

/// Returns the new cluster's first log ID, given the old state's last entry and cluster time, and
/// the current wall clock.
pub(crate) fn first_log_id_after_restore(
    last: LogId,
    cluster_time: Option<Time>,
    wall_ms: u64,
) -> LogId {
    let wall_ms = wall_ms.min(WALL_MAX_MS);
    // Ignore a cluster time that is still at the epoch, or is in the future.
    let state_time_ms =
        cluster_time.map(Time::as_millis).filter(|ms| (1..wall_ms).contains(ms)).unwrap_or(wall_ms);
    // If the old cluster was itself restored recently, its index is higher than its time implies.
    // Carry that excess over, rounded up to whole jumps so that all its backups give the same
    // result. Then add one jump for this restore.
    let bumps = last.index.saturating_sub(state_time_ms * INDEXES_PER_MS).div_ceil(INDEX_BUMP) + 1;
    // Injected bug `RestoreReusesIndexes`: every restore of a backup starts at the same index.
    let index = if !bug_injected(Bug::RestoreReusesIndexes) {
        wall_ms * INDEXES_PER_MS + bumps * INDEX_BUMP
    } else {
        last.index + INDEX_BUMP
    };
    LogId { index: index.min(INDEX_MAX).max(last.index + INDEX_BUMP), ..last }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn index(last: u64, time_ms: u64, wall_ms: u64) -> u64 {
        first_log_id_after_restore(
            LogId { term: 3, index: last },
            Some(Time::from_millis(time_ms)),
            wall_ms,
        )
        .index
    }

    /// If two restores of one backup reused positions, change-feed consumers would silently skip
    /// commands.
    #[test]
    fn second_restore_starts_beyond_first() {
        let first = index(160, NOW_MS, NOW_MS + 5_000);
        assert!(index(160, NOW_MS, NOW_MS + 6_000) > first + 100_000);
        // Backups of the restored cluster, in either order.
        let (early, late) = ((first + 9, NOW_MS + 7_000), (first + 99, NOW_MS + 60_000));
        for (one, other) in [(early, early), (early, late), (late, early)] {
            let second = index(one.0, one.1, NOW_MS + 70_000);
            assert!(index(other.0, other.1, NOW_MS + 71_000) > second + 100_000);
        }
    }

    #[test]
    fn index_bump_is_bounded_for_any_clock() {
        for last in [0, 160, INDEX_BUMP + 160, NOW_MS * INDEXES_PER_MS + 3 * INDEX_BUMP] {
            for time_ms in [0, NOW_MS, 2 * NOW_MS] {
                for wall_ms in [0, NOW_MS - 1, NOW_MS + 1, u64::MAX] {
                    let index = index(last, time_ms, wall_ms);
                    assert!(
                        (last + INDEX_BUMP..1 << 51).contains(&index),
                        "{last} {time_ms} {wall_ms}: {index}"
                    );
                }
            }
        }
    }
}
