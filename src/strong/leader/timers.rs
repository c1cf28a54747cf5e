//! Timers: the machine does what is due, even if no command arrives.
//!
//! In: the time at which the machine next has something to do. Out: an entry that has only the time, if no other comes by then.
//!
//! Invariants
//! - The machine acts where an entry is applied, so all members do the same at the same place of the log.
//! - A machine with nothing to do costs nothing.
//!
//! Does not: call the machine; `Applier::advance` does.

use std::time::Duration;

use openraft::async_runtime::Instant;

use crate::{
    base::runtime::Runtime,
    strong::{Leader, Strong},
};

/// The shortest pause between two entries for timers.
const AGAIN: Duration = Duration::from_millis(10);

/// How long to sleep at most: the agreed time may jump, or run faster than this clock.
const LOOK: Duration = Duration::from_secs(1);

impl<R: Runtime> Strong<R> {
    /// Wakes the machine as long as this node leads. Ends with the node.
    pub(in crate::strong) async fn keep_time(&self) {
        while self.works().is_ok() {
            let changed = self.state.due_changed();
            let Some(due) = self.state.due() else {
                changed.await;
                continue;
            };
            let leads = matches!(self.leader(), Leader::Here);
            if leads && !self.clock.is_settled() {
                // After an outage of the whole cluster, its length would not count.
                self.look_at_clocks(true).await;
            }
            let left = due - self.clock.peek(self.vitals.now_us());
            if !left.is_zero() {
                drop(R::timeout(left.min(LOOK), changed).await);
            } else if !leads {
                // Usually the leader has done it by then.
                drop(R::timeout(self.config.heartbeat, changed).await);
            } else if self.state.time().is_none() {
                // Time begins a moment after the first proposal, once every member knows it.
                let deadline = R::Instant::now() + self.config.request_timeout;
                drop(self.version_to_propose(deadline).await);
                R::sleep(self.config.heartbeat).await;
            } else {
                let written = self.proposals.submit_timed(Vec::new(), self.vitals.now_us());
                // Whatever became of it, what is still due then is tried again.
                drop(R::timeout(self.config.request_timeout, written).await);
                R::sleep(AGAIN).await;
            }
        }
    }
}
