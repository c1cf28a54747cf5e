//! Joins retries to proposals that are still in flight.
//!
//! A client that times out resends its command. If every retry were appended to the log, a slow disk
//! would get even more to write, and no response would ever arrive in time. A retry therefore waits
//! for the result of the original proposal.
//!
//! Tracking every proposal would cost throughput. So only large proposals, and those whose callers
//! timed out, are tracked, and only until they complete. After that, the session table deduplicates
//! retries.
//!
//! # Invariants
//!
//! - A proposal joins another only if the session table would give it that proposal's outcome. The
//!   request ID is no evidence of that, because all the requests of a trace share it.

use std::{
    collections::BTreeMap,
    mem,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::{
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
    },
    error::Error,
    runtime::{
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::backpressure::proposal_queue::WriteResult,
    types::ids::RequestId,
};

/// The size from which a proposal is tracked from the start. Logging it twice would cost far more,
/// and the transport delivers it alone.
pub(super) const TRACKED_BYTES_MIN: usize = 1 << 16;

type RetryResult = Result<Outcome, Error>;

/// What all the attempts of one command have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RetryKey {
    Session {
        session_id: u64,
        sequence: u64,
    },
    /// Includes the command, because a different command under the same key may have to fail with
    /// `KeyReused`.
    Keyed {
        key: Bytes,
        command: Bytes,
    },
    /// Used only by the injected bug `JoinByRequestId`.
    Request(RequestId),
}

impl RetryKey {
    /// Returns the key of a command. Other proposals have none, so they are never joined: two
    /// clients that open a session send equal proposals, but must get different sessions.
    pub(super) fn of(proposal: &Proposal) -> Option<Self> {
        if bug_injected(Bug::JoinByRequestId) {
            return Some(Self::Request(proposal.request_id()));
        }

        match proposal.kind() {
            ProposalKind::Session { session_id, sequence, .. } => {
                Some(Self::Session { session_id, sequence })
            }
            ProposalKind::Keyed { key, .. } => Some(Self::Keyed {
                key: proposal.bytes().slice_ref(key),
                command: proposal.bytes().slice_ref(proposal.command()),
            }),
            _ => None,
        }
    }
}

/// The retries that are waiting for each tracked request.
type RetryWaiters = BTreeMap<RetryKey, Vec<oneshot::Sender<RetryResult>>>;

/// The in-flight proposals that retries can join.
#[derive(Debug, Default)]
pub(crate) struct InflightDedup {
    /// Whether `requests` is non-empty. This lets nearly every command skip the lock.
    has_requests: AtomicBool,
    requests: Mutex<RetryWaiters>,
}

/// The tracked proposals of one submission, each with its index. If the submitter is cancelled,
/// dropping this releases the retries, which then propose the command themselves.
pub(super) struct Tracker<'a> {
    dedup: &'a InflightDedup,
    proposals: Vec<(usize, RetryKey)>,
}

impl Tracker<'_> {
    /// Starts tracking the proposal at `index`, if it has a key.
    pub(super) fn track(&mut self, index: usize, key: Option<RetryKey>) {
        let Some(key) = key else { return };
        self.dedup.track(key.clone());
        self.proposals.push((index, key));
    }

    /// Returns the tracked proposals, which the caller must [complete](InflightDedup::complete).
    pub(super) fn take(&mut self) -> Vec<(usize, RetryKey)> {
        mem::take(&mut self.proposals)
    }

    pub(super) fn complete(&mut self, result: Option<&WriteResult>) {
        if !self.proposals.is_empty() {
            self.dedup.complete(&self.take(), result);
        }
    }
}

impl Drop for Tracker<'_> {
    fn drop(&mut self) {
        self.complete(None);
    }
}

