//! Silences a leader that has lost its quorum, so that the other voters can replace it.
//!
//! A follower that hears from a leader refuses to vote, and openraft's leader does not step down
//! without a quorum. A leader that reaches only a minority could therefore keep a majority from
//! ever holding an election. This module has the purpose of etcd's CheckQuorum. The silence is
//! intermittent, because the old leader may be the only node whose log is up to date.
//!
//! openraft's `quorum_loss_probe_interval` is no substitute. It starts as soon as the lease
//! expires, which deposes each new leader on slow disks, and it cancels snapshot transfers.
//!
//! # Invariants
//!
//! - Silence only delays `AppendEntries`, as a network may, so it cannot affect safety.
//! - Snapshot transfers continue, because the quorum may depend on one.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use tokio::sync::Notify;

/// For how many election timeouts a leader may lack a quorum before it falls silent. On slow disks,
/// a new leader waits for two fsyncs before its first acknowledgement.
const GRACE_TIMEOUTS: u32 = 5;

/// The length of a silence, in election timeouts. It covers a follower's lease, its election
/// timeout, and openraft's delay for a candidate that has seen a longer log.
const SILENT_TIMEOUTS: u32 = 4;

/// For how many election timeouts the leader tries to regain its quorum between two silences.
const SENDING_TIMEOUTS: u32 = 2;

/// No leader has this term.
const NO_TERM: u64 = u64::MAX;

/// Whether a leader must be silent, `without_quorum` after its last quorum acknowledgement.
pub(crate) fn is_silence_due(without_quorum: Duration, election_timeout: Duration) -> bool {
    let Some(overdue) = without_quorum.checked_sub(GRACE_TIMEOUTS * election_timeout) else {
        return false;
    };
    let timeouts = overdue.as_nanos() / election_timeout.as_nanos();
    timeouts % u128::from(SILENT_TIMEOUTS + SENDING_TIMEOUTS) < u128::from(SILENT_TIMEOUTS)
}

/// Tells the senders of `AppendEntries` whether to hold back. The heartbeat loop updates it.
#[derive(Debug)]
pub(crate) struct LeaderSilence {
    silent_term: AtomicU64,
    changed: Notify,
}

impl LeaderSilence {
    pub(super) fn new() -> Self {
        Self { silent_term: AtomicU64::new(NO_TERM), changed: Notify::new() }
    }

    /// Holds back the requests of `term`. Those of a later term are unaffected.
    pub(crate) fn start(&self, term: u64) {
        if self.silent_term.swap(term, SeqCst) != term {
            self.changed.notify_waiters();
        }
    }

    pub(crate) fn end(&self) {
        self.start(NO_TERM);
    }

    pub(crate) fn is_silent(&self, term: u64) -> bool {
        self.silent_term.load(SeqCst) == term
    }

    /// Waits until requests of `term` may be sent.
    pub(crate) async fn wait_for_end(&self, term: u64) {
        while self.is_silent(term) {
            let changed = self.changed.notified();
            // The silence may have ended just before the subscription.
            if self.is_silent(term) {
                changed.await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_alternates_with_sending_after_the_grace_period() {
        let is_due = |ms| is_silence_due(Duration::from_millis(ms), Duration::from_millis(400));
        assert_eq!([0, 1_999, 3_600, 4_399, 6_000].map(is_due), [false; 5]);
        assert_eq!([2_000, 3_599, 4_400, 5_999].map(is_due), [true; 4]);
    }
}
