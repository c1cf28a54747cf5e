//! The proposal queue, which combines waiting proposals into one log entry.
//!
//! Callers queue *submissions*: groups of proposals that must share an entry. A *batch* consists of
//! the submissions that go into one entry.
//!
//! If no batch is in flight, the next one is released immediately, so a lone proposal never waits.
//! Otherwise it is released when the in-flight batches have been applied, when it is full, or when
//! the caller forces a flush. Batches therefore grow with the load, and many proposals share one
//! fsync and one round trip. Admission and timeouts are the caller's job.
//!
//! # Invariants
//!
//! - Proposals are logged in submission order, and a submission is never split.
//! - A submission is proposed once, or it fails. If it may have been logged, the error is
//!   indefinite.

use std::{collections::VecDeque, mem, sync::Arc};

use tokio::sync::{Notify, oneshot};

use crate::{
    command::{
        applier::Outcome,
        batch::ProposalBatch,
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    error::Error,
    handle::leadership::TermGuard,
    runtime::sync::{Mutex, MutexGuard},
    types::{ids::LogId, time::Time},
};

/// The size of a full batch. A single submission may exceed it.
const BATCH_BYTES: usize = 1 << 16;

/// The log ID of a submission's entry, and the outcome of each of its proposals.
pub(in crate::strong) type WriteResult = Result<(LogId, Vec<Outcome>), Error>;

/// The proposals that are waiting to be handed to Raft.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: Mutex<ProposalQueueInner>,
    /// Notified when a submission arrives, a batch completes or the queue closes.
    pub(in crate::strong) changed: Notify,
}

#[derive(Debug, Default)]
struct ProposalQueueInner {
    waiting: VecDeque<Submission>,
    /// The total size of the waiting proposals.
    waiting_bytes: usize,
    /// The total number of submissions so far.
    submission_count: u64,
    /// Whether the last batch ended only because the next submission requires a different term. The
    /// next batch then does not wait.
    split_by_term: bool,
    /// The number of batches that were proposed and have no result yet.
    batches_in_flight: usize,
    closed: bool,
}

/// When the entry of a submission gets a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::strong) enum Timestamp {
    /// Only if cluster time is already enabled.
    IfEnabled,
    /// In any case, which enables cluster time.
    Always,
}

/// Whether the queue has submissions to hand out.
pub(in crate::strong) enum QueueState {
    Waiting,
    Empty,
    Closed,
}

/// Proposals that were submitted together and go into the same entry.
#[derive(Debug)]
struct Submission {
    proposals: Vec<Proposal>,
    bytes: usize,
    timestamp: Timestamp,
    /// If set, the proposals are appended only if this node is the leader in this term.
    required_term: Option<u64>,
    /// The arrival time, in microseconds of uptime.
    arrived_us: u64,
    responder: oneshot::Sender<WriteResult>,
}

/// A batch that is waiting for its result. If it is dropped without one, openraft has stopped and
/// the batch may or may not have been logged.
pub(in crate::strong) struct InflightBatch {
    queue: Arc<ProposalQueue>,
    submissions: Vec<Submission>,
    /// Precedes the submissions in the entry. See
    /// [`reserve_tick_position`](Self::reserve_tick_position).
    no_op: Option<Proposal>,
}

impl ProposalQueue {
    /// Queues a submission. It must fit in a frame and have fewer than
    /// [`PROPOSALS_MAX`](crate::command::batch::PROPOSALS_MAX) proposals.
    pub(in crate::strong) fn submit(
        &self,
        proposals: Vec<Proposal>,
        arrived_us: u64,
    ) -> oneshot::Receiver<WriteResult> {
        let (_, receiver) = self.enqueue(proposals, Timestamp::IfEnabled, None, arrived_us);
        receiver
    }

    /// Like [`submit`](Self::submit), but forces a timestamp on the batch, so all members must
    /// support cluster time. `proposals` may be empty.
    pub(in crate::strong) fn submit_timestamped(
        &self,
        proposals: Vec<Proposal>,
        arrived_us: u64,
    ) -> oneshot::Receiver<WriteResult> {
        let (_, receiver) = self.enqueue(proposals, Timestamp::Always, None, arrived_us);
        receiver
    }

    /// Queues the timestamped entry that starts a leader task. It is valid only in the task's term.
    pub(in crate::strong) fn submit_leader_task_start(
        &self,
        proposal: Proposal,
        term_guard: &TermGuard,
        arrived_us: u64,
    ) -> oneshot::Receiver<WriteResult> {
        let (_, receiver) =
            self.enqueue(vec![proposal], Timestamp::Always, Some(term_guard), arrived_us);
        receiver
    }

    /// Queues a submission. Returns its number, for [`was_dequeued`](Self::was_dequeued), and the
    /// receiver for its result. `term_guard` is set if the submission comes from a leader task.
    pub(in crate::strong) fn enqueue(
        &self,
        proposals: Vec<Proposal>,
        timestamp: Timestamp,
        term_guard: Option<&TermGuard>,
        arrived_us: u64,
    ) -> (u64, oneshot::Receiver<WriteResult>) {
        let bytes = proposals.iter().map(|proposal| proposal.bytes().len()).sum();
        let (responder, receiver) = oneshot::channel();

        let mut queue = self.lock();
        // Reject a write from a leader task that has ended. The next task's start entry is queued
        // only after that, so checking under the lock ensures that no stale write can follow it.
        if term_guard.is_some_and(TermGuard::has_ended) {
            drop(responder.send(Err(Error::NotLeader { leader: None })));
            // Submissions are numbered from 1, so number 0 is never in the queue.
            return (0, receiver);
        }

        queue.submission_count += 1;
        let submission_number = queue.submission_count;
        // If the queue is closed, the sender is dropped, which the caller sees as a shutdown.
        if !queue.closed {
            queue.waiting_bytes += bytes;
            queue.waiting.push_back(Submission {
                proposals,
                bytes,
                timestamp,
                required_term: term_guard.map(|term_guard| term_guard.term),
                arrived_us,
                responder,
            });
            drop(queue);
            self.changed.notify_one();
        }
        (submission_number, receiver)
    }