impl InflightDedup {
    pub(super) fn new_tracker(&self) -> Tracker<'_> {
        Tracker { dedup: self, proposals: Vec::new() }
    }

    fn track(&self, key: RetryKey) {
        self.lock().entry(key).or_default();
        self.has_requests.store(true, Ordering::Relaxed);
    }

    /// Whether `encoded` is a valid proposal that retries a tracked one.
    pub(super) fn contains(&self, encoded: &Bytes) -> bool {
        if !self.has_requests.load(Ordering::Relaxed) {
            return false;
        }
        let Ok(proposal) = Proposal::from_bytes(encoded.clone()) else { return false };
        RetryKey::of(&proposal).is_some_and(|key| self.lock().contains_key(&key))
    }

    /// Subscribes to the result of the tracked proposal that `proposal` retries, if there is one.
    /// The channel closes without a value if the original was never proposed.
    pub(super) fn join(&self, proposal: &Proposal) -> Option<oneshot::Receiver<RetryResult>> {
        if !self.has_requests.load(Ordering::Relaxed) {
            return None;
        }
        let mut requests = self.lock();
        let waiters = requests.get_mut(&RetryKey::of(proposal)?)?;
        let (sender, receiver) = oneshot::channel();
        waiters.push(sender);
        Some(receiver)
    }

    /// Sends the result to the waiting retries and stops tracking the requests.
    ///
    /// Each request is paired with its index in the submission. The result is `None` if the
    /// submission was never proposed.
    pub(super) fn complete(&self, timed_out: &[(usize, RetryKey)], result: Option<&WriteResult>) {
        let mut requests = self.lock();
        for (index, key) in timed_out {
            let waiters = requests.remove(key).unwrap_or_default();
            let outcome = match result {
                Some(Ok((_, outcomes))) => {
                    Ok(outcomes.get(*index).cloned().unwrap_or(Outcome::NoResult))
                }
                Some(Err(error)) => Err(error.clone()),
                None => continue,
            };
            // The retries may have timed out too.
            waiters.into_iter().for_each(|sender| drop(sender.send(outcome.clone())));
        }
        self.has_requests.store(!requests.is_empty(), Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, RetryWaiters> {
        self.requests.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::LogId;

    fn in_session(request_id: RequestId, session_id: u64, sequence: u64) -> Proposal {
        let kind = ProposalKind::Session { session_id, sequence, retry_floor: 0 };
        Proposal::new(request_id, kind, b"command")
    }

    fn keyed(request_id: RequestId, key: &[u8], command: &[u8]) -> Proposal {
        Proposal::new(request_id, ProposalKind::Keyed { key, keys_max: 9 }, command)
    }

    fn key_of(proposal: &Proposal) -> RetryKey {
        RetryKey::of(proposal).unwrap()
    }

    fn committed(outcomes: Vec<Outcome>) -> WriteResult {
        Ok((LogId { term: 1, index: 3 }, outcomes.into()))
    }

    #[test]
    fn only_attempts_of_the_same_command_have_equal_keys() {
        let original = key_of(&in_session(1, 5, 7));
        assert_eq!(original, key_of(&in_session(2, 5, 7)));
        assert_ne!(original, key_of(&in_session(1, 6, 7)));
        assert_ne!(original, key_of(&in_session(1, 5, 8)));

        let original = key_of(&keyed(1, b"key", b"command"));
        assert_eq!(original, key_of(&keyed(2, b"key", b"command").with_reject_reuse(true)));
        assert_ne!(original, key_of(&keyed(1, b"key", b"")));
        assert_ne!(original, key_of(&keyed(1, b"keyc", b"ommand")));

        let open = Proposal::new(1, ProposalKind::OpenSession { sessions_max: 9 }, &[]);
        assert_eq!(RetryKey::of(&open), None);
    }

    /// A second retry must not displace the first, which would then propose the command again.
    #[test]
    fn every_retry_gets_the_result() {
        let dedup = InflightDedup::default();
        let proposal = in_session(1, 5, 7);
        dedup.track(key_of(&proposal));
        let retries = [dedup.join(&proposal).unwrap(), dedup.join(&proposal).unwrap()];

        dedup.complete(&[(0, key_of(&proposal))], Some(&committed(vec![Outcome::Expired])));

        for mut retry in retries {
            assert_eq!(retry.try_recv().unwrap(), Ok(Outcome::Expired));
        }
    }

    #[test]
    fn retry_joins_inflight_proposal() {
        let dedup = InflightDedup::default();
        let [first, second, third] = [7, 8, 9].map(|sequence| in_session(1, 5, sequence));
        assert!(dedup.join(&first).is_none() && !dedup.contains(first.bytes()));
        for proposal in [&first, &second, &third] {
            dedup.track(key_of(proposal));
        }
        let mut first_retry = dedup.join(&first).unwrap();
        let mut third_retry = dedup.join(&third).unwrap();

        let result = committed(vec![Outcome::Expired, Outcome::NoResult]);
        dedup.complete(&[(0, key_of(&first)), (1, key_of(&second))], Some(&result));
        assert_eq!(first_retry.try_recv().unwrap(), Ok(Outcome::Expired));
        let is_tracked = [&first, &second, &third].map(|proposal| dedup.contains(proposal.bytes()));
        assert_eq!(is_tracked, [false, false, true]);

        dedup.complete(&[(0, key_of(&third))], None);
        assert!(third_retry.try_recv().is_err(), "the retry must propose the command itself");
    }
}
