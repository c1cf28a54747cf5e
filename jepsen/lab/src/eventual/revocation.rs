//! Finds revocations: commands whose final response differs from the one the client received.
//!
//! Checking the final state alone would miss them. Members reject conflicting commands when they
//! reapply them in the final order, so the state's invariants still hold. The client, however, may
//! already have acted on the tentative response.
//!
//! The final responses come from replaying the state machine, so this works for any command type.

use std::{collections::BTreeMap, fmt};

use sixbells::StateMachine;
use sixbells_jepsen::internal::replay::{Act, Typed};

/// A command whose tentative response was revoked.
#[derive(Clone)]
pub struct Revocation<S: StateMachine> {
    /// The operation's number.
    pub number: u64,
    /// The command that the client submitted.
    pub command: S::Command,
    /// The tentative response that the client received.
    pub tentative: S::Response,
    /// The final response.
    pub final_response: S::Response,
}

impl<S: StateMachine> fmt::Debug for Revocation<S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, command, tentative, final_response } = self;
        write!(
            out,
            "#{number} {command:?} returned {tentative:?}, but its final response was {final_response:?}"
        )
    }
}

/// Replays the final order, and returns the resulting state and the revocations in that order.
///
/// Unknown operation numbers are skipped, because [`settled`](super::settled()) reports
/// them.
pub(crate) fn revocations<S: StateMachine>(
    operations: &[Typed<S>],
    order: &[u64],
) -> (S, Vec<Revocation<S>>) {
    let writes: BTreeMap<u64, &Typed<S>> = operations.iter().map(|o| (o.number, o)).collect();
    let mut machine = S::default();
    let mut revoked = Vec::new();
    for number in order {
        let Some(Typed { returned, act: Act::Write { command, response }, .. }) =
            writes.get(number)
        else {
            continue;
        };
        let final_response = machine.apply(command.clone());
        if let (Some(_), Some(tentative)) = (returned, response)
            && *tentative != final_response
        {
            let number = *number;
            let command = command.clone();
            let tentative = tentative.clone();
            revoked.push(Revocation { number, command, tentative, final_response });
        }
    }
    (machine, revoked)
}
