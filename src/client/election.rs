//! Lets requests wait out an election when the retry budget is exhausted.
//!
//! Every request fails until there is a new leader, so a busy client spends its budget early in an
//! election. Its other requests then wait without sending anything. When one request reaches the
//! new leader, each waiting request gets one retry that is not charged. An overloaded cluster gets
//! no such retries, because its nodes do not report a leader change.
//!
//! Times are measured from the client's creation.

use std::time::Duration;

/// How long after the last success an outage may still be an election. Afterwards, requests fail
/// immediately instead of accumulating.
const ELECTION_MAX: Duration = Duration::from_secs(10);

/// Infers leader changes from the responses to all of a client's requests.
#[derive(Debug, Default)]
pub(super) struct ElectionTracker {
    last_success_at: Option<Duration>,
    /// Whether a node has responded with `NotLeader` since the last success.
    is_leader_unknown: bool,
    /// The first success after the latest such response.
    leader_found_at: Option<Duration>,
}

/// What a request does if the retry budget is exhausted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WithoutBudget {
    Retry,
    Wait,
    Fail,
}

impl ElectionTracker {
    /// Records the success of a request that needs a leader.
    pub(super) fn on_success(&mut self, now: Duration) {
        self.last_success_at = Some(now);
        if std::mem::take(&mut self.is_leader_unknown) {
            self.leader_found_at = Some(now);
        }
    }

    pub(super) fn on_not_leader(&mut self) {
        self.is_leader_unknown = true;
    }

    /// Decides for a request whose last attempt ran from `sent_at` until `failed_at`.
    pub(super) fn decide(&self, sent_at: Duration, failed_at: Duration) -> WithoutBudget {
        if self.leader_found_at > Some(sent_at) {
            return WithoutBudget::Retry;
        }
        match self.last_success_at {
            Some(at) if (at..at + ELECTION_MAX).contains(&failed_at) => WithoutBudget::Wait,
            _ => WithoutBudget::Fail,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_change_grants_a_retry() {
        let at = Duration::from_secs;
        let mut tracker = ElectionTracker::default();
        assert_eq!(tracker.decide(at(0), at(1)), WithoutBudget::Fail);

        tracker.on_success(at(1));
        assert_eq!(tracker.decide(at(2), at(3)), WithoutBudget::Wait);
        assert_eq!(tracker.decide(at(20), at(21)), WithoutBudget::Fail);

        tracker.on_success(at(4));
        assert_eq!(tracker.decide(at(2), at(3)), WithoutBudget::Fail);

        tracker.on_not_leader();
        tracker.on_success(at(7));
        assert_eq!(tracker.decide(at(5), at(6)), WithoutBudget::Retry);
    }
}
