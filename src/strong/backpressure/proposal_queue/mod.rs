//! The proposal queue, which combines waiting proposals into one log entry.
//!
//! Callers queue *submissions*: groups of proposals that must share an entry. A *batch* consists of
//! the submissions that go into one entry.
//!
//! If no batch is in flight, the next one is released immediately, so a lone proposal never waits.
//! Otherwise it is released when the in-flight batches have been applied, when it is full, or when
//! the caller forces a flush. On a slow log, it is also released once it is large compared with the
//! batches in flight. Batches therefore grow with the load, and many proposals share one fsync and
//! one round trip.
//!
//! Raft gets only a [`Window`] of work, and the queue *holds* the rest. A held submission has not
//! been logged, so it fails with a definite `Overloaded` when it expires.
//!
//! # Invariants
//!
//! - A submission is never split.
//! - Fenced and internal proposals are logged in submission order. So are all others, unless the
//!   queue holds some back; see [`Order`].
//! - A submission is proposed once, or it fails. If it may have been logged, the error is
//!   indefinite.
//! - A submission without a command of the application is never rejected because of overload.

mod lanes;
pub(crate) mod window;

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};

use self::{
    lanes::Lanes,
    window::{Backlog, Limit, Order, Window, Work, entry_commands_max, is_long_ago, is_patient},
};
use crate::{
    command::{
        applier::{Outcome, TrialRefusal},
        batch::ProposalBatch,
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    error::{Error, overloaded},
    handle::leadership_backend::TermGuard,
    runtime::{
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::stats::apply_window::Pace,
    types::{ids::LogId, time::Time},
};

/// The time of a log write from which the log counts as slow.
const SLOW_LOG_DELAY: Duration = Duration::from_millis(1);

/// On a slow log, a batch is released once it has this fraction of the commands in flight.
const PIPELINED_SHARE_DIVISOR: usize = 16;

/// The size of a full batch. A single submission may exceed it.
const BATCH_BYTES: usize = 1 << 16;

/// A value for each proposal of a submission. A write through a node's handle has only one.
pub(crate) type PerProposal<T> = SmallVec<T, 1>;

/// The log ID of a submission's entry, and the outcome of each of its proposals. The ID has no meaning
/// if every command was [cut](InflightBatch::cut_short) from the entry.
pub(crate) type WriteResult = Result<(LogId, PerProposal<Outcome>), Error>;

/// Like [`WriteResult`], for all the proposals of an entry.
pub(crate) type BatchResult = Result<(LogId, Vec<Outcome>), Error>;

/// The proposals of a submission.
pub(crate) enum Proposals {
    Independent(PerProposal<Proposal>),
    /// One caller's commands, which are refused together. A session does not record a refusal, so a
    /// retry could otherwise apply the refused command after later ones.
    AllOrNone(PerProposal<Proposal>),
}

impl From<Vec<Proposal>> for Proposals {
    fn from(proposals: Vec<Proposal>) -> Self {
        Self::Independent(proposals.into())
    }
}

/// The proposals that are waiting to be handed to Raft.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: Mutex<ProposalQueueInner>,
    /// Notified when a submission arrives, a batch completes or the queue closes.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct ProposalQueueInner {
    waiting: Lanes,
    window: Window,
    /// The number of the latest submission.
    last_number: u64,
    /// The cancelled work that has been dropped since the last sweep.
    cancelled: Work,
    swept_us: u64,
    /// Whether the last batch ended only because the next submission requires a different term. The
    /// next batch then does not wait.
    split_by_term: bool,
    /// The number of batches that were proposed and have no result yet.
    batches_in_flight: usize,
    closed: bool,
}

impl ProposalQueueInner {
    /// Whether the waiting commands should not wait for the batches in flight.
    ///
    /// A slow log combines the entries that arrive during a write, and would otherwise idle while a
    /// batch is applied. But each entry costs CPU time, so a batch must grow with the load.
    fn is_worth_pipelining(&self) -> bool {
        self.window.pace.log_delay >= SLOW_LOG_DELAY
            && self.waiting.work.commands * PIPELINED_SHARE_DIVISOR
                >= self.window.in_flight.commands
    }

    /// Returns `None` if no waiting submission can expire.
    fn backlog(&self, now_us: u64) -> Option<Backlog> {
        let first_arrived_us = self.waiting.iter().map(|waiting| waiting.arrived_us).min()?;
        let last_expires_us = self.waiting.iter().filter_map(|waiting| waiting.expires_us).max()?;
        Some(Backlog {
            commands: self.waiting.work.commands,
            longest_wait: Duration::from_micros(now_us.saturating_sub(first_arrived_us)),
            hold_time_left: Duration::from_micros(last_expires_us.saturating_sub(now_us)),
        })
    }

    /// Rejects the submissions that have expired or must be shed, and drops the cancelled ones.
    fn remove_lost(&mut self, now_us: u64) {
        let mut younger = self.waiting.ordinary_work();
        let longest_hold = self.waiting.iter().map(Submission::hold_time).max().unwrap_or_default();
        for next in self.waiting.take_all() {
            if !next.has_priority() {
                younger -= next.work;
            }
            if next.responder.is_closed() {
                self.cancelled += next.work;
                continue;
            }

            let waited = Duration::from_micros(now_us.saturating_sub(next.arrived_us));
            let has_expired = next.expires_us.is_some()
                && waited >= self.window.shorten_hold(next.hold_time(), next.work);
            // A write that expires after a short wait is no sign of overload.
            let is_overdue = is_long_ago(next.arrived_us, now_us);
            if has_expired && is_overdue && is_patient(next.hold_time(), longest_hold) {
                self.window.record_expiry(next.work, now_us);
            }
            // Prefer the youngest writes, because remote callers cancel without telling the leader.
            let was_overtaken = self.waiting.order == Order::NewestFirst;
            let may_shed = (is_overdue || was_overtaken) && !next.has_priority();
            if has_expired || (may_shed && self.window.sheds(younger, now_us)) {
                drop(next.responder.send(Err(backlog_error())));
            } else {
                self.waiting.push(next);
            }
        }
        self.window.record_cancellations(mem::take(&mut self.cancelled), now_us);
    }
}

/// What a sweep has found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Pressure {
    /// No entry has completed lately, which says nothing about the load.
    Stalled,
    /// The oldest submission has waited for this long.
    Queueing(Duration),
    /// Many callers give up while they wait.
    Cancelling,
    Shedding,
}

