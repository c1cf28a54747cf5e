//! Computes the fencing token for each run of the leader task.
//!
//! - A token exceeds all earlier tokens. It also exceeds the term, because `7095c113` and
//!   earlier builds may have used the term as a token.
//! - A token is at least the cluster time in milliseconds.
//! - After a restore or forced recovery, the old cluster's last token is unknown, and may be ahead
//!   of the current time if its clocks were fast. Tokens then continue above the new cluster's
//!   first log index, which is chosen to be many times the wall-clock time in milliseconds, and so
//!   exceeds any token that came from a clock.
//!
//! External systems use the token of a [leader task](crate::handle::leadership) to reject a
//! deposed leader.

use crate::types::time::Time;

/// Returns the token for a leader task that starts in `term` at time `now`.
pub(crate) fn next_token(last_token: u64, term: u64, now: Time) -> u64 {
    (last_token.max(term) + 1).max(now.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_strictly_increase() {
        let now = 1_700_000_000_000;
        let token = |last, term, ms| next_token(last, term, Time::from_millis(ms));
        assert_eq!(token(0, 7, now), now);
        assert_eq!(token(now, 7, now), now + 1, "in the same millisecond");
        assert_eq!(token(now + 9, 8, now + 5), now + 10, "many in one millisecond");
        assert_eq!(token(0, 7, 0), 8, "the time is unknown, and term 7 was the last token");
        assert_eq!(token(now, 2, now + 60_000), now + 60_000, "from a backup, a minute later");
    }
}
