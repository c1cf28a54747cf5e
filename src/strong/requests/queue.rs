//! The queue of proposals: what waits together becomes one log entry.
//!
//! Owns [`Proposals`], and [`Answering`], a batch that was cut and waits for its answer.
//!
//! When a batch is cut: at once while none is under way, so that a lone proposal does not wait. Otherwise when the batches under way
//! have been applied, when a full batch waits, or when the caller says that one is due. So batches grow with the load, and one sync and
//! one round trip serve many proposals.
//!
//! Invariants
//! - Proposals are logged in the order in which they were submitted. Those submitted together stay together.
//! - What was submitted is proposed once, or answered with an error; when in doubt, with an indefinite one.
//!
//! Does not: admit proposals, or time them out; `propose` does.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::{Notify, oneshot};

use crate::{
    base::{error::Error, ids::LogId, time::Time},
    command::{applier::Outcome, batch::Batch, proposal::Proposal},
    handle::leadership::Tenure,
};

/// A batch is full with so many bytes. One proposal may be longer.
const BATCH_BYTES: usize = 1 << 16;

/// Where a batch was logged, and what became of its proposals.
pub(super) type Written = Result<(LogId, Vec<Outcome>), Error>;

/// What waits to be proposed, and how much is under way.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    queue: Mutex<Queue>,
    pub(super) changed: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Submission>,
    bytes: usize,
    /// How many were ever submitted.
    submitted: u64,
    /// Whether the next batch is only apart from the last one because its term counts.
    torn: bool,
    /// Batches that are proposed and not answered.
    under_way: usize,
    closed: bool,
}

/// Proposals that came together.
#[derive(Debug)]
struct Submission {
    proposals: Vec<Proposal>,
    bytes: usize,
    /// Whether its batch gets a time in any case.
    timed: bool,
    /// If it counts only where this node leads in this term.
    term: Option<u64>,
    /// When they arrived, in microseconds since the node was started.
    arrived_us: u64,
    answer: oneshot::Sender<Written>,
}

/// The submissions of one batch, until they are answered. If this is dropped without an answer, openraft has ended, and it is
/// unknown whether the batch was logged.
pub(super) struct Answering {
    proposals: Arc<Proposals>,
    submissions: Vec<Submission>,
}

impl Proposals {
    /// Puts proposals into the queue: [`PROPOSALS_MAX`](crate::command::batch::PROPOSALS_MAX) at most, which fit a frame.
    pub(in crate::strong) fn submit(
        &self,
        proposals: Vec<Proposal>,
        arrived_us: u64,
    ) -> oneshot::Receiver<Written> {
        self.enqueue(proposals, false, None, arrived_us).1
    }

    /// As [`submit`](Self::submit), but the batch gets a time. Call it only once all members know time. `proposals` may be empty.
    pub(in crate::strong) fn submit_timed(
        &self,
        proposals: Vec<Proposal>,
        arrived_us: u64,
    ) -> oneshot::Receiver<Written> {
        self.enqueue(proposals, true, None, arrived_us).1
    }

    /// Submits the entry in which a duty begins, with a time. It counts only in the term of that duty.
    pub(in crate::strong) fn submit_beginning(
        &self,
        begin: Proposal,
        tenure: &Tenure,
        arrived_us: u64,
    ) -> oneshot::Receiver<Written> {
        self.enqueue(vec![begin], true, Some(tenure), arrived_us).1
    }

