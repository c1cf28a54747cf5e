//! Checks that serialization changes nothing that a client can observe.
//!
//! Two states run the same steps. One is replaced with its decoded copy after each change, as if
//! its node had restarted from a snapshot. Both must return the same results.

use std::fmt::Debug;

use sixbells::{ContentHash, StateMachine};

use super::{
    BYTES_PER_STEP,
    steps::{Output, OutputOf, Step},
};
use crate::{
    generator::Op,
    machine::encodable::{check_message, reload},
    sim::client::history::Entry,
};

const SKIPPED_FIELD: &str = "Look for a `#[serde(skip)]` field that is not rebuilt, `untagged` \
    variants with the same shape, the keys of a `Slab` or `SlotMap`, or a result that depends on \
    the order of a `HashMap`. See docs/service.md#serialize-the-whole-state";

/// Checks that every command and query could be sent. The history shows only a failed operation.
pub(super) fn check_requests<S: StateMachine>(entries: &[Entry<S>]) -> Result<(), String> {
    entries.iter().try_for_each(|Entry { number, op, .. }| {
        let checked = match op {
            Op::Write(command) => check_message("command", command, S::ENCODING),
            Op::Read(query) => check_message("query", query, S::ENCODING),
        };
        checked.map_err(|error| format!("operation {number}, {op:?}, cannot be sent: {error}"))
    })
}

/// Runs `steps` with and without restarts, and then tries each of `unfinished` after a restart.
pub(super) fn check_restarts<S: StateMachine>(
    steps: &[Step<'_, S>],
    unfinished: &[Step<'_, S>],
) -> Result<(), String> {
    let mut live = S::default();
    let mut restarted = S::default();
    let last_change = steps.iter().rposition(|step| !step.is_query());
    let mut next_restart = 0;

    for (index, step) in steps.iter().enumerate() {
        let expected = step.run(&mut live);
        check_output(step, &expected)?;

        let found = step.run(&mut restarted);
        if !is_same(&found, &expected) && is_repeatable(&steps[..=index], &expected) {
            return Err(format!(
                "{step}, returns {expected:?}, but {found:?} on a node that has loaded a snapshot. \
                 {SKIPPED_FIELD}"
            ));
        }

        if step.is_query() || (index as u64) < next_restart && Some(index) != last_change {
            continue;
        }
        let hash = ContentHash::of(&live);
        restarted = restart(&restarted, &hash, step)?;
        next_restart = index as u64 + 1 + hash.bytes() / BYTES_PER_STEP;
    }

    unfinished.iter().try_for_each(|step| match step.run(&mut restarted.clone()) {
        Output::Panic(message) => Err(format!(
            "{step}, panics on a node that has loaded a snapshot: {message}. {SKIPPED_FIELD}"
        )),
        _ => Ok(()),
    })
}

/// Checks that `state` still matches the live state after `step`, and returns its decoded copy.
fn restart<S: StateMachine>(
    state: &S,
    live: &ContentHash,
    step: &Step<'_, S>,
) -> Result<S, String> {
    if let Some(location) = ContentHash::of(state).difference(live) {
        return Err(format!(
            "after {step}, the state differs{location} on a node that has loaded a snapshot. \
             {SKIPPED_FIELD}"
        ));
    }

    reload(state).map_err(|error| {
        format!(
            "nodes cannot take snapshots after {step}, because the state does not survive \
             serialization: {error}. See docs/service.md#serialize-the-whole-state"
        )
    })
}

fn check_output<S: StateMachine>(step: &Step<'_, S>, output: &OutputOf<S>) -> Result<(), String> {
    let checked = match output {
        Output::Response(response) => check_message("response", response, S::ENCODING),
        Output::Answer(answer) => check_message("query result", answer, S::ENCODING),
        Output::Ticked | Output::Panic(_) => Ok(()),
    };
    checked.map_err(|error| format!("{step}, returns {output:?}, which cannot be sent: {error}"))
}

/// Whether another replay also ends with `expected`. If not, serialization is not to blame.
fn is_repeatable<S: StateMachine>(steps: &[Step<'_, S>], expected: &OutputOf<S>) -> bool {
    let mut state = S::default();
    let last = steps.iter().fold(Output::Ticked, |_, step| step.run(&mut state));
    is_same(&last, expected)
}

/// Like `==`, except that NaN is the same as NaN.
fn is_same<T: Debug + PartialEq>(one: &T, other: &T) -> bool {
    one == other || format!("{one:?}") == format!("{other:?}")
}
