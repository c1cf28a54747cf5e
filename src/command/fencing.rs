//! The tokens of the leader's work: a number for each time that it begins.
//!
//! Owns [`next`]. In: the last token, and what an entry of the log says. Out: the next token.
//!
//! Invariants
//! - A token is higher than all before it. Members of `e7ddf01` and before gave the term as the token, so it is higher than that, too.
//! - It is the time at least. A cluster that begins from a backup or a survivor goes on beyond its first index, which is higher than any
//!   time: the old cluster's clocks may have been ahead.
//!
//! Does not: decide who leads, or when the work begins.

use crate::base::time::Time;

/// The first format of members that read the entry in which the work begins.
pub(crate) const READS_BEGIN: u16 = 5;

/// The token of work that begins in this term, at this time.
pub(crate) fn next(last: u64, term: u64, now: Time) -> u64 {
    (last.max(term) + 1).max(now.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_is_higher_than_all_before() {
        let date = 1_700_000_000_000;
        let at = |last, term, ms| next(last, term, Time::from_millis(ms));
        assert_eq!(at(0, 7, date), date);
        assert_eq!(at(date, 7, date), date + 1, "in the same millisecond");
        assert_eq!(at(date + 9, 8, date + 5), date + 10, "many in one millisecond");
        assert_eq!(at(0, 7, 0), 8, "the date is unknown, and 7 was the last token");
        assert_eq!(at(date, 2, date + 60_000), date + 60_000, "from a backup, a minute later");
    }
}
