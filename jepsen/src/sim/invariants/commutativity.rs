//! Checks a state machine's claims that commands commute.
//!
//! The check replays a run's commands in their final order. Whenever two adjacent commands are
//! declared to commute, it applies them in both orders and compares the states and responses. The
//! quick run tries many more pairs in the same way.
//!
//! Only states that the run reached are tested, so any counterexample is realistic. Passing does
//! not prove the claim for all states.

use std::collections::BTreeMap;

use sixbells::StateMachine;

use crate::{
    checker::replay::ApplyTimeline,
    generator::Op,
    machine::instrumented::Numbered,
    sim::{client::history::Entry, cluster::observer::Subject, random::quick::check_pair},
};

/// The maximum number of pairs tested per run. Each pair costs two clones of the state.
const PAIRS_MAX: u64 = 200;

/// Applies adjacent commuting commands in both orders. Returns the number of pairs tested.
///
/// # Errors
/// Describes the first pair that does not commute.
pub fn check<S: StateMachine>(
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
            // Eventual mode has no timeline, but no two commands have the same order there either.
            let next_at = contexts.at(position + 1);
            let next_at = if next_at == at { at.and_order(at.order() + 1) } else { next_at };
            check_pair(&state, (command, at), (next.1, next_at))?;
        }

        state.apply_at((*command).clone(), &at);
    }
    Ok(tested)
}
