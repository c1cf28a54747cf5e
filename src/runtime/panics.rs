//! Catches panics, and lets the application's panic hook see that a panic will be caught.
//!
//! The hook runs before unwinding starts, so only a flag on the thread can tell it. Code that
//! passes a panic on to the application must use `std::panic::catch_unwind`, which sets no flag.

use std::{
    cell::Cell,
    panic::{self, AssertUnwindSafe},
    thread,
};

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether sixbells will catch a panic that starts here. Call it in your panic hook.
///
/// A hook that ends the process must return instead if this is `true`. Otherwise it defeats
/// [`catch_panics`](crate::Builder::catch_panics), and can keep a node from starting, because schema
/// detection passes synthetic values to your types. sixbells never sets or replaces the hook.
///
/// This is also `true` if the panic stops the node, as one in `apply` does. That panic must unwind
/// so that the command can be skipped. End the process when [`Node::stopped`](crate::Node::stopped)
/// returns. With `panic = "abort"`, this is always `false`.
///
/// ```no_run
/// let print = std::panic::take_hook();
/// std::panic::set_hook(Box::new(move |info| {
///     print(info);
///     if !sixbells::will_catch_panic() {
///         std::process::exit(101);
///     }
/// }));
/// ```
#[doc(alias = "panic hook", alias = "set_hook")]
pub fn will_catch_panic() -> bool {
    cfg!(panic = "unwind") && IS_CATCHING.get()
}

/// Like `std::panic::catch_unwind`, and makes [`will_catch_panic`] true during `work`.
pub(crate) fn catch_unwind<T>(work: impl FnOnce() -> T) -> thread::Result<T> {
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(was_catching);
    result
}
