//! Tracks how far `apply` lags the committed log, on this node and on its peers.
//!
//! Raft itself does not notice a slow `apply`, because the member still replicates and votes. The
//! apply task only publishes which call into the state machine is running. Everything else is
//! sampled from other tasks, without the state lock, so it keeps working while a call is blocked.
//!
//! A peer's applied index comes from the probes that all members exchange on each tick. Comparing
//! with the peers distinguishes a slow node from a command that is slow on every member.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::index_ages::IndexAges;
use crate::{runtime::sync::Mutex, types::ids::NodeId};

/// How long a peer's applied index counts as current, in microseconds.
const PEER_TTL_US: u64 = 5_000_000;

/// How long a finished trial counts towards the write delay, in microseconds. By then, an entry that
/// is still blocked has a long delay of its own.
const TRIAL_TTL_US: u64 = 3_000_000;

/// How long one call must run before the node can fail its liveness check.
const LIVENESS_TIMEOUT: Duration = Duration::from_mins(1);

/// Lets other tasks follow the application of an entry, and lets the leader shorten a trial.
///
/// Each field is a position, or 0 for none. A position combines the entry's log index with a
/// proposal's offset in the entry.
#[derive(Debug, Default)]
pub(crate) struct RunningCall {
    position: AtomicU64,
    stop_at: AtomicU64,
    stopped_at: AtomicU64,
}

impl RunningCall {
    pub(crate) fn begin(&self, position: u64) {
        self.position.store(position, Relaxed);
    }

    pub(crate) fn end(&self) {
        self.position.store(0, Relaxed);
    }

    /// The position of the proposal that is being applied.
    pub(crate) fn position(&self) -> Option<u64> {
        Some(self.position.load(Relaxed)).filter(|position| *position != 0)
    }

    /// Asks a trial to skip its commands from `position` on. This has no effect if the trial has
    /// already reached that position, so only [`stopped_at`](Self::stopped_at) says what it skipped.
    pub(crate) fn ask_to_stop_at(&self, position: u64) {
        self.stop_at.store(position, Relaxed);
    }

    /// Whether to skip a command at `position`. Must be called for each proposal, in order.
    #[inline]
    pub(crate) fn skips(&self, position: u64) -> bool {
        let stop_at = self.stop_at.load(Relaxed);
        if stop_at == 0 {
            return false;
        }
        if stop_at == position && self.stopped_at().is_none() {
            self.stopped_at.store(position, Relaxed);
        }
        self.stopped_at().is_some_and(|stopped_at| stopped_at <= position)
    }

    /// The position from which a trial has skipped the commands.
    pub(crate) fn stopped_at(&self) -> Option<u64> {
        Some(self.stopped_at.load(Relaxed)).filter(|position| *position != 0)
    }
}

/// This node's log indexes at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogIndexes {
    /// The end of the log, if this node is the leader.
    pub(crate) proposed: Option<u64>,
    pub(crate) committed: u64,
    pub(crate) applied: u64,
    /// The position of the command that is being applied, if any. See [`RunningCall`].
    pub(crate) running_position: Option<u64>,
}

/// The apply lag of this node and its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct ApplyLag {
    /// The number of committed entries that this node has received but not applied.
    pub(crate) entries: u64,
    /// How long the oldest of those entries has waited.
    pub(crate) delay: Duration,
    /// How long the current call has been running.
    pub(crate) running_for: Duration,
    /// On the leader, how long the oldest entry has waited to be tried, or to be committed and
    /// applied.
    pub(crate) write_delay: Duration,
    pub(crate) peers: BTreeMap<NodeId, PeerLag>,
}

/// A peer's apply lag as of its last response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerLag {
    pub(crate) applied: u64,
    /// The number of committed entries that the peer had not applied.
    pub(crate) entries: u64,
    /// How long the oldest of those entries had been committed.
    pub(crate) delay: Duration,
    /// How long ago the peer applied the entry that this node must apply next. Zero if it has not
    /// applied that entry either.
    pub(crate) ahead_for: Duration,
    /// How long the peer needed for that entry, if that was more than half of `LIVENESS_TIMEOUT`,
    /// and otherwise zero.
    pub(crate) next_entry_took: Duration,
    /// Whether the response is recent.
    pub(crate) is_current: bool,
}

