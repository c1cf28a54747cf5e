//! Whether the leader is alive, as far as this node can tell.
//!
//! Owns [`Pulse`], which knows when there last was a sign of the leader's life, and the times that follow from the election timeout.
//!
//! Invariant: a leader that was silent for as long as an election takes is not alive. Nor is one that no majority answers.
//!
//! Does not: send anything; `heartbeat` does.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use openraft::{RaftMetrics, async_runtime::Instant};
use tokio::sync::Notify;

use crate::{
    base::{config::Config, runtime::Runtime},
    strong::raft::types::Types,
};

/// Signs of the leader's life.
#[derive(Debug)]
pub(crate) struct Pulse<R: Runtime> {
    felt: Mutex<Option<Felt<R>>>,
    patience: Duration,
    round_trip_max: Duration,
    pub(in crate::strong) ended: Notify,
}

#[derive(Debug)]
struct Felt<R: Runtime> {
    leader: u64,
    term: u64,
    /// The last sign.
    at: R::Instant,
    /// Whether the leader, if it is another node, last said that a majority answers it.
    leads: bool,
    /// Where this node leads: how long a majority took to answer it, and when that last was short enough.
    round_trip: Duration,
    quick: R::Instant,
}

impl<R: Runtime> Pulse<R> {
    pub(in crate::strong) fn new(config: &Config) -> Self {
        Self {
            felt: Mutex::default(),
            patience: patience(config),
            round_trip_max: round_trip_max(config),
            ended: Notify::new(),
        }
    }

    /// The leader, if it is alive.
    pub(in crate::strong) fn leader(&self, metrics: &RaftMetrics<Types<R>>) -> Option<u64> {
        // A restore votes for a node that does not exist.
        let leader = metrics.current_leader.filter(|leader| {
            *leader != u64::MAX || metrics.membership_config.membership().get_node(leader).is_some()
        })?;
        let felt = self.felt();
        // A leader that was elected a moment ago has not been checked yet. It counts as alive.
        let felt = felt.as_ref().filter(|f| (f.leader, f.term) == (leader, metrics.current_term));
        felt.is_none_or(|felt| felt.leads && R::Instant::now() < felt.at + self.patience)
            .then_some(leader)
    }

    /// The leader of this term has said whether it leads.
    pub(super) fn hear(&self, leader: u64, term: u64, leads: bool) {
        let mut felt = self.felt();
        if let Some(felt) = felt.as_mut().filter(|felt| (felt.leader, felt.term) == (leader, term))
        {
            felt.leads = leads;
        }
    }

    /// The round trip to a majority, if it was too long for the time given.
    pub(in crate::strong) fn slow_for(&self, time: Duration) -> Option<Duration> {
        let felt = self.felt();
        let felt = felt.as_ref().filter(|felt| R::Instant::now() - felt.quick > time);
        felt.map(|felt| felt.round_trip)
    }

    /// Ends the task.
    pub(in crate::strong) fn end(&self) {
        self.ended.notify_one();
    }

    pub(super) fn feel(
        &self,
        leader: u64,
        term: u64,
        sign: Option<R::Instant>,
        round_trip: Option<Duration>,
    ) {
        let now = R::Instant::now();
        let mut felt = self.felt();
        let same = felt.take().filter(|felt| (felt.leader, felt.term) == (leader, term));
        let fresh =
            || Felt { leader, term, at: now, leads: true, round_trip: Duration::ZERO, quick: now };
        let mut next = same.unwrap_or_else(fresh);
        next.at = sign.map_or(next.at, |sign| sign.max(next.at));
        match round_trip {
            Some(long) if long > self.round_trip_max => next.round_trip = long,
            Some(_) | None => next.quick = now,
        }
        *felt = Some(next);
    }

    fn felt(&self) -> MutexGuard<'_, Option<Felt<R>>> {
        self.felt.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How long an election takes, the lease before it included, unless it has to be repeated.
pub(in crate::strong) fn patience(config: &Config) -> Duration {
    2 * config.election_timeout.end
}

/// Beyond this, a leader cannot be relied on: its lease is over before the answer to the next beat renews it, or a
/// candidate no longer waits for its votes.
pub(in crate::strong) fn round_trip_max(config: &Config) -> Duration {
    config.election_timeout.start.min(config.election_timeout.end / 2)
}

/// When a majority last answered this node, if it leads. A leader that is the only voter needs no answer, so for it that is now.
pub(in crate::strong) fn quorum_acked<R: Runtime>(
    metrics: &RaftMetrics<Types<R>>,
) -> Option<R::Instant> {
    let mut voters = metrics.membership_config.membership().voter_ids();
    let alone = metrics.state.is_leader() && voters.all(|voter| voter == metrics.id);
    if alone { Some(R::Instant::now()) } else { metrics.last_quorum_acked.as_deref().copied() }
}
