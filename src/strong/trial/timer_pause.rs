//! Pauses the timers while `tick` fails in the leader's trial.
//!
//! Only an entry's timestamp fires a timer, so the leader logs entries without one. Nothing about the
//! pause is stored: a new leader tries `tick` itself, and reaches the same verdict.

use std::time::Duration;

use super::state_copy::Fault;
use crate::{
    runtime::Runtime, strong::context::NodeContext, types::ids::Term, why::warnings::WarningKind,
};

/// Writes wait while `tick` is tried, so one that is slow to panic gets a sixth of the time at most.
const SLOW_PANIC_FACTOR: u32 = 5;

/// The last failure of `tick`, unless an entry with a timestamp has passed since.
pub(super) struct TimerPause {
    pub(super) term: Term,
    /// The uptime from which `tick` may be tried again.
    pub(super) retry_at: Duration,
    pub(super) fault: Fault,
}

impl TimerPause {
    /// Pauses until `retry_at`, and longer if `tick` took `trial_time` to panic. A stuck `tick` needs no
    /// delay, because it is not tried while its thread runs.
    pub(super) fn new(term: Term, fault: Fault, retry_at: Duration, trial_time: Duration) -> Self {
        let delay = match fault {
            Fault::Panicked(_) => SLOW_PANIC_FACTOR * trial_time,
            Fault::Stuck => Duration::ZERO,
        };
        Self { term, retry_at: retry_at + delay, fault }
    }

    /// Raises the warning, which expires unless further entries renew it.
    pub(super) fn warn<R: Runtime>(&self, ctx: &NodeContext<R>) {
        // A warning leaves the node, so it omits the panic message, which may hold application data.
        let what = match self.fault {
            Fault::Panicked(_) => "panicked",
            Fault::Stuck => "has not returned",
        };
        let text = format!(
            "timers are paused, and commands that read the time are refused, because `tick` or the \
             call to `due` after it {what} on node {}",
            ctx.identity.node
        );
        ctx.warnings.raise(WarningKind::TimersPaused, text);
    }
}
