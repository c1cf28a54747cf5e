//! Fires the state machine's timers when no commands arrive.
//!
//! Timers fire in `Applier::advance_time` while an entry is applied, so every member fires them at
//! the same log position. If a timer is due and no other entry has come along, the leader appends
//! one that carries only a timestamp. A state machine without timers causes no entries.

use std::time::Duration;

use super::{LeaderService, clock_sync::WaitFor};
use crate::{
    runtime::{Instant, Runtime},
    strong::context::cluster_view::Leader,
};

/// The minimum interval between timer entries.
const ENTRY_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The longest sleep, because cluster time can jump or run faster than the local clock.
const SLEEP_MAX: Duration = Duration::from_secs(1);

impl<R: Runtime> LeaderService<R> {
    /// Proposes a timestamp whenever a timer is due and this node is the leader.
    pub(crate) async fn timer_loop(&self) {
        while self.ctx.ensure_running().is_ok() {
            let changed = self.ctx.state.next_timer_changed();
            let Some(fires_at) = self.ctx.state.next_timer() else {
                changed.await;
                continue;
            };

            let is_leader = matches!(self.ctx.leader(), Leader::Local);
            if is_leader && !self.ctx.clock.is_synced() {
                // Without this, the duration of a full outage would not count towards the timer.
                self.clock_sync.sync_clocks(WaitFor::Majority).await;
            }

            let remaining = fires_at - self.ctx.clock.peek(self.ctx.uptime.now_us());
            if !remaining.is_zero() {
                drop(R::timeout(remaining.min(SLEEP_MAX), changed).await);
            } else if !is_leader {
                // Only the leader fires timers. Wait for its entry, or recheck after a heartbeat.
                drop(R::timeout(self.ctx.config.heartbeat, changed).await);
            } else if self.ctx.state.cluster_time().is_none() {
                // Cluster time is not enabled yet. It requires a cluster version (the agreed
                // command encoding and application version), so commit one. The leader's tick then
                // enables cluster time if all members support it.
                let deadline = R::Instant::now() + self.ctx.config.request_timeout;
                drop(self.version_gate.check_fence_and_ensure_version(deadline).await);
                R::sleep(self.ctx.config.heartbeat).await;
            } else {
                let result =
                    self.proposals.submit_timestamped(Vec::new(), self.ctx.uptime.now_us());
                // Ignore the result: if the timer is still due, the next iteration retries.
                drop(R::timeout(self.ctx.config.request_timeout, result).await);
                R::sleep(ENTRY_INTERVAL_MIN).await;
            }
        }
    }
}
