//! Checks a user's state machine for a shallow `Clone` and a nondeterministic `apply`.
//!
//! A run's commands are replayed twice. The first replay keeps an earlier clone, which must not
//! change. The second must pass through the same states as the first. Other checks would see only
//! the symptoms of these mistakes, whereas this one names the command and the field.

use std::{any::type_name, collections::BTreeMap};

use sixbells::{ContentHash, StateMachine};

use super::oracle::NOT_DETERMINISTIC;

/// A state is checked after every step up to this size, and proportionally less often beyond it.
const BYTES_PER_STEP: u64 = 4 << 10;

/// Receives the state after each command or timer tick, and a closure that describes that step.
pub(crate) type AfterStep<'a, S> = &'a mut dyn FnMut(&S, &dyn Fn() -> String);

/// Whether `S` is defined outside the kit. The kit's own state machines contain no hash maps, so
/// they are compared byte for byte, which also covers the library's part of a snapshot.
pub(crate) fn is_user_machine<S>() -> bool {
    !type_name::<S>().starts_with("sixbells_jepsen::")
}

/// Returns the first violation as (check name, message). `replay` applies the run's steps.
pub(crate) fn check<S: StateMachine>(
    replay: impl Fn(&mut S, AfterStep<'_, S>),
) -> Option<(&'static str, String)> {
    let mut violation = None;
    let mut state = S::default();
    let mut clone = state.clone();
    let mut clone_hash = ContentHash::of(&clone);
    let mut hashes = BTreeMap::new();
    let mut step = 0_u64;
    let mut next_check = 0;
    replay(&mut state, &mut |state, describe_step| {
        step += 1;
        if step < next_check || violation.is_some() {
            return;
        }
        violation = check_clone(&clone, &clone_hash, describe_step);
        clone = state.clone();
        clone_hash = ContentHash::of(&clone);
        hashes.insert(step, ContentHash::of(state));
        next_check = step + 1 + clone_hash.bytes() / BYTES_PER_STEP;
    });
    violation = violation.or_else(|| check_clone(&clone, &clone_hash, &|| "the last step".into()));

    step = 0;
    replay(&mut S::default(), &mut |state, describe_step| {
        step += 1;
        if violation.is_none()
            && let Some(expected) = hashes.get(&step)
            && let Some(location) = ContentHash::of(state).difference(expected)
        {
            let message = format!(
                "two replays of the same commands differ{location} after {}; {NOT_DETERMINISTIC}",
                describe_step()
            );
            violation = Some(("state machine safety", message));
        }
    });
    violation
}

fn check_clone<S: StateMachine>(
    clone: &S,
    expected: &ContentHash,
    describe_step: &dyn Fn() -> String,
) -> Option<(&'static str, String)> {
    let location = ContentHash::of(clone).difference(expected)?;
    let message = format!(
        "clones of the state share mutable data{location}. An earlier clone had changed after {}. \
         Snapshots need a clone that does not change. Replace any `Arc<RwLock<T>>`, \
         `Arc<Mutex<T>>` or shared atomic in the state with the plain value",
        describe_step()
    );
    Some(("shared state", message))
}
