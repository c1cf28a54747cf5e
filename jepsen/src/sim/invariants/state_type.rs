//! Checks a user's state machine for a shallow `Clone`, nondeterminism and lossy serialization.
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
    let initial_hash = ContentHash::of(&state);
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
    state = S::default();
    let initial_difference = ContentHash::of(&state).difference(&initial_hash);
    replay(&mut state, &mut |state, describe_step| {
        step += 1;
        if violation.is_none()
            && let Some(expected) = hashes.get(&step)
            && let Some(location) = ContentHash::of(state).difference(expected)
        {
            let message = match &initial_difference {
                Some(location) => format!(
                    "two initial states differ{location}. `Default` must return the same state on \
                     every node. Use a command to set values such as a start time or a random ID"
                ),
                None => format!(
                    "two replays of the same commands differ{location} after {}; \
                     {NOT_DETERMINISTIC}",
                    describe_step()
                ),
            };
            violation = Some(("state machine safety", message));
        }
    });
    violation.or_else(|| check_round_trip(&state))
}

fn check_round_trip<S: StateMachine>(state: &S) -> Option<(&'static str, String)> {
    let error = ContentHash::check_round_trip(state).err()?;
    let message = format!(
        "nodes cannot take snapshots, because the state does not survive serialization: {error}. \
         See docs/service.md#serialize-the-whole-state"
    );
    Some(("serialization", message))
}

fn check_clone<S: StateMachine>(
    clone: &S,
    expected: &ContentHash,
    describe_step: &dyn Fn() -> String,
) -> Option<(&'static str, String)> {
    let location = ContentHash::of(clone).difference(expected)?;
    let message = format!(
        "clones of the state share mutable data{location}. A clone that was taken earlier had \
         changed after {}. Snapshots need a clone that does not change. Replace any \
         `Arc<RwLock<T>>`, `Arc<Mutex<T>>` or shared atomic in the state with the plain value",
        describe_step()
    );
    Some(("shared state", message))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde::{Deserialize, Serialize};

    use super::*;

    /// With `UNIQUE`, every initial state has a different ID.
    #[derive(Clone, Serialize, Deserialize)]
    struct Note<const UNIQUE: bool> {
        id: u64,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    }

    impl<const UNIQUE: bool> Default for Note<UNIQUE> {
        fn default() -> Self {
            static NEXT_ID: AtomicU64 = AtomicU64::new(0);
            let id = if UNIQUE { NEXT_ID.fetch_add(1, Ordering::Relaxed) } else { 0 };
            Self { id, tags: vec![0] }
        }
    }

    impl<const UNIQUE: bool> StateMachine for Note<UNIQUE> {
        type Command = Vec<u8>;
        type Response = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, tags: Vec<u8>) {
            self.tags = tags;
        }

        fn query(&self, (): ()) {}
    }

    fn violation_after<const UNIQUE: bool>(tags: &[u8]) -> Option<String> {
        let violation = check::<Note<UNIQUE>>(|note, after_step| {
            note.apply(tags.to_vec());
            after_step(note, &String::new);
        });
        violation.map(|(_, message)| message)
    }

    #[test]
    fn detects_nondeterministic_default() {
        let message = violation_after::<true>(&[1]).unwrap();
        assert!(message.contains("in the field `id`. `Default` must"), "{message}");
    }

    #[test]
    fn detects_state_that_cannot_be_deserialized() {
        assert_eq!(violation_after::<false>(&[1]), None);
        let message = violation_after::<false>(&[]).unwrap();
        assert!(message.contains("missing field `tags`"), "{message}");
    }
}
