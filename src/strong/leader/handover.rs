//! Handovers: the leadership transfers that a leader starts because it cannot serve.
//!
//! Handovers back off, so that a fault that affects every leader does not cause constant elections.

use std::time::Duration;

use super::LeaderService;
use crate::{
    error::Error,
    runtime::{Instant, Runtime, spawn, watchdog::run_user_code},
    strong::context::cluster_view::Leader,
};

/// The bounds on the wait between two transfers by this node.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(20);

/// When this node may start its next handover.
pub(super) struct HandoverBackoff<R: Runtime> {
    wait: Duration,
    allowed_at: R::Instant,
}

impl<R: Runtime> HandoverBackoff<R> {
    pub(super) fn new() -> Self {
        Self { wait: Duration::ZERO, allowed_at: R::Instant::now() }
    }

    pub(super) fn has_elapsed(&self) -> bool {
        R::Instant::now() >= self.allowed_at
    }

    fn restart(&mut self) {
        self.wait = next_backoff(self.wait, self.allowed_at.elapsed());
        self.allowed_at = R::Instant::now() + self.wait;
    }
}

/// Returns how long to wait after this transfer. `previous` is the last such wait, and `quiet_for`
/// is the time since it ended.
fn next_backoff(previous: Duration, quiet_for: Duration) -> Duration {
    if quiet_for > BACKOFF_MAX {
        BACKOFF_MIN
    } else {
        (2 * previous).clamp(BACKOFF_MIN, BACKOFF_MAX)
    }
}

impl<R: Runtime> LeaderService<R> {
    /// A leader whose data directory has been deleted rejects writes, so it makes way for a voter
    /// that is ready. If there is none, it stays, so that the state can be backed up.
    pub(super) async fn hand_over_if_dir_is_deleted(&self, backoff: &mut HandoverBackoff<R>) {
        if !self.ctx.compaction.disk_quota.is_dir_deleted()
            || !matches!(self.ctx.leader(), Leader::Local)
            || !backoff.has_elapsed()
        {
            return;
        }

        let membership = self.ctx.membership();
        for id in membership.voter_ids().filter(|id| *id != self.ctx.identity.node) {
            let Some(member) = membership.get_node(&id) else { continue };
            let probe = self.prober.probe_member(id, member);
            let probe = R::timeout(self.ctx.config.election_timeout.start, probe).await;
            if matches!(probe, Ok(Ok(info)) if info.is_ready)
                && self.hand_over(id, "the data directory was deleted", backoff).await
            {
                return;
            }
        }
    }

    /// Transfers leadership to `to`, and logs `reason`. Returns `false` if that node cannot take
    /// over, so that no transfer was started.
    pub(super) async fn hand_over(
        &self,
        to: u64,
        reason: &'static str,
        backoff: &mut HandoverBackoff<R>,
    ) -> bool {
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        let result = self.transfer_leader(to, deadline).await;
        if matches!(result, Err(Error::Refused(_))) {
            return false;
        }
        backoff.restart();

        let log = move || match result {
            Ok(()) => tracing::warn!(to, "transferred leadership because {reason}"),
            Err(error) => {
                let error = error.message_without_outcome();
                tracing::warn!(to, error, "{reason}, but a leadership transfer failed");
            }
        };
        // Log from another task. A blocked `tracing` subscriber may be what stalls `apply`, and it
        // must not stall the caller's loop too.
        spawn::<R>(async move { run_user_code(log) });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_resets() {
        let next = |previous, quiet_for| {
            next_backoff(Duration::from_secs(previous), Duration::from_secs(quiet_for)).as_secs()
        };
        assert_eq!([next(0, 1), next(5, 1), next(20, 1), next(20, 21)], [5, 10, 20, 5]);
    }
}
