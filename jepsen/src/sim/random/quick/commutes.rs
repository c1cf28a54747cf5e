//! Checks the `commutes` declaration on the states of an episode.

use std::time::Duration;

use sixbells::{At, ContentHash, StateMachine};

use super::{ORDERS_PER_STEP, QuickRun};
use crate::{
    checker::replay::is_same_result,
    generator::Op,
    sim::random::guard::{Failure, catch},
};

/// A pair costs two clones and two hashes of the state. So only the start of an episode is checked,
/// where the state is small, and only some of its steps.
const STEPS_MAX: u64 = 100;
const STEP_INTERVAL: u64 = 4;

/// How many of the latest calls are searched for a command that is declared to commute.
const CANDIDATES_MAX: usize = 8;

impl<S: StateMachine> QuickRun<S> {
    /// Tries `command`, which is about to be applied to `state`, together with a repetition of a
    /// recent command. The choice depends only on the trace, so that the failure can be shrunk.
    pub(super) fn check_commutes(
        &self,
        state: &S,
        command: &S::Command,
        at: At,
    ) -> Result<(), Failure> {
        let step = at.order().checked_sub(self.order_after_setup()).map(|it| it / ORDERS_PER_STEP);
        if !step.is_some_and(|step| step < STEPS_MAX && step.is_multiple_of(STEP_INTERVAL)) {
            return Ok(());
        }

        let recent = self.recent_commands();
        let partner =
            catch(|| recent.iter().find(|it| S::commutes(command, it) || S::commutes(it, command)));
        let Some(partner) = partner.map_err(|it| it.within("`commutes`"))? else { return Ok(()) };

        let later = at.and_order(at.order() + ORDERS_PER_STEP);
        let later = later.and_time(at.time() + Duration::from_millis(1));
        // The search reports a panic better when it makes such calls itself.
        let Ok(Err(detail)) = catch(|| check_pair(state, (command, at), (partner, later))) else {
            return Ok(());
        };
        let detail = format!("{detail}. Both orders began at the state before the last call");
        Err(Failure { what: "a wrong declaration".into(), detail })
    }

    /// Returns the commands before the call in progress, latest first.
    fn recent_commands(&self) -> Vec<S::Command> {
        let trace = self.trace();
        let calls = trace.iter().rev().skip(1).take(CANDIDATES_MAX);
        let commands = calls.filter_map(|call| match &call.op {
            Some(Op::Write(command)) => Some(command.clone()),
            _ => None,
        });
        commands.collect()
    }
}

/// Applies two commands to clones of `state` in both orders. Each command keeps its own [`At`], as
/// it does when it reaches a node late.
///
/// # Errors
/// Fails if the order changes the state or a response.
pub(crate) fn check_pair<S: StateMachine>(
    state: &S,
    one: (&S::Command, At),
    other: (&S::Command, At),
) -> Result<(), String> {
    let apply_both = |calls: [(&S::Command, At); 2]| {
        let mut state = state.clone();
        let responses = calls.map(|(command, at)| state.apply_at(command.clone(), &at));
        (responses, ContentHash::of(&state).value())
    };
    let ([one_first, other_second], forward_state) = apply_both([one, other]);
    let ([other_first, one_second], swapped_state) = apply_both([other, one]);

    if forward_state == swapped_state
        && is_same_result(&(one_first, other_second), &(one_second, other_first))
    {
        return Ok(());
    }
    Err(format!(
        "`commutes` claims that {:?} and {:?} commute, but swapping them changes the state or a \
         response",
        one.0, other.0
    ))
}