    /// Puts proposals into the queue. Also returns the number of the submission; see [`has_cut`](Self::has_cut).
    pub(super) fn enqueue(
        &self,
        proposals: Vec<Proposal>,
        timed: bool,
        tenure: Option<&Tenure>,
        arrived_us: u64,
    ) -> (u64, oneshot::Receiver<Written>) {
        let bytes = proposals.iter().map(|proposal| proposal.bytes().len()).sum();
        let (answer, written) = oneshot::channel();
        let mut queue = self.lock();
        // Asked under the lock: the entry in which the next duty begins comes through this queue, after this one is over.
        if tenure.is_some_and(Tenure::is_over) {
            drop(answer.send(Err(Error::NotLeader { leader: None })));
            return (0, written);
        }
        queue.submitted += 1;
        let number = queue.submitted;
        // Once closed, the answer is dropped, and that is one.
        if !queue.closed {
            queue.bytes += bytes;
            queue.waiting.push_back(Submission {
                proposals,
                bytes,
                timed,
                term: tenure.map(|tenure| tenure.term),
                arrived_us,
                answer,
            });
            drop(queue);
            self.changed.notify_one();
        }
        (number, written)
    }

    /// Whether a submission has been proposed.
    pub(super) fn has_cut(&self, number: u64) -> bool {
        let queue = self.lock();
        number + queue.waiting.len() as u64 <= queue.submitted
    }

    /// The next batch, if it is to be cut now; if `due`, whatever is under way.
    pub(super) fn cut(self: &Arc<Self>, due: bool) -> Option<Answering> {
        let mut queue = self.lock();
        if queue.under_way > 0 && queue.bytes < BATCH_BYTES && !due && !queue.torn {
            return None;
        }
        queue.torn = false;
        let (mut submissions, mut bytes) = (Vec::new(), 0);
        while let Some(next) = queue.waiting.front() {
            if let Some(first) = submissions.first() {
                let first: &Submission = first;
                let torn = next.term != first.term;
                if torn || bytes + next.bytes > BATCH_BYTES {
                    queue.torn = torn;
                    break;
                }
            }
            queue.bytes -= next.bytes;
            let next = queue.waiting.pop_front().expect("invariant: there is a front");
            // A caller that gave up was told that the outcome is unknown. So its proposals need not be logged.
            if !next.answer.is_closed() {
                bytes += next.bytes;
                submissions.push(next);
            }
        }
        if submissions.is_empty() {
            return None;
        }
        queue.under_way += 1;
        Some(Answering { proposals: self.clone(), submissions })
    }

    /// Nothing is proposed any more; what waits is answered.
    pub(in crate::strong) fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        let waiting = mem::take(&mut queue.waiting);
        queue.bytes = 0;
        drop(queue);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Whether something waits; `None` once closed.
    pub(super) fn waits(&self) -> Option<bool> {
        let queue = self.lock();
        (!queue.closed).then_some(!queue.waiting.is_empty())
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Answering {
    /// When the first of them arrived.
    pub(super) fn arrived_us(&self) -> u64 {
        self.submissions.iter().map(|submission| submission.arrived_us).min().unwrap_or(0)
    }

    /// The only term in which it counts, if there is one: the same for all of them.
    pub(super) fn term(&self) -> Option<u64> {
        self.submissions.first().and_then(|submission| submission.term)
    }

    pub(super) fn is_timed(&self) -> bool {
        self.submissions.iter().any(|submission| submission.timed)
    }

    pub(super) fn batch(&self, time: Option<Time>) -> Batch {
        let proposals = self.submissions.iter().flat_map(|submission| &submission.proposals);
        Batch::of(&proposals.collect::<Vec<_>>(), time)
    }

    pub(super) fn answer(mut self, written: Written) {
        let mut written = written.map(|(id, outcomes)| (id, outcomes.into_iter()));
        for Submission { proposals, answer, .. } in mem::take(&mut self.submissions) {
            let its = match &mut written {
                Ok((id, outcomes)) => Ok((*id, outcomes.by_ref().take(proposals.len()).collect())),
                Err(error) => Err(error.clone()),
            };
            // The caller may have stopped waiting.
            let _ = answer.send(its);
        }
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.proposals.lock().under_way -= 1;
        self.proposals.changed.notify_one();
    }
}

#[cfg(test)]
#[path = "queue_test.rs"]
mod tests;