impl ApplyLag {
    /// Returns a reason to restart the node if one call to `apply` has run for at least a minute,
    /// and a peer applied that entry in at most half the time. A restart would not speed up a call
    /// that is slow everywhere.
    pub(crate) fn liveness_problem(&self) -> Option<String> {
        if self.running_for < LIVENESS_TIMEOUT {
            return None;
        }
        let half = self.running_for / 2;
        // Being ahead is not enough, because the peer may have started the entry earlier.
        let (node, _) = self
            .peers
            .iter()
            .find(|(_, peer)| peer.ahead_for >= half && peer.next_entry_took <= half)?;
        Some(format!(
            "`apply` has been blocked for {} s on a log entry that node {node} has already applied",
            self.running_for.as_secs()
        ))
    }
}

/// Turns samples of log indexes into an [`ApplyLag`]. Times are microseconds of uptime.
#[derive(Debug, Default)]
pub(crate) struct ApplyProgress(Mutex<History>);

#[derive(Debug, Default)]
struct History {
    trial_started_us: Option<u64>,
    longest_trial: Duration,
    longest_trial_expires_us: u64,
    proposed: IndexAges,
    committed: IndexAges,
    /// The position of the running call, and when it was first seen.
    running: Option<(u64, u64)>,
    peers: BTreeMap<NodeId, PeerHistory>,
}

#[derive(Debug, Default)]
struct PeerHistory {
    lag: PeerLag,
    responded_us: u64,
    /// The entries that the peer has applied, but this node has not.
    ahead: IndexAges,
    /// The committed entries that the peer has not applied.
    behind: IndexAges,
    /// When the peer was last seen to make progress, or to have nothing to apply.
    progressed_us: Option<u64>,
    /// Each advance of the peer's applied index (`old..new`) that took more than half of
    /// `LIVENESS_TIMEOUT`, with its duration.
    slow_steps: Vec<(Range<u64>, Duration)>,
}

impl PeerHistory {
    /// Records how long the peer needed to get from its previous applied index to `applied`.
    fn record_step(&mut self, applied: u64, now_us: u64) {
        let since_us = self.progressed_us.replace(now_us).unwrap_or(now_us);
        let took = Duration::from_micros(now_us.saturating_sub(since_us));
        if applied > self.lag.applied && took > LIVENESS_TIMEOUT / 2 {
            self.slow_steps.push((self.lag.applied..applied, took));
        }
    }

    /// Returns how long the peer needed for the entry after `applied`, if that was a slow step.
    /// `applied` is this node's applied index, and the steps that it has passed are dropped.
    fn slow_step_after(&mut self, applied: u64) -> Option<Duration> {
        self.slow_steps.retain(|(step, _)| step.end > applied);
        self.slow_steps.iter().find(|(step, _)| step.contains(&applied)).map(|(_, took)| *took)
    }
}

impl ApplyProgress {
    pub(crate) fn on_trial_start(&self, now_us: u64) {
        self.0.lock().trial_started_us = Some(now_us);
    }

    pub(crate) fn on_trial_end(&self, now_us: u64) {
        let mut history = self.0.lock();
        let started_us = history.trial_started_us.take().unwrap_or(now_us);
        let elapsed = Duration::from_micros(now_us.saturating_sub(started_us));
        if elapsed >= history.longest_trial || now_us >= history.longest_trial_expires_us {
            history.longest_trial = elapsed;
            history.longest_trial_expires_us = now_us + TRIAL_TTL_US;
        }
    }

    /// Records a peer's applied index. `committed` is this node's commit index when it sent the
    /// probe.
    pub(crate) fn record_peer(&self, node_id: NodeId, applied: u64, committed: u64, now_us: u64) {
        let mut history = self.0.lock();
        let peer = history.peers.entry(node_id).or_default();
        peer.responded_us = now_us;
        peer.ahead.record(applied, now_us);
        peer.behind.record(committed, now_us);
        // Also restart the step's timer while the peer is idle, so that idle time does not count.
        if applied != peer.lag.applied || applied >= committed {
            peer.record_step(applied, now_us);
        }
        peer.lag.applied = applied;
        peer.lag.entries = committed.saturating_sub(applied);
        peer.lag.delay = peer.behind.prune_and_oldest_age(applied, now_us);
    }

