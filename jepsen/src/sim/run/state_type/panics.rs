//! Reproduces a panic in `apply` or `tick`, to show the commands that led to it.
//!
//! A node's own report is written for an operator. It leaves out the command's data, and advises
//! skipping the command.

use sixbells::StateMachine;

use super::steps::{Output, Step};

/// How many earlier steps a report shows.
const CONTEXT_STEPS: usize = 5;

/// Describes the first of `steps` that panics, or else one of `unfinished` that panics after them.
pub(super) fn find<S: StateMachine>(
    steps: &[Step<'_, S>],
    unfinished: &[Step<'_, S>],
) -> Option<String> {
    // A panic in a query fails only that read.
    let changes: Vec<_> = steps.iter().filter(|step| !step.is_query()).collect();

    let mut state = S::default();
    for (index, step) in changes.iter().enumerate() {
        if let Output::Panic(message) = step.run(&mut state) {
            return Some(describe(step, &message, &changes[..index]));
        }
    }

    unfinished.iter().find_map(|step| match step.run(&mut state.clone()) {
        Output::Panic(message) => Some(describe(step, &message, &changes)),
        _ => None,
    })
}

fn describe<S: StateMachine>(
    step: &Step<'_, S>,
    message: &str,
    earlier: &[&Step<'_, S>],
) -> String {
    let mut lines =
        vec![format!("the state machine panicked: {message}"), format!("    in {step}")];
    lines.extend(earlier.iter().rev().take(CONTEXT_STEPS).map(|step| format!("    after {step}")));
    lines.push(
        "This panic would stop every node. Reject invalid input in the response instead; see \
         docs/service.md#panics"
            .into(),
    );
    lines.join("\n")
}
