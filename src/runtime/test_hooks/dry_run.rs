//! Lets the simulator's oracles tell a dry run from commands that a node really applies.

use std::cell::Cell;

thread_local! {
    static IS_DRY_RUN: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is applying commands to a copy of the state that it will discard.
pub fn is_dry_run() -> bool {
    IS_DRY_RUN.get()
}

/// Runs a dry run, which must not unwind.
pub(crate) fn as_dry_run<T>(replay: impl FnOnce() -> T) -> T {
    IS_DRY_RUN.set(true);
    let result = replay();
    IS_DRY_RUN.set(false);
    result
}
