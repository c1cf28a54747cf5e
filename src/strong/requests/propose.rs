//! From proposals to log entries: what waits together is proposed together.
//!
//! Owns the queue of proposals, and the task that hands them to openraft as [`Batch`]es. Also owns [`Strong::propose`], which admits
//! one proposal, queues it, and waits for its outcome until the deadline.
//!
//! In: proposals of this process and of clients. Out: an [`Outcome`] each.
//!
//! When a batch is cut: at once while none is under way, so that a lone proposal does not wait. Otherwise
//! when those that are have been applied, when a full batch waits, or [`PACE`] after the last one was cut. So
//! batches grow with the load, as syncs do, and a sync and a round trip are paid for as many as come meanwhile;
//! where they take longer than that, batches follow each other as in a pipeline, and a proposal waits for
//! a fraction of what it takes anyway. And a leader that has lost its followers gets to hear from openraft
//! that it leads no more, which is a definite answer for those who wait. Where tables cannot be saved as fast as they change, there is a
//! pause after each batch.
//!
//! Invariants
//! - Proposals are logged in the order in which they were submitted; those submitted together are not
//!   torn apart.
//! - What was submitted is proposed once, or answered with an error; when in doubt, with an indefinite one.
//! - An outcome is given only after the entry was committed and applied here.
//!
//! Does not: retry; `write` and the client do. The queue itself neither admits nor times out: [`Strong::propose`] does both for one
//! proposal, and `batching` for requests that arrive together.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    alias::CommittedLeaderIdOf, async_runtime::Instant, errors::ClientWriteError,
    raft::ClientWriteResult,
};
use tokio::sync::{Notify, oneshot};

use crate::{
    command::{
        ages::{Keep, READS_KEEP},
        applier::Outcome,
        batch::Batch,
        proposal::{Origin, Proposal},
    },
    config::Config,
    error::Error,
    leadership::Tenure,
    metric,
    runtime::Runtime,
    serve::limits::overloaded,
    storage::LogId,
    strong::{Strong, Types, health::flight::Step, not_leader, raft::types},
    time::Time,
};

/// How long a proposal waits at most for others, while a batch is under way.
const PACE: Duration = Duration::from_millis(2);

/// A batch is full with so many bytes. One proposal may be longer.
const BATCH_BYTES: usize = 1 << 16;

/// Where a batch was logged, and what became of its proposals.
pub(super) type Written = Result<(LogId, Vec<Outcome>), Error>;