    /// Whether a submission has left the queue.
    pub(in crate::strong) fn was_dequeued(&self, submission: u64) -> bool {
        let queue = self.lock();
        // The queue is FIFO, so the waiting submissions have the highest numbers.
        submission + queue.waiting.len() as u64 <= queue.submission_count
    }

    /// Dequeues the next batch if it is ready. With `flush`, it does not wait for in-flight
    /// batches.
    pub(in crate::strong) fn next_batch(self: &Arc<Self>, flush: bool) -> Option<InflightBatch> {
        let mut queue = self.lock();
        if queue.batches_in_flight > 0
            && queue.waiting_bytes < BATCH_BYTES
            && !flush
            && !queue.split_by_term
        {
            return None;
        }

        queue.split_by_term = false;
        let mut submissions: Vec<Submission> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = queue.waiting.front() {
            if let Some(first) = submissions.first() {
                let term_differs = next.required_term != first.required_term;
                if term_differs || bytes + next.bytes > BATCH_BYTES {
                    queue.split_by_term = term_differs;
                    break;
                }
            }

            queue.waiting_bytes -= next.bytes;
            let next = queue.waiting.pop_front().expect("invariant: the queue is non-empty");
            // A caller that timed out was told that the outcome is unknown, so it is safe to drop
            // its proposals.
            if !next.responder.is_closed() {
                bytes += next.bytes;
                submissions.push(next);
            }
        }

        if submissions.is_empty() {
            return None;
        }
        queue.batches_in_flight += 1;
        Some(InflightBatch { queue: self.clone(), submissions, no_op: None })
    }

    /// Closes the queue and fails the waiting submissions.
    pub(in crate::strong) fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        let waiting = mem::take(&mut queue.waiting);
        queue.waiting_bytes = 0;
        drop(queue);
        drop(waiting);
        self.changed.notify_one();
    }

    pub(in crate::strong) fn state(&self) -> QueueState {
        let queue = self.lock();
        if queue.closed {
            QueueState::Closed
        } else if queue.waiting.is_empty() {
            QueueState::Empty
        } else {
            QueueState::Waiting
        }
    }

    fn lock(&self) -> MutexGuard<'_, ProposalQueueInner> {
        self.queue.lock()
    }
}

impl InflightBatch {
    /// The arrival time of the oldest submission.
    pub(in crate::strong) fn arrived_us(&self) -> u64 {
        self.submissions.iter().map(|submission| submission.arrived_us).min().unwrap_or(0)
    }

    /// The term that the batch is restricted to, if any. All its submissions share it.
    pub(in crate::strong) fn required_term(&self) -> Option<u64> {
        self.submissions.first().and_then(|submission| submission.required_term)
    }

    pub(in crate::strong) fn forces_timestamp(&self) -> bool {
        self.submissions.iter().any(|submission| submission.timestamp == Timestamp::Always)
    }

    /// Whether every earlier batch has its result.
    pub(in crate::strong) fn is_alone_in_flight(&self) -> bool {
        self.queue.lock().batches_in_flight == 1
    }

    /// Keeps commands out of the entry's first position, which is the `At::order` of a `tick` that
    /// the entry's timestamp fires.
    ///
    /// The position is filled with a repetition of the cluster's `version`. That has no effect, and
    /// every build that supports timestamps can apply it.
    pub(in crate::strong) fn reserve_tick_position(&mut self, version: ClusterVersion) {
        let first = self.proposals().next().map(Proposal::kind);
        if matches!(first, Some(ProposalKind::Session { .. } | ProposalKind::Keyed { .. })) {
            // No client request is involved, so the request ID is 0.
            self.no_op = Some(Proposal::new(0, ProposalKind::SetVersion(version), &[]));
        }
    }

    /// The proposals of the entry, in order.
    fn proposals(&self) -> impl Iterator<Item = &Proposal> {
        let submitted = self.submissions.iter().flat_map(|submission| &submission.proposals);
        self.no_op.iter().chain(submitted)
    }

    /// Encodes the proposals as the payload of one log entry, with an optional timestamp.
    pub(in crate::strong) fn encode(&self, time: Option<Time>) -> ProposalBatch {
        ProposalBatch::new(&self.proposals().collect::<Vec<_>>(), time)
    }

    /// Sends each submission its share of the batch's result.
    pub(in crate::strong) fn complete(mut self, result: WriteResult) {
        let no_ops = usize::from(self.no_op.is_some());
        let mut result = result.map(|(id, outcomes)| (id, outcomes.into_iter().skip(no_ops)));
        for Submission { proposals, responder, .. } in mem::take(&mut self.submissions) {
            let share = match &mut result {
                Ok((id, outcomes)) => Ok((*id, outcomes.by_ref().take(proposals.len()).collect())),
                Err(error) => Err(error.clone()),
            };
            // The caller may have stopped waiting.
            let _ = responder.send(share);
        }
    }
}

impl Drop for InflightBatch {
    fn drop(&mut self) {
        self.queue.lock().batches_in_flight -= 1;
        self.queue.changed.notify_one();
    }
}

#[cfg(test)]
mod tests;
