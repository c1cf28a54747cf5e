//! Decides what the leader does with the verdict of a trial.

use super::state_copy::{Culprit, Fault, StateCopy, Verdict};
use crate::{
    command::applier::{DueCheck, Outcome},
    error::panic::PanickedCommand,
    runtime::Runtime,
};

/// How an entry was tried.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) has_timestamp: bool,
    pub(super) due_check: DueCheck,
    /// Whether the log has turned out to differ from the entries that the copy included.
    pub(super) is_copy_wrong: bool,
}

pub(super) enum Step<R: Runtime> {
    /// Append the entry, which this copy now includes, and expect these outcomes.
    Append(StateCopy<R>, Vec<Outcome>),
    /// Fail the entry, which may hold a call that would stop every node.
    Reject,
    /// Discard this verdict, and try the same entry on a new copy.
    Discard(Verdict<R>),
    /// Replace the spoiled copy, apply the remedy, and try what is left of the entry.
    Repeat(Remedy),
}

pub(super) enum Remedy {
    RefuseCommand(PanickedCommand, Fault),
    /// Refuse the commands at these positions.
    RefuseTimeReaders(Vec<u64>),
    PauseTimers(Fault),
    /// Call `due` after each command. It may be slow, so a first trial does not.
    FindCulpritOfDue,
    /// Nothing can be removed to make the entry pass.
    RejectEntry,
}

pub(super) fn next_step<R: Runtime>(verdict: Verdict<R>, attempt: Attempt) -> Step<R> {
    // A stuck call holds its thread whatever the copy was, so it must not be started again.
    if attempt.is_copy_wrong && !matches!(verdict, Verdict::Failed(_, Fault::Stuck)) {
        return Step::Discard(verdict);
    }

    let remedy = match verdict {
        Verdict::Passed(copy, outcomes) => return Step::Append(copy, outcomes),
        Verdict::Inconclusive => return Step::Reject,
        Verdict::ReadStaleTime(positions) => Remedy::RefuseTimeReaders(positions),
        Verdict::Failed(Culprit::Command(command), fault) => Remedy::RefuseCommand(command, fault),
        Verdict::Failed(Culprit::Tick, fault) if attempt.has_timestamp => {
            Remedy::PauseTimers(fault)
        }
        Verdict::Failed(Culprit::Due, _) if attempt.due_check == DueCheck::AfterEntry => {
            Remedy::FindCulpritOfDue
        }
        Verdict::Failed(Culprit::Tick | Culprit::Due, _) => Remedy::RejectEntry,
    };
    Step::Repeat(remedy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::TokioRuntime;

    const FIRST: Attempt =
        Attempt { has_timestamp: true, due_check: DueCheck::AfterEntry, is_copy_wrong: false };

    fn after_panic(culprit: Culprit, attempt: Attempt) -> Step<TokioRuntime> {
        next_step(Verdict::Failed(culprit, Fault::Panicked(String::new())), attempt)
    }

    #[test]
    fn a_remedy_that_has_not_helped_is_not_repeated() {
        assert!(matches!(after_panic(Culprit::Tick, FIRST), Step::Repeat(Remedy::PauseTimers(_))));
        assert!(matches!(after_panic(Culprit::Due, FIRST), Step::Repeat(Remedy::FindCulpritOfDue)));

        let mut last = FIRST;
        last.has_timestamp = false;
        last.due_check = DueCheck::AfterEachCommand;
        for culprit in [Culprit::Tick, Culprit::Due] {
            assert!(matches!(after_panic(culprit, last), Step::Repeat(Remedy::RejectEntry)));
        }
    }

    #[test]
    fn an_inconclusive_trial_keeps_its_entry_out_of_the_log() {
        assert!(matches!(next_step(Verdict::<TokioRuntime>::Inconclusive, FIRST), Step::Reject));
    }

    #[test]
    fn only_a_stuck_call_counts_on_a_wrong_copy() {
        let attempt = Attempt { is_copy_wrong: true, ..FIRST };
        assert!(matches!(after_panic(Culprit::Tick, attempt), Step::Discard(_)));
        let stuck = Verdict::<TokioRuntime>::Failed(Culprit::Tick, Fault::Stuck);
        assert!(matches!(next_step(stuck, attempt), Step::Repeat(Remedy::PauseTimers(_))));
    }
}
