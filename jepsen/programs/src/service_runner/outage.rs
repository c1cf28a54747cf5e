//! Notices a node that keeps answering while it should be paused or dead.
//!
//! Signals reach only the start command and its descendants. With `docker run`, for example, the
//! server is not among them.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::nemesis::Fault;

/// How long a signal may take to stop all threads of a node on a busy machine.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(500);

/// The kills and pauses of one node.
#[derive(Debug, Default)]
pub(super) struct Outages(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    current: Option<(Fault, Instant)>,
    /// A fault during which the node has answered.
    ineffective: Option<Fault>,
}

impl Outages {
    pub(super) fn begin(&self, fault: Fault, now: Instant) {
        self.lock().current = Some((fault, now));
    }

    /// Must be called before the node is resumed or restarted.
    pub(super) fn end(&self) {
        self.lock().current = None;
    }

    /// Records that the node has answered a request that was sent at `sent_at`.
    pub(super) fn on_answer(&self, sent_at: Instant) {
        let mut state = self.lock();
        if let Some((fault, began_at)) = state.current
            && sent_at > began_at + SIGNAL_DELAY_MAX
        {
            state.ineffective = Some(fault);
        }
    }

    pub(super) fn ineffective_fault(&self) -> Option<Fault> {
        self.lock().ineffective
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_within_the_outage_counts() {
        let outages = Outages::default();
        let began_at = Instant::now();
        let later = began_at + 2 * SIGNAL_DELAY_MAX;

        outages.begin(Fault::Pause, began_at);
        outages.on_answer(began_at + SIGNAL_DELAY_MAX);
        outages.end();
        outages.on_answer(later);
        assert_eq!(outages.ineffective_fault(), None);

        outages.begin(Fault::Pause, began_at);
        outages.on_answer(later);
        assert_eq!(outages.ineffective_fault(), Some(Fault::Pause));
    }
}
