//! Checks a user's state machine by replaying a run's operations outside the cluster.
//!
//! The replays look for a [panic](panics), a shallow `Clone`, nondeterminism and [lossy
//! serialization](serialization). Other checks would see only the symptoms of these mistakes, and
//! only after the right fault. These checks need no fault, and name the command and the field.

mod panics;
mod serialization;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use sixbells::{ContentHash, StateMachine};

use self::steps::Step;
use crate::{
    checker::replay::ApplyTimeline,
    sim::{invariants::oracle::NOT_DETERMINISTIC, run::RunRecord},
};

/// A state is checked after every step up to this size, and proportionally less often beyond it.
const BYTES_PER_STEP: u64 = 4 << 10;

/// Returns the first violation as (check name, message).
pub(crate) fn check<S: StateMachine>(
    run: &RunRecord<S>,
    timeline: &ApplyTimeline,
) -> Option<(&'static str, String)> {
    // Other checks report an applied operation that no client has submitted.
    let steps = steps::applied(run, timeline)?;
    let unfinished = steps::unfinished(run, timeline);

    let failed = run.entries.iter().filter(|entry| matches!(entry.ended, Some((_, Err(_)))));
    let failed = failed.map(|entry| entry.number).collect();
    if let Some(message) = panics::find(&steps, &unfinished, &failed) {
        return Some(("panic", message));
    }
    check_clones_and_determinism(&steps).or_else(|| {
        let message = serialization::check_requests(&run.entries)
            .and_then(|()| serialization::check_restarts(&steps, &unfinished))
            .err()?;
        Some(("serialization", message))
    })
}

/// Replays the steps twice. The first replay keeps an earlier clone, which must not change. The
/// second must pass through the same states as the first.
fn check_clones_and_determinism<S: StateMachine>(
    steps: &[Step<'_, S>],
) -> Option<(&'static str, String)> {
    let changes: Vec<_> = steps.iter().filter(|step| !step.is_query()).collect();

    let mut state = S::default();
    let mut clone = state.clone();
    let mut clone_hash = ContentHash::of(&clone);
    let initial_hash = ContentHash::of(&state);
    let mut hashes = BTreeMap::new();
    let mut next_check = 0;
    for (index, step) in (0_u64..).zip(&changes) {
        step.run(&mut state);
        if index < next_check && index + 1 < changes.len() as u64 {
            continue;
        }
        if let Some(location) = ContentHash::of(&clone).difference(&clone_hash) {
            let message = format!(
                "clones of the state share mutable data{location}. A clone that was taken earlier \
                 had changed after {step}. Snapshots need a clone that does not change. Replace any \
                 `Arc<RwLock<T>>`, `Arc<Mutex<T>>` or shared atomic in the state with the plain value"
            );
            return Some(("shared state", message));
        }

        clone = state.clone();
        clone_hash = ContentHash::of(&clone);
        hashes.insert(index, ContentHash::of(&state));
        next_check = index + 1 + clone_hash.bytes() / BYTES_PER_STEP;
    }

    let mut state = S::default();
    let initial_difference = ContentHash::of(&state).difference(&initial_hash);
    (0_u64..).zip(&changes).find_map(|(index, step)| {
        step.run(&mut state);
        let expected = hashes.get(&index)?;
        let location = ContentHash::of(&state).difference(expected)?;

        let message = match &initial_difference {
            Some(location) => format!(
                "two initial states differ{location}. `Default` must return the same state on \
                 every node. Use a command to set values such as a start time or a random ID"
            ),
            None => format!(
                "two replays of the same commands differ{location} after {step}; {NOT_DETERMINISTIC}"
            ),
        };
        Some(("state machine safety", message))
    })
}
