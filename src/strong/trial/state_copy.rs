//! The leader's private copy of the state, which includes entries that have not committed yet.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use openraft::EntryPayload;

use super::{muted_log::muted, stuck_trials::Call};
use crate::{
    command::{
        applier::{DueCheck, Outcome},
        batch::ProposalBatch,
    },
    error::panic::{PanickedCommand, payload_command, payload_message},
    machine::{
        clone_check::{Compare, Fidelity},
        stale_time,
        table::{TableLease, take_dirty_bytes},
    },
    runtime::{Runtime, panics::catch_unwind, test_hooks::dry_run::as_dry_run},
    strong::{
        backpressure::proposal_queue::BatchResult,
        raft::state::{ReplicatedState, SharedState},
        stats::apply_progress::RunningCall,
    },
    types::{ids::LogId, text::printable, time::Time},
};

pub(super) struct StateCopy<R: Runtime> {
    state: Box<ReplicatedState<R>>,
    /// The expected ID of the last entry that the copy includes.
    pub(super) last: LogId,
    /// The table checkpoint that was current when the copy was made.
    pub(super) checkpoint: Option<LogId>,
    pub(super) lease: Arc<TableLease>,
    pub(super) fidelity: Fidelity,
    /// Whether a correct program has the same [responses](super::responses) on this copy.
    is_comparable: bool,
    next_timer: Option<Time>,
    record: Arc<TrackRecord>,
}

/// How the predictions of one copy have turned out.
struct TrackRecord {
    is_invalid: AtomicBool,
    /// The index up to which every entry of the copy is known to have committed with its predicted ID.
    confirmed_index: AtomicU64,
}

pub(super) enum Verdict<R: Runtime> {
    /// The outcomes are those to compare with the real ones, and may be none.
    Passed(StateCopy<R>, Vec<Outcome>),
    Failed(Culprit, Fault),
    /// The commands at these positions have read a stale time.
    ReadStaleTime(Vec<u64>),
    /// A command could not be decoded, or the lease on the tables has expired.
    Inconclusive,
}

#[derive(Clone, Copy)]
pub(super) enum Culprit {
    Command(PanickedCommand),
    Tick,
    /// The call to `due` after the entry.
    Due,
}

pub(super) enum Fault {
    /// The culprit panicked with this message.
    Panicked(String),
    /// The culprit has outlasted its time limit.
    Stuck,
}

/// The log ID with which an entry was tried.
pub(super) struct Prediction {
    id: LogId,
    record: Arc<TrackRecord>,
}

impl Prediction {
    /// The entry after which the tried one must be appended.
    pub(super) fn previous(&self) -> LogId {
        LogId { index: self.id.index - 1, ..self.id }
    }

    /// Whether the copy has been invalidated, or whether the log, which ends at `last_log_index`, has
    /// an entry that the copy lacks.
    pub(super) fn is_wrong(&self, last_log_index: Option<u64>) -> bool {
        self.record.is_invalid.load(Ordering::Relaxed) || last_log_index > Some(self.id.index)
    }