/// What waits to be proposed, and how much is under way.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    queue: Mutex<Queue>,
    changed: Notify,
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
struct Answering {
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
    fn cut(self: &Arc<Self>, due: bool) -> Option<Answering> {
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
    fn waits(&self) -> Option<bool> {
        let queue = self.lock();
        (!queue.closed).then_some(!queue.waiting.is_empty())
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Answering {
    /// When the first of them arrived.
    fn arrived_us(&self) -> u64 {
        self.submissions.iter().map(|submission| submission.arrived_us).min().unwrap_or(0)
    }

    /// The only term in which it counts, if there is one: the same for all of them.
    fn term(&self) -> Option<u64> {
        self.submissions.first().and_then(|submission| submission.term)
    }

    fn is_timed(&self) -> bool {
        self.submissions.iter().any(|submission| submission.timed)
    }

    fn batch(&self, time: Option<Time>) -> Batch {
        let proposals = self.submissions.iter().flat_map(|submission| &submission.proposals);
        Batch::of(&proposals.collect::<Vec<_>>(), time)
    }

    fn answer(mut self, written: Written) {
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

impl<R: Runtime> Strong<R> {
    /// Proposes what is submitted. Ends with the node.
    pub(crate) async fn propose_submitted(self: Arc<Self>) {
        let mut due = R::Instant::now();
        loop {
            while let Some(answering) = self.proposals.cut(R::Instant::now() >= due) {
                let time = match self.time_at_hand() {
                    None => self.next_time(answering.is_timed()).await,
                    time => time,
                };
                let batch = answering.batch(time);
                let term = answering.term();
                let (vitals, arrived, proposed) =
                    (self.vitals.clone(), answering.arrived_us(), self.vitals.now_us());
                let answer = move |result| {
                    let written = written::<R>(result);
                    if let Ok((LogId { index, .. }, _)) = &written {
                        vitals.note(Step::Waited, *index..=*index, arrived, proposed);
                        vitals.note(Step::Proposed, *index..=*index, proposed, vitals.now_us());
                    }
                    answering.answer(written);
                };
                let callback = types::Callback(Box::new(answer));
                // Were it refused, openraft would have ended, and dropped the callback.
                let _ = match term {
                    None => self.raft.client_write_ff(batch, Some(callback)).await,
                    Some(term) => {
                        let leader = CommittedLeaderIdOf::<Types<R>>::new(term);
                        self.raft.write(batch).responder(callback).with_leader(leader).await
                    }
                };
                let pause = self.pace.backlog.pause(self.vitals.now_us());
                if !pause.is_zero() {
                    R::sleep(pause).await;
                }
                due = R::Instant::now() + PACE;
            }
            let changed = self.proposals.changed.notified();
            match self.proposals.waits() {
                // Either is a reason to look again.
                Some(true) => drop(R::timeout_at(due, changed).await),
                Some(false) => changed.await,
                None => return,
            }
        }
    }

    /// Proposes here. Needs leadership; if there is a `tenure`, that one.
    pub(in crate::strong) async fn propose(
        &self,
        tenure: Option<&Tenure>,
        proposal: Proposal,
        deadline: R::Instant,
    ) -> Result<Outcome, Error> {
        let version = self.version_to_propose(deadline).await?;
        let (proposal, _permit) =
            self.admission.take_on(proposal, self.machine.accepts, version)?;
        let proposal = self.with_keep(proposal)?;
        let request = proposal.request();
        if self.is_mixed() && !proposal.command().is_empty() {
            let command = Bytes::copy_from_slice(proposal.command());
            // Only while the members run different releases.
            Box::pin(self.is_read_by_newer(&command, deadline)).await?;
        }
        let began = R::Instant::now();
        if began >= deadline {
            return Err(expired());
        }
        if let Some(answer) = self.overdue.join(request) {
            match R::timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => return answer,
                // It was not proposed.
                Ok(Err(_gone)) if R::Instant::now() >= deadline => return Err(expired()),
                Ok(Err(_gone)) => {}
                Err(_elapsed) => return Err(late()),
            }
        }
        metric::PROPOSALS.add(1);
        let arrived_us = self.vitals.us(began);
        let (number, mut submitted) =
            self.proposals.enqueue(vec![proposal], false, tenure, arrived_us);
        let result = R::timeout_at(deadline, &mut submitted).await;
        self.record_commit(began);
        let outcome = match result {
            Ok(written) => self.settled(written).map(|(id, mut outcomes)| {
                self.trace_committed(request, id);
                outcomes.pop().unwrap_or(Outcome::Nothing)
            }),
            Err(_elapsed) => {
                self.overdue.expect(request);
                self.outlive(vec![(0, request)], (number, submitted));
                Err(late())
            }
        };
        outcome.inspect_err(|error| self.count_failed(error))
    }

    /// Says how long the key of a command is to be kept, once every member knows that.
    ///
    /// # Errors
    /// `Overloaded` if there is no room for another key.
    pub(super) fn with_keep(&self, proposal: Proposal) -> Result<Proposal, Error> {
        let key = match proposal.origin() {
            Origin::Once { key, .. } if self.state.time().is_some() => key,
            _ => return Ok(proposal),
        };
        let (keeps, full) = self.state.facts(|state| (state.keeps_keys, state.keys_full))?;
        let is_full = full.is_some_and(|until| self.clock.peek(self.vitals.now_us()) < until);
        // A repeat of a known key takes no room.
        if is_full && !self.state.look(|state| state.knows_key(key))? {
            let (bytes, time) = (self.config.keys_bytes_max, self.config.keys_time);
            return Err(overloaded(
                "keys",
                format!(
                    "the idempotency keys of the last {time:?} take {} MiB, which is the limit: see Config::keys_bytes_max",
                    bytes >> 20
                ),
            ));
        }
        if !keeps && self.all_read(READS_KEEP) != Some(true) {
            return Ok(proposal);
        }
        let Config { keys_time: time, keys_bytes_max: bytes, .. } = *self.config;
        Ok(proposal.keeping(Keep { time, bytes }))
    }

    /// Those that were submitted together count as one.
    pub(super) fn record_commit(&self, began: R::Instant) {
        let took = R::Instant::now() - began;
        metric::COMMIT_DURATION.record(took.as_secs_f64());
        self.vitals.committed(took);
    }

    pub(super) fn count_failed(&self, error: &Error) {
        let reason = if error.is_definite() { "refused" } else { "unknown" };
        metric::PROPOSALS_FAILED.add_for(&[("reason", reason)], 1);
        if !error.is_definite() {
            self.vitals.failed();
        }
    }

    /// What an answer, or its absence, says.
    pub(in crate::strong) fn settled(
        &self,
        answer: Result<Written, oneshot::error::RecvError>,
    ) -> Written {
        answer.unwrap_or_else(|_gone| {
            // It may have been logged before the engine ended.
            self.works()?;
            Err(Error::Stopped("the consensus engine ended".into()))
        })
    }

    pub(super) fn trace_committed(&self, request: u128, LogId { term, index }: LogId) {
        let request = format_args!("{request:032x}");
        tracing::debug!(node = self.identity.node, %request, term, index, "committed");
    }
}

/// The error for a caller whose deadline passed after its proposal was submitted.
pub(super) fn late() -> Error {
    Error::Unknown("no majority answered in time".into())
}

/// The error for a caller whose deadline passed before its command was proposed.
pub(in crate::strong) fn expired() -> Error {
    overloaded("expired", "the deadline passed before it was proposed")
}

fn written<R: Runtime>(result: ClientWriteResult<Types<R>>) -> Written {
    match result {
        Ok(written) => Ok((types::from_raft::<R>(&written.log_id), written.data)),
        Err(error) => Err(write_error::<R>(error)),
    }
}

/// What an error of openraft's says about a write.
fn write_error<R: Runtime>(error: ClientWriteError<Types<R>>) -> Error {
    match error {
        ClientWriteError::ForwardToLeader(forward) => not_leader(forward),
        ClientWriteError::LogEntryDiscarded(_) => {
            Error::Unknown("leadership was lost after the entry was logged".into())
        }
        // Not said of a command.
        other @ (ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_)) => Error::Unknown(other.to_string()),
    }
}

#[cfg(test)]
#[path = "propose_test.rs"]
mod tests;
