//! A failure detector for the leader, and the timeouts derived from the election timeout.
//!
//! openraft keeps reporting a leader until it learns of a new term. [`LeaderLiveness`] considers
//! the leader dead once it has been silent for the length of an election, or reports that it has no
//! quorum. The heartbeat loop supplies the observations.

use std::time::Duration;

use openraft::RaftMetrics;
use tokio::sync::Notify;

use crate::{
    config::Config,
    runtime::{
        Instant, Runtime,
        sync::{Mutex, MutexGuard},
    },
    strong::raft::types::TypeConfig,
};

/// Tracks whether the current leader is alive.
#[derive(Debug)]
pub(crate) struct LeaderLiveness<R: Runtime> {
    observation: Mutex<Option<LeaderObservation<R>>>,
    /// How long the leader may be silent before it counts as dead.
    timeout: Duration,
    round_trip_max: Duration,
    /// Notified when the node closes, to stop the background loops.
    pub(crate) shutdown: Notify,
}

/// What this node last observed about the leader of one term.
#[derive(Debug)]
struct LeaderObservation<R: Runtime> {
    leader: u64,
    term: u64,
    /// The last message from the leader or, on the leader, the last quorum acknowledgement.
    last_contact: R::Instant,
    /// Whether a remote leader last reported that it has a quorum.
    has_quorum: bool,
    /// Whether this node's calls to a remote leader fail, although its heartbeats arrive.
    is_one_way: bool,
    /// On the leader, the last round-trip time to a majority.
    round_trip: Duration,
    /// When the round-trip time last did not exceed `round_trip_max`.
    last_fast_rtt_at: R::Instant,
}

impl<R: Runtime> LeaderLiveness<R> {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            observation: Mutex::default(),
            timeout: leader_timeout(config),
            round_trip_max: round_trip_max(config),
            shutdown: Notify::new(),
        }
    }

    /// The leader, if it is alive.
    pub(crate) fn live_leader(&self, metrics: &RaftMetrics<TypeConfig<R>>) -> Option<u64> {
        // Ignore the fictitious leader with ID `u64::MAX` that a restore from backup votes for,
        // unless a real member has that ID.
        let leader = metrics.current_leader.filter(|leader| {
            *leader != u64::MAX || metrics.membership_config.membership().get_node(leader).is_some()
        })?;
        let observed = self.lock();
        // A newly elected leader has not been observed yet, and counts as alive.
        let observed = observed.as_ref().filter(|observation| {
            (observation.leader, observation.term) == (leader, metrics.current_term)
        });
        observed
            .is_none_or(|observed| {
                observed.has_quorum && R::Instant::now() < observed.last_contact + self.timeout
            })
            .then_some(leader)
    }

    /// The live leader, unless this node cannot call it. The status reports this one, because a
    /// client would otherwise keep waiting for a follower that cannot serve it.
    pub(crate) fn usable_leader(&self, metrics: &RaftMetrics<TypeConfig<R>>) -> Option<u64> {
        let leader = self.live_leader(metrics)?;
        let is_one_way = self
            .lock()
            .as_ref()
            .is_some_and(|observed| observed.leader == leader && observed.is_one_way);
        if is_one_way { None } else { Some(leader) }
    }

    /// Records whether calls to the current leader fail, although its heartbeats arrive.
    pub(crate) fn set_one_way(&self, is_one_way: bool) {
        if let Some(observed) = self.lock().as_mut() {
            observed.is_one_way = is_one_way;
        }
    }

    /// Records whether the leader of `term` reported having a quorum.
    pub(crate) fn record_quorum_report(&self, leader_id: u64, term: u64, has_quorum: bool) {
        let mut observed = self.lock();
        if let Some(observed) = observed
            .as_mut()
            .filter(|observed| (observed.leader, observed.term) == (leader_id, term))
        {
            observed.has_quorum = has_quorum;
        }
    }

    /// The round-trip time to a majority, if it has exceeded `round_trip_max` throughout the last
    /// `period`.
    pub(crate) fn sustained_slow_rtt(&self, period: Duration) -> Option<Duration> {
        let observed = self.lock();
        let observed = observed
            .as_ref()
            .filter(|observed| R::Instant::now() - observed.last_fast_rtt_at > period);
        observed.map(|observed| observed.round_trip)
    }

    /// How long this leader's last round of heartbeats took. Zero on a follower.
    pub(crate) fn heartbeat_round_trip(&self) -> Duration {
        self.lock().as_ref().map_or(Duration::ZERO, |observed| observed.round_trip)
    }

    /// On the leader, the time since the last quorum acknowledgement, or else since its election.
    pub(crate) fn time_without_quorum(&self) -> Duration {
        self.lock().as_ref().map_or(Duration::ZERO, |observed| observed.last_contact.elapsed())
    }

    /// Stops the heartbeat loop and the other loops that share its task.
    pub(crate) fn shut_down(&self) {
        self.shutdown.notify_one();
    }

    /// Records the last contact with the leader and, on the leader, the heartbeat round-trip time.
    pub(crate) fn observe(
        &self,
        leader_id: u64,
        term: u64,
        last_contact: Option<R::Instant>,
        round_trip: Option<Duration>,
    ) {
        let now = R::Instant::now();
        let mut observed = self.lock();
        let existing = observed
            .take()
            .filter(|observed| (observed.leader, observed.term) == (leader_id, term));
        let mut next = existing.unwrap_or(LeaderObservation {
            leader: leader_id,
            term,
            last_contact: now,
            has_quorum: true,
            is_one_way: false,
            round_trip: Duration::ZERO,
            last_fast_rtt_at: now,
        });
        next.last_contact = last_contact
            .map_or(next.last_contact, |last_contact| last_contact.max(next.last_contact));
        next.round_trip = round_trip.unwrap_or(next.round_trip);
        if round_trip.is_none_or(|round_trip| round_trip <= self.round_trip_max) {
            next.last_fast_rtt_at = now;
        }
        *observed = Some(next);
    }

    fn lock(&self) -> MutexGuard<'_, Option<LeaderObservation<R>>> {
        self.observation.lock()
    }
}

/// The time to replace a dead leader: its lease, plus one round of election.
pub(crate) fn leader_timeout(config: &Config) -> Duration {
    2 * config.election_timeout.end
}

/// The longest round-trip time that allows a stable leader. Beyond it, the lease expires before it
/// is renewed, or candidates time out waiting for votes.
pub(crate) fn round_trip_max(config: &Config) -> Duration {
    config.election_timeout.start.min(config.election_timeout.end / 2)
}

/// When a majority last acknowledged this node as leader. For a sole voter, that is now.
pub(crate) fn last_quorum_ack<R: Runtime>(
    metrics: &RaftMetrics<TypeConfig<R>>,
) -> Option<R::Instant> {
    let mut voters = metrics.membership_config.membership().voter_ids();
    let is_sole_voter = metrics.state.is_leader() && voters.all(|voter| voter == metrics.id);
    if is_sole_voter {
        Some(R::Instant::now())
    } else {
        metrics.last_quorum_acked.as_deref().map(|at| at.0)
    }
}