/// When the entry of a submission gets a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timestamp {
    /// Only if cluster time is already enabled.
    IfEnabled,
    /// In any case, which enables cluster time.
    Always,
}

/// Whether the queue has submissions to hand out.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueueState {
    Waiting,
    /// The next submission must wait for room in the window.
    Held(Limit),
    Empty,
    Closed,
}

/// Proposals that were submitted together and go into the same entry.
#[derive(Debug)]
struct Submission {
    /// The total [turns](Work::turns) of this submission and all earlier ones.
    number: u64,
    proposals: PerProposal<Proposal>,
    is_all_or_none: bool,
    work: Work,
    /// The latest time to reject a held submission. `None` if it is never rejected.
    expires_us: Option<u64>,
    timestamp: Timestamp,
    /// If set, the proposals are appended only if this node is the leader in this term.
    required_term: Option<u64>,
    /// The arrival time, in microseconds of uptime.
    arrived_us: u64,
    responder: oneshot::Sender<WriteResult>,
}

impl Submission {
    /// The time from arrival to expiry, or zero if the submission never expires.
    fn hold_time(&self) -> Duration {
        Duration::from_micros(self.expires_us.unwrap_or(0).saturating_sub(self.arrived_us))
    }

    /// Whether this is an internal proposal, or a leader task's.
    fn has_priority(&self) -> bool {
        self.expires_us.is_none() || self.required_term.is_some()
    }
}

