//! Polls the members' wall clocks for the [cluster clock](crate::strong::clock), and
//! enables cluster time.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};

use crate::{
    runtime::Runtime,
    strong::{
        backpressure::proposal_queue::ProposalQueue, clock::wall_clock_ms, context::NodeContext,
        probe::Prober,
    },
    types::{ids::NodeId, time::Time},
    why::warnings::WarningKind,
};

/// How far cluster time may be ahead of the wall clocks without a warning.
const AHEAD_WARN_THRESHOLD: Duration = Duration::from_secs(5);

/// For how many consecutive ticks the wall clocks must gain on cluster time before we warn that it
/// is ahead. Cluster time runs at half speed while it is ahead, so a real lead shrinks on every
/// tick. See [`SkewTrend`].
const WARN_AFTER_TICKS: u8 = 3;

/// Tracks whether the wall clocks are steadily catching up with cluster time.
///
/// This avoids false warnings in tests with virtual time. There, cluster time runs ahead of the
/// real wall clock, and its lead shrinks only briefly, when the process stalls.
#[derive(Debug, Default)]
pub(crate) struct SkewTrend {
    /// How far cluster time was ahead of the wall clocks at the last tick.
    ahead: Duration,
    /// For how many consecutive ticks that difference has shrunk.
    shrinking_ticks: u8,
}

impl SkewTrend {
    /// Records this tick's skew, and returns whether to warn.
    fn observe(&mut self, ahead: Duration) -> bool {
        let shrinking_ticks =
            if ahead < self.ahead { self.shrinking_ticks.saturating_add(1) } else { 0 };
        *self = Self { ahead, shrinking_ticks };
        ahead > AHEAD_WARN_THRESHOLD && shrinking_ticks >= WARN_AFTER_TICKS
    }
}

/// How many members' clocks a poll waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitFor {
    Majority,
    All,
}

/// Keeps cluster time in step with the members' wall clocks.
pub(crate) struct ClockSync<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prober: Arc<Prober<R>>,
    proposals: Arc<ProposalQueue>,
}

impl<R: Runtime> ClockSync<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        prober: &Arc<Prober<R>>,
        proposals: &Arc<ProposalQueue>,
    ) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), prober: prober.clone(), proposals: proposals.clone() })
    }

    /// Assigns the next entry's timestamp if cluster time is enabled and the members need not be
    /// polled first.
    pub(crate) fn try_next_timestamp(&self) -> Option<Time> {
        let is_synced = self.ctx.state.cluster_time().is_some() && self.ctx.clock.is_synced();
        is_synced.then(|| self.ctx.clock.next_timestamp(self.ctx.uptime.now_us()))
    }

    /// Assigns the next entry's timestamp, polling the members first if necessary. Returns `None`
    /// if cluster time is not enabled, unless `force` is set.
    pub(crate) async fn next_timestamp(&self, force: bool) -> Option<Time> {
        if !force && self.ctx.state.cluster_time().is_none() {
            return None;
        }
        // After a full outage, the clock resumes from the last entry's timestamp. Sync it first, or
        // this entry would get that stale time, and the clock would jump right afterwards.
        if !self.ctx.clock.is_synced() {
            self.sync_clocks(WaitFor::Majority).await;
        }
        Some(self.ctx.clock.next_timestamp(self.ctx.uptime.now_us()))
    }

    /// Samples the members' wall clocks.
    pub(crate) async fn sync_clocks(&self, wait_for: WaitFor) {
        let node_id = self.ctx.identity.node;
        let membership = self.ctx.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let now_us = self.ctx.uptime.now_us();
        self.ctx.clock.record_sample(node_id, wall_clock_ms::<R>(), now_us, now_us);

        let timeout = self.ctx.config.election_timeout.start;
        let peers = membership.nodes().filter(|(node, _)| **node != node_id);
        let mut probes: FuturesUnordered<_> = peers
            .map(async |(node, member)| {
                let probe = R::timeout(timeout, self.prober.probe_member(*node, member)).await;
                if !matches!(probe, Ok(Ok(_))) {
                    self.ctx.clock.mark_unreachable(*node);
                }
            })
            .collect();

        let update_bounds =
            || self.ctx.clock.update_bounds(node_id, &voters, self.ctx.uptime.now_us());
        // `update_bounds` returns whether a majority has been sampled.
        while !(wait_for == WaitFor::Majority && update_bounds()) && probes.next().await.is_some() {
        }
        update_bounds();
    }

    /// Warns while cluster time runs at half speed.
    pub(crate) fn update_time_ahead_warning(&self, trend: &mut SkewTrend) {
        let ahead = self.ctx.clock.ahead_of_quorum(self.ctx.uptime.now_us());
        let text = trend.observe(ahead).then(|| {
            let seconds = ahead.as_secs();
            format!(
                "cluster time is {seconds} s ahead of most members' wall clocks, so it runs at \
                 half speed for the next {} s to let those clocks catch up",
                2 * seconds
            )
        });
        self.ctx.warnings.set(WarningKind::TimeAhead, text);
    }

    /// Commits the first timestamp of a cluster whose stored data has a version but no time. A new
    /// cluster gets both from one entry. Runs on the leader.
    pub(super) async fn enable_cluster_time(&self) {
        if self.ctx.state.cluster_time().is_some() || self.ctx.state.version().is_none() {
            return;
        }

        let result = self.proposals.submit_timestamped(Vec::new(), self.ctx.uptime.now_us());
        if matches!(R::timeout(self.ctx.config.request_timeout, result).await, Ok(Ok(Ok(_)))) {
            tracing::info!("cluster time has started, so timers are now enabled");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings<const N: usize>(seconds_ahead: [u64; N]) -> [bool; N] {
        let mut trend = SkewTrend::default();
        seconds_ahead.map(|seconds| trend.observe(Duration::from_secs(seconds)))
    }

    /// A brief stall of a test with virtual time must not cause a warning.
    #[test]
    fn warns_only_while_skew_keeps_shrinking() {
        assert_eq!(warnings([6, 7, 6, 7, 8]), [false; 5]);
        assert_eq!(warnings([10, 9, 8, 7, 6, 5]), [false, false, false, true, true, false]);
    }
}