    /// Invalidates the copy unless the entry was committed with the predicted ID. Returns whether
    /// that is known of this entry and of every earlier one on the copy.
    pub(super) fn verify(&self, result: &BatchResult) -> bool {
        if !matches!(result, Ok((id, _)) if *id == self.id) {
            self.invalidate();
            return false;
        }
        let index = self.id.index;
        let confirmed = &self.record.confirmed_index;
        confirmed.compare_exchange(index - 1, index, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Makes the leader replace the copy.
    pub(super) fn invalidate(&self) {
        self.record.is_invalid.store(true, Ordering::Relaxed);
    }
}

impl<R: Runtime> StateCopy<R> {
    /// Makes a deep copy, because a clone may share a cache with the state. This blocks.
    pub(super) fn of(state: &SharedState<R>) -> Option<Self> {
        let checkpoint = state.checkpointer.last_log_id();
        let next_timer = state.next_timer();
        // Writes wait for the copy, and an inexact one would be used all the same.
        let copy = || state.with_state(|state| state.round_trip(Compare::IfSmall));
        let (copy, lease) = state.checkpointer.lease(copy);
        let (state, fidelity) = copy.ok()??;
        let last = state.applied()?;
        let record = TrackRecord { is_invalid: false.into(), confirmed_index: last.index.into() };
        Some(Self {
            last,
            state: Box::new(state),
            checkpoint,
            lease,
            fidelity,
            is_comparable: fidelity == Fidelity::Exact,
            next_timer,
            record: Arc::new(record),
        })
    }

    pub(super) fn set_due_check(&mut self, due_check: DueCheck) {
        self.state.applier_mut().due_check = due_check;
    }

    /// Returns the call to `tick` that the next entry would cause with this timestamp.
    pub(super) fn tick_at(&self, time: Option<Time>) -> Option<Call> {
        let now = time?.max(self.state.cluster_time().unwrap_or_default());
        let due = self.next_timer.filter(|due| *due <= now)?;
        // A repair may change the deadline, and a deployed fix changes the version.
        let version = u64::from(self.state.applier().active_app_version());
        Some(Call { method: Some("tick"), input: due.as_millis() ^ version.rotate_right(16) })
    }

    /// Applies `batch` as the next entry, and then calls `due`, as a node does. This blocks.
    pub(super) fn apply(self, batch: ProposalBatch, call: &RunningCall) -> Verdict<R> {
        muted(|| self.apply_muted(batch, call))
    }

    fn apply_muted(mut self, batch: ProposalBatch, call: &RunningCall) -> Verdict<R> {
        self.last.index += 1;
        let is_time_stale = batch.time().is_none() && self.state.cluster_time().is_some();
        self.state.applier_mut().is_time_stale = is_time_stale;
        self.is_comparable &= !is_time_stale;
        let apply = || self.state.apply(self.last, EntryPayload::Normal(batch), call);
        let result = as_dry_run(|| catch_unwind(apply));
        // Writes to the copy's tables must not count towards the next checkpoint.
        take_dirty_bytes();

        // Those commands may have caused a later failure, so they are refused first.
        let readers = stale_time::take_readers();
        if !readers.is_empty() {
            return Verdict::ReadStaleTime(readers);
        }

        let (culprit, payload) = match result {
            Ok(Ok(outcomes)) => match catch_unwind(|| self.state.applier().next_timer_at()) {
                Ok(next_timer) => return Self { next_timer, ..self }.into_passed(outcomes),
                Err(payload) => (Culprit::Due, payload),
            },
            Ok(Err(_)) => return Verdict::Inconclusive,
            Err(payload) => {
                (payload_command(&*payload).map_or(Culprit::Tick, Culprit::Command), payload)
            }
        };
        if self.lease.has_expired() {
            return Verdict::Inconclusive;
        }
        #[cfg(any(test, feature = "plant"))]
        crate::runtime::test_hooks::apply_cost::hold_if_stuck(self);
        Verdict::Failed(culprit, Fault::Panicked(printable(payload_message(&*payload))))
    }

    fn into_passed(mut self, mut outcomes: Vec<Outcome>) -> Verdict<R> {
        // The application may have caught the unwinding from an expired table.
        self.is_comparable &= !self.lease.has_expired();
        if !self.is_comparable {
            outcomes.clear();
        }
        Verdict::Passed(self, outcomes)
    }

    pub(super) fn prediction(&self) -> Prediction {
        Prediction { id: self.last, record: self.record.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    /// A membership entry can take the ID of a rejected entry, so that the next one lands as predicted.
    #[test]
    fn no_entry_is_confirmed_after_a_misplaced_one() {
        let id = |index| LogId { term: 1, index };
        let record = Arc::new(TrackRecord { is_invalid: false.into(), confirmed_index: 4.into() });
        let prediction = |index| Prediction { id: id(index), record: record.clone() };

        assert!(prediction(5).verify(&Ok((id(5), Vec::new()))));
        assert!(!prediction(6).is_wrong(Some(5)));

        assert!(!prediction(6).verify(&Err(Error::NotLeader { leader: None })));
        assert!(!prediction(7).verify(&Ok((id(7), Vec::new()))));
        assert!(prediction(7).is_wrong(Some(7)));
    }
}