/// A batch that is waiting for its result. If it is dropped without one, openraft has stopped and
/// the batch may or may not have been logged.
pub(crate) struct InflightBatch {
    queue: Arc<ProposalQueue>,
    submissions: Vec<Submission>,
    work: Work,
    /// The size of this batch and of those that were in flight before it.
    pipeline_bytes: usize,
    /// How long the batch took to commit and apply, once it has.
    pub(crate) latency: Option<Duration>,
    /// Precedes the submissions in the entry. See
    /// [`reserve_tick_position`](Self::reserve_tick_position).
    no_op: Option<Proposal>,
    required_term: Option<u64>,
    /// The outcomes of the commands that no-ops have replaced, by their offsets in the entry.
    refusals: BTreeMap<usize, Outcome>,
}

impl ProposalQueue {
    /// Queues a submission. It must fit in a frame and have fewer than
    /// [`PROPOSALS_MAX`](crate::command::batch::PROPOSALS_MAX) proposals.
    pub(crate) fn submit(
        &self,
        proposals: Vec<Proposal>,
        arrived_us: u64,
    ) -> oneshot::Receiver<WriteResult> {
        let (_, receiver) = self.enqueue(proposals, Timestamp::IfEnabled, None, arrived_us, None);
        receiver
    }

    /// Like [`submit`](Self::submit), but forces a timestamp on the batch, so all members must
    /// support cluster time. `proposals` may be empty.
    pub(crate) fn submit_timestamped(
        &self,
        proposals: Vec<Proposal>,
        arrived_us: u64,
    ) -> oneshot::Receiver<WriteResult> {
        let (_, receiver) = self.enqueue(proposals, Timestamp::Always, None, arrived_us, None);
        receiver
    }

    /// Queues the timestamped entry that starts a leader task. It is valid only in the task's term.
    pub(crate) fn submit_leader_task_start(
        &self,
        proposal: Proposal,
        term_guard: &TermGuard,
        arrived_us: u64,
    ) -> oneshot::Receiver<WriteResult> {
        let (_, receiver) =
            self.enqueue(vec![proposal], Timestamp::Always, Some(term_guard), arrived_us, None);
        receiver
    }

