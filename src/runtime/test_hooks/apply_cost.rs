//! Gives `apply`, `query` and the work of `catch_panics` a cost in simulated time.
//!
//! A simulation runs all nodes on one thread, so its state machine cannot block. The node sleeps
//! before the call instead, and counts that time as part of the call. Unlike a real call, the sleep
//! does not hold the state lock. A query holds a stand-in for that lock, which delays `apply`.

use std::{any::Any, cell::Cell, panic::resume_unwind, time::Duration};

use super::dry_run::is_dry_run;
use crate::runtime::{Instant, Runtime};

/// How often a running call checks whether its cost has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the cost of one call on the node with the given ID.
type CostHook = fn(u64) -> Duration;

thread_local! {
    static APPLY_COST_HOOK: Cell<Option<CostHook>> = const { Cell::new(None) };
    static QUERY_COST_HOOK: Cell<Option<CostHook>> = const { Cell::new(None) };
    static COPY_COST_HOOK: Cell<Option<CostHook>> = const { Cell::new(None) };
    static STUCK_CALL: Cell<Option<StuckCall>> = const { Cell::new(None) };
}

/// Installs a hook that maps a node ID to the duration of one `apply` call, for the strong-mode
/// nodes on this thread. `None` makes all calls free. A leader's trial costs the same, as if it had a
/// core of its own.
///
/// The hook is polled during a call, so `Duration::MAX` blocks the call until the cost is lowered.
pub fn set_apply_cost_hook(hook: Option<CostHook>) {
    APPLY_COST_HOOK.set(hook);
}

/// The current cost of one `apply` call on `node_id`.
pub(crate) fn apply_cost(node_id: u64) -> Duration {
    APPLY_COST_HOOK.get().map_or(Duration::ZERO, |hook| hook(node_id))
}

/// Like [`set_apply_cost_hook`], for the linearizable reads of clients.
pub fn set_query_cost_hook(hook: Option<CostHook>) {
    QUERY_COST_HOOK.set(hook);
}

/// The current cost of one `query` call on `node_id`.
pub(crate) fn query_cost(node_id: u64) -> Duration {
    QUERY_COST_HOOK.get().map_or(Duration::ZERO, |hook| hook(node_id))
}

/// Like [`set_apply_cost_hook`], for the copy of the state that a leader makes for its trials.
pub fn set_copy_cost_hook(hook: Option<CostHook>) {
    COPY_COST_HOOK.set(hook);
}

/// The current cost of one such copy on `node_id`.
pub(crate) fn copy_cost(node_id: u64) -> Duration {
    COPY_COST_HOOK.get().map_or(Duration::ZERO, |hook| hook(node_id))
}

/// Makes the calling `apply` or `tick` appear to run for as long as `cost` says, in a leader's trial.
/// It then fails as if it had panicked. Outside a trial, it fails that way at once.
pub fn get_stuck(cost: CostHook) -> ! {
    if is_dry_run() {
        STUCK_CALL.set(Some(StuckCall { cost, state: None }));
    }
    // Unlike `panic!`, this prints nothing.
    resume_unwind(Box::new("an injected endless loop"))
}

/// A call to [`get_stuck`].
pub(crate) struct StuckCall {
    cost: CostHook,
    /// The copy of the state that a real stuck thread would hold.
    state: Option<Box<dyn Any + Send>>,
}

impl StuckCall {
    /// Sleeps until the call ends.
    pub(crate) async fn simulate<R: Runtime>(self, node_id: u64) {
        simulate_call::<R>(self.cost, node_id).await;
        drop(self.state);
    }
}

/// If this thread has called [`get_stuck`], keeps `state` for as long as that call appears to run.
pub(crate) fn hold_if_stuck(state: impl Any + Send) {
    if let Some(call) = STUCK_CALL.take() {
        STUCK_CALL.set(Some(StuckCall { state: Some(Box::new(state)), ..call }));
    }
}

/// Returns this thread's last call to [`get_stuck`].
pub(crate) fn take_stuck_call() -> Option<StuckCall> {
    STUCK_CALL.take()
}

/// Sleeps for one call on `node_id`, and returns how long that took.
pub(crate) async fn simulate_call<R: Runtime>(cost: CostHook, node_id: u64) -> Duration {
    let started = R::Instant::now();
    loop {
        let elapsed = R::Instant::now() - started;
        let remaining = cost(node_id).saturating_sub(elapsed);
        if remaining.is_zero() {
            return elapsed;
        }
        R::sleep(remaining.min(POLL_INTERVAL)).await;
    }
}
