//! Lets the simulator's oracles tell a trial replay from commands that a node really applies.

use std::cell::Cell;

thread_local! {
    static IS_TRIAL_REPLAY: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is applying commands to a copy of the state that it will discard.
pub fn is_trial_replay() -> bool {
    IS_TRIAL_REPLAY.get()
}

/// Runs a trial replay, which must not unwind.
pub(crate) fn as_trial_replay<T>(replay: impl FnOnce() -> T) -> T {
    IS_TRIAL_REPLAY.set(true);
    let result = replay();
    IS_TRIAL_REPLAY.set(false);
    result
}