    /// Queues a submission. Returns its number, for [`was_dequeued`](Self::was_dequeued), and the
    /// receiver for its result. `term_guard` is set if the submission comes from a leader task.
    /// With `expires_us`, the submission may be rejected because of overload.
    pub(crate) fn enqueue(
        &self,
        proposals: impl Into<Proposals>,
        timestamp: Timestamp,
        term_guard: Option<&TermGuard>,
        arrived_us: u64,
        expires_us: Option<u64>,
    ) -> (u64, oneshot::Receiver<WriteResult>) {
        let (proposals, is_all_or_none) = match proposals.into() {
            Proposals::Independent(proposals) => (proposals, false),
            Proposals::AllOrNone(proposals) => (proposals, true),
        };
        let work = Work::of(&proposals);
        // Opening a session costs next to nothing, and all of a client's writes wait for it.
        let expires_us = if work.commands > 0 { expires_us } else { None };
        let (responder, receiver) = oneshot::channel();

        let mut queue = self.lock();
        // Reject a write from a leader task that has ended. The next task's start entry is queued
        // only after that, so checking under the lock ensures that no stale write can follow it.
        if term_guard.is_some_and(TermGuard::has_ended) {
            drop(responder.send(Err(Error::NotLeader { leader: None })));
            // Submissions are numbered from 1, so number 0 is never in the queue.
            return (0, receiver);
        }

        let ProposalQueueInner { waiting, window, .. } = &mut *queue;
        let may_shed = expires_us.is_some() && term_guard.is_none();
        if may_shed && window.sheds(waiting.ordinary_work(), arrived_us) {
            drop(queue);
            drop(responder.send(Err(backlog_error())));
            return (0, receiver);
        }

        queue.last_number += work.turns();
        let submission_number = queue.last_number;
        // If the queue is closed, the sender is dropped, which the caller sees as a shutdown.
        if !queue.closed {
            queue.waiting.push(Submission {
                number: submission_number,
                proposals,
                is_all_or_none,
                work,
                expires_us,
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
    pub(crate) fn was_dequeued(&self, submission: u64) -> bool {
        !self.lock().waiting.contains(submission)
    }

    pub(crate) fn set_pace(&self, pace: Pace) {
        self.lock().window.pace = pace;
    }

    /// Dequeues the next batch if it is ready, and fits in a window of `commands_max` commands. With
    /// `flush`, it does not wait for in-flight batches.
    pub(crate) fn next_batch(
        self: &Arc<Self>,
        flush: bool,
        commands_max: usize,
    ) -> Option<InflightBatch> {
        let mut queue = self.lock();
        queue.window.size.commands = commands_max;
        let full = Work { commands: entry_commands_max(commands_max), bytes: BATCH_BYTES };
        if queue.batches_in_flight > 0
            && queue.waiting.work.bytes < full.bytes
            && queue.waiting.work.commands < full.commands
            && !flush
            && !queue.is_worth_pipelining()
            && !queue.split_by_term
        {
            return None;
        }

        queue.split_by_term = false;
        let mut submissions: Vec<Submission> = Vec::new();
        let mut work = Work::default();
        while let Some((slot, next)) = queue.waiting.peek()
            && queue.window.limit_for(next.work).is_none()
        {
            if let Some(first) = submissions.first() {
                let term_differs = next.required_term != first.required_term;
                let total = work + next.work;
                if term_differs || total.bytes > full.bytes || total.commands > full.commands {
                    queue.split_by_term = term_differs;
                    break;
                }
            }

            let next = queue.waiting.pop(slot).expect("invariant: the queue is non-empty");
            // A caller that timed out was told that the outcome is unknown, so it is safe to drop
            // its proposals.
            if next.responder.is_closed() {
                queue.cancelled += next.work;
            } else {
                queue.waiting.turn += next.work.turns();
                work += next.work;
                queue.window.in_flight += next.work;
                submissions.push(next);
            }
        }
        if queue.waiting.is_empty() {
            queue.window.on_queue_drained();
            queue.waiting.order = Order::Arrival;
        }

        queue.waiting.priority_credit = if submissions.first()?.has_priority() {
            queue.waiting.priority_credit.saturating_sub(1)
        } else {
            work.commands.div_ceil(full.commands)
        };
        queue.batches_in_flight += 1;
        Some(InflightBatch {
            queue: self.clone(),
            // All submissions of a batch require the same term.
            required_term: submissions[0].required_term,
            submissions,
            work,
            pipeline_bytes: queue.window.in_flight.bytes,
            latency: None,
            no_op: None,
            refusals: BTreeMap::new(),
        })
    }

    /// Removes the held submissions that should wait no longer, and chooses the order of the rest.
    /// This visits every submission, because deadlines differ.
    pub(crate) fn sweep(&self, now_us: u64) -> Pressure {
        let mut queue = self.lock();
        let backlog = queue.backlog(now_us).unwrap_or_default();
        queue.window.observe(&backlog, now_us);
        queue.remove_lost(now_us);

        let order = queue.window.order(now_us);
        queue.waiting.order = order;
        // While nothing was held, a first-come queue would have caught up.
        if order != Order::ReplaceCancelled || is_long_ago(queue.swept_us, now_us) {
            queue.waiting.reset_turn();
        }
        queue.swept_us = now_us;

        match order {
            Order::Shedding => Pressure::Shedding,
            Order::ReplaceCancelled => Pressure::Cancelling,
            _ if queue.window.is_stalled(now_us) => Pressure::Stalled,
            _ => Pressure::Queueing(backlog.longest_wait),
        }
    }

    /// Fails all waiting submissions with `error`, which must be definite.
    pub(crate) fn reject_all(&self, error: &Error) {
        let mut queue = self.lock();
        for waiting in queue.waiting.take_all() {
            drop(waiting.responder.send(Err(error.clone())));
        }
    }

    /// Closes the queue and fails the waiting submissions.
    pub(crate) fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        let waiting = queue.waiting.take_all();
        drop(queue);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Returns the limit that the waiting and in-flight work exceed together. Trials pace the entries,
    /// so with them, a queue can be long without being [held](QueueState::Held).
    pub(crate) fn exceeded_limit(&self) -> Option<Limit> {
        let queue = self.lock();
        queue.window.exceeded_limit(queue.waiting.work)
    }

    pub(crate) fn state(&self) -> QueueState {
        let queue = self.lock();
        if queue.closed {
            return QueueState::Closed;
        }
        let Some((_, next)) = queue.waiting.peek() else { return QueueState::Empty };
        queue.window.limit_for(next.work).map_or(QueueState::Waiting, QueueState::Held)
    }

    fn lock(&self) -> MutexGuard<'_, ProposalQueueInner> {
        self.queue.lock()
    }
}

impl InflightBatch {
    /// The arrival time of the oldest submission.
    pub(crate) fn arrived_us(&self) -> u64 {
        self.submissions.iter().map(|submission| submission.arrived_us).min().unwrap_or(0)
    }

    /// The only term in which the batch may be appended, if there is one.
    pub(crate) fn required_term(&self) -> Option<u64> {
        self.required_term
    }

    /// Requires `term`. Returns `false` if the batch already requires another one.
    pub(crate) fn restrict_to_term(&mut self, term: u64) -> bool {
        *self.required_term.get_or_insert(term) == term
    }

    pub(crate) fn forces_timestamp(&self) -> bool {
        self.submissions.iter().any(|submission| submission.timestamp == Timestamp::Always)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.proposals().next().is_none()
    }

    /// Whether every earlier batch has its result.
    pub(crate) fn is_alone_in_flight(&self) -> bool {
        self.queue.lock().batches_in_flight == 1
    }

    /// Keeps commands out of the entry's first position, which is the `At::order` of a `tick` that
    /// the entry's timestamp fires.
    pub(crate) fn reserve_tick_position(&mut self, version: ClusterVersion) {
        if self.proposals().next().is_some_and(is_command) {
            self.no_op = Some(no_op(version));
        }
    }

    /// The application's commands, with their offsets in the entry.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let commands = self.proposals().enumerate().filter(|(_, proposal)| is_command(proposal));
        commands.map(|(offset, proposal)| (offset, proposal.command()))
    }

    /// Replaces the command at `offset` by a no-op. Its caller gets `refusal` if the entry commits.
    pub(crate) fn refuse(&mut self, offset: usize, refusal: TrialRefusal, version: ClusterVersion) {
        let Some((index, nth)) = self.locate(offset) else { return };
        let Submission { proposals, is_all_or_none, .. } = &mut self.submissions[index];
        if *is_all_or_none && !bug_injected(Bug::RefusedBatchLogged) {
            // A trial that was cut short has applied the other proposals to its copy.
            proposals.iter_mut().filter(|it| is_command(it)).for_each(|it| *it = no_op(version));
        } else {
            proposals[nth] = no_op(version);
        }
        self.withdraw_panics(offset, TrialRefusal::Withdrawn);
        self.refusals.insert(offset, Outcome::Refused(refusal));
    }

    /// Gives `refusal` to the commands from the offset `from` on that have panicked. Call this after
    /// removing a call before them, without which they might not have panicked.
    pub(crate) fn withdraw_panics(&mut self, from: usize, refusal: TrialRefusal) {
        for (_, outcome) in self.refusals.range_mut(from..) {
            if *outcome == Outcome::Refused(TrialRefusal::Panicked) {
                *outcome = Outcome::Refused(refusal);
            }
        }
    }

    /// Returns the first offset after `running` at which the entry may be cut short. At least one
    /// command precedes it, and it does not divide a batch that is applied as a whole.
    pub(crate) fn next_cut(&self, running: usize) -> Option<usize> {
        let (first_command, _) = self.commands().next()?;
        let earliest = running.max(first_command) + 1;
        let (index, nth) = self.locate(earliest)?;
        let Submission { proposals, is_all_or_none, .. } = &self.submissions[index];
        if *is_all_or_none && nth > 0 {
            return self.next_cut(earliest - nth + proposals.len() - 1);
        }
        Some(earliest)
    }

    /// Replaces the commands from the offset `cut` on by no-ops, because there is no time to try them.
    pub(crate) fn cut_short(&mut self, cut: usize, version: ClusterVersion) {
        let no_time = Outcome::Refused(TrialRefusal::NoTime);

        // The slow entry may commit only after the callers' deadlines, so answer them now if possible.
        let mut start = usize::from(self.no_op.is_some());
        for Submission { proposals, responder, .. } in &mut self.submissions {
            if start >= cut && !proposals.is_empty() && proposals.iter().all(is_command) {
                let responder = mem::replace(responder, oneshot::channel().0);
                let outcomes = proposals.iter().map(|_| no_time.clone()).collect();
                drop(responder.send(Ok((LogId::default(), outcomes))));
            }
            start += proposals.len();
        }

        self.withdraw_panics(cut, TrialRefusal::NoTime);
        let offsets = self.commands().map(|(offset, _)| offset).filter(|offset| *offset >= cut);
        for offset in Vec::from_iter(offsets) {
            self.refuse(offset, TrialRefusal::NoTime, version);
        }
    }

    /// Returns the index of the submission at `offset` in the entry, and the offset within it.
    fn locate(&self, offset: usize) -> Option<(usize, usize)> {
        let mut nth = offset.checked_sub(self.no_op.is_some().into())?;
        for (index, Submission { proposals, .. }) in self.submissions.iter().enumerate() {
            if nth < proposals.len() {
                return Some((index, nth));
            }
            nth -= proposals.len();
        }
        None
    }

    /// The proposals of the entry, in order.
    fn proposals(&self) -> impl Iterator<Item = &Proposal> {
        let submitted = self.submissions.iter().flat_map(|submission| &submission.proposals);
        self.no_op.iter().chain(submitted)
    }

    /// Encodes the proposals as the payload of one log entry, with an optional timestamp.
    pub(crate) fn encode(&self, time: Option<Time>) -> ProposalBatch {
        ProposalBatch::new(&self.proposals().collect::<Vec<_>>(), time)
    }

    /// Sends each submission its share of the batch's result.
    pub(crate) fn complete(mut self, mut result: BatchResult) {
        if let Ok((_, outcomes)) = &mut result {
            for (offset, refusal) in mem::take(&mut self.refusals) {
                if let Some(outcome) = outcomes.get_mut(offset) {
                    *outcome = refusal;
                }
            }
        }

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
        let mut queue = self.queue.lock();
        queue.batches_in_flight -= 1;
        queue.window.in_flight -= self.work;
        queue.window.completed += self.work.commands as u64;
        if let Some(latency) = self.latency {
            queue.window.record_commit(self.pipeline_bytes, latency);
        }
        drop(queue);
        self.queue.changed.notify_one();
    }
}

pub(crate) fn is_command(proposal: &Proposal) -> bool {
    matches!(proposal.kind(), ProposalKind::Session { .. } | ProposalKind::Keyed { .. })
}

/// Repeats the cluster's `version`. That has no effect, and every build that supports cluster versions
/// can apply it.
fn no_op(version: ClusterVersion) -> Proposal {
    // No client request is involved, so the request ID is 0.
    Proposal::new(0, ProposalKind::SetVersion(version), &[])
}

fn backlog_error() -> Error {
    overloaded("backlog", "writes arrive faster than the cluster can commit and apply them")
}

#[cfg(test)]
mod tests;
