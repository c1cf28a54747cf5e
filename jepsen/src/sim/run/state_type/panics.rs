//! Reproduces a panic in `apply`, `tick` or `query`, to show the commands that led to it.
//!
//! A node's own report is written for an operator. It leaves out the command's data, and advises
//! skipping the command.

use std::collections::BTreeSet;

use sixbells::StateMachine;

use super::steps::{Output, Step};

/// How many earlier steps a report shows.
const CONTEXT_STEPS: usize = 5;

/// Describes the first of `steps` that panics, or else one of `unfinished` that panics after them.
///
/// A query counts only if it is among the `failed` operations, because the cluster may have run it on
/// a later state.
pub(super) fn find<S: StateMachine>(
    steps: &[Step<'_, S>],
    unfinished: &[Step<'_, S>],
    failed: &BTreeSet<u64>,
) -> Option<String> {
    let mut changes = Vec::new();
    let mut state = S::default();
    for step in steps {
        if step.is_query()
            && !matches!(step, Step::Operation { number, .. } if failed.contains(number))
        {
            continue;
        }
        if let Output::Panic(message) = step.run(&mut state) {
            return Some(describe(step, &message, &changes));
        }
        if !step.is_query() {
            changes.push(step);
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
    let effect = if step.is_query() { "fail the read" } else { "stop every node" };
    lines.push(format!(
        "This panic would {effect}. Reject invalid input in the response instead; see \
         docs/service.md#panics"
    ));
    lines.join("\n")
}
