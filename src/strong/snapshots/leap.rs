//! Where the log of a new cluster goes on that has an older one's state: after a restore, and after a recovery.
//!
//! Owns [`leap`]. Sessions, positions of changes and fencing tokens all follow from indexes of the log. The old cluster may have given out
//! more of them than the new one knows, and so may an earlier restore of the same backup. So the date chooses the index: no log grows
//! as fast as [`PER_MS`].
//!
//! Invariants
//! - The index is at least [`LEAP`] beyond the old one, whatever the date is.
//! - A later restore of a backup begins beyond all that an earlier restore of it has logged, if both dates are right.
//!
//! Does not: read a clock.

use crate::base::{
    ids::LogId,
    plant::{Bug, planted},
    time::Time,
};

/// The shortest leap. Earlier builds always leapt this far.
pub(in crate::strong) const LEAP: u64 = 1_000_000_000;

/// Indexes for each millisecond since 1970.
const PER_MS: u64 = 500;

/// A date after the year 2100 counts as that year.
const DATE_MAX_MS: u64 = 4_102_444_800_000;

/// Wrong dates lead no further. A log has room for 200,000 more leaps.
const INDEX_MAX: u64 = DATE_MAX_MS * PER_MS + 1_000 * LEAP;

/// The first entry of a cluster that begins at this date. Its state ended with the entry `last`, at this time.
pub(super) fn leap(last: LogId, time: Option<Time>, date_ms: u64) -> LogId {
    let date_ms = date_ms.min(DATE_MAX_MS);
    // A state that has no time yet stands at 1970.
    let then_ms =
        time.map(Time::as_millis).filter(|ms| (1..date_ms).contains(ms)).unwrap_or(date_ms);
    // A cluster that has leapt lately is ahead of its date. Whole leaps, so that all its backups give the same number.
    let leaps = last.index.saturating_sub(then_ms * PER_MS).div_ceil(LEAP) + 1;
    let index = match planted(Bug::SameIndex) {
        true => last.index + LEAP,
        false => date_ms * PER_MS + leaps * LEAP,
    };
    LogId { index: index.min(INDEX_MAX).max(last.index + LEAP), ..last }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn index(last: u64, time_ms: u64, date_ms: u64) -> u64 {
        leap(LogId { term: 3, index: last }, Some(Time::from_millis(time_ms)), date_ms).index
    }

    /// A backup was restored twice. Followers of the changes skipped 200 commands of the second cluster, without an error.
    #[test]
    fn a_second_restore_begins_beyond_the_first() {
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
    fn no_date_makes_the_leap_short_or_the_index_too_high() {
        for last in [0, 160, LEAP + 160, NOW_MS * PER_MS + 3 * LEAP] {
            for time_ms in [0, NOW_MS, 2 * NOW_MS] {
                for date_ms in [0, NOW_MS - 1, NOW_MS + 1, u64::MAX] {
                    let index = index(last, time_ms, date_ms);
                    assert!(
                        (last + LEAP..1 << 51).contains(&index),
                        "{last} {time_ms} {date_ms}: {index}"
                    );
                }
            }
        }
    }
}