    /// Forgets the peers that are no longer members.
    pub(crate) fn retain_peers(&self, is_member: impl Fn(u64) -> bool) {
        self.0.lock().peers.retain(|node, _| is_member(*node));
    }

    /// Records this node's indexes, and returns the current lag. Must be called regularly.
    pub(crate) fn sample(&self, indexes: LogIndexes, now_us: u64) -> ApplyLag {
        let LogIndexes { proposed, committed, applied, running_position } = indexes;
        let history = &mut *self.0.lock();
        match proposed {
            Some(index) => history.proposed.record(index, now_us),
            // A former leader's entries may be truncated.
            None => history.proposed = IndexAges::default(),
        }
        history.committed.record(committed, now_us);
        if history.running.map(|(position, _)| position) != running_position {
            history.running = running_position.map(|position| (position, now_us));
        }
        let running_us = history.running.map_or(0, |(_, since_us)| now_us.saturating_sub(since_us));
        let trial_us = now_us.saturating_sub(history.trial_started_us.unwrap_or(now_us));
        let mut commit_delay = history.proposed.prune_and_oldest_age(applied, now_us);
        if proposed > Some(applied) && now_us < history.longest_trial_expires_us {
            commit_delay = commit_delay.max(history.longest_trial);
        }
        let peers = history.peers.iter_mut().map(|(node, peer)| {
            peer.lag.ahead_for = peer.ahead.prune_and_oldest_age(applied, now_us);
            peer.lag.next_entry_took = peer.slow_step_after(applied).unwrap_or_default();
            peer.lag.is_current = now_us.saturating_sub(peer.responded_us) < PEER_TTL_US;
            (*node, peer.lag)
        });
        ApplyLag {
            entries: committed.saturating_sub(applied),
            delay: history.committed.prune_and_oldest_age(applied, now_us),
            running_for: Duration::from_micros(running_us),
            write_delay: commit_delay.max(Duration::from_micros(trial_us)),
            peers: peers.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which liveness fails while this node is applying entry 8.
    fn fails_at(position: fn(u64) -> u64, peer_finishes_at: u64) -> Option<u64> {
        let progress = ApplyProgress::default();
        (0..200).find(|second| {
            let now_us = second * 1_000_000;
            progress.record_peer(2, 7 + u64::from(*second >= peer_finishes_at), 8, now_us);
            let running_position = Some(position(*second));
            let indexes = LogIndexes { proposed: None, committed: 8, applied: 7, running_position };
            progress.sample(indexes, now_us).liveness_problem().is_some()
        })
    }

    #[test]
    fn liveness_fails_only_if_a_peer_was_much_faster() {
        assert_eq!(fails_at(|_| 1, 1), Some(60));
        assert_eq!(fails_at(|_| 1, 70), Some(140));
        assert_eq!(fails_at(|_| 1, u64::MAX), None);
    }

    /// The peer finishes entry 8 at second 70, and this node only starts it at second 100.
    #[test]
    fn lagging_node_gets_twice_as_long_as_the_peer_needed() {
        for (committed_at, expected) in [(0_u64, 240_u64), (69, 160)] {
            let progress = ApplyProgress::default();
            let failed_at = (0..300_u64).find(|&second| {
                let now_us = second * 1_000_000;
                let committed = 7 + u64::from(second >= committed_at);
                progress.record_peer(2, 7 + u64::from(second >= 70), committed, now_us);
                let applied = (2 + second / 20).min(7);
                let running_position = Some(applied + 1);
                let indexes = LogIndexes { proposed: None, committed, applied, running_position };
                progress.sample(indexes, now_us).liveness_problem().is_some()
            });
            assert_eq!(failed_at, Some(expected));
        }
    }

    #[test]
    fn trial_stops_only_at_a_requested_position_and_stays_stopped() {
        let call = RunningCall::default();
        assert!(!call.skips(1));
        call.ask_to_stop_at(1);
        assert!(!call.skips(2), "the request came too late");

        call.ask_to_stop_at(4);
        assert_eq!([3, 4].map(|position| call.skips(position)), [false, true]);
        call.ask_to_stop_at(6);
        assert_eq!([5, 6].map(|position| call.skips(position)), [true, true]);
        assert_eq!(call.stopped_at(), Some(4));
    }

    #[test]
    fn many_slow_calls_in_one_entry_pass_liveness() {
        assert_eq!(fails_at(|second| second / 30, 1), None);
    }
}
