//! Joins retries to proposals that are still in flight.
//!
//! Older clients time out after one second and resend their command. If every retry were appended
//! to the log, a slow disk would get even more to write, and no response would ever arrive in time.
//! A retry therefore waits for the result of the original proposal.
//!
//! Only proposals whose callers timed out are tracked, and only until they complete. After that,
//! the session table deduplicates retries.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use tokio::sync::oneshot;

use crate::{
    command::applier::Outcome,
    error::Error,
    runtime::sync::{Mutex, MutexGuard},
    strong::shared::proposal_queue::WriteResult,
    types::ids::RequestId,
};

type RetryResult = Result<Outcome, Error>;

/// The retries that are waiting for each timed-out request.
type RetryWaiters = BTreeMap<RequestId, Vec<oneshot::Sender<RetryResult>>>;

/// The in-flight proposals whose callers have timed out.
#[derive(Debug, Default)]
pub(crate) struct InflightDedup {
    /// Whether `requests` is non-empty. This lets nearly every command skip the lock.
    has_requests: AtomicBool,
    requests: Mutex<RetryWaiters>,
}

impl InflightDedup {
    /// Starts tracking a request whose caller has timed out.
    pub(super) fn track(&self, request_id: RequestId) {
        self.lock().entry(request_id).or_default();
        self.has_requests.store(true, Ordering::Relaxed);
    }

    pub(super) fn contains(&self, request_id: RequestId) -> bool {
        self.has_requests.load(Ordering::Relaxed) && self.lock().contains_key(&request_id)
    }

    /// Subscribes to the result of `request_id`, if it is tracked. The channel closes without a
    /// value if the request was never proposed.
    pub(super) fn join(&self, request_id: RequestId) -> Option<oneshot::Receiver<RetryResult>> {
        if !self.has_requests.load(Ordering::Relaxed) {
            return None;
        }
        let mut requests = self.lock();
        let waiters = requests.get_mut(&request_id)?;
        let (sender, receiver) = oneshot::channel();
        waiters.push(sender);
        Some(receiver)
    }

    /// Sends the result to the waiting retries and stops tracking the requests.
    ///
    /// Each request is paired with its index in the submission. The result is `None` if the
    /// submission was never proposed.
    pub(super) fn complete(&self, timed_out: &[(usize, RequestId)], result: Option<&WriteResult>) {
        let mut requests = self.lock();
        for (index, request) in timed_out {
            let waiters = requests.remove(request).unwrap_or_default();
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

    /// A second retry must not displace the first, which would then propose the command again.
    #[test]
    fn every_retry_gets_the_result() {
        let dedup = InflightDedup::default();
        dedup.track(7);
        let retries = [dedup.join(7).unwrap(), dedup.join(7).unwrap()];
        let outcomes = vec![Outcome::Opened(5)];
        dedup.complete(&[(0, 7)], Some(&Ok((LogId { term: 1, index: 3 }, outcomes))));
        for mut retry in retries {
            assert_eq!(retry.try_recv().unwrap(), Ok(Outcome::Opened(5)));
        }
    }

    #[test]
    fn retry_joins_inflight_proposal() {
        let dedup = InflightDedup::default();
        assert!(dedup.join(7).is_none() && !dedup.contains(7));
        [7, 8, 9].into_iter().for_each(|request| dedup.track(request));
        let (mut seventh, mut ninth) = (dedup.join(7).unwrap(), dedup.join(9).unwrap());
        let outcomes = vec![Outcome::Opened(5), Outcome::NoResult];
        dedup.complete(&[(0, 7), (1, 8)], Some(&Ok((LogId { term: 1, index: 3 }, outcomes))));
        assert_eq!(seventh.try_recv().unwrap(), Ok(Outcome::Opened(5)));
        assert!(!dedup.contains(7) && !dedup.contains(8) && dedup.contains(9));
        dedup.complete(&[(0, 9)], None);
        assert!(ninth.try_recv().is_err(), "the retry must propose the command itself");
    }
}
