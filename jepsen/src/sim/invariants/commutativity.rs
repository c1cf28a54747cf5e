//! Checks a state machine's claims that commands commute.
//!
//! The check replays a run's commands in their final order. Whenever two adjacent commands are
//! declared to commute, it applies them in both orders and compares the states and responses.
//!
//! Only states that the run reached are tested, so any counterexample is realistic. Passing does
//! not prove the claim for all states.

use std::collections::BTreeMap;

use sixbells::StateMachine;

use crate::{
    checker::replay::{ApplyTimeline, is_same_result},
    generator::Op,
    machine::instrumented::Numbered,
    sim::{client::history::Entry, cluster::observer::Subject},
};

/// The maximum number of pairs tested per run. Each pair costs two clones of the state.
const PAIRS_MAX: u64 = 200;

/// Applies adjacent commuting commands in both orders. Returns the number of pairs tested.
///
/// # Errors
/// Describes the first pair that does not commute.
pub(crate) fn check<S: StateMachine>(
    history: &[Entry<S>],
    order: &[u64],
    contexts: &ApplyTimeline,
) -> Result<u64, String> {
    let commands: BTreeMap<u64, &S::Command> = history
        .iter()
        .filter_map(|entry| match &entry.op {
            Op::Write(command) => Some((entry.number, command)),
            _ => None,
        })
        .collect();
    let order: Vec<_> = order.iter().filter_map(|n| Some((*n, *commands.get(n)?))).collect();
    let numbered =
        |(number, command): (u64, &S::Command)| Numbered::<S> { number, command: command.clone() };

    let mut state = S::default();
    let mut tested = 0;
    for (position, (_, command)) in order.iter().enumerate() {
        contexts.ticks_before(position).iter().for_each(|at| state.tick(at));
        let at = contexts.at(position);

        if let Some(next) = order.get(position + 1)
            && tested < PAIRS_MAX
            && Subject::<S>::commutes(&numbered(order[position]), &numbered(*next))
        {
            tested += 1;
            let apply_pair = |first: &S::Command, second: &S::Command| {
                let mut state = state.clone();
                let first = state.apply_at(first.clone(), &at);
                (first, state.apply_at(second.clone(), &at), Subject::<S>::comparable(&state))
            };
            let (a_first, b_second, forward_state) = apply_pair(command, next.1);
            let (b_first, a_second, swapped_state) = apply_pair(next.1, command);
            if forward_state != swapped_state
                || !is_same_result(&(a_first, b_second), &(a_second, b_first))
            {
                return Err(format!(
                    "`commutes` claims that {command:?} and {:?} commute, but swapping them \
                     changes the state or a response",
                    next.1
                ));
            }
        }

        state.apply_at((*command).clone(), &at);
    }
    Ok(tested)
}
